//! Applications: order, failures, checks and shutdown.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;

/// An application with one probe of its own name, whose supervisor gives up at the first exit.
fn application(name: &'static str, log: &Log) -> Application {
    let log = log.clone();
    Application::new(name, "1", move |_| {
        let log = log.clone();
        let tree = Supervisor::new(&format!("{name}.root"), Strategy::OneForOne).intensity(0, seconds(1));
        std::future::ready(Ok(tree.child(Child::new(name, move || log.probe()))))
    })
}

#[test]
fn applications_start_in_dependency_order_and_stop_in_reverse() {
    on_a_node(|system, log| async move {
        system.add_application(application("web", &log).depends_on("shop")).unwrap();
        system.add_application(application("shop", &log).depends_on("db")).unwrap();
        fails(system.start_application("web").await, ErrorKind::NotFound, "shop depends on db, which was not added");
        let cycle = system.add_application(application("db", &log).depends_on("web"));
        fails(cycle, ErrorKind::Invalid, "db -> web -> shop -> db");
        system.add_application(application("db", &log)).unwrap();
        let broken = Application::new("broken", "1", |_| async { Err(ActorError::new("no disk")) });
        system.add_application(broken.depends_on("db")).unwrap();
        fails(system.start_application("broken").await, ErrorKind::Failed, "broken did not start: no disk");
        assert_eq!(log.take(), ["start db@n", "stop db@n: shut down"]);
        assert_eq!(system.readiness().troubles, ["application broken failed: no disk"]);
        assert_eq!(system.start_application("web").await.unwrap(), ["db", "shop", "web"]);
        assert_eq!(system.stop_application("shop").await.unwrap(), ["web", "shop"]);
        assert_eq!(system.start_application("web").await.unwrap(), ["shop", "web"]);
        system.spawn("plain", log.probe()).unwrap().ask(Do::Add(0)).await.unwrap();
        log.take();
        system.shutdown().await;
        assert_eq!(log.take(), ["web", "shop", "db", "plain"].map(|name| format!("stop {name}@n: shut down")));
        assert_eq!(system.wait_for_shutdown().await, Ok(()));
    });
}

#[test]
fn checks_feed_readiness_and_a_critical_failure_ends_the_node() {
    on_a_node(|system, log| async move {
        let db = Application::new("db", "1", |setup| async move {
            let is_up = setup.provide(AtomicBool::new(true));
            setup.check("ping", move || {
                std::future::ready(if is_up.load(Ordering::Relaxed) { Ok(()) } else { Err(ActorError::new("down")) })
            });
            Ok(Supervisor::new("db.root", Strategy::OneForOne))
        });
        let user = Application::new("user", "1", |setup| async move {
            setup.service::<AtomicBool>().unwrap().store(false, Ordering::Relaxed);
            Ok(Supervisor::new("user.root", Strategy::OneForOne))
        });
        let shop = application("shop", &log).critical();
        [db, user.depends_on("db"), shop].into_iter().for_each(|it| system.add_application(it).unwrap());
        system.start_application("user").await.and(system.start_application("shop").await).unwrap();
        assert!(system.readiness().is_ready());
        system.sleep(seconds(6)).await;
        assert_eq!(system.readiness().troubles, ["check ping of db fails: down"]);
        system.actor::<Probe>("shop").unwrap().tell(Do::Fail).await.unwrap();
        fails(system.wait_for_shutdown().await, ErrorKind::Failed, "application shop failed: its supervisor failed");
    });
}

/// An actor whose start hook hangs, from its second life on if it has a flag.
struct Hanging(Option<Arc<AtomicBool>>);

impl Actor for Hanging {
    type Message = ();
    type Reply = ();

    async fn started(&mut self, _: &mut Context<Self>) -> Result<(), ActorError> {
        if self.0.as_ref().is_none_or(|has_lived| has_lived.swap(true, Ordering::Relaxed)) {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn handle(&mut self, (): (), _: &mut Context<Self>) -> Result<(), ActorError> {
        Err(ActorError::new("on purpose"))
    }
}

#[test]
fn a_stop_interrupts_a_start_that_hangs() {
    on_a_node(|system, log| async move {
        let (shared, has_lived) = (log.clone(), Arc::<AtomicBool>::default());
        let hook = Application::new("hook", "1", move |_| {
            let log = shared.clone();
            let inner = Supervisor::new("inner", Strategy::OneForOne).child(Child::new("first", move || log.probe()));
            let inner = inner.child(Child::new("hanging", || Hanging(None)));
            std::future::ready(Ok(Supervisor::new("hook.root", Strategy::OneForOne).child(Child::supervisor(inner))))
        });
        let restart = Application::new("restart", "1", move |_| {
            let has_lived = has_lived.clone();
            let tree = Supervisor::new("restart.root", Strategy::OneForOne).intensity(100, seconds(1));
            std::future::ready(Ok(tree.child(Child::new("again", move || Hanging(Some(has_lived.clone()))))))
        });
        let function = Application::new("function", "1", |_| std::future::pending());
        for application in [application("db", &log), hook.depends_on("db"), restart, function] {
            system.add_application(application).unwrap();
        }
        let soon = async |name: &str| {
            system.sleep(seconds(1)).await;
            tokio::select! {
                biased;
                stopped = system.stop_application(name) => stopped.unwrap(),
                () = system.sleep(seconds(4)) => panic!("the stop of {name} waits"),
            }
        };
        for (started, stopped) in [("hook", "hook"), ("hook", "db"), ("function", "function")] {
            let (start, stop) = tokio::join!(biased; system.start_application(started), soon(stopped));
            fails(start, ErrorKind::Failed, "interrupted by a stop");
            assert_eq!(stop, [stopped]);
            assert_eq!(system.application_state(started), Some(ApplicationState::Stopped));
        }
        assert_eq!(log.take()[..4], ["start db@n", "start first@n", "stop first@n: shut down", "stop db@n: shut down"]);
        system.start_application("restart").await.unwrap();
        system.actor::<Hanging>("again").unwrap().tell(()).await.unwrap();
        assert_eq!(soon("restart").await, ["restart"]);
        let shutdown = async {
            system.sleep(seconds(1)).await;
            system.shutdown().await;
        };
        tokio::select! {
            biased;
            _ = async { tokio::join!(biased; system.start_application("hook"), shutdown) } => {}
            () = system.sleep(seconds(4)) => panic!("the shutdown waits"),
        }
    });
}

#[test]
fn dependents_fail_with_a_root_supervisor_until_they_are_started_again() {
    on_a_node(|system, log| async move {
        for it in [application("db", &log), application("web", &log).depends_on("db"), application("mail", &log)] {
            system.add_application(it).unwrap();
        }
        system.start_application("web").await.and(system.start_application("mail").await).unwrap();
        system.actor::<Probe>("db").unwrap().tell(Do::Fail).await.unwrap();
        system.sleep(seconds(30)).await;
        let has_failed = |name| matches!(system.application_state(name), Some(ApplicationState::Failed(_)));
        assert_eq!(
            (["db", "web", "mail"].map(has_failed), system.readiness().is_ready()),
            ([true, true, false], false)
        );
        assert_eq!(system.start_application("web").await.unwrap(), ["db", "web"]);
        assert!(system.readiness().is_ready());
    });
}

#[test]
fn a_check_runs_at_its_interval_and_fails_after_hanging_for_five_seconds() {
    /// Its check passes twice, and then hangs.
    fn hanging(name: &'static str, runs: Arc<AtomicU64>) -> Application {
        Application::new(name, "1", move |setup| {
            let runs = runs.clone();
            setup.check("ping", move || {
                let hangs = runs.fetch_add(1, Ordering::Relaxed) >= 2;
                async move { if hangs { std::future::pending().await } else { Ok(()) } }
            });
            std::future::ready(Ok(Supervisor::new(name, Strategy::OneForOne)))
        })
    }
    on_a_node(|system, _| async move {
        for (name, interval) in [("default", None), ("often", Some(seconds(1))), ("seldom", Some(seconds(12)))] {
            let runs = Arc::<AtomicU64>::default();
            let application = interval.into_iter().fold(hanging(name, runs.clone()), Application::check_interval);
            system.add_application(application).unwrap();
            system.start_application(name).await.unwrap();
            // Each event is observed from 100 ms before it to 100 ms after it.
            system.sleep(millis(100)).await;
            for count in [1, 2] {
                system.sleep(interval.unwrap_or(seconds(5)) - millis(200)).await;
                assert_eq!(runs.load(Ordering::Relaxed), count, "{name}");
                system.sleep(millis(200)).await;
                assert_eq!(runs.load(Ordering::Relaxed), count + 1, "{name}");
            }
            system.sleep(seconds(5) - millis(200)).await;
            assert!(system.readiness().is_ready(), "{name}");
            system.sleep(millis(200)).await;
            assert_eq!(system.readiness().troubles, [format!("check ping of {name} fails: it took longer than 5s")]);
            system.stop_application(name).await.unwrap();
        }
    });
}

#[test]
fn a_failed_start_of_a_singleton_or_a_kind_counts_for_a_minute() {
    async fn is_unready_for_a_minute(system: &System, words: &str) {
        system.sleep(seconds(59)).await;
        let troubles = system.readiness().troubles;
        assert!(matches!(&troubles[..], [why] if why.contains(words)), "{troubles:?}");
        system.sleep(seconds(2)).await;
        assert_eq!(system.readiness().troubles, [""; 0]);
    }
    on_a_node(|system, log| async move {
        serve_probes(&system, "cart", &log, vec![Do::Fail]).await;
        for address in ["cart/1", "cart/1", "cart/2"] {
            assert!(system.readiness().is_ready(), "one actor's failures do not count");
            fails(system.actor::<Probe>(address).unwrap().ask(Do::Add(1)).await, ErrorKind::Unavailable, "on purpose");
        }
        is_unready_for_a_minute(&system, "the activation of cart/2 failed").await;

        let leader = Child::singleton("leader", move || Probe { on_start: vec![Do::Fail], ..log.probe() });
        let tree = Supervisor::new("root", Strategy::OneForOne).child(leader);
        fails(system.supervise(tree).await.map(drop), ErrorKind::Failed, "on purpose");
        is_unready_for_a_minute(&system, "the start of the singleton leader failed").await;
    });
}
