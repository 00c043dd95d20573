//! A new version must start its singletons, and an existing actor of each kind, before the old one stops.

use super::deploys::version;
use super::*;

/// A version whose carts fail to start if their saved sum is at least `unreadable`.
async fn carts(system: System, unreadable: u64) -> Result<(), Error> {
    let factory = move |activation: Activation| async move {
        match activation.saved::<u64>()? {
            Some(sum) if sum >= unreadable => Err(ActorError::new("an unknown shape")),
            sum => Ok(Probe { sum: sum.unwrap_or(0), ..Log::default().probe() }),
        }
    };
    system.register_kind_with("cart", factory, Options::new().idle_timeout(seconds(20))).await
}

fn save(sum: u64) -> Do {
    Do::All(vec![Do::Add(sum), Do::Save])
}

#[test]
fn a_version_whose_singleton_fails_or_hangs_is_rolled_back() {
    simulate(0..3, |sim| async move {
        let log = Log::default();
        let mut nodes = [sim.node("a", version(&log, true)).await, sim.node("b", version(&log, true)).await];
        for (step, why) in [(Do::Fail, "on purpose"), (Do::Sleep(600_000), "longer than 30s")] {
            let bad = move |system: System| {
                let step = step.clone();
                let child = Child::singleton("leader", move || Probe {
                    on_start: vec![step.clone()],
                    ..Log::default().probe()
                });
                async move { system.supervise(Supervisor::new("shop", Strategy::OneForOne).child(child)).await.map(drop) }
            };
            log.take();
            assert!(sim.deploy(&mut nodes, bad).await.unwrap_err().contains(why));
            assert_eq!(ask(&nodes[0], "leader@global", Do::Add(1)).await, Ok(1));
            // It has stopped in order, and its supervisor, which allows no restart, has not given up.
            let lines = log.take();
            assert!(matches!(&lines[..], [stop, _] if stop.ends_with("shut down")), "{lines:?}");
        }
    });
}

#[test]
fn a_version_whose_singleton_fails_just_after_its_start_is_rolled_back() {
    struct Ticker;
    impl Actor for Ticker {
        type Message = ();
        type Reply = ();

        async fn started(&mut self, context: &mut Context<Self>) -> Result<(), ActorError> {
            context.after(Duration::from_millis(200), ());
            Ok(())
        }

        async fn handle(&mut self, (): (), _: &mut Context<Self>) -> Result<(), ActorError> {
            Err(ActorError::new("no database"))
        }
    }
    async fn bad(system: System) -> Result<(), Error> {
        let tree = Supervisor::new("shop", Strategy::OneForOne).child(Child::singleton("leader", || Ticker));
        system.supervise(tree).await.map(drop)
    }
    simulate([0], |sim| async move {
        let mut nodes = [sim.node("a", version(&Log::default(), true)).await];
        let why = sim.deploy(&mut nodes, bad).await.unwrap_err();
        assert!(why.contains("no database"), "{why}");
        assert_eq!(ask(&nodes[0], "leader@global", Do::Add(1)).await, Ok(1));
    });
}

#[test]
fn a_version_that_cannot_read_saved_states_is_rolled_back() {
    for pause in [seconds(0), seconds(60)] {
        simulate(0..2, move |sim| async move {
            let mut nodes = [sim.node("a", |system| carts(system, u64::MAX)).await];
            ask(&nodes[0], "cart/saved", save(7)).await.unwrap();
            sim.sleep(pause).await;
            // The new version could start this one.
            ask(&nodes[0], "cart/empty", Do::Add(1)).await.unwrap();
            assert!(sim.deploy(&mut nodes, |system| carts(system, 0)).await.unwrap_err().contains("cart/saved"));
            assert_eq!(ask(&nodes[0], "cart/saved", Do::Add(0)).await, Ok(7));
            assert_eq!(ask(&nodes[0], "cart/empty", Do::Add(0)).await, Ok(1));
        });
    }
}

#[test]
fn a_kind_that_saves_nothing_is_tried_with_an_active_actor() {
    for (start_ms, passes) in [(600_000, false), (20_000, true)] {
        simulate(0..2, move |sim| async move {
            let mut nodes = [sim.node("a", version(&Log::default(), true)).await];
            ask(&nodes[0], "cart/1", Do::Add(1)).await.unwrap();
            let slow = move |system: System| async move {
                let probe = move || Probe { on_start: vec![Do::Sleep(start_ms)], ..Log::default().probe() };
                system.register_kind("cart", move |_| std::future::ready(Ok(probe()))).await
            };
            assert_eq!(sim.deploy(&mut nodes, slow).await.is_ok(), passes);
            // The actor is still there for another try.
            assert_eq!(sim.deploy(&mut nodes, slow).await.is_ok(), passes);
            assert_eq!(ask(&nodes[0], "cart/1", Do::Add(1)).await, Ok(1));
        });
    }
}

#[test]
fn a_state_that_no_version_reads_blocks_no_deploy() {
    simulate([0], |sim| async move {
        let mut nodes = [sim.node("a", |system| carts(system, 100)).await];
        for (id, sum) in [100, 100, 100, 100, 1, 100].into_iter().enumerate() {
            ask(&nodes[0], &format!("cart/{id}"), save(sum)).await.unwrap();
        }
        sim.sleep(seconds(60)).await;
        sim.deploy(&mut nodes, |system| carts(system, 100)).await.unwrap();
    });
}

#[test]
fn an_empty_kind_and_a_name_that_is_not_handed_over_are_unproven() {
    simulate([0], |sim| async move {
        let log = Log::default();
        let old = probes(&sim, "old", &log).await;
        old.run(|system| async move { system.register_global("leader", &system.actor::<Probe>("p")?).await })
            .await
            .unwrap();
        let new = sim.node("new", version(&log, true)).await;
        let result = new.run(|system| async move { system.trial().await }).await.unwrap();
        assert_eq!((result.proven.len(), result.failures.len()), (0, 0));
        assert!(result.unproven[0].starts_with("leader@global was not handed over"));
        assert_eq!(result.unproven[1], "the kind cart has no actors");
        sim.sleep(seconds(1)).await;
        let reserved = sim.run(|client| async move { client.list("/cairn/actors/directory/next/").await }).await;
        assert_eq!(reserved.unwrap(), []);
    });
}

#[test]
fn a_state_that_the_new_version_has_written_proves_nothing() {
    simulate([0], |sim| async move {
        let old = sim.node("old", |system| carts(system, u64::MAX)).await;
        ask(&old, "cart/old", save(100)).await.unwrap();
        old.shutdown().await;
        let new = sim.node("new", |system| carts(system, 100)).await;
        for _ in 0..2 {
            sim.sleep(seconds(60)).await;
            ask(&new, "cart/fresh", save(1)).await.unwrap();
        }
        let result = new.run(|system| async move { system.trial().await }).await.unwrap();
        assert!(result.failures[0].contains("cart/old"), "{result:?}");
    });
}

#[test]
fn singletons_that_stop_slowly_are_all_tried() {
    struct Slow;
    impl Actor for Slow {
        type Message = ();
        type Reply = ();

        async fn handle(&mut self, (): (), _: &mut Context<Self>) -> Result<(), ActorError> {
            Ok(())
        }

        async fn stopped(&mut self, _: &Exit, context: &mut Context<Self>) {
            context.system().sleep(seconds(4)).await;
        }
    }
    async fn six(system: System) -> Result<(), Error> {
        let mut tree = Supervisor::new("shop", Strategy::OneForOne);
        for name in ["a", "b", "c", "d", "e", "f"] {
            tree = tree.child(Child::singleton(name, || Slow));
        }
        system.supervise(tree).await.map(drop)
    }
    simulate([0], |sim| async move {
        let nodes = [sim.node("old", six).await, sim.node("new", six).await];
        let result = nodes[1].run(|system| async move { system.trial().await }).await.unwrap();
        assert_eq!(result.proven.len(), 6, "{result:?}");
    });
}
