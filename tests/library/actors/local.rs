//! One node: mailboxes, hooks, timers, facets, monitors and links.

use super::*;

#[test]
fn a_failure_ends_one_actor_and_answers_its_callers() {
    on_a_node(|system, log| async move {
        let [p, q] = ["p", "q"].map(|name| system.spawn(name, log.probe()).unwrap());
        fails(system.spawn("p", log.probe()), ErrorKind::Taken, "p@n exists");
        fails(system.spawn("a b", log.probe()), ErrorKind::Invalid, "\"a b\"");
        fails(p.ask(Do::Refuse).await, ErrorKind::Refused, "not now");
        let (panicked, behind) = tokio::join!(biased; p.ask(Do::Panic), p.ask(Do::Add(1)));
        fails(panicked, ErrorKind::Failed, "p@n failed: panicked: on purpose");
        fails(behind, ErrorKind::Unavailable, "not delivered: p@n has stopped");
        assert_eq!((system.dead_letters(), q.ask(Do::Add(2)).await), (1, Ok(2)));
        let by_name = system.actor::<Probe>("q").unwrap();
        log.take();
        fails(q.ask(Do::Fail).await, ErrorKind::Failed, "on purpose");
        assert_eq!(log.take(), ["stop q@n: failed: on purpose"]);
        system.spawn("q", log.probe()).unwrap();
        assert_eq!(by_name.ask(Do::Add(5)).await, Ok(5));
        fails(q.ask(Do::Add(5)).await, ErrorKind::Unavailable, "has stopped");
    });
}

#[test]
fn a_full_mailbox_refuses_or_waits_and_a_timeout_is_exact() {
    on_a_node(|system, log| async move {
        let p = system.spawn_with("p", log.probe(), Options::local().mailbox(1)).unwrap();
        fails(p.ask_within(Do::Sleep(1_000), millis(100)).await, ErrorKind::Unknown, "within 100ms");
        fails(p.ask_within(Do::Add(100), millis(100)).await, ErrorKind::Unavailable, "not delivered");
        fails(p.try_tell(Do::Add(10)), ErrorKind::Full, "capacity 1");
        fails(p.ask_within(Do::Add(10), millis(100)).await, ErrorKind::Full, "p@n");
        p.tell(Do::Add(1)).await.unwrap();
        assert_eq!(p.ask(Do::AskSelf("p".into())).await, Ok(1));
        assert!(log.take()[1].contains("p@n asks itself"));
    });
}

#[test]
fn a_stop_follows_the_queue_and_a_kill_does_not_wait() {
    on_a_node(|system, log| async move {
        let p = system.spawn("p", log.probe()).unwrap();
        p.tell(Do::Sleep(100)).await.unwrap();
        p.tell(Do::Note("queued".into())).await.unwrap();
        assert_eq!(p.stop().await, Ok(Exit::Normal));
        assert_eq!(log.take(), ["start p@n", "queued", "stop p@n: stopped"]);
        let p = system.spawn("p", log.probe()).unwrap();
        let (hung, exit) = tokio::join!(biased; p.ask(Do::Sleep(60_000)), p.stop());
        fails(hung, ErrorKind::Unknown, "killed");
        assert_eq!((exit, p.exited().await, log.take().len()), (Ok(Exit::Killed), Ok(Exit::Killed), 1));
    });
}

#[test]
fn timers_fire_until_they_are_cancelled_or_their_actor_ends() {
    on_a_node(|system, log| async move {
        let p = system.spawn("p", log.probe()).unwrap();
        p.tell(Do::Timers).await.unwrap();
        system.sleep(millis(350)).await;
        p.kill().unwrap();
        system.sleep(seconds(1)).await;
        assert_eq!(log.take(), ["start p@n", "tick", "tick", "once", "tick"]);
    });
}

#[test]
fn facets_wrap_the_handler_in_order() {
    struct Noting(&'static str, Log);
    impl Facet<Probe> for Noting {
        async fn handle(&self, message: Do, next: Next<'_, Probe>) -> Result<u64, ActorError> {
            self.1.add(self.0);
            next.run(message).await.map(|sum| sum + 10)
        }

        fn name(&self) -> &str {
            self.0
        }
    }
    on_a_node(|system, log| async move {
        let metrics = Metrics::default();
        let options = Options::new().facet(Noting("outer", log.clone())).facet(metrics.clone()).facet(Tracing);
        let p = system.spawn_with("p", log.probe(), options).unwrap();
        p.attach(Noting("inner", log.clone())).unwrap();
        assert_eq!(p.ask(Do::Note("handler".into())).await, Ok(20));
        assert_eq!((p.detach("outer"), p.detach("outer")), (Ok(true), Ok(false)));
        p.ask(Do::Panic).await.unwrap_err();
        assert_eq!(log.take(), ["start p@n", "outer", "inner", "handler", "inner"]);
        let text = metrics.render();
        assert!(text.contains("seconds_count{type=\"library::actors::Probe\"} 2"), "{text}");
        assert!(text.contains("errors_total{type=\"library::actors::Probe\"} 1"), "{text}");
    });
}

#[test]
fn a_tracker_tells_waiting_from_working() {
    on_a_node(|system, _| async move {
        let tracker = system.tracker("job");
        tokio::join!(biased; tracker.coordinate(system.sleep(millis(300))), tracker.compute_async(system.sleep(millis(100))));
        system.sleep(millis(100)).await;
        let report = tracker.finish();
        assert_eq!(
            [report.total, report.coordination, report.computation].map(|it| (it.as_millis() + 5) / 100),
            [4, 2, 1]
        );
        assert_eq!(system.statistics().operations[0].count, 1);
    });
}
