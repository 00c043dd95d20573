//! Sleeps, idempotency keys and dates under wall clocks that are wrong, judged by the simulator's own clock.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::io::Clock as _;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{JobSpec, JobStep, Resources, RunState, StartRun, SubmitWith, TaskSpec};
use cairn_node::NodeBuilder;
use cairn_sdk::client::Client;
use cairn_sdk::workflow::{Host, Run, Stop};

use super::{Simulation, simulate_with};

const DAY_MS: i64 = 86_400_000;
/// What the true wall clock shows when the simulation begins.
const START_MS: i64 = 1_900_000_000_000;

async fn nap(run: Run, seconds: u64) -> Result<(), Stop> {
    run.sleep(Duration::from_secs(seconds)).await
}

fn task_spec() -> TaskSpec {
    TaskSpec { command: vec!["true".into()], resources: Some(Resources::default()), ..TaskSpec::default() }
}

/// A cluster whose clocks were right when its leader was elected, with a host for sleeping runs.
struct Site {
    sim: Simulation,
    client: Client,
    voters: usize,
}

fn with_voters<F: Future<Output = ()> + Send + 'static>(voters: usize, seeds: u64, test: fn(Arc<Site>) -> F) {
    simulate_with(
        0..seeds,
        |node: NodeBuilder| node,
        move |sim| {
            sim.clone().run(move |client| async move {
                for id in (voters + 1..=3).rev() {
                    client.remove_member(NodeId(id as u64)).await.unwrap();
                }
                let site = Site { sim, client: client.with_timeout(Duration::from_secs(60)), voters };
                site.power_off();
                for member in 0..3 {
                    site.sim.0.members[member].clock.set_speed(Some(0));
                    site.set_clock(member, 0);
                }
                site.sim.restart_members();
                let (io, node) = site.sim.0.world.host().boot();
                node.spawn(Host::new(io.clone(), site.sim.client(io)).workflow("nap", 1, nap).serve());
                site.sim.wait(10).await;
                test(Arc::new(site)).await;
            })
        },
    );
}

impl Site {
    fn true_ms(&self) -> i64 {
        START_MS + self.sim.elapsed().as_millis() as i64
    }

    fn set_clock(&self, member: usize, ahead_ms: i64) {
        let clock = &self.sim.0.members[member].clock;
        clock.step_wall(self.true_ms() + ahead_ms - clock.wall().0.cast_signed());
    }

    fn power_off(&self) {
        (0..self.voters).for_each(|member| self.sim.cut_power(member));
    }

    async fn start_nap(&self, id: &str, seconds: u64) {
        let start = StartRun { input: seconds.to_string().into() };
        self.client.change_run("nap", id, Change::Start(start)).await.unwrap();
        self.sim.wait(1).await;
    }

    /// Panics if the run was deleted.
    async fn has_woken(&self, id: &str) -> bool {
        self.client.get_run("nap", id, 0).await.unwrap().run.unwrap().state() != RunState::Running
    }

    /// Submits a task that never runs, and returns its id.
    async fn submit(&self, once: &str) -> u64 {
        self.client
            .submit_with(SubmitWith { spec: Some(task_spec()), once: once.into(), ..SubmitWith::default() })
            .await
            .unwrap()
            .id
    }

    /// Checks the date that a new entry finds.
    async fn assert_date(&self, ahead_ms: i64) {
        let earliest = self.true_ms() + ahead_ms - 1_000;
        let id = self.submit("").await;
        let latest = self.true_ms() + ahead_ms + 1_000;
        let date = self.client.get_task(By::Id(id)).await.unwrap().found.unwrap().submitted_at_ms.cast_signed();
        assert!((earliest..latest).contains(&date), "the date is {} ms ahead, not {ahead_ms}", date - self.true_ms());
    }

    async fn skewed(&self) -> Vec<String> {
        let problems = self.client.overview(false).await.unwrap().problems;
        problems.into_iter().filter(|it| it.kind == "clock_skew").map(|it| it.name).collect()
    }
}

#[test]
fn a_jump_of_a_lone_clock_moves_the_date_after_a_minute_and_nothing_else() {
    with_voters(1, 2, |site| async move {
        site.start_nap("ended", 0).await;
        site.start_nap("long", 300).await;
        let task = site.submit("key").await;
        site.set_clock(0, 30 * DAY_MS);
        site.sim.wait(50).await;
        site.assert_date(0).await;
        assert_eq!(site.skewed().await, ["1"]);
        site.sim.wait(20).await;
        site.assert_date(30 * DAY_MS).await;
        assert_eq!(site.submit("key").await, task);
        site.set_clock(0, 0);
        site.sim.wait(220).await;
        site.assert_date(0).await;
        assert!(site.has_woken("ended").await && !site.has_woken("long").await);
        site.sim.wait(15).await;
        assert!(site.has_woken("long").await);

        // The two jumps have left no debt, so a gap across a restart counts.
        site.start_nap("day", 86_400).await;
        site.power_off();
        site.set_clock(0, 2 * DAY_MS);
        site.sim.restart_members();
        site.sim.wait(15).await;
        assert!(site.has_woken("day").await);
    });
}

#[test]
fn the_correction_of_a_boot_with_an_old_clock_ends_no_sleep() {
    with_voters(1, 1, |site| async move {
        site.start_nap("day", 86_400).await;
        // Its last time before this run was a few hours ago.
        let steps = vec![JobStep { task: Some(task_spec()), ..JobStep::default() }];
        let daily = JobSpec { name: "daily".into(), schedule: "0 12 * * *".into(), steps, ..JobSpec::default() };
        site.client.put_job(daily, None).await.unwrap();
        for restarts_again in [false, true] {
            site.power_off();
            site.set_clock(0, -40 * DAY_MS);
            site.sim.restart_members();
            let key = restarts_again.to_string();
            let task = site.submit(&key).await;
            if restarts_again {
                site.power_off();
            }
            site.set_clock(0, 0);
            site.sim.restart_members();
            site.sim.wait(70).await;
            site.assert_date(0).await;
            assert!(!site.has_woken("day").await);
            assert_eq!(site.submit(&key).await, task);
            assert_eq!(site.client.get_job("daily").await.unwrap().runs, []);
        }
    });
}

#[test]
fn one_wrong_clock_of_three_is_named_and_changes_nothing_through_faults() {
    with_voters(3, 6, |site| async move {
        assert_eq!(site.skewed().await, [""; 0]);
        site.start_nap("long", 200).await;
        let end = site.sim.elapsed() + Duration::from_secs(199);
        let wrong = site.sim.random(0..3) as usize;
        site.set_clock(wrong, [-40 * DAY_MS, 120_000, 3 * DAY_MS][site.sim.random(0..3) as usize]);
        site.sim.wait(2).await;
        let address = site.sim.0.members[wrong].address(0);
        let mut members = site.client.status().await.unwrap().members.into_iter().flat_map(|row| row.member);
        let id = members.find(|member| member.address == address.as_str()).unwrap().id;
        assert_eq!(site.skewed().await, [id.to_string()]);
        for _ in 0..4 {
            site.sim.inject_faults(Duration::from_secs(10)).await;
            site.assert_date(0).await;
        }
        site.set_clock(wrong, 0);
        site.sim.sleep(end - site.sim.elapsed() - Duration::from_secs(3)).await;
        assert!(!site.has_woken("long").await);
        site.sim.wait(6).await;
        assert!(site.has_woken("long").await);
    });
}

#[test]
fn the_first_entry_after_a_freeze_has_the_right_date() {
    with_voters(1, 6, |site| async move {
        site.submit("").await;
        site.sim.0.members[0].pause();
        site.sim.wait(25).await;
        site.sim.0.members[0].resume();
        site.assert_date(0).await;
    });
}

#[test]
fn a_worker_with_a_wrong_clock_is_named_until_that_is_corrected() {
    with_voters(3, 1, |site| async move {
        let worker = site.sim.start_worker();
        worker.clock.sync_with(&site.sim.0.members[0].clock);
        for (step_ms, expected) in [(0, &[][..]), (-90_000, &["4"]), (90_000, &[])] {
            worker.clock.step_wall(step_ms);
            site.sim.wait(10).await;
            assert_eq!(site.skewed().await, expected);
        }
    });
}
