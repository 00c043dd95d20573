//! The members of the test kit's cluster: their settings, their clients, their faults, and the check that they agree.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::entry::{Entry, Outcome};
use cairn_model::ids::{Incarnation, NodeId};
use cairn_model::proto::v1::{MemberRole, MemberStatus};
use cairn_node::{NodeBuilder, Origin, Role};
use cairn_raft::manager::Observer;
use cairn_sdk::client::Client;
use cairn_simdisk::PowerCut;

use super::Simulation;
use crate::host::timer::sleep;
use crate::host::world::Down;
use crate::oracle::Violations;
use crate::oracle::digest::Digests;

pub(super) type Configure = Arc<dyn Fn(NodeBuilder) -> NodeBuilder + Send + Sync>;

/// Compares the members' digests after each entry. They cover replies, too, which sessions cache.
#[derive(Default)]
pub(super) struct Agreement {
    digests: Mutex<Digests>,
    violations: Violations,
    /// The entries that were applied since a test has set this.
    pub(super) recorded: Mutex<Option<Vec<Entry>>>,
}

impl Observer for Agreement {
    fn on_applied(&self, (member, _): (NodeId, Incarnation), entry: &Entry, outcome: &Outcome) {
        self.digests.lock().unwrap().compare(member, entry.index, outcome.digest, &self.violations);
        self.recorded.lock().unwrap().iter_mut().for_each(|entries| entries.push(entry.clone()));
    }
}

impl Simulation {
    pub(super) async fn form(&self) {
        self.restart_members();
        let is_voter = |row: &&MemberStatus| row.member.as_ref().is_some_and(|it| it.role() == MemberRole::Voter);
        let formed = self.run(|client| async move {
            while !client.status().await.is_ok_and(|it| it.members.iter().filter(is_voter).count() == 3) {
                sleep(Duration::from_millis(100)).await;
            }
        });
        formed.await;
    }

    pub(super) fn check(&self) {
        if let Some(violation) = self.0.agreement.violations.all().first() {
            panic!("an executor is not deterministic: {}", violation.what);
        }
        assert_eq!(self.0.world.fail_stops(), [], "a node has stopped itself");
    }

    /// Starts `work` at once on a new machine, with a client of all members, and returns its future result. It goes on
    /// if that future is dropped.
    pub fn run<F, W>(&self, work: W) -> impl Future<Output = F::Output> + use<F, W>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
        W: FnOnce(Client) -> F,
    {
        let (io, node) = self.add_host().boot();
        let task = node.spawn(work(self.client(io)));
        async { task.await.expect("a client's machine stays up") }
    }

    /// Kills member 0, 1 or 2 of the cluster. With two down, it has no leader.
    ///
    /// # Panics
    /// For another number, as do the other faults of members.
    pub fn kill_member(&self, member: usize) {
        self.0.members[member].down(Down::Kill);
    }

    /// Cuts a member's power: its disk loses or tears writes that were not synced.
    pub fn cut_power(&self, member: usize) {
        self.0.members[member].down(Down::Power(PowerCut { drop_permille: 500, tear_permille: 200 }));
    }

    /// Cuts a member off from the other members until [`Self::heal`]. Clients still reach it.
    pub fn isolate_member(&self, member: usize) {
        let isolated = self.0.members[member].id;
        self.0.members.iter().filter(|host| host.id != isolated).for_each(|host| self.cut_hosts(isolated, host.id));
    }

    /// Replaces a member's settings from its next start on, as a new binary would.
    pub fn configure_member(
        &self,
        member: usize,
        configure: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static,
    ) {
        self.0.settings.lock().unwrap()[member] = Arc::new(configure);
    }

    /// Starts the members that are down.
    pub fn restart_members(&self) {
        let first = self.0.members[0].address(0);
        let settings = self.0.settings.lock().unwrap().clone();
        for (host, configure) in self.0.members.iter().zip(settings).filter(|(host, _)| !host.is_up()) {
            let (io, _) = host.boot();
            let origin = if host.address(0) == first { Origin::Bootstrap } else { Origin::Join(vec![first.clone()]) };
            let builder = configure(NodeBuilder::new(io.clone(), host.address(0)).origin(origin).role(Role::Server));
            let builder = builder.observer(self.0.agreement.clone());
            let spawn = io.spawn.clone();
            let life = async move {
                match builder.start().await {
                    Ok(_node) => std::future::pending().await,
                    Err(fault) => io.spawn.fail_stop(fault),
                }
            };
            spawn.spawn("member", Box::pin(life)).detach();
        }
    }

    /// Injects random faults for at least `span`: kills, power cuts of one member or all, partitions and reset
    /// connections. It returns with the network healed and all members started.
    pub async fn inject_faults(&self, span: Duration) {
        let end = self.elapsed() + span;
        let count = self.0.members.len();
        while self.elapsed() < end {
            sleep(Duration::from_millis(self.random(0..3_000))).await;
            let member = self.random(0..count as u64) as usize;
            match self.random(0..6) {
                0 => self.kill_member(member),
                1 => self.cut_power(member),
                2 => (0..count).for_each(|member| self.cut_power(member)),
                3 => self.disturb(),
                _ => self.isolate_member(member),
            }
            // Some faults outlast a client's timeout, so that outcomes become unknown.
            sleep(Duration::from_millis(self.random(100..12_000))).await;
            self.heal();
            self.restart_members();
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_state::executor::{Abort, CommandExecutor, Rows};

    use super::*;
    use crate::host::world::{self, Seed};

    /// Stores a number that each member has for itself.
    struct Local(u64);

    impl CommandExecutor for Local {
        const NAME: &'static str = "local";
        const VERSION: u32 = 1;
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();
        type Error = ();

        fn apply(&self, rows: &mut Rows<'_>, (): ()) -> Result<(), Abort<()>> {
            Ok(rows.put("number", &self.0)?)
        }

        fn query(&self, _: &Rows<'_>, (): ()) -> Result<(), Abort<()>> {
            Ok(())
        }
    }

    /// Writes steadily for ten seconds. Returns why members have stopped, the kinds of the problems meanwhile, and the
    /// errors of a put and of an executor's command after that time.
    fn diverge(numbers: [u64; 3]) -> (Vec<String>, Vec<String>, Vec<String>) {
        let test = move |world| async move {
            let sim = Simulation::new(world, Arc::new(|node| node));
            numbers
                .into_iter()
                .enumerate()
                .for_each(|(member, number)| sim.configure_member(member, move |node| node.executor(Local(number))));
            sim.form().await;
            let _writer = sim.run(|client| async move {
                for _ in 0..10_000 {
                    let _ = client.executor::<Local>().propose(()).await;
                    client.pause(Duration::from_millis(5)).await;
                }
            });
            sim.sleep(Duration::from_secs(10)).await;
            let overview = sim.run(|client| async move {
                let put = client.put("key", "value", None).await.err().map(|error| error.to_string());
                let command = client.executor::<Local>().propose(()).await.err().map(|error| format!("{error:?}"));
                (client.overview(false).await.unwrap(), Vec::from_iter(put.into_iter().chain(command)))
            });
            let (overview, errors) = overview.await;
            let mut problems: Vec<_> = overview.problems.into_iter().map(|it| it.kind).collect();
            // The wall clocks of simulated hosts are up to two minutes apart.
            problems.retain(|kind| kind != "clock_skew");
            (sim.0.world.fail_stops().into_iter().map(|stop| stop.why).collect(), problems, errors)
        };
        world::run(Seed(1), Default::default(), test).unwrap()
    }

    #[test]
    fn a_leader_or_a_follower_that_differs_from_the_majority_stops() {
        for numbers in [[2, 1, 1], [1, 1, 2]] {
            let (stops, _, errors) = diverge(numbers);
            assert_eq!(errors, [""; 0]);
            assert!(matches!(&stops[..], [why] if why.contains("2 of 3 voters")), "{stops:?}");
        }
    }

    #[test]
    fn without_a_majority_no_member_stops_but_writes_are_refused() {
        let (stops, problems, errors) = diverge([1, 2, 3]);
        assert_eq!((stops, problems), (vec![], vec!["states_differ".into()]));
        assert!(errors.len() == 2 && errors.iter().all(|error| error.contains("cairn snapshot save")), "{errors:?}");
    }
}
