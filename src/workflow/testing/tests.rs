//! Rules of the state at limits and coincidences that simulated runs do not reach.

use cairn_model::error::Reject;
use cairn_model::limits::{CANCEL_RUNS_MAX, RUN_CHILDREN_MAX, RUNS_BYTES_MAX};
use futures_util::future::join_all;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn runs(cluster: &TestCluster) -> (u64, u64) {
    let (head, _) = cluster.view();
    (head.runs_live, head.runs_ended)
}

#[test]
fn ended_runs_are_evicted_before_a_start_is_refused() {
    let mut cluster = TestCluster::new(1).calm().workflow("w", 1, |run: Run, _: String| run.signal::<()>("go"));
    let input = "x".repeat(10_000);
    ["ended", "live"].into_iter().for_each(|id| cluster.start("w", id, &input));
    cluster.signal("w", "ended", "go", ());
    assert_eq!(cluster.result("w", "ended"), Ok(()));
    // The journals of other live runs take the rest.
    cluster.state.head_mut().runs_bytes = RUNS_BYTES_MAX;

    cluster.start("w", "new", input.repeat(2));
    assert_eq!((runs(&cluster), cluster.history("w", "ended")), ((2, 0), Vec::new()));
    let change = Some(Change::Start(StartRun { input: "\"\"".into() }));
    let start = ChangeRun { workflow: "w".into(), id: "last".into(), change, ..ChangeRun::default() };
    let Some(reply::Kind::Rejection(rejection)) = cluster.apply(Kind::ChangeRun(start)) else {
        panic!("it has started")
    };
    assert!(matches!(command::reject(&rejection), Some(Reject::LimitReached { limit: RUNS_BYTES_MAX, .. })));

    // Live runs can still end, and then make room without a command from anybody.
    ["live", "new"].into_iter().for_each(|id| cluster.cancel("w", id));
    cluster.run_for(SECOND);
    assert_eq!(runs(&cluster), (0, 0));
    cluster.start("w", "last", "");
}

#[test]
fn a_cancellation_reaches_more_descendants_than_one_command_handles() {
    async fn tree(run: Run, widths: Vec<usize>) -> Result<(), Stop> {
        let Some((width, below)) = widths.split_first() else { return run.signal("never").await };
        let children = (0..*width).map(|at| run.run::<()>("tree", &format!("{}.{at}", run.id()), &below));
        join_all(children).await.into_iter().collect()
    }
    let widths = [CANCEL_RUNS_MAX / 100 + 1, 100];
    assert!(widths[0] <= RUN_CHILDREN_MAX);
    let mut cluster = TestCluster::new(1).calm().workflow("tree", 1, tree);
    cluster.start("tree", "0", widths);
    cluster.run_for(SECOND);
    let all = (1 + widths[0] + widths[0] * widths[1]) as u64;
    assert_eq!(runs(&cluster), (all, 0));
    cluster.cancel("tree", "0");
    assert_eq!(cluster.result::<()>("tree", "0"), Err("cancelled".to_owned()));
    assert_eq!(runs(&cluster), (0, all));
}

#[test]
fn a_host_that_was_only_cut_off_lifts_the_quarantine_that_its_loss_has_caused() {
    let hangs =
        |run: Run, (): ()| async move { run.step("hang", |_| std::future::pending::<Result<(), String>>()).await };
    let mut cluster = TestCluster::new(1).calm().workflow("w", 1, hangs);
    cluster.start("w", "1", ());
    let mut lost = 0;
    for _ in 0..3 {
        cluster.run_for(SECOND / 10);
        // As a real host does before it executes a suspect.
        let execution = cluster.active.values_mut().next().expect("the run is on the host");
        execution.say(Said::Waits(v1::Waits::default()));
        cluster.run_for(SECOND / 10);
        lost = cluster.host;
        cluster.kill_host();
    }
    cluster.run_for(SECOND);
    for (id, survived, state) in [(101, lost - 1, RunState::Stuck), (102, lost, RunState::Running)] {
        let serves = vec![Served { workflow: "w".into(), version: 1 }];
        cluster.apply(Kind::KeepHost(KeepHost {
            id,
            serves,
            protocol: workflow::PROTOCOL,
            survived,
            ..KeepHost::default()
        }));
        assert_eq!(cluster.find("w", "1").state(), state);
    }
    assert_eq!(cluster.find("w", "1").losses, 0);
}
