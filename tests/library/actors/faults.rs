//! Random kills, pauses, partitions and resets under a load, against what callers were told.

use std::collections::{BTreeMap, BTreeSet};

use super::virtuals::{Entry, Ledger, call, serve};
use super::*;

const LEDGERS: u64 = 3;

#[derive(Default)]
struct Told {
    senders: u64,
    acknowledged: Vec<(u64, (u64, u64))>,
    undelivered: BTreeSet<(u64, u64)>,
}

/// Each life of a node is one sender, to the ledgers and to every node's probe.
async fn send(system: System, sim: Simulation, told: Arc<Mutex<Told>>, until: Duration) {
    let sender = told.lock().unwrap().senders;
    told.lock().unwrap().senders = sender + 1;
    for number in (0..).take_while(|_| sim.elapsed() < until) {
        let (id, node) = (sim.random(0..LEDGERS), sim.random(0..3));
        let Ok(ledger) = system.actor::<Ledger>(&format!("ledger/{id}")) else { return };
        let Ok(probe) = system.actor::<Probe>(&format!("p@n{node}")) else { return };
        let _ = probe.try_tell(Do::Note(format!("note {node} {sender} {number}")));
        let entry = Entry::Append(sender, number, sim.random(0..3) * 100);
        let outcome = match sim.random(0..2) {
            0 => ledger.ask_within(entry, millis(sim.random(100..4_000))).await.map(|_| true),
            _ => ledger.try_tell(entry).map(|()| false),
        };
        match outcome {
            Ok(true) => told.lock().unwrap().acknowledged.push((id, (sender, number))),
            Err(error) if !error.may_have_run() => drop(told.lock().unwrap().undelivered.insert((sender, number))),
            _ => {}
        }
        system.sleep(millis(sim.random(0..600))).await;
    }
}

/// Asserts that each sender's numbers rise: none is repeated, and none has passed another.
fn assert_ordered<K: Ord + Debug>(entries: impl IntoIterator<Item = (K, u64)>) {
    let mut last = BTreeMap::new();
    for (sender, number) in entries {
        assert!(last.get(&sender).is_none_or(|before| *before < number), "{sender:?}: {number} after {last:?}");
        last.insert(sender, number);
    }
}

async fn run(sim: &Simulation) {
    let (log, told, until) = (Log::default(), Arc::<Mutex<Told>>::default(), sim.elapsed() + seconds(60));
    let start_sending = |node: &SimNode| drop(node.run(|system| send(system, sim.clone(), told.clone(), until)));
    let mut nodes = Vec::new();
    for name in ["n0", "n1", "n2"] {
        let log = log.clone();
        let boot = move |system: System| {
            let spawned = system.spawn("p", log.probe());
            async move { spawned.and(serve(system).await) }
        };
        nodes.push(sim.node(name, boot).await);
    }
    let observer = probes(sim, "observer", &log).await;
    for node in 0..3 {
        ask(&observer, "p", Do::Monitor(format!("p@n{node}"))).await.unwrap();
    }
    nodes.iter().for_each(start_sending);
    while sim.elapsed() < until {
        let (at, span) = (sim.random(0..3) as usize, millis(sim.random(100..9_000)));
        let node = &nodes[at];
        match sim.random(0..7) {
            0 => node.kill(),
            1 => node.shutdown().await,
            2 => node.pause(),
            3 => sim.partition(&[node]),
            4 => sim.cut(node, &nodes[(at + 1) % 3]),
            5 => (0..=sim.random(0..2) as usize).for_each(|member| sim.kill_member((at + member) % 3)),
            _ => sim.disturb(),
        }
        sim.sleep(span).await;
        sim.heal();
        sim.restart_members();
        node.resume();
        if !node.is_up() {
            node.restart().await;
            start_sending(node);
        }
        sim.sleep(millis(sim.random(0..4_000))).await;
    }
    sim.sleep(seconds(40)).await;
    for id in 0..LEDGERS {
        let (_, saved) = call(&observer, id, Entry::Read).await.unwrap();
        let told = told.lock().unwrap();
        assert!(told.acknowledged.len() > 10, "the load did nothing");
        let lost = told.acknowledged.iter().find(|(ledger, entry)| *ledger == id && !saved.contains(entry));
        assert_eq!((lost, saved.iter().find(|entry| told.undelivered.contains(entry))), (None, None));
        assert_ordered(saved);
    }
    nodes.iter().for_each(SimNode::kill);
    sim.sleep(seconds(10)).await;
    let lines = log.take();
    let notes = lines.iter().filter(|line| line.starts_with("note")).filter_map(|line| line.rsplit_once(' '));
    assert_ordered(notes.map(|(pair, number)| (pair, number.parse().unwrap())));
    for node in 0..3 {
        assert_eq!(lines.iter().filter(|line| line.contains(&format!("hears p@n{node}"))).count(), 1);
    }
}

#[test]
fn no_acknowledged_save_is_lost_and_no_message_repeats_or_overtakes() {
    let seeds = std::env::var("ACTOR_SEEDS").map_or(12, |count| count.parse().unwrap());
    simulate(0..seeds, |sim| async move { run(&sim).await });
}

#[test]
fn a_seed_replays() {
    let fingerprints = Log::default();
    let noted = fingerprints.clone();
    simulate([7, 7, 8], move |sim| {
        let noted = noted.clone();
        async move {
            run(&sim).await;
            noted.add(sim.fingerprint());
        }
    });
    let [first, again, other] = &fingerprints.take()[..] else { panic!("CAIRN_SEED is set") };
    assert!(first == again && first != other);
}

#[test]
#[should_panic(expected = "replay it with CAIRN_SEED=5")]
fn a_failing_seed_is_named() {
    simulate([5], |sim| async move {
        empty(&sim, "n").await.run(|system| async move { assert_eq!(system.name(), "") }).await
    });
}
