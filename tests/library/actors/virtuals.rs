//! Virtual actors: activation, saved state, idleness and hand-over.

use super::*;

/// Appends numbers of senders to its saved list.
pub struct Ledger {
    entries: Vec<(u64, u64)>,
    node: String,
}

#[derive(Serialize, Deserialize)]
pub enum Entry {
    /// With a pause in milliseconds before the save.
    Append(u64, u64, u64),
    Read,
}

impl Actor for Ledger {
    type Message = Entry;
    type Reply = (String, Vec<(u64, u64)>);

    async fn handle(&mut self, message: Entry, context: &mut Context<Self>) -> Result<Self::Reply, ActorError> {
        let Entry::Append(sender, number, pause) = message else {
            return Ok((self.node.clone(), self.entries.clone()));
        };
        self.entries.push((sender, number));
        context.sleep(millis(pause)).await;
        context.save(&self.entries).await?;
        Ok((self.node.clone(), Vec::new()))
    }
}

async fn load(activation: Activation) -> Result<Ledger, ActorError> {
    Ok(Ledger { entries: activation.saved()?.unwrap_or_default(), node: activation.system().name().into() })
}

pub async fn serve(system: System) -> Result<(), Error> {
    system.register_kind_with("ledger", load, Options::new().idle_timeout(seconds(2))).await
}

pub fn call(
    from: &SimNode,
    id: u64,
    entry: Entry,
) -> impl Future<Output = Result<(String, Vec<(u64, u64)>), Error>> + use<> {
    from.run(move |system| async move { system.actor::<Ledger>(&format!("ledger/{id}"))?.ask(entry).await })
}

#[test]
fn activations_spread_and_continue_elsewhere_within_ten_seconds_of_a_kill() {
    simulate(0..3, |sim| async move {
        let (a, b, caller) = (sim.node("a", serve).await, sim.node("b", serve).await, empty(&sim, "caller").await);
        let mut homes = Vec::new();
        for id in 0..4 {
            homes.push(call(&caller, id, Entry::Append(0, id, 0)).await.unwrap().0);
        }
        assert_eq!(homes.iter().filter(|home| *home == "a").count(), 2, "{homes:?}");
        sim.sleep(seconds(1)).await;
        let (killed, other) = if homes[0] == "a" { (a, "b") } else { (b, "a") };
        let began = sim.elapsed();
        killed.kill();
        sim.sleep(millis(100)).await;
        assert_eq!(call(&caller, 0, Entry::Read).await, Ok((other.into(), vec![(0, 0)])));
        assert!(sim.elapsed() - began < seconds(10));
    });
}

#[test]
fn a_frozen_activation_cannot_overwrite_its_successor() {
    simulate(0..3, |sim| async move {
        let a = sim.node("a", serve).await;
        let late = call(&a, 0, Entry::Append(0, 1, 1_000));
        sim.sleep(millis(500)).await;
        let queued = call(&a, 0, Entry::Read);
        sim.sleep(millis(100)).await;
        a.pause();
        let b = sim.node("b", serve).await;
        sim.sleep(seconds(8)).await;
        assert_eq!(call(&b, 0, Entry::Read).await, Ok(("b".into(), vec![])));
        a.resume();
        assert!(late.await.is_err());
        assert!(!queued.await.is_ok_and(|(node, _)| node == "a"), "a handler started after the lease");
        sim.sleep(seconds(5)).await;
        assert_eq!(call(&b, 0, Entry::Read).await.unwrap().1, []);
    });
}

#[test]
fn no_message_is_lost_to_idleness_or_a_planned_stop() {
    simulate(0..3, |sim| async move {
        let (a, caller, shared) = (sim.node("a", serve).await, empty(&sim, "caller").await, sim.clone());
        let sending = caller.run(|system| async move {
            let ledger = system.actor::<Ledger>("ledger/0").unwrap();
            for number in 0..60 {
                ledger.tell(Entry::Append(0, number, 20)).await.unwrap();
                // Around the moment of deactivation.
                system.sleep(millis(if number >= 40 { 2_500 + shared.random(0..40) } else { 0 })).await;
            }
        });
        sim.sleep(millis(200)).await;
        let b = sim.node("b", serve).await;
        a.shutdown().await;
        sending.await;
        let expected = (0..60).map(|number| (0, number)).collect();
        assert_eq!(call(&caller, 0, Entry::Read).await, Ok(("b".into(), expected)));
        sim.sleep(seconds(4)).await;
        assert_eq!(b.run(|system| async move { system.statistics().activations }).await, 0);
    });
}

#[test]
fn get_or_activate_makes_one_activation_and_reports_a_failing_factory() {
    simulate(0..3, |sim| async move {
        let (a, b) = (empty(&sim, "a").await, empty(&sim, "b").await);
        let home = |system: System| async move { system.get_or_activate("own/1", load).await?.ask(Entry::Read).await };
        let (one, two) = (a.run(home), b.run(home));
        assert_eq!(one.await.unwrap(), two.await.unwrap());
        let broken = |_| async { Err::<Ledger, _>(ActorError::new("no database")) };
        let failed = a.run(|system| async move { system.get_or_activate("own/2", broken).await }).await;
        fails(failed, ErrorKind::Unavailable, "the activation of own/2 failed: no database");
    });
}

#[test]
fn no_handler_starts_after_the_lease_has_ended_by_the_own_clock() {
    simulate(0..2, |sim| async move {
        let a = sim.node("a", serve).await;
        call(&a, 0, Entry::Read).await.unwrap();
        sim.partition(&[&a]);
        let began = sim.elapsed();
        while call(&a, 0, Entry::Read).await.is_ok() {
            assert!(sim.elapsed() - began < seconds(5));
            sim.sleep(millis(100)).await;
        }
    });
}

#[test]
fn a_burst_of_activations_spreads_evenly() {
    simulate(0..1, |sim| async move {
        let nodes = [sim.node("a", serve).await, sim.node("b", serve).await, sim.node("c", serve).await];
        // One node then has the lowest load.
        for id in 0..2 {
            call(&nodes[0], id, Entry::Read).await.unwrap();
        }
        let homes = futures_util::future::join_all((2..302).map(|id| call(&nodes[0], id, Entry::Read))).await;
        for name in ["a", "b", "c"] {
            let count = homes.iter().filter(|home| home.as_ref().unwrap().0 == name).count();
            assert!((70..130).contains(&count), "{name} has {count}");
        }
    });
}

#[test]
fn a_lost_node_takes_a_global_name_when_it_has_registered_again() {
    simulate(0..3, |sim| async move {
        let log = Log::default();
        let (_holder, standby) = (probes(&sim, "holder", &log).await, probes(&sim, "standby", &log).await);
        let taken = standby.run(|system| async move {
            let watched = system.actor::<Probe>("p@holder").unwrap();
            assert_eq!(watched.exited().await, Ok(Exit::NodeLost));
            system.register_global("leader", &system.actor::<Probe>("p").unwrap()).await
        });
        sim.sleep(seconds(1)).await;
        standby.pause();
        sim.sleep(seconds(9)).await;
        standby.resume();
        assert_eq!(taken.await, Ok(()));
    });
}

#[test]
fn a_node_that_is_cut_off_shuts_down_within_ten_seconds() {
    simulate(0..2, |sim| async move {
        for delay in [0, 6] {
            let node = sim.node(&format!("after{delay}"), serve).await;
            call(&node, delay, Entry::Read).await.unwrap();
            sim.partition(&[&node]);
            sim.sleep(seconds(delay)).await;
            let began = sim.elapsed();
            node.shutdown().await;
            assert!(sim.elapsed() - began < seconds(10), "{:?}", sim.elapsed() - began);
            sim.heal();
        }
    });
}

#[test]
fn a_node_that_the_caller_cannot_reach_gets_no_new_activations() {
    simulate(0..3, |sim| async move {
        let (a, _b, caller) = (sim.node("a", serve).await, sim.node("b", serve).await, empty(&sim, "caller").await);
        sim.cut(&a, &caller);
        for id in 0..4 {
            assert_eq!(call(&caller, id, Entry::Read).await.unwrap().0, "b");
        }
    });
}
