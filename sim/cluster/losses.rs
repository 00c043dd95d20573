//! Permanent losses: corrupted, lost and cloned disks, and whether the cluster can tolerate them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::consensus::LOG_FILE;
use cairn_model::ids::{Index, NodeId, Term};
use cairn_raft::log;
use cairn_simdisk::{Damage, Files};

use crate::cluster::{Cluster, Condemned, Member, wait, wait_closely};
use crate::host::timer::sleep;
use crate::oracle::budget::Budget;
use crate::oracle::canonical::Canonical;
use crate::oracle::disks;
use crate::plan::fault::Place;

/// How long a fault waits until the cluster can tolerate the loss.
const LOSS_PATIENCE: Duration = Duration::from_secs(3);
/// How long a node may take to detect that its disk is corrupted.
const ROT_FOUND: Duration = Duration::from_secs(3);
/// How long a running node may take to scrub its files once.
const ROT_SCRUBBED: Duration = Duration::from_secs(8);
/// How long a fault waits for a member to heal. Other faults may prevent that until the end of the run.
const HEALING_PATIENCE: Duration = Duration::from_secs(20);
/// How long a node may take to detect that it runs on a clone of another member's disk.
const MISLED_MAX: Duration = Duration::from_secs(20);
/// The minimum pause before the next disk is cloned.
const MISLED_PAUSE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Boots a host from a clone of another member's disk, taken `age` earlier. Restores its own disk after a fail-stop
    /// or a timeout.
    pub(super) async fn mislead(self: &Arc<Self>, place: Place, other: Place, age: Duration) {
        let member = &self.members[place];
        let is_there = |member: &Member| member.id().is_some() && member.host.is_up();
        // While the cluster forms, clone the first member that has joined: its peers know least about it then.
        let others = if self.plan.early { 0..self.members.len() } else { other..other + 1 };
        let others: Vec<_> = others.filter(|other| *other != place).map(|other| &self.members[other]).collect();
        let whose = || others.iter().find(|other| is_there(member) && is_there(other));
        if self.misleading.swap(true, Ordering::Relaxed) {
            return;
        }
        if self.plan.early {
            wait_closely(MISLED_MAX, Duration::from_millis(1), || whose().is_some()).await;
        }
        let Some(from) = whose() else { return self.misleading.store(false, Ordering::Relaxed) };
        let copy = from.host.disk.copy();
        sleep(age).await;
        // The oracles' disk checks do not apply to this host until it has its own disk back.
        self.watch.on_lost(&member.host);
        let own = member.host.take_copy(copy);
        member.misled.store(true, Ordering::Relaxed);
        self.boot(place);
        wait(MISLED_MAX, || !member.host.is_up()).await;
        sometimes!(!member.host.is_up(), "a machine noticed that its disk is another's");
        member.host.take_own(own);
        member.misled.store(false, Ordering::Relaxed);
        self.watch.on_own(&member.host, member.id());
        self.boot(place);
        // Its peers must receive its own frames again before its disk may be cloned.
        sleep(MISLED_PAUSE).await;
        self.misleading.store(false, Ordering::Relaxed);
    }

    /// Replaces a member by a host with an empty disk, which joins once the old member is removed.
    pub(super) async fn replace(self: &Arc<Self>, place: Place, down: Duration) {
        let member = &self.members[place];
        sometimes!("a machine was replaced");
        sometimes!(self.leader() == Some(place), "the leader's machine was replaced");
        member.host.replace();
        self.watch.on_lost(&member.host);
        member.rotten.store(false, Ordering::Relaxed);
        member.old.store(false, Ordering::Relaxed);
        let lost = member.id.lock().unwrap().take();
        if let Some(id) = lost {
            self.condemn(Condemned { id, place, lost: true });
            member.waiting.store(true, Ordering::Relaxed);
            let done = self.operator.remove_member(id).await;
            self.world.trace.event(format_args!("remove {id}, which is lost: {done:?}"));
            member.waiting.store(done.is_err(), Ordering::Relaxed);
        }
        sleep(down).await;
        self.boot(place);
    }

    /// Lets a replacement host join, after the lost member's id was removed.
    pub fn admit_replacement(self: &Arc<Self>, place: Place) {
        self.members[place].waiting.store(false, Ordering::Relaxed);
        self.boot(place);
    }

    /// Replaces the hosts that fail to start because their disks are corrupted.
    pub async fn replace_rotten(self: &Arc<Self>) {
        for (place, _) in self.members.iter().enumerate().filter(|(_, member)| member.is_rotten()) {
            self.judge_rotten(place).await;
        }
    }

    /// Corrupts the disk under a running node.
    pub(super) async fn rot_running(self: &Arc<Self>, place: Place, damage: Damage, files: Files, permille: u64) {
        let host = &self.members[place].host;
        sometimes!("a disk rotted under a running node");
        // The oracles go on checking the promises of a member whose log is intact.
        if files != Files::State {
            self.watch.on_lost(host);
        }
        host.rot(damage, files, permille);
        sleep(ROT_SCRUBBED).await;
        self.judge_rotten(place).await;
    }

    /// Boots a host whose disk is corrupted, and replaces it if it fails to start twice.
    pub(super) async fn judge_rotten(self: &Arc<Self>, place: Place) {
        let member = &self.members[place];
        for _ in 0..2 {
            // Two attempts, because another fault may have taken the host down.
            self.boot(place);
            sleep(ROT_FOUND).await;
            if member.host.is_up() {
                break;
            }
        }
        sometimes!(!member.host.is_up(), "a rotten disk was found out");
        let has_rotted = member.host.disk.counts().rotten > 0;
        sometimes!(has_rotted && member.host.is_up(), "a rotten disk did no harm");
        if member.host.is_up() {
            // Until the member has healed, the cluster cannot afford another loss.
            let is_intact = || disks::is_intact(&member.host);
            if wait_closely(HEALING_PATIENCE, ROT_FOUND, is_intact).await.is_zero() {
                return;
            }
            // The oracles resume checking its disk.
            self.watch.on_own(&member.host, member.id());
        } else {
            self.check_repair(member);
            self.replace(place, Duration::ZERO).await;
        }
        member.doubtful.store(false, Ordering::Relaxed);
    }

    /// A member that has peers needs no operator for a damaged log (promised in docs/guides/recovery.md).
    fn check_repair(&self, member: &Member) {
        let has_peers = self.watch.voters().is_some_and(|voters| voters.len() > 1);
        if member.can_repair.load(Ordering::Relaxed) && has_peers && member.host.disk.counts().failed == 0 {
            let stops = self.world.fail_stops().into_iter().filter(|stop| stop.host == member.host.id);
            for stop in stops.filter(|stop| stop.why.contains("cairn reset")) {
                self.watch.violations.add("a damaged log is repaired", stop.why);
            }
        }
    }

    /// Waits up to [`LOSS_PATIENCE`] until the cluster can tolerate a member's loss, and returns whether it can. While
    /// clients write, it is only briefly that enough other members hold all committed entries.
    pub(super) async fn affords_soon(&self, place: Place) -> bool {
        wait_closely(LOSS_PATIENCE, Duration::from_millis(50), || self.is_affordable(place, false)).await;
        self.affords(place, false)
    }

    /// Whether the cluster can tolerate a member's loss or, with `leaves`, its removal.
    pub(super) fn affords(&self, place: Place, leaves: bool) -> bool {
        let affords = self.is_affordable(place, leaves);
        sometimes!(!affords, "a loss was spared: it would have been one too many");
        let word = if affords { "afforded" } else { "spared" };
        self.world.trace.event(format_args!("loss at place {place}: {word}"));
        affords
    }

    /// See `oracle/budget.rs`.
    fn is_affordable(&self, place: Place, leaves: bool) -> bool {
        if place >= self.plan.nodes {
            return true;
        }
        let (member, watched) = (&self.members[place], self.watch.state());
        let Some(id) = member.id() else { return true };
        // The membership is settled if all known members agree on the voters, and no removal is pending.
        let is_known = |id: &NodeId| self.members.iter().any(|member| member.id() == Some(*id) && !member.is_removed());
        let known = || watched.statuses.iter().filter(|(id, _)| is_known(id));
        let Some(newest) = known().map(|(_, status)| status).max_by_key(|status| status.applied) else { return true };
        let listed = |id: &NodeId| newest.voters.contains(id) || newest.learners.contains(id);
        let unsettled = known().any(|(_, status)| status.joint || !newest.voters.iter().eq(&status.voters))
            || self.condemned().iter().any(|condemned| listed(&condemned.id))
            || self
                .members
                .iter()
                .any(|member| member.doubtful.load(Ordering::Relaxed) || member.waiting.load(Ordering::Relaxed));
        let budget = Budget { voters: &newest.voters, unsettled, committed: watched.oracles.get::<Canonical>().last() };
        let holds = |id, record| self.holds(id, record);
        let within = if leaves { budget.affords_leaving(id, holds) } else { budget.affords(id, holds) };
        self.plan.beyond_budget || within
    }

    /// Whether a member's disk holds a log record, and therefore all earlier ones.
    fn holds(&self, id: NodeId, (index, term): (Index, Term)) -> bool {
        let Some(member) = self.members.iter().find(|member| member.id() == Some(id)) else { return false };
        let copy = member.host.disk.durable(LOG_FILE);
        let journal = log::open_journal(&*copy.boot());
        // A compacted record is covered by the member's state.
        journal.is_ok_and(|journal| match log::term_at(&journal, index) {
            Ok(Some(found)) => found == term,
            Ok(None) => log::promised(&journal).is_ok_and(|(_, (last, _))| last > index),
            Err(_) => false,
        })
    }
}
