//! Deploys, singletons, and a node that runs for long. `sim/load/deploys` has random deploys.

use futures_util::future::join_all;

use super::*;

async fn shop(system: System, log: Log, has_database: bool) -> Result<(), Error> {
    system.add_application(Application::new("shop", "1", move |setup| {
        let (carts, leader) = (log.clone(), log.clone());
        setup.check("database", move || async move { has_database.then_some(()).ok_or("away").or_fail() });
        setup.register_kind("cart", move |_| std::future::ready(Ok(carts.probe())), Options::new());
        let tree = Supervisor::new("shop", Strategy::OneForOne).intensity(0, seconds(5));
        std::future::ready(Ok(tree.child(Child::singleton("leader", move || leader.probe()))))
    }))?;
    system.start_application("shop").await.map(drop)
}

pub(super) fn version(
    log: &Log,
    has_database: bool,
) -> impl Fn(System) -> futures_util::future::BoxFuture<'static, Result<(), Error>> + use<> {
    let log = log.clone();
    move |system| Box::pin(shop(system, log.clone(), has_database))
}

async fn activations(nodes: &[SimNode]) -> Vec<u64> {
    join_all(nodes.iter().map(|node| node.run(|system| async move { system.statistics().activations }))).await
}

#[test]
fn a_bad_deploy_is_rolled_back_and_after_a_good_one_the_actors_spread_out() {
    simulate(0..2, |sim| async move {
        let (log, caller) = (Log::default(), empty(&sim, "caller").await);
        let mut nodes = vec![sim.node("a", version(&log, true)).await, sim.node("b", version(&log, true)).await];
        let calls = caller.run(|system| async move {
            for number in 0..600 {
                system.actor::<Probe>(&format!("cart/{}", number % 60)).unwrap().ask(Do::Sleep(80)).await.unwrap();
            }
        });
        assert!(
            sim.deploy(&mut nodes, version(&log, false)).await.unwrap_err().contains("check database of shop fails")
        );
        sim.deploy(&mut nodes, version(&log, true)).await.unwrap();
        calls.await;
        nodes.push(sim.node("c", version(&log, true)).await);
        nodes.push(sim.node("sick", version(&log, false)).await);
        sim.sleep(seconds(60)).await;
        let counts = activations(&nodes).await;
        assert!(counts[..3].iter().all(|it| (16..=24).contains(it)) && counts[3] == 0, "{counts:?}");
        log.take();
        sim.sleep(seconds(120)).await;
        assert!(log.take().len() <= 24, "actors keep moving towards a node that declines them");
    });
}

#[test]
fn a_kind_whose_nodes_are_all_unready_is_still_served() {
    on_a_node(|system, log| async move {
        shop(system.clone(), log, false).await.unwrap();
        assert_eq!(system.actor::<Probe>("cart/1").unwrap().ask(Do::Add(1)).await, Ok(1));
        for name in ["database", "shop"] {
            fails(system.check_dependency(name).await, ErrorKind::Failed, "away");
        }
        fails(system.check_dependency("mail").await, ErrorKind::NotFound, "mail");
    });
}

#[test]
fn a_global_name_and_its_work_end_together_and_come_back_together() {
    simulate(0..3, |sim| async move {
        let log = Log::default();
        let a = sim.node("a", version(&log, true)).await;
        let b = sim.node("b", version(&log, true)).await;
        let shared = log.clone();
        a.run(|system| async move {
            system.supervisor("shop")?.start_child(Child::new("p", move || shared.probe())).await?;
            system.group::<Probe>("all")?.join(&system.actor("leader")?).await?;
            system.register_global("given", &system.actor::<Probe>("p")?).await
        })
        .await
        .unwrap();
        assert_eq!(log.take(), ["start leader@a", "start p@a"]);
        sim.partition(&[&a]);
        sim.sleep(seconds(15)).await;
        assert_eq!(log.take(), ["start leader@b"]);
        sim.heal();
        sim.sleep(seconds(15)).await;
        assert_eq!((log.take(), ask(&b, "given@global", Do::Add(1)).await), (vec!["start p@a".into()], Ok(1)));
        let members = || a.run(|system| async move { system.group::<Probe>("all").unwrap().members().len() });
        assert_eq!(members().await, 0);
        fails(ask(&a, "leader", Do::Add(1)).await, ErrorKind::Unavailable, "is a standby");
        b.shutdown().await;
        assert_eq!(ask(&a, "leader@global", Do::Add(1)).await, Ok(1));
        assert_eq!(log.take(), ["stop leader@b: shut down", "start leader@a"]);
        sim.sleep(seconds(2)).await;
        assert_eq!(members().await, 1);
    });
}

#[test]
fn what_a_stopping_member_leaves_goes_to_another() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let (a, b) = (probes(&sim, "a", &log).await, probes(&sim, "b", &log).await);
        a.run(|system| async move {
            let pool = system.group::<Probe>("pool")?;
            pool.join(&system.actor("p@b")?).await.and(pool.tell_one(Do::Sleep(60_000)).await)?;
            pool.join(&system.actor("p")?).await?;
            for _ in 0..10 {
                pool.tell_one(Do::Add(1)).await?;
            }
            Ok::<_, Error>(())
        })
        .await
        .unwrap();
        // The grace period ends before the stuck handler does.
        b.run(|system| async move { system.request_shutdown() }).await;
        sim.sleep(seconds(2)).await;
        b.kill();
        assert_eq!(ask(&a, "p", Do::Add(0)).await, Ok(10));
    });
}

#[test]
fn dynamic_children_stop_in_parallel() {
    simulate([0], |sim| async move {
        empty(&sim, "n")
            .await
            .run(|system| async move {
                let root = system
                    .supervise(Supervisor::new("sessions", Strategy::OneForOne).stop_in_parallel())
                    .await
                    .unwrap();
                for _ in 0..10_000 {
                    let name = root.start_child(Child::new("", || Log::default().probe())).await.unwrap();
                    system.actor::<Probe>(&name).unwrap().tell(Do::Sleep(3_600_000)).await.unwrap();
                }
                let began = sim.elapsed();
                root.stop().await;
                assert!(sim.elapsed() - began < seconds(6) && system.statistics().actors == 0);
            })
            .await;
    });
}

#[test]
fn saves_do_not_fill_the_quota() {
    testing::simulate_with(
        [0],
        |member| member.keys_quota(150_000),
        |sim| async move {
            let node = sim.node("a", virtuals::serve).await;
            for number in 0..400 {
                virtuals::call(&node, 0, virtuals::Entry::Append(0, number, 50)).await.unwrap();
            }
        },
    );
}

#[test]
fn an_actor_with_a_timer_is_activated_again_after_its_hand_over() {
    simulate([0], |sim| async move {
        let log = Log::default();
        let mut nodes = [sim.node("a", version(&log, true)).await];
        ask(&nodes[0], "cart/1", Do::After(60_000, note("due")))
            .await
            .and(ask(&nodes[0], "cart/2", Do::Add(1)).await)
            .unwrap();
        sim.deploy(&mut nodes, version(&log, true)).await.unwrap();
        assert_eq!(activations(&nodes).await, [1]);
    });
}

#[test]
fn a_singleton_or_a_kind_that_cannot_start_makes_its_node_unready() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let good = sim.node("good", version(&log, true)).await;
        let bad = sim
            .node("bad", |system: System| async move {
                system.register_kind("cart", |_| async { Err::<Probe, _>(ActorError::new("no database")) }).await?;
                let hangs = Child::singleton("leader", || Probe {
                    on_start: vec![Do::Sleep(60_000)],
                    ..Log::default().probe()
                });
                system
                    .supervise(Supervisor::new("shop", Strategy::OneForOne).child(hangs.start_timeout(seconds(3))))
                    .await
                    .map(drop)
            })
            .await;
        good.shutdown().await;
        sim.sleep(seconds(1)).await;
        for address in ["cart/1", "cart/2"] {
            fails(ask(&bad, address, Do::Add(1)).await, ErrorKind::Unavailable, "no database");
        }
        good.restart().await;
        assert_eq!(ask(&bad, "leader@global", Do::Add(1)).await, Ok(1));
        assert_eq!(bad.run(|system| async move { system.readiness().troubles.len() }).await, 2);
    });
}

#[test]
fn a_long_queue_ends_between_two_messages() {
    on_a_node(|system, log| async move {
        let actor = system.spawn("p", log.probe()).unwrap();
        (0..100).for_each(|_| actor.try_tell(Do::Sleep(300)).unwrap());
        assert_eq!((actor.stop().await, system.dead_letters()), (Ok(Exit::Normal), 83));
    });
}

#[test]
fn a_link_a_timer_or_the_option_keeps_an_actor_in_place() {
    async fn serve(system: System, log: Log) {
        for kind in ["fixed", "free", "linked", "timed"] {
            let log = log.clone();
            let factory = move |_| std::future::ready(Ok(log.probe()));
            system.register_kind_with(kind, factory, Options::new().rebalance(kind != "fixed")).await.unwrap();
        }
    }
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let (a, b) = (probes(&sim, "a", &log).await, empty(&sim, "b").await);
        a.run(|system| serve(system, log.clone())).await;
        let (link, timer) = (Do::Link("p@a".into()), Do::After(3_600_000, note("due")));
        for (kind, step) in [("fixed", Do::Add(1)), ("free", Do::Add(1)), ("linked", link), ("timed", timer)] {
            for id in 0..8 {
                ask(&a, &format!("{kind}/{id}"), step.clone()).await.unwrap();
            }
        }
        log.take();
        b.run(|system| serve(system, log.clone())).await;
        sim.sleep(seconds(90)).await;
        let moves = log.take();
        assert!(!moves.is_empty() && moves.iter().all(|it| it.contains(" free/")), "{moves:?}");
    });
}

#[test]
fn a_deferred_reply_keeps_an_actor_in_place_until_it_is_sent() {
    simulate([0], |sim| async move {
        let log = Log::default();
        let a = sim.node("a", version(&log, true)).await;
        let pair = |id: u64| {
            a.run(move |system| async move {
                system.actor::<Probe>(&format!("cart/{id}"))?.ask_within(Do::Pair, seconds(120)).await
            })
        };
        let waiting: Vec<_> = (0..8).map(pair).collect();
        sim.sleep(seconds(1)).await;
        let nodes = [a.clone(), sim.node("b", version(&log, true)).await];
        sim.sleep(seconds(60)).await;
        assert_eq!(activations(&nodes).await, [8, 0]);
        let replies = join_all((0..8).map(pair).chain(waiting)).await;
        assert!(replies.iter().all(Result::is_ok), "{replies:?}");
        sim.sleep(seconds(60)).await;
        assert_ne!(activations(&nodes).await[1], 0);
    });
}

#[test]
fn a_ready_node_gets_a_singleton_before_an_unready_one() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let holder = sim.node("holder", version(&log, true)).await;
        let _sick = sim.node("sick", version(&log, false)).await;
        let ready = sim.node("ready", version(&log, true)).await;
        sim.sleep(seconds(2)).await;
        log.take();
        // The ready node learns of the release late, so it would lose a plain race.
        ready.pause();
        holder.shutdown().await;
        sim.sleep(millis(400)).await;
        ready.resume();
        sim.sleep(seconds(2)).await;
        assert_eq!(log.take(), ["stop leader@holder: shut down", "start leader@ready"]);
        ready.shutdown().await;
        sim.sleep(seconds(2)).await;
        assert_eq!(log.take(), ["stop leader@ready: shut down", "start leader@sick"]);
    });
}

#[test]
fn no_actor_is_stopped_for_balance_while_an_alarm_would_refuse_its_activation() {
    use cairn::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
    simulate([0], |sim| async move {
        let log = Log::default();
        let a = sim.node("a", version(&log, true)).await;
        for number in 0..12 {
            ask(&a, &format!("cart/{number}"), Do::Add(1)).await.unwrap();
        }
        let nodes = [a, sim.node("b", version(&log, true)).await];
        for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
            let alarm = AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
            let command = cairn::proto::v1::command::Kind::Alarm(alarm);
            sim.run(|client| async move { client.execute(command).await }).await.unwrap();
            sim.sleep(seconds(30)).await;
            let counts = activations(&nodes).await;
            assert_eq!((counts[0] + counts[1], counts[1] > 0), (12, action == AlarmAction::Deactivate));
        }
    });
}

#[test]
fn a_call_waits_for_a_kind_that_its_own_application_is_about_to_register() {
    simulate([0], |sim| async move {
        let shop = Application::new("shop", "1", |setup| async move {
            setup.register_kind("cart", |_| async { Ok(Log::default().probe()) }, Options::new());
            let early =
                || Probe { on_start: vec![Do::Tell("cart/1".into(), Box::new(Do::Add(5)))], ..Log::default().probe() };
            Ok(Supervisor::new("shop", Strategy::OneForOne).child(Child::new("early", early)))
        });
        let node = empty(&sim, "a").await;
        let started = node.run(|system| async move {
            system.add_application(shop)?;
            system.start_application("shop").await
        });
        started.await.unwrap();
        assert_eq!(ask(&node, "cart/1", Do::Add(0)).await, Ok(5));
    });
}
