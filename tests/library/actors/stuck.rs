//! Handlers that do not end, and actors that fill each other's mailboxes.

use cairn_control::problems::{Findings, applications};

use super::*;

const FOREVER: Do = Do::Sleep(86_400_000);

/// Supervises probes of these names, with mailboxes of one message.
async fn supervise(system: &System, log: &Log, names: &[&str], options: fn() -> Options<Probe>) {
    let mut tree = Supervisor::new("root", Strategy::OneForOne);
    for name in names {
        let log = log.clone();
        tree = tree.child(Child::with(name, move || log.probe(), options().mailbox(1)));
    }
    system.supervise(tree).await.unwrap();
    log.take();
}

/// Has one actor tell another more than fits into its mailbox.
async fn flood(system: &System, from: &str, to: &str) {
    let mut steps = vec![Do::Sleep(500)];
    steps.extend(vec![Do::Tell(to.into(), Box::new(Do::Add(1))); 3]);
    system.actor::<Probe>(from).unwrap().tell(Do::All(steps)).await.unwrap();
}

fn problems(system: &System) -> Vec<String> {
    let mut findings = Findings::default();
    applications::examine(&system.statistics(), &mut findings);
    findings.problems.into_iter().map(|problem| problem.text).collect()
}

#[test]
fn a_handler_that_exceeds_its_timeout_fails_its_actor() {
    on_a_node(|system, log| async move {
        supervise(&system, &log, &["p"], || Options::new().handler_timeout(seconds(2))).await;
        let actor = system.actor::<Probe>("p").unwrap();
        // Each handler has the whole time.
        for _ in 0..4 {
            actor.ask(Do::Sleep(1_900)).await.unwrap();
        }
        fails(actor.ask(Do::Sleep(2_100)).await, ErrorKind::Failed, "its handler took longer than 2s");
        actor.tell(FOREVER).await.unwrap();
        assert_eq!(actor.ask(Do::Add(1)).await, Ok(1));
        assert_eq!(log.take(), ["start p@n"; 2]);
        assert_eq!(system.dead_letters(), 1);
    });
}

#[test]
fn a_handler_timeout_spares_the_start_hook() {
    on_a_node(|system, log| async move {
        let slow = Probe { on_start: vec![Do::Sleep(3_000)], ..log.probe() };
        let actor = system.spawn_with("p", slow, Options::new().handler_timeout(seconds(1))).unwrap();
        assert_eq!(actor.ask(Do::Add(1)).await, Ok(1));
        fails(actor.ask(Do::Sleep(1_100)).await, ErrorKind::Failed, "longer than 1s");
        let none = Options::new().tell_timeout(Duration::ZERO);
        fails(system.spawn_with("q", log.probe(), none), ErrorKind::Invalid, "at least 1ms");
    });
}

#[test]
fn a_tell_timeout_ends_a_cycle_of_full_mailboxes() {
    for other in ["q@a", "q@b"] {
        simulate(0..2, move |sim| async move {
            let log = Log::default();
            let nodes = [empty(&sim, "a").await, empty(&sim, "b").await];
            for node in &nodes {
                let log = log.clone();
                let bounded = || Options::new().tell_timeout(seconds(2));
                node.run(move |system| async move { supervise(&system, &log, &["p", "q"], bounded).await }).await;
            }
            let flooded = nodes[0].run(move |system| async move {
                flood(&system, "p@a", other).await;
                flood(&system, other, "p@a").await;
            });
            flooded.await;
            sim.sleep(seconds(5)).await;
            assert!(log.take()[0].contains("is full"));
            for address in ["p@a", other] {
                ask(&nodes[0], address, Do::Add(0)).await.unwrap();
            }
        });
    }
}

#[test]
fn without_timeouts_a_problem_names_the_stuck_actors() {
    on_a_node(|system, log| async move {
        supervise(&system, &log, &["p", "q", "r"], Options::new).await;
        flood(&system, "p", "q").await;
        flood(&system, "q", "p").await;
        system.actor::<Probe>("r").unwrap().tell(Do::Sleep(35_000)).await.unwrap();
        system.sleep(seconds(29)).await;
        assert_eq!(problems(&system), [""; 0]);
        system.sleep(millis(2_500)).await;
        let expected = "Actors on n are stuck: p@n is busy for 31 s, waiting for room in the mailbox of q@n; q@n is busy \
            for 31 s, waiting for room in the mailbox of p@n; r@n is busy for 31 s. To end one: cairn actor kill ADDRESS";
        assert_eq!(problems(&system), [expected]);
        system.actor::<Probe>("p").unwrap().kill().unwrap();
        system.sleep(seconds(5)).await;
        assert_eq!(problems(&system), [""; 0]);
    });
}

#[test]
fn stuck_actors_share_one_stop_timeout_and_the_others_stop_in_order() {
    simulate(0..2, |sim| async move {
        let log = Log::default();
        let node = empty(&sim, "n").await;
        let shared = log.clone();
        node.run(|system| async move {
            system.spawn("alone", Log::default().probe()).unwrap();
            supervise(&system, &shared, &["first", "x", "y", "second", "z", "sender"], Options::new).await;
            for name in ["alone", "x", "y", "z"] {
                system.actor::<Probe>(name).unwrap().tell(FOREVER).await.unwrap();
            }
            flood(&system, "sender", "x").await;
        })
        .await;
        sim.sleep(seconds(1)).await;
        let began = sim.elapsed();
        node.shutdown().await;
        assert!(sim.elapsed() - began < seconds(7), "{:?}", sim.elapsed() - began);
        let lines = log.take();
        let stopped: Vec<_> = lines.iter().filter_map(|line| line.split('@').next()).collect();
        assert_eq!(stopped, ["stop sender", "stop second", "stop first"]);
    });
}
