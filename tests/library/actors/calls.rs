//! Calls between actors: hooks, order, deferred replies, ties from outside, and dead letters.

use super::*;

#[test]
fn start_hooks_tell_each_other() {
    on_a_node(|system, log| async move {
        for (kind, other) in [("a", "b/1"), ("b", "a/1")] {
            serve_probes(&system, kind, &log, vec![Do::Tell(other.into(), Box::new(Do::Add(1))); 20]).await;
        }
        system.actor::<Probe>("a/1").unwrap().ask_within(Do::Sleep(300), seconds(1)).await.unwrap();
        assert_eq!(system.actor::<Probe>("a/1").unwrap().ask(Do::Add(0)).await, Ok(20));

        let first =
            || Probe { on_start: vec![Do::Tell("later".into(), Box::new(Do::Add(1))); 3], ..Log::default().probe() };
        let later = Child::with("later", move || log.probe(), Options::new().mailbox(1));
        system
            .supervise(Supervisor::new("root", Strategy::OneForOne).child(Child::new("first", first)).child(later))
            .await
            .unwrap();
        assert_eq!(system.actor::<Probe>("later").unwrap().ask(Do::Add(0)).await, Ok(3));
    });
}

#[test]
fn a_down_follows_the_last_messages_whoever_has_made_the_tie() {
    simulate(0..6, |sim| async move {
        let log = Log::default();
        let (_a, _b, c) = (probes(&sim, "a", &log).await, probes(&sim, "b", &log).await, empty(&sim, "c").await);
        let kind = sim.random(0..3);
        log.take();
        c.run(|system| async move {
            let (watcher, dying) = (system.actor::<Probe>("p@a")?, system.actor::<Probe>("p@b")?);
            fails(system.link(&watcher, &system.actor::<Probe>("typo@b")?).await, ErrorKind::NotFound, "typo@b");
            watcher.ask(Do::Trap).await?;
            match kind {
                0 => system.monitor(&watcher, &dying).await?,
                1 => system.link(&watcher, &dying).await?,
                _ => system.link(&dying, &watcher).await?,
            }
            system.sleep(millis(100)).await;
            dying.tell(Do::All(vec![Do::Post(watcher.clone(), note(1)), Do::Post(watcher, note(2)), Do::Panic])).await
        })
        .await
        .unwrap();
        sim.sleep(seconds(1)).await;
        assert_eq!(log.take(), ["1", "2", "p@a hears p@b: failed: panicked: on purpose"]);
    });
}

#[test]
fn a_deferred_reply_keeps_its_actor_active_and_ends_with_it() {
    on_a_node(|system, log| async move {
        serve_probes(&system, "lobby", &log, vec![]).await;
        let lobby = system.actor::<Probe>("lobby/1").unwrap();
        let later = |step| async {
            system.sleep(seconds(3)).await;
            lobby.ask(step).await
        };
        assert_eq!(
            tokio::join!(biased; lobby.ask(Do::Pair), later(Do::All(vec![Do::Add(7), Do::Pair]))),
            (Ok(7), Ok(7))
        );
        fails(
            tokio::join!(biased; lobby.ask(Do::Pair), later(Do::Stop)).0,
            ErrorKind::Unknown,
            "dropped its deferred reply",
        );
    });
}

#[test]
fn a_timer_keeps_an_activation_whose_end_ends_its_helper() {
    on_a_node(|system, log| async move {
        serve_probes(&system, "room", &log, vec![Do::Helper("clock".into())]).await;
        let (room, dead) = (system.actor::<Probe>("room/1").unwrap(), log.clone());
        system.on_dead_letter(move |it| dead.add(format_args!("dead {} {}", it.address, it.json.unwrap_or_default())));
        room.ask(Do::After(3_000, note("due"))).await.unwrap();
        system.sleep(seconds(5)).await;
        assert_eq!(log.take()[2..], ["due", "stop room/1: stopped", "stop clock@n: stopped"]);
        room.tell(Do::All(vec![Do::After(3_000, note("due")), Do::Panic])).await.unwrap();
        system.sleep(seconds(1)).await;
        assert!(log.take().contains(&r#"dead room/1 {"Note":"due"}"#.into()));
        assert_eq!((system.dead_letters(), system.statistics().actors), (2, 0));
    });
}

#[test]
fn a_cut_off_handler_ends_at_its_next_await() {
    simulate(0..2, |sim| async move {
        let (log, node) = (Log::default(), empty(&sim, "n").await);
        let shared = log.clone();
        node.run(|system| async move { serve_probes(&system, "door", &shared, vec![]).await }).await;
        let asked = ask(&node, "door/1", Do::All(vec![Do::Sleep(8_000), *note("late")]));
        sim.sleep(seconds(1)).await;
        sim.partition(&[&node]);
        fails(asked.await, ErrorKind::Unknown, "node lost");
        assert_eq!(log.take(), ["start door/1"]);
    });
}

#[test]
fn a_group_keeps_the_order_and_passes_over_full_and_unreachable_members() {
    simulate(0..3, |sim| async move {
        let log = Log::default();
        let (a, b) = (probes(&sim, "a", &log).await, probes(&sim, "b", &log).await);
        sim.cut(&a, &b);
        a.run(|system| async move {
            let (pool, p) = (|| system.group::<Probe>("pool").unwrap(), system.actor::<Probe>("p")?);
            pool().join(&p).await?;
            for _ in 0..3 {
                log.take();
                pool().tell_all(*note(1)).await?;
                p.ask(*note(2)).await?;
                assert_eq!(log.take(), ["1", "2"]);
            }
            system.spawn_with("stuck", log.probe(), Options::new().mailbox(2))?.tell(Do::Sleep(60_000)).await?;
            for address in ["q", "stuck", "p@b"] {
                pool().join(&system.actor(address)?).await?;
            }
            let began = sim.elapsed();
            for _ in 0..22 {
                pool().tell_one(Do::Add(1)).await?;
            }
            assert_eq!((pool().members().len(), p.ask(Do::Add(0)).await?), (4, 10));
            assert!(sim.elapsed() - began < seconds(1));
            Ok::<_, Error>(())
        })
        .await
        .unwrap();
    });
}

#[test]
fn joins_and_leaves_share_commands() {
    simulate([0], |sim| async move {
        empty(&sim, "n")
            .await
            .run(|system| async move {
                let group = system.group::<Probe>("online").unwrap();
                let all: Vec<_> = (0..400).map(|_| system.spawn("", Log::default().probe()).unwrap()).collect();
                let change = async |at: usize, joins| {
                    if joins { group.join(&all[at]).await } else { group.leave(&all[at]).await }
                };
                let began = sim.elapsed();
                futures_util::future::try_join_all((0..400).step_by(2).map(|at| change(at, true))).await.unwrap();
                let alone = sim.elapsed() - began;
                futures_util::future::try_join_all((0..400).map(|at| change(at, at % 2 == 1))).await.unwrap();
                assert!(sim.elapsed() - began < alone * 8 && group.members().len() == 200);
            })
            .await;
    });
}

#[test]
fn a_repeating_timer_keeps_no_activation() {
    on_a_node(|system, log| async move {
        serve_probes(&system, "room", &log, vec![]).await;
        system.actor::<Probe>("room/1").unwrap().ask(Do::Timers).await.unwrap();
        system.sleep(millis(800)).await;
        assert_eq!(system.statistics().activations, 1);
        system.sleep(seconds(4)).await;
        assert_eq!(system.statistics().activations, 0);
    });
}

/// Defers its reply until its stop hook.
struct Parting(Option<Deferred<Self>>);

impl Actor for Parting {
    type Message = ();
    type Reply = u64;

    async fn handle(&mut self, (): (), context: &mut Context<Self>) -> Result<u64, ActorError> {
        self.0 = Some(context.defer());
        Ok(0)
    }

    async fn stopped(&mut self, _: &Exit, _: &mut Context<Self>) {
        self.0.take().unwrap().reply(7);
    }
}

#[test]
fn a_deferred_reply_from_the_stop_hook_reaches_another_node() {
    simulate(0..3, |sim| async move {
        let boot = |system: System| async move {
            system.spawn("p", Parting(None))?;
            let leader = Child::singleton("leader", || Parting(None));
            system.supervise(Supervisor::new("root", Strategy::OneForOne).child(leader)).await?;
            system.register_kind("lobby", |_| async { Ok(Parting(None)) }).await
        };
        let (a, caller) = (sim.node("a", boot).await, empty(&sim, "caller").await);
        let asks = ["p@a", "leader@global", "lobby/1"]
            .map(|address| caller.run(move |system| async move { system.actor::<Parting>(address)?.ask(()).await }));
        sim.sleep(seconds(1)).await;
        a.shutdown().await;
        assert_eq!(futures_util::future::join_all(asks).await, [Ok(7), Ok(7), Ok(7)]);
    });
}
