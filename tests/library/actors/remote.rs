//! Several nodes: messages, monitors, links, global names and groups.

use super::*;

/// Has the wrong type of message for a probe.
struct Wordy;

impl Actor for Wordy {
    type Message = String;
    type Reply = u64;

    async fn handle(&mut self, _: String, _: &mut Context<Self>) -> Result<u64, ActorError> {
        Ok(0)
    }
}

#[test]
fn bad_input_is_named_and_harms_no_actor() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let (a, b) = (empty(&sim, "a").await, probes(&sim, "b", &log).await);
        b.run(|it| std::future::ready(it.spawn_with("private", log.probe(), Options::local()))).await.unwrap();
        fails(ask(&a, "p@nowhere", Do::Add(1)).await, ErrorKind::NotFound, "no actor node named \"nowhere\"");
        fails(ask(&a, "x@b", Do::Add(1)).await, ErrorKind::NotFound, "node b has no actor named \"x\"");
        fails(ask(&a, "x@global", Do::Add(1)).await, ErrorKind::NotFound, "global name \"x\"");
        fails(ask(&a, "cart/1", Do::Add(1)).await, ErrorKind::NotFound, "no node serves the kind \"cart\"");
        fails(ask(&a, "private@b", Do::Add(1)).await, ErrorKind::Invalid, "its own process only");
        fails(ask(&a, "p@b", Do::Note("x".repeat(2 << 20))).await, ErrorKind::Invalid, "at most 1048576");
        let wrong = a.run(|system| async move { system.actor::<Wordy>("p@b")?.tell("hello".into()).await });
        fails(wrong.await, ErrorKind::Invalid, "p@b takes messages of the type library::actors::Do");
        assert_eq!(ask(&a, "p@b", Do::Add(1)).await, Ok(1));
    });
}

#[test]
fn a_full_mailbox_blocks_no_other_and_connections_are_bounded() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let boot = move |system: System| {
            let slow = system.spawn_with("slow", log.probe(), Options::new().mailbox(4));
            std::future::ready(slow.and(system.spawn("p", log.probe())).map(drop))
        };
        let _b = sim.node_with(|| System::builder("b").max_connections(1), boot).await;
        let (a, c) = (empty(&sim, "a").await, empty(&sim, "c").await);
        a.run(|system| async move {
            let slow = system.actor::<Probe>("slow@b").unwrap();
            slow.tell(Do::Sleep(5_000)).await.unwrap();
            system.sleep(millis(100)).await;
            assert_eq!((0..10).filter(|_| slow.try_tell(Do::Add(1)).is_ok()).count(), 4);
            assert_eq!(system.actor::<Probe>("p@b").unwrap().ask_within(Do::Add(1), millis(100)).await, Ok(1));
            slow.tell(Do::Add(1)).await.unwrap();
            assert_eq!(slow.ask(Do::Add(0)).await, Ok(5));
        })
        .await;
        fails(ask(&c, "p@b", Do::Add(1)).await, ErrorKind::Full, "max_connections of 1");
    });
}

#[test]
fn a_monitor_fires_once_and_not_for_a_broken_connection() {
    simulate(0..3, |sim| async move {
        let log = Log::default();
        let (a, b) = (probes(&sim, "a", &log).await, probes(&sim, "b", &log).await);
        for address in ["p@b", "q@b", "x@b", "x@nowhere"] {
            ask(&a, "p", Do::Monitor(address.into())).await.unwrap();
            sim.sleep(millis(100)).await;
        }
        assert_eq!(log.take()[4..], ["p@a hears x@b: no such actor", "p@a hears x@nowhere: node lost"]);
        sim.cut(&a, &b);
        ask(&b, "p", Do::Panic).await.unwrap_err();
        sim.sleep(seconds(30)).await;
        assert_eq!(log.take(), [""; 0]);
        sim.heal();
        sim.sleep(seconds(10)).await;
        assert_eq!(log.take(), ["p@a hears p@b: failed: panicked: on purpose"]);
        b.kill();
        sim.sleep(seconds(15)).await;
        assert_eq!(log.take(), ["p@a hears q@b: node lost"]);
    });
}

#[test]
fn a_link_kills_or_is_trapped_in_both_directions() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let a = probes(&sim, "a", &log).await;
        let _b = probes(&sim, "b", &log).await;
        for (node, dies_first) in [("a", 0), ("a", 1), ("b", 0), ("b", 1)] {
            for how in ["fails", "stops", "is trapped", "is unlinked"] {
                let pair = ["one@a".to_owned(), format!("two@{node}")];
                let spawn = |name, system: System| std::future::ready(system.spawn(name, log.probe()).unwrap());
                let one = a.run(|system| spawn("one", system)).await;
                let two = if node == "a" { &a } else { &_b }.run(|system| spawn("two", system)).await;
                ask(&a, &pair[0], Do::Link(pair[1].clone())).await.unwrap();
                sim.sleep(millis(100)).await;
                let (first, second) = (&pair[dies_first], &pair[1 - dies_first]);
                match how {
                    "is trapped" => drop(ask(&a, second, Do::Trap).await),
                    "is unlinked" => drop(ask(&a, second, Do::Unlink(first.clone())).await),
                    _ => {}
                }
                let _ = ask(&a, first, if how == "stops" { Do::Stop } else { Do::Fail }).await;
                sim.sleep(millis(100)).await;
                assert_eq!(ask(&a, second, Do::Add(0)).await.is_err(), how == "fails", "{first} {how}");
                let heard = log.take().contains(&format!("{second} hears {first}: failed: on purpose"));
                assert_eq!(heard, how == "is trapped", "{first} {how}");
                let _ = (one.kill(), two.kill());
                sim.sleep(millis(100)).await;
            }
        }
    });
}

#[test]
fn a_lost_node_loses_its_links_and_names_and_rejoins_its_groups() {
    simulate(0..3, |sim| async move {
        let log = Log::default();
        let (a, b) = (probes(&sim, "a", &log).await, probes(&sim, "b", &log).await);
        let lead = |system: System| async move { system.register_global("leader", &system.actor::<Probe>("q")?).await };
        let join = |system: System| async move { system.group::<Probe>("all")?.join(&system.actor("p")?).await };
        let members = |system: System| async move { system.group::<Probe>("all").unwrap().members() };
        b.run(lead).await.and(a.run(join).await).and(b.run(join).await).unwrap();
        fails(a.run(lead).await, ErrorKind::Taken, "leader is held by q@b");
        assert_eq!(ask(&a, "leader@global", Do::Add(7)).await, Ok(7));
        for (address, message) in [("p@a", Do::Trap), ("p@b", Do::Trap), ("p@a", Do::Link("p@b".into()))] {
            ask(&a, address, message).await.unwrap();
        }
        sim.sleep(millis(100)).await;
        log.take();
        sim.partition(&[&b]);
        sim.sleep(seconds(5)).await;
        fails(ask(&b, "q", Do::Add(0)).await, ErrorKind::NotFound, "no actor named \"q\"");
        sim.sleep(seconds(10)).await;
        a.run(lead).await.unwrap();
        assert_eq!((log.take(), a.run(members).await), (vec!["p@a hears p@b: node lost".into()], vec!["p@a".into()]));
        sim.heal();
        sim.sleep(seconds(10)).await;
        assert_eq!(log.take(), ["p@b hears p@a: node lost"]);
        assert_eq!((ask(&b, "leader@global", Do::Add(1)).await, a.run(members).await.len()), (Ok(1), 2));
    });
}

#[test]
fn a_group_reaches_all_or_one_and_drops_the_dead() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let (a, b) = (probes(&sim, "a", &log).await, probes(&sim, "b", &log).await);
        let join = |system: System| async move { system.group::<Probe>("all")?.join(&system.actor("p")?).await };
        b.run(join).await.and(a.run(join).await).unwrap();
        a.run(|system| async move {
            let group = system.group::<Probe>("all").unwrap();
            assert!(group.tell_all(Do::Add(10)).await.unwrap().iter().all(|(_, told)| told.is_ok()));
            for _ in 0..4 {
                group.tell_one(Do::Add(1)).await.unwrap();
            }
            assert_eq!(group.ask_all(Do::Add(0)).await.unwrap(), [("p@a".into(), Ok(12)), ("p@b".into(), Ok(12))]);
            system.actor::<Probe>("p@b").unwrap().ask(Do::Fail).await.unwrap_err();
            assert_eq!((group.ask_one(Do::Add(1)).await, group.ask_one(Do::Add(1)).await), (Ok(13), Ok(14)));
            group.leave(&system.actor("p").unwrap()).await.unwrap();
            system.sleep(millis(200)).await;
            fails(group.ask_one(Do::Add(1)).await, ErrorKind::NotFound, "has no members");
        })
        .await;
    });
}

#[test]
fn plain_actors_work_without_a_leader() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let (a, b) = (probes(&sim, "a", &log).await, probes(&sim, "b", &log).await);
        ask(&a, "p", Do::Monitor("p@b".into())).await.unwrap();
        (0..2).for_each(|member| sim.kill_member(member));
        sim.sleep(seconds(30)).await;
        assert_eq!((ask(&a, "q@b", Do::Add(1)).await, ask(&b, "q@a", Do::Add(2)).await), (Ok(1), Ok(2)));
        assert!(!a.run(|system| async move { system.readiness().is_ready() }).await);
        sim.restart_members();
        sim.sleep(seconds(30)).await;
        assert!(a.run(|system| async move { system.readiness().is_ready() }).await);
        assert_eq!(log.take().len(), 4, "no monitor has fired");
    });
}
