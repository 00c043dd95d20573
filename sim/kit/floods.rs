//! What a flood of each API costs running work and a light client.
//!
//! The members are so slow that a command of the flood takes at least 20 ms. Its callers then keep 20 s of work
//! waiting, which is twice a worker's lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{KeepHost, Served, StartRun};
use cairn_sdk::client::Client;
use cairn_state::executor::{Abort, CommandExecutor, Rows};
use futures_util::future::join_all;

use super::outages::{put_service, submit};
use super::{Simulation, simulate_with};
use crate::host::work::Speed;

const SLOW: Speed =
    Speed { command: Duration::from_micros(200), applied_byte: Duration::from_micros(2), ..Speed::USUAL };
const PAYLOAD_BYTES: usize = 10_000;
const SPAN: Duration = Duration::from_secs(15);
const CLIENTS: usize = 100;
const CALLERS_EACH: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Api {
    Keys,
    Runs,
    Tuples,
    Executors,
}

/// Keeps the last text.
struct Note;

impl CommandExecutor for Note {
    const NAME: &'static str = "note";
    const VERSION: u32 = 1;
    type Command = String;
    type Reply = ();
    type Query = ();
    type Answer = ();
    type Error = ();

    fn apply(&self, rows: &mut Rows<'_>, text: String) -> Result<(), Abort<()>> {
        Ok(rows.put("text", &text)?)
    }

    fn query(&self, _: &Rows<'_>, (): ()) -> Result<(), Abort<()>> {
        Ok(())
    }
}

impl Api {
    /// Returns whether the command was acknowledged.
    async fn call(self, client: &Client, id: String) -> bool {
        let text = "x".repeat(PAYLOAD_BYTES);
        match self {
            Self::Keys => client.put("flood", text, None).await.is_ok(),
            Self::Runs => {
                let start = Change::Start(StartRun { input: format!("{text:?}").into() });
                client.change_run("flood", &id, start).await.is_ok()
            }
            Self::Tuples => client.tuples("flood").write((text,)).await.is_ok(),
            Self::Executors => client.executor::<Note>().propose(text).await.is_ok(),
        }
    }
}

#[derive(Default)]
struct Flood {
    sent: AtomicU64,
    acknowledged: AtomicU64,
    is_over: AtomicBool,
}

impl Simulation {
    fn start_flood(&self, api: Api, clients: usize) -> Arc<Flood> {
        let flood = Arc::new(Flood::default());
        for flood in std::iter::repeat_n(flood.clone(), clients) {
            drop(self.run(|client| async move {
                let caller = async |_| {
                    while !flood.is_over.load(Relaxed) {
                        match api.call(&client, format!("{clients}-{}", flood.sent.fetch_add(1, Relaxed))).await {
                            true => _ = flood.acknowledged.fetch_add(1, Relaxed),
                            false => client.pause(Duration::from_millis(100)).await,
                        }
                    }
                };
                join_all((0..CALLERS_EACH).map(caller)).await;
            }));
        }
        flood
    }

    /// The longest of a light client's puts during `span`.
    async fn slowest_put(&self, client: &Client, span: Duration) -> Duration {
        let end = self.elapsed() + span;
        let mut slowest = Duration::ZERO;
        while self.elapsed() < end {
            let began = self.elapsed();
            client.put("light", "x", None).await.unwrap();
            slowest = slowest.max(self.elapsed() - began);
            self.sleep(Duration::from_millis(200)).await;
        }
        slowest
    }
}

/// Floods a cluster. Then its leader is cut off, while clients go on calling it.
fn costs_no_task_and_no_address(api: Api) {
    let test = move |sim: Simulation| {
        sim.clone().run(move |client| async move {
            sim.add_worker().await;
            submit(&client, 0).await;
            put_service(&client, 0).await;
            let serves = vec![Served { workflow: "flood".into(), version: 1 }];
            client
                .execute(Kind::KeepHost(KeepHost { id: 1, serves, protocol: 1, ..KeepHost::default() }))
                .await
                .unwrap();
            sim.wait(15).await;
            let work = async || (sim.running(), client.get("/services/web/0").await.unwrap().unwrap());
            let (before, status) = (work().await, client.status().await.unwrap());

            sim.0.members.iter().for_each(|member| member.work.set_speed(SLOW));
            let flood = sim.start_flood(api, CLIENTS);
            let slowest = sim.slowest_put(&client, SPAN).await;
            assert!(slowest < Duration::from_secs(2), "a light put took {slowest:?}");
            assert_eq!(client.status().await.unwrap().term, status.term, "the flood has caused an election");
            let acknowledged = flood.acknowledged.load(Relaxed);

            let leader = status.members.iter().flat_map(|it| &it.member).find(|it| it.id == status.leader).unwrap();
            let is_leader = |host: &Arc<super::Host>| host.address(0).as_str() == leader.address;
            sim.isolate_member(sim.0.members.iter().position(is_leader).unwrap());
            sim.wait(12).await;
            flood.is_over.store(true, Relaxed);
            sim.heal();
            sim.wait(15).await;
            assert_eq!(work().await, before);

            let saturating = sim.start_flood(api, 1);
            sim.sleep(SPAN).await;
            let peak = saturating.acknowledged.load(Relaxed);
            assert!((100..1_000).contains(&peak), "one client's {peak} commands do not show a slow cluster");
            assert!(
                acknowledged * 10 >= peak * 8,
                "the flood has had {acknowledged} commands done, and one client {peak}"
            );
        })
    };
    simulate_with([api as u64], |member| member.executor(Note), test);
}

#[test]
fn a_flood_of_keys() {
    costs_no_task_and_no_address(Api::Keys);
}

#[test]
fn a_flood_of_runs() {
    costs_no_task_and_no_address(Api::Runs);
}

#[test]
fn a_flood_of_tuples() {
    costs_no_task_and_no_address(Api::Tuples);
}

#[test]
fn a_flood_of_executors() {
    costs_no_task_and_no_address(Api::Executors);
}

/// During a flood, the leader becomes twice as fast as its followers.
fn leaves_no_follower_behind(api: Api, clients: usize, applied_byte: Duration) {
    let test = move |sim: Simulation| {
        sim.clone().run(move |client| async move {
            let status = client.status().await.unwrap();
            let leader = status.members.iter().flat_map(|it| &it.member).find(|it| it.id == status.leader).unwrap();
            let (leaders, followers): (Vec<_>, Vec<_>) =
                sim.0.members.iter().partition(|host| host.address(0).as_str() == leader.address);
            sim.0.members.iter().for_each(|it| it.work.set_speed(Speed { applied_byte: applied_byte * 2, ..SLOW }));
            let flood = sim.start_flood(api, clients);
            sim.sleep(SPAN).await;
            let before = flood.acknowledged.load(Relaxed);
            leaders[0].work.set_speed(Speed { applied_byte, ..SLOW });
            let (io, node) = sim.0.world.host().boot();
            let light = Client::new(io, &[followers[0].address(0)], SPAN);
            let slowest = node.spawn(async move { sim.slowest_put(&light, SPAN).await }).await.unwrap();
            // A client's batch of keys takes a follower 400 ms.
            assert!(slowest < Duration::from_millis(1_600), "a light put took {slowest:?}");
            let acknowledged = flood.acknowledged.load(Relaxed) - before;
            assert!(acknowledged * 3 > before * 2, "{acknowledged} commands, and {before} with a leader as slow");
        })
    };
    simulate_with([0], |member| member.executor(Note), test);
}

#[test]
fn a_flood_slows_to_the_pace_of_slower_followers() {
    leaves_no_follower_behind(Api::Keys, 10, SLOW.applied_byte);
}

#[test]
fn cheap_commands_slow_down_too_although_they_fill_no_window() {
    leaves_no_follower_behind(Api::Executors, 2, SLOW.applied_byte / 30);
}
