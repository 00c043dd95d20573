//! The life of an executor: registration, upgrades, new members and faults.

use std::sync::atomic::{AtomicU64, Ordering};

use cairn::client::ClientError;
use cairn::executor::{Abort, Bench, CommandExecutor, ExecutorError, Rows};
use cairn::testing::{MemoryCluster, simulate_with};

use super::seconds;

/// Adds its version to a row. Each version serves the callers of the one before, and version 99 is not deterministic.
struct Counter<const VERSION: u32>;

impl<const VERSION: u32> CommandExecutor for Counter<VERSION> {
    const NAME: &'static str = "counter";
    const VERSION: u32 = VERSION;
    const OLDEST_CALLER: u32 = VERSION.saturating_sub(1);
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    type Error = String;

    fn apply(&self, rows: &mut Rows, (): ()) -> Result<u64, Abort<String>> {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let step = if VERSION == 99 { CALLS.fetch_add(1, Ordering::Relaxed) } else { VERSION.into() };
        let count = self.query(rows, ())? + step;
        rows.put("count", &count)?;
        Ok(count)
    }

    fn query(&self, rows: &Rows, (): ()) -> Result<u64, Abort<String>> {
        Ok(rows.get("count")?.unwrap_or(0))
    }
}

#[track_caller]
pub fn says<T>(result: Result<T, impl ToString>, words: &str) {
    let text = result.err().expect("it is refused").to_string();
    assert!(text.contains(words), "{text}");
}

#[tokio::test]
async fn a_member_needs_the_enabled_version_and_no_other() {
    let mut cluster = MemoryCluster::start(3, |node| node.executor(Counter::<1>)).await.unwrap();
    let client = cluster.client();
    assert_eq!(cluster.node(1).client(seconds(30)).executor::<Counter<1>>().propose(()).await, Ok(1));
    says(cluster.start_node(3, |node| node).await, "executor counter in version 1, and this node has no such");
    says(cluster.start_node(1, |node| node.executor(Counter::<2>)).await, "version 1, and this node has version 2");
    assert_eq!(client.status().await.unwrap().members.len(), 3);

    for member in [1, 2, 0] {
        cluster.start_node(member, |node| node.executor(Counter::<1>).executor(Counter::<2>)).await.unwrap();
    }
    assert_eq!(client.executor::<Counter<2>>().propose(()).await, Ok(3));
    assert_eq!(client.executor::<Counter<1>>().propose(()).await, Ok(5));
    says(client.executor::<Counter<0>>().propose(()).await, "does not serve callers of version 0");
    says(client.executor::<Counter<3>>().query(()).await, "does not serve callers of version 3");

    // It could not replay the first command.
    cluster.start_node(3, |node| node.executor(Counter::<2>)).await.unwrap();
    assert_eq!(cluster.node(3).client(seconds(30)).executor::<Counter<2>>().query(()).await, Ok(5));
}

#[tokio::test]
async fn a_wrong_registration_is_named() {
    says(MemoryCluster::start(1, |node| node.executor(Counter::<0>)).await, "VERSION is 0; at least 1");
    says(MemoryCluster::start(1, |node| node.executor(Counter::<1>).executor(Counter::<1>)).await, "registered twice");
}

#[test]
fn a_running_cluster_gains_an_executor_with_its_last_member() {
    simulate_with(
        0..2,
        |node| node,
        |sim| async move {
            let add = || sim.run(|client| async move { client.executor::<Counter<1>>().propose(()).await });
            for member in 0..3 {
                says(add().await, "not enabled");
                sim.configure_member(member, |node| node.executor(Counter::<1>));
                sim.kill_member(member);
                sim.restart_members();
                sim.sleep(seconds(10)).await;
            }
            assert_eq!(add().await, Ok(1));
        },
    );
}

#[test]
fn commands_take_effect_once_under_faults() {
    simulate_with(
        0..4,
        |node| node.executor(Counter::<1>),
        |sim| async move {
            let counts = sim.run(|client| async move {
                let (mut done, mut unknown) = (0, 0);
                for _ in 0..200 {
                    match client.executor::<Counter<1>>().propose(()).await {
                        Ok(_) => done += 1,
                        Err(error) => {
                            unknown += u64::from(matches!(error, ExecutorError::Client(ClientError::Unknown(_))))
                        }
                    }
                    client.pause(seconds(1) / 5).await;
                }
                done..=done + unknown
            });
            sim.inject_faults(seconds(40)).await;
            let counts = counts.await;
            let count = sim.run(|client| async move { client.executor::<Counter<1>>().query(()).await }).await.unwrap();
            assert!(count > 150 && counts.contains(&count), "{count}, {counts:?}");
        },
    );
}

/// Replies with the time.
struct Clock;

impl CommandExecutor for Clock {
    const NAME: &'static str = "clock";
    const VERSION: u32 = 1;
    type Command = ();
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    type Error = ();

    fn apply(&self, rows: &mut Rows, (): ()) -> Result<u64, Abort<()>> {
        self.query(rows, ())
    }

    fn query(&self, rows: &Rows, (): ()) -> Result<u64, Abort<()>> {
        Ok(rows.now_ms())
    }
}

#[test]
fn the_time_includes_an_outage_and_an_idle_spell() {
    simulate_with(
        0..3,
        |node| node.executor(Clock),
        |sim| {
            sim.clone().run(|client| async move {
                let clock = client.executor::<Clock>();
                sim.sleep(seconds(5)).await;
                let before = clock.propose(()).await.unwrap();
                (0..3).for_each(|member| sim.kill_member(member));
                // The outage is much longer than the simulated wall clocks are apart.
                sim.sleep(seconds(10_000)).await;
                sim.restart_members();
                let after = clock.propose(()).await.unwrap();
                sim.sleep(seconds(200)).await;
                let idle = clock.query(()).await.unwrap();
                assert!(after - before > 9_000_000 && idle - after > 180_000, "{before}, {after}, {idle}");
            })
        },
    );
}

#[test]
#[should_panic(expected = "an executor is not deterministic")]
fn the_kit_finds_members_that_diverge() {
    simulate_with(
        [0],
        |node| node.executor(Counter::<99>),
        |sim| async move {
            sim.run(|client| async move { client.executor::<Counter<99>>().propose(()).await }).await.unwrap();
        },
    );
}

#[test]
#[should_panic(expected = "executor counter is not deterministic: after the command null, the row `count` is")]
fn the_bench_finds_a_command_that_is_not_deterministic() {
    let _ = Bench::new(Counter::<99>).apply(());
}

#[test]
fn the_bench_keeps_its_rows_in_an_upgrade() {
    let mut bench = Bench::new(Counter::<1>);
    assert_eq!(bench.apply(()), Ok(1));
    assert_eq!(bench.upgrade(Counter::<2>).apply(()), Ok(3));
}
