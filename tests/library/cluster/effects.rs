//! An executor's events, the runs that it starts, and the runs that call it.

use cairn::client::{Client, RunError};
use cairn::executor::{Abort, Bench, CommandExecutor, EventError, ExecutorError, Rows};
use cairn::proto::v1::change_access::Change;
use cairn::proto::v1::{ConfigureWorkflow, Namespace, StartRun, StoreQuota, change_run};
use cairn::testing::MemoryCluster;
use cairn::workflow::{Host, Run, Stop};
use serde::{Deserialize, Serialize};

use super::executors::says;
use super::seconds;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Step {
    /// Emits a text of this length.
    Emit(usize),
    /// A workflow, an id and an input.
    Start(String, String, u32),
    Divide(f64, f64),
    Maybe(Option<f64>),
    Reject,
    Panic,
}
use Step::*;

/// Runs steps, and counts its commands. Version 2 has no `Panic`.
struct Script<const VERSION: u32 = 1>;

impl<const VERSION: u32> CommandExecutor for Script<VERSION> {
    const NAME: &'static str = "script";
    const VERSION: u32 = VERSION;
    const OLDEST_CALLER: u32 = 1;
    type Command = Vec<Step>;
    type Reply = u32;
    type Query = ();
    /// The commands and the events so far.
    type Answer = (u32, u64);
    type Error = String;

    fn apply(&self, rows: &mut Rows, steps: Vec<Step>) -> Result<u32, Abort<String>> {
        let count = self.query(rows, ())?.0 + 1;
        rows.put("count", &count)?;
        for step in steps {
            match step {
                Emit(length) => drop(rows.emit(&"x".repeat(length))?),
                Start(workflow, id, input) => rows.start_workflow(&workflow, &id, &input)?,
                Divide(one, other) => rows.put("quotient", &Some(one / other))?,
                Maybe(_) => {}
                Reject => return Err(Abort::Reject("no".into())),
                Panic => assert!(VERSION > 1, "a planted panic"),
            }
        }
        Ok(count)
    }

    fn query(&self, rows: &Rows, (): ()) -> Result<(u32, u64), Abort<String>> {
        Ok((rows.get("count")?.unwrap_or(0), rows.last_event()))
    }
}

fn start(workflow: &str, id: &str, input: u32) -> Step {
    Start(workflow.into(), id.into(), input)
}

async fn propose(run: Run, steps: Vec<Step>) -> Result<u32, Stop> {
    Ok(run.propose::<Script>(steps).await??)
}

async fn add(run: Run, number: u32) -> Result<u32, Stop> {
    Ok(number + run.signal::<u32>("more").await?)
}

/// Serves both workflows, and returns when the cluster knows them.
async fn serve(client: &Client) {
    let host = Host::new(client.io.clone(), client.clone());
    tokio::spawn(host.workflow("propose", 1, propose).workflow("add", 1, add).serve());
    while client.configure_workflow(ConfigureWorkflow { workflow: "add".into(), ..Default::default() }).await.is_err() {
        client.pause(seconds(1) / 100).await;
    }
}

async fn await_blocked(client: &Client, id: &str, words: &str) {
    loop {
        let run = client.get_run("propose", id, 0).await.unwrap().run.unwrap();
        assert_eq!(run.ended_at_ms, 0, "{run:?}");
        if run.blocked.contains(words) {
            return;
        }
        client.pause(seconds(1) / 100).await;
    }
}

#[tokio::test]
async fn a_command_has_all_its_effects_or_none() {
    let cluster = MemoryCluster::start(1, |node| node.executor(Script::<1>)).await.unwrap();
    let client = cluster.client();
    let script = client.executor::<Script>();
    serve(&client).await;
    let store_quota = Some(StoreQuota { runs: Some(2), ..StoreQuota::default() });
    client
        .change_access(Change::UpdateNamespace(Namespace { store_quota, ..Namespace::new("default") }))
        .await
        .unwrap();
    let taken = client.workflow("add").start("taken", &1).await.unwrap();

    for (last, words) in [
        (Reject, "no"),
        (Divide(0.0, 0.0), "the row `quotient` has a NaN or an infinity"),
        (Maybe(Some(f64::NAN)), "JSON cannot carry the request: it has a NaN"),
        (Emit(1 << 20), "an event has 1048578 bytes as JSON; at most 1048576"),
        (start("add", "", 1), "a run cannot be started: "),
        (start("add", "new", 2), "starts the run add/new with two inputs"),
        (start("add", "taken", 2), "add/taken"),
        (start("unserved", "1", 1), "unserved"),
        // Each of the two would fit into the quota alone.
        (start("add", "other", 1), "are limited to 2"),
    ] {
        says(script.propose(vec![Emit(1), start("add", "new", 1), last]).await, words);
        assert_eq!(script.query(()).await, Ok((0, 0)));
        says(client.workflow("add").run("new").result::<u32>().await, "run add/new does not exist");
    }

    let steps = vec![Emit(1), start("add", "new", 1), start("add", "new", 1), start("add", "taken", 1)];
    assert_eq!(script.propose(steps).await, Ok(1));
    let new = client.workflow("add").start("new", &1).await.unwrap();
    new.signal("more", &2).await.unwrap();
    assert_eq!(new.result().await, Ok(3));
    says(new.result::<String>().await, "the result of add/new: invalid type");
    taken.cancel().await.unwrap();
    assert_eq!(taken.result::<u32>().await, Err(RunError::Cancelled));
    let rejected = client.workflow("propose").start("1", &[Reject]).await.unwrap();
    assert_eq!(rejected.result::<u32>().await, Err(RunError::Failed("no".into())));
    let unsorted = StartRun { input: r#"{"b":1,"a":2}"#.into() };
    client.change_run("add", "map", change_run::Change::Start(unsorted)).await.unwrap();
    assert!(client.workflow("add").start("map", &serde_json::json!({ "a": 2, "b": 1 })).await.is_ok());
    says(client.workflow("add").start("map", &serde_json::json!({ "a": 1, "b": 2 })).await, "add/map");
    says(client.workflow("add").start("nan", &f32::NAN).await, "the input has a NaN");
}

#[tokio::test]
async fn a_follower_is_told_of_each_event_that_it_cannot_get() {
    let cluster = MemoryCluster::start(1, |node| node.executor(Script::<1>)).await.unwrap();
    let script = cluster.client().executor::<Script>();
    let mut numbers = script.events::<u32>(0);
    let (first, _) = tokio::join!(numbers.next(), script.propose(vec![Emit(1), Emit(2)]));
    assert!(matches!(first, Err(EventError::Undecodable { number: 1, .. })), "{first:?}");
    assert!(matches!(numbers.next().await, Err(EventError::Undecodable { number: 2, .. })));
    let mut ahead = script.events::<String>(4);
    assert!(matches!(ahead.next().await, Err(EventError::Ahead { wanted: 4, last: 2, .. })));

    // With its quotes and its overhead, each counts as 1 MiB.
    for _ in 0..8 {
        script.propose(vec![Emit((1 << 20) - 66); 8]).await.unwrap();
    }
    assert_eq!(script.last_event().await, Ok(66));
    assert!(matches!(ahead.next().await, Err(EventError::Ahead { .. })));
    let compacted = script.events::<String>(2).next().await;
    assert!(matches!(compacted, Err(EventError::Compacted { wanted: 2, oldest: 3, .. })), "{compacted:?}");
    assert_eq!(script.events::<String>(3).next().await.map(|event| event.number), Ok(3));
}

#[tokio::test]
async fn a_run_waits_for_the_upgrade_of_the_cluster_and_for_a_repaired_executor() {
    let mut cluster = MemoryCluster::start(1, |node| node.executor(Script::<1>).newest_format(9)).await.unwrap();
    let client = cluster.client();
    let script = client.executor::<Script>();
    serve(&client).await;
    // Released members store a NaN, so this one must, too.
    assert_eq!(script.propose(vec![Divide(0.0, 0.0)]).await, Ok(1));
    says(script.propose(vec![Emit(1)]).await, "an event needs format 10, and the cluster is in 9");
    says(script.propose(vec![start("add", "1", 1)]).await, "needs format 10");

    let run = client.workflow("propose").start("1", &[Panic]).await.unwrap();
    await_blocked(&client, "1", "needs format 10").await;
    cluster.start_node(0, |node| node.executor(Script::<1>)).await.unwrap();
    await_blocked(&client, "1", "executor script: it panicked").await;
    cluster.start_node(0, |node| node.executor(Script::<1>).executor(Script::<2>)).await.unwrap();
    assert_eq!(run.result().await, Ok(2));
}

#[test]
fn the_bench_shows_the_effects_of_commands_that_succeed() {
    let mut bench = Bench::new(Script::<1>);
    assert_eq!(bench.apply(vec![Emit(1), start("add", "1", 7)]), Ok(1));
    assert_eq!(bench.apply(vec![Emit(2), start("add", "2", 7), Reject]), Err(ExecutorError::Rejected("no".into())));
    says(bench.apply(vec![Emit(3), start("add", "3", 7), start("add", "1", 8)]), "add/1 exists with another input");
    says(bench.apply(vec![Divide(1.0, 0.0)]), "a NaN or an infinity");
    assert_eq!(bench.query(()), Ok((1, 1)));
    assert_eq!(bench.events::<String>(), ["x"]);
    assert_eq!(bench.started("add"), [("1".to_owned(), 7)]);
}

#[test]
#[should_panic(expected = "a planted panic")]
fn the_bench_passes_a_panic_on() {
    let _ = Bench::new(Script::<1>).apply(vec![Panic]);
}
