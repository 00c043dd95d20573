//! Each check of the kit gets the bug that it is for. `examples/tickets` has a correct program under all faults.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // these are users' programs

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::routing::get;
use cairn_model::executor::{Abort, CommandExecutor, Rows};
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{CancelRun, SubmitWith, TaskSpec};
use cairn_sdk::actor::{Actor, ActorError, Context, System};
use cairn_sdk::machine::Machine;
use cairn_sdk::workflow::{Run, Stop};

use futures_util::FutureExt as _;

use super::*;
use crate::host::world::message_of;

const SECOND: Duration = Duration::from_secs(1);

fn small() -> Test {
    Test::new().members(1, |node| node).seeds(1)
}

/// Runs a test that must fail with these words, and returns its message.
#[track_caller]
fn fails(test: Test, words: &str, body: impl AsyncFn(Sim) + Send + Sync + 'static) -> String {
    let message = message_of(&*catch_unwind(AssertUnwindSafe(|| test.run(body))).expect_err("the test has passed"));
    assert!(message.contains(words), "{message}");
    message
}

async fn fetch(sim: &Sim, url: &str) -> Option<String> {
    let response = sim.tester().send(http::Request::get(url).body("").unwrap()).await.ok()?;
    Some(String::from_utf8(response.into_body().into()).unwrap())
}

#[test]
fn tokio_works_on_a_machine_and_dies_with_it() {
    small().run(async |sim| {
        let ticks = Arc::new(AtomicU64::new(0));
        let counted = ticks.clone();
        let main = move |machine: Machine| {
            let ticks = counted.clone();
            async move {
                tokio::spawn(async move {
                    let mut interval = tokio::time::interval(SECOND / 10);
                    loop {
                        interval.tick().await;
                        ticks.fetch_add(1, Relaxed);
                    }
                });
                let sum = async || {
                    let mut tasks = tokio::task::JoinSet::new();
                    for number in 1..=3 {
                        tasks.spawn(tokio::time::sleep(number * SECOND).map(move |()| number));
                    }
                    tasks.join_all().await.iter().sum::<u32>().to_string()
                };
                machine.serve("0.0.0.0:80", Router::new().route("/", get(sum))).await
            }
        };
        let machine = sim.machine("a", main).await;
        let began = sim.elapsed();
        assert_eq!(fetch(&sim, "http://a/").await.unwrap(), "6");
        assert!((3_000..3_030).contains(&(sim.elapsed() - began).as_millis()), "{:?}", sim.elapsed() - began);

        // A stop lets the request finish, and a kill does not.
        let stop = sim.sleep(SECOND).then(|()| machine.stop());
        assert_eq!(tokio::join!(fetch(&sim, "http://a/"), stop).0.unwrap(), "6");
        machine.start();
        sim.sleep(SECOND).await;
        assert_eq!(tokio::join!(fetch(&sim, "http://a/"), sim.sleep(SECOND).map(|()| machine.kill())).0, None);
        let before = ticks.load(Relaxed);
        sim.sleep(SECOND).await;
        assert!(before > 80 && ticks.load(Relaxed) == before, "{before}");
    });
}

#[test]
fn a_task_runs_its_closure_and_runs_again_after_a_power_cut() {
    async fn render(run: Run, (): ()) -> Result<Option<i32>, Stop> {
        let spec = Some(TaskSpec { command: vec!["render".into(), "7".into()], ..TaskSpec::default() });
        Ok(run.task(SubmitWith { spec, ..SubmitWith::default() }).await?.exit_code)
    }
    small().workers(1).run(async |sim| {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let noted = lines.clone();
        sim.program("render", move |machine| {
            let lines = noted.clone();
            async move {
                lines.lock().unwrap().push("begins");
                tokio::time::sleep(10 * SECOND).await;
                lines.lock().unwrap().push("ends");
                machine.arguments()[0].parse().unwrap()
            }
        });
        sim.machine("a", async |machine| machine.host().workflow("render", 1, render).serve().await).await;
        let run = sim.client().workflow("render").start("1", &()).await.unwrap();
        sim.sleep(5 * SECOND).await;
        sim.worker(0).cut_power();
        sim.heal();
        assert_eq!(run.result().await, Ok(Some(7)));
        assert_eq!(*lines.lock().unwrap(), ["begins", "begins", "ends"]);
    });
}

#[test]
fn a_task_is_cut_off_with_its_worker() {
    small().workers(1).run(async |sim| {
        let writes = Arc::new(AtomicU64::new(0));
        let counted = writes.clone();
        sim.program("write", move |machine| {
            let writes = counted.clone();
            async move {
                loop {
                    writes.fetch_add(machine.client().put("key", "value", None).await.is_ok().into(), Relaxed);
                    tokio::time::sleep(SECOND / 10).await;
                }
            }
        });
        sim.client().submit_task(TaskSpec { command: vec!["write".into()], ..TaskSpec::default() }).await.unwrap();
        sim.sleep(3 * SECOND).await;
        sim.worker(0).isolate();
        sim.sleep(SECOND / 10).await;
        let before = writes.load(Relaxed);
        sim.sleep(SECOND).await;
        assert!(before > 0 && writes.load(Relaxed) == before, "{before}, and then {writes:?}");
    });
}

enum Seats {
    Asserts,
    ReadsTheDate,
    Counts(AtomicU64),
}

impl CommandExecutor for Seats {
    const NAME: &'static str = "seats";
    const VERSION: u32 = 1;
    type Command = u32;
    type Reply = ();
    type Query = ();
    type Answer = ();
    type Error = ();

    fn apply(&self, rows: &mut Rows<'_>, seat: u32) -> Result<(), Abort<()>> {
        let value = match self {
            Self::Asserts => panic!("a seat is held twice"),
            Self::ReadsTheDate => SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / 86_400,
            Self::Counts(count) => count.fetch_add(1, Relaxed),
        };
        Ok(rows.put(&format!("seat/{seat}"), &value)?)
    }

    fn query(&self, _: &Rows<'_>, (): ()) -> Result<(), Abort<()>> {
        Ok(())
    }
}

async fn hold_two(sim: Sim) {
    for seat in [1, 2] {
        let _ = sim.client().executor::<Seats>().propose(seat).await;
    }
}

#[test]
fn an_executor_that_is_not_deterministic_is_named_with_its_command_and_row() {
    let with = |seats: fn() -> Seats| small().members(1, move |node| node.executor(seats()));
    fails(with(|| Seats::ReadsTheDate), "after the command 1, the row `seat/1` is ", hold_two);
    let words = "executor seats is not deterministic: after the command 2, the row `seat/2` is 1 on member 0, and 0 in a replay";
    fails(with(|| Seats::Counts(AtomicU64::new(0))), words, hold_two);
}

struct Usher;

impl Actor for Usher {
    type Message = ();
    type Reply = ();

    async fn handle(&mut self, (): (), _: &mut Context<Self>) -> Result<(), ActorError> {
        panic!("a seat is held twice")
    }
}

async fn panic_in(place: &str, machine: Machine) -> Result<(), String> {
    let panics = async || -> String { panic!("a seat is held twice") };
    match place {
        "main" => drop(panics().await),
        "task" => drop(tokio::spawn(panics())),
        "route" => machine.serve("0.0.0.0:80", Router::new().route("/", get(panics))).await.unwrap(),
        "handler" => machine.host().workflow("w", 1, move |_, (): ()| panics().map(Ok)).serve().await.unwrap(),
        _ => {
            let system = machine.actors(System::builder("a")).await.unwrap();
            system.spawn("usher", Usher).unwrap().tell(()).await.unwrap();
            system.wait_for_shutdown().await.unwrap();
        }
    }
    machine.stopping().await;
    Ok(())
}

#[test]
fn a_panic_anywhere_fails_the_seed_unless_it_is_allowed() {
    let asserts = || small().members(1, |node| node.executor(Seats::Asserts));
    fails(asserts(), "seed 0 failed: panic at sim/testing/tests.rs", hold_two);
    asserts().allow_panic("held twice").run(hold_two);
    for place in ["main", "task", "route", "handler", "actor"] {
        let body = async move |sim: Sim| {
            sim.machine("a", move |machine| panic_in(place, machine)).await;
            fetch(&sim, "http://a/").await;
            let _ = sim.client().workflow("w").start("1", &()).await;
        };
        fails(small(), "a seat is held twice", body);
        small().allow_panic("held twice").run(body);
    }
    fails(small().allow_panic("held twice"), "held twice", async |sim| drop(sim.run(async |_| panic!("held twice"))));
}

#[test]
fn a_panic_in_a_destructor_counts_unless_its_machine_was_killed() {
    struct Guard;
    impl Drop for Guard {
        fn drop(&mut self) {
            panic!("dropped early");
        }
    }
    async fn start(sim: &Sim) -> SimMachine {
        let waits = async |run: Run, (): ()| {
            let _guard = Guard;
            run.signal::<()>("never").await
        };
        let machine = sim.machine("a", move |machine| machine.host().workflow("w", 1, waits).serve()).await;
        sim.client().workflow("w").start("1", &()).await.unwrap();
        sim.sleep(SECOND).await;
        machine
    }
    small().run(async |sim| start(&sim).await.kill());
    fails(small(), "dropped early", async |sim| {
        start(&sim).await;
        let cancel = Change::Cancel(CancelRun { force: true });
        sim.client().change_run("w", "1", cancel).await.unwrap();
        sim.sleep(SECOND).await;
    });
}

#[test]
fn a_step_runs_again_after_its_effect_also_if_it_has_one_attempt() {
    let message = fails(small(), "the invariant \"one charge\" is broken", async |sim| {
        let charges = Arc::new(Mutex::new(Vec::new()));
        let provider = charges.clone();
        let order = move |run: Run, (): ()| {
            let provider = provider.clone();
            async move {
                let charge = |_| async {
                    provider.lock().unwrap().push(run.id().to_owned());
                    Ok::<_, String>(())
                };
                run.step("charge", charge).attempts(1).await
            }
        };
        sim.machine("a", move |machine| machine.host().workflow("order", 1, order.clone()).serve()).await;
        sim.invariant("one charge", move || match charges.lock().unwrap().windows(2).find(|two| two[0] == two[1]) {
            Some(two) => Err(format!("order {}", two[0])),
            None => Ok(()),
        });
        for id in 0..60 {
            sim.client().workflow("order").start(&id.to_string(), &()).await.unwrap().result::<()>().await.unwrap();
        }
    });
    assert!(message.contains("steps that run again after their effect: charge"), "{message}");
}

#[test]
fn a_failure_is_shrunk_to_the_fault_that_it_needs_and_its_case_repeats_it() {
    // The machine keeps its count only in memory.
    async fn body(sim: Sim) {
        sim.machine("a", async |machine| {
            let count = Arc::new(AtomicU64::new(0));
            let next = move || std::future::ready(count.fetch_add(1, Relaxed).to_string());
            machine.serve("0.0.0.0:80", Router::new().route("/", get(next))).await
        })
        .await;
        fetch(&sim, "http://a/").await;
        sim.inject_faults(20 * SECOND).await;
        sim.sleep(SECOND).await;
        assert_eq!(fetch(&sim, "http://a/").await.unwrap(), "1", "the count");
    }
    let message = fails(small().seeds(10), "it needs 1 of its ", body);
    let word_after = |words| message.split_once(words).unwrap().1.split_whitespace().next().unwrap();
    assert!(std::fs::read_to_string(word_after("timeline: ")).unwrap().contains("the count"));

    let name = std::thread::current().name().unwrap().into();
    let setup = Arc::new(Setup { test: small(), name, body: Box::new(|sim| Box::pin(body(sim))) });
    let path = word_after("CAIRN_CASE=");
    let repeated = explain::repeat(&setup, &explain::load(&setup, path).unwrap().unwrap(), path).unwrap_err();
    let fault = message.lines().find(|line| line.contains(" s: ")).unwrap();
    assert!(repeated.contains("the count") && repeated.contains(fault), "{repeated}");
}

#[test]
fn a_program_that_depends_on_more_than_its_seed_is_told_so() {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    fails(small(), "seed 0 is not deterministic", async |sim| {
        sim.client().put("run", RUNS.fetch_add(1, Relaxed).to_string(), None).await.unwrap();
    });
}

#[test]
fn a_hang_a_failed_main_and_a_missed_mark_are_explained() {
    fails(small().patience(5 * SECOND), "run w/1 waits: signal \"never\"", async |sim| {
        let waits = |run: Run, (): ()| run.signal::<()>("never");
        sim.machine("a", move |machine| machine.host().workflow("w", 1, waits).serve()).await;
        let _ = sim.client().workflow("w").start("1", &()).await.unwrap().result::<()>().await;
    });
    fails(small(), "the machine a has failed without a fault: no", async |sim| {
        drop(sim.machine("a", async |_| Err("no")).await)
    });
    fails(small().patience(5 * SECOND), "the test hangs", async |sim| {
        loop {
            sim.sleep(SECOND).await;
        }
    });
    fails(small(), "has failed without a fault: broken", async |sim| {
        let machine = sim.machine("a", async |machine| machine.stopping().map(Ok::<_, String>).await).await;
        machine.upgrade_to(async |_| Err("broken"));
        sim.inject_faults(SECOND).await;
    });
    fails(small(), "the next version of a was never deployed", async |sim| {
        let idles = async |machine: Machine| machine.stopping().map(Ok::<_, String>).await;
        sim.machine("a", idles).await.upgrade_to(idles);
    });
    fails(small(), "has no threads", async |_| drop(tokio::task::spawn_blocking(|| {}).await));
    fails(small().expect_mark("sold out"), "the mark \"sold out\"", async |_| {});
}

#[test]
fn a_skip_ends_a_sleep_of_days_and_no_longer_one() {
    const DAY: Duration = Duration::from_hours(24);
    Test::new().seeds(2).run(async |sim| {
        let naps = async |run: Run, days: u32| run.sleep(days * DAY).await;
        sim.machine("a", move |machine| machine.host().workflow("nap", 1, naps).serve()).await;
        let short = sim.client().workflow("nap").start("short", &29).await.unwrap();
        sim.client().workflow("nap").start("long", &31).await.unwrap();
        sim.sleep(SECOND).await;
        sim.skip(30 * DAY).await;
        assert_eq!(short.result().await, Ok(()));
        assert_eq!(sim.client().get_run("nap", "long", 0).await.unwrap().run.unwrap().ended_at_ms, 0);
    });
}

#[test]
fn a_machine_reaches_itself_as_localhost() {
    small().run(async |sim| {
        let routes = Router::new().route("/", get(async || "here"));
        drop(sim.run(async |machine| machine.serve("0.0.0.0:80", routes).await));
        sim.sleep(SECOND).await;
        assert_eq!(fetch(&sim, "http://localhost/").await.unwrap(), "here");
    });
}

#[test]
fn a_search_varies_the_cases_that_it_has_run() {
    let body = |sim: Sim| -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            sim.machine("a", async |machine| machine.stopping().map(Ok::<_, String>).await).await;
            sim.inject_faults(5 * SECOND).await;
        })
    };
    let setup = Arc::new(Setup { test: small(), name: "search".into(), body: Box::new(body) });
    let mut search = Search::new(Settings { from: 1, levels: vec![Level::Nodes], learns: true, aim: None });
    for _ in 0..12 {
        setup.search_once(&mut search).map(drop).unwrap();
    }
    assert!(search.tallies().iter().all(|tally| tally.runs > 0), "{:?}", search.tallies());
}
