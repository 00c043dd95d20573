//! Applications: order, failures, checks and shutdown.

use std::sync::atomic::{AtomicBool, Ordering};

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
