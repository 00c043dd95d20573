//! The phases after the faults: a quorum serves while the other members stay broken, then all heal and converge, and
//! the final checks run.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::consensus::Status;
use cairn_model::history::History;
use cairn_model::ids::NodeId;
use cairn_state::format;

use super::{Run, Verdict};
use crate::cluster::disturbances::Scope;
use crate::cluster::{Condemned, Member};
use crate::host::network::Weather;
use crate::host::timer::sleep;
use crate::host::world::Down;
use crate::load::keys::{Ask, Notes};
use crate::load::protocol::Protocol;
use crate::oracle::auto_compaction::AutoCompaction;
use crate::oracle::canonical::Canonical;
use crate::oracle::formats::Formats;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::{membership, recovery};
use crate::plan::fault::Place;
use crate::record::cost;
use crate::record::history::{Op, Record, Seen};

/// The audit reports a doubt as open once it has lasted for five seconds.
const SETTLE_MIN: Duration = Duration::from_secs(6);
/// Longer than the patience of any doubt.
const SETTLE_MAX: Duration = Duration::from_secs(900);

impl Run {
    /// Heals a quorum of the voters, drawn by the plan, and checks that it serves while the other members stay broken.
    pub(super) async fn serve_in_core(&self) -> Result<(), Verdict> {
        let (cluster, mut rng) =
            (&self.cluster, self.cluster.world.rng.stream(&format!("core {}", self.cluster.plan.core)));
        if cluster.plan.is_undisturbed() {
            return Ok(()); // such a plan allows no loss, so break nothing
        }
        let Some(voters) = cluster.watch.voters() else { return Ok(()) };
        let is_voter = |place: &Place| {
            let member = &cluster.members[*place];
            member.id().is_some_and(|id| voters.contains(&id)) && !member.is_rotten()
        };
        let places = (0..cluster.members.len()).filter(is_voter).collect();
        // A lost member counts as a voter until it is removed, but cannot be healed. Nor can a corrupted disk, which
        // may be detected at any time.
        let Some(core) = recovery::core(places, voters.len(), &mut rng) else { return Ok(()) };
        sometimes!(core.len() < cluster.plan.nodes, "a majority served while others stayed broken");
        cluster.world.trace.event(format_args!("core {core:?}"));
        cluster.world.network.mend();
        cluster.world.network.set_weather(Weather::CALM);
        drop(cluster.disturbances.begin(Scope::Cluster));
        for place in (0..cluster.members.len()).filter(|place| !core.contains(place)) {
            match rng.range(0, 3) {
                0 => cluster.members[place].host.down(Down::Kill),
                1 => cluster.members[place].host.pause(),
                _ => cluster.set_isolated(place, true),
            }
        }
        core.iter().for_each(|place| cluster.bring(*place));
        let served = match self.serve(1).await {
            // Clients of a broken member must fail over to another.
            true => self.finish_serving().await,
            false => {
                Err(Verdict::Liveness(format!("a healed majority, {core:?}, did not serve within {RECOVERY_MAX:?}")))
            }
        };
        for member in &cluster.members {
            member.host.resume();
        }
        // The healed members may have stopped being a quorum through a membership change: one that was in progress, one
        // that they made, or one that only the others know to be committed.
        let healthy = |id: &NodeId| core.iter().any(|place| cluster.members[*place].id() == Some(*id));
        let is_majority = |voters: Vec<NodeId>| 2 * voters.iter().filter(|id| healthy(id)).count() > voters.len();
        let watch = &cluster.watch;
        if is_majority(watch.voters_to_be()) && is_majority(watch.voters_known_to(&healthy)) { served } else { Ok(()) }
    }

    /// Reads and writes `keys` keys; false unless all operations succeed in time.
    async fn serve(&self, keys: u64) -> bool {
        let (client, node) = self.client(RECOVERY_MAX);
        let protocol = Protocol::Cairn(client);
        let (history, time, number) = (self.history.clone(), self.time.clone(), self.history.records().len() as u64);
        let all = node.spawn(async move {
            let (clock, ended) = (time.clone(), move |record| history.add(record));
            let elapsed = Box::new(move || clock.elapsed());
            let notes = Notes { client: 99, value_bytes: 0, elapsed, ended: Box::new(ended) };
            let mut all = true;
            for key in 0..keys {
                let value = (99 << 32) | (number + key);
                for op in [Op::Get, Op::Put { value, expected: None }, Op::Get] {
                    let mut records = notes.perform(&protocol, Ask::One(key, op)).await;
                    // Retries until the compaction load has freed space.
                    let deadline = time.elapsed() + RECOVERY_MAX;
                    while records.iter().any(|record| record.seen == Seen::Full) && time.elapsed() < deadline {
                        protocol.pause(Duration::from_millis(100)).await;
                        records = notes.perform(&protocol, Ask::One(key, op)).await;
                    }
                    let open = |record: &Record| matches!(record.seen, Seen::Unknown | Seen::NotDone | Seen::Full);
                    all &= !records.iter().any(open);
                }
            }
            all
        });
        all.await.unwrap_or(false)
    }

    /// Ends all faults, and checks that the cluster serves and converges.
    pub(super) async fn heal(&self) -> Result<(), Verdict> {
        self.cluster.world.trace.event(format_args!("heal"));
        self.cluster.world.network.mend();
        self.cluster.world.network.set_weather(Weather::CALM);
        self.cluster.boot_all();
        self.cluster.replace_rotten().await;
        self.cluster.healed_at.get_or_init(|| self.time.elapsed());
        if !self.serve(self.cluster.plan.keys).await {
            return Err(Verdict::Liveness(format!("a healed cluster did not serve within {RECOVERY_MAX:?}")));
        }
        self.catch_up_under_load().await?;
        self.cluster.finish_enrolment().await.map_err(Verdict::Liveness)?;
        self.cluster.disturbances.end_all();
        self.finish_serving().await?;
        self.settle().await?;
        let repairs = self.cluster.disturbances.begin(Scope::Cluster);
        self.finish_removals().await?;
        self.finish_moves().await?;
        self.finish_upgrade().await?;
        repairs.end();
        let resumed = self.cluster.resume_workers(RECOVERY_MAX).await;
        resumed.map_err(|left| Verdict::Liveness(format!("workers do not take tasks again: {left}")))?;
        let exercises = async {
            for load in self.loads.each() {
                let exercised = load.healed(self).await;
                // A violation takes precedence over a failed exercise, which it may have caused.
                self.check().and(exercised)?;
            }
            Ok(())
        };
        self.cluster.under_brief_faults(exercises).await?;
        self.finish_history().await?;
        let converged = || {
            let watched = self.cluster.watch.state();
            let (last, _) = watched.oracles.get::<Canonical>().last();
            let voters =
                watched.statuses.values().max_by_key(|status| status.applied).map(|status| status.voters.clone());
            let same = |status: &Status| Some(sorted(&status.voters)) == voters.as_deref().map(sorted);
            let at_end = |status: &Status| status.applied == last && status.last == last && same(status);
            let status = |member: &Arc<Member>| watched.statuses.get(&member.id()?);
            self.cluster.staying().all(|member| status(member).is_some_and(at_end))
        };
        self.within("a healed cluster converges", RECOVERY_MAX, converged).await?;
        let watched = self.cluster.watch.state().statuses.clone();
        membership::check_workers(&self.cluster.workers(), &watched, &self.cluster.watch.violations);
        self.check()
    }

    /// Waits until the audit has no doubt left. No operator acts meanwhile, because that could repair what the faults
    /// have left.
    async fn settle(&self) -> Result<(), Verdict> {
        self.cluster.world.trace.event(format_args!("settle"));
        let began = self.time.elapsed();
        loop {
            let (audited, open) = self.cluster.audit.lock().unwrap().last.clone();
            if audited > began + SETTLE_MIN && open.is_empty() {
                return Ok(());
            }
            // No audit runs while the leader's disk is rotten.
            let audits_have_stopped = self.time.elapsed() > audited.max(began) + SETTLE_MIN;
            if audits_have_stopped && self.cluster.members.iter().any(|member| member.is_rotten()) {
                return Ok(());
            }
            self.check()?;
            if self.time.elapsed() > began + SETTLE_MAX {
                return Err(Verdict::Liveness(format!("a healed cluster does not settle: {open:?}")));
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Checks that lagging members catch up while a client keeps writing.
    async fn catch_up_under_load(&self) -> Result<(), Verdict> {
        let (missed, _) = self.cluster.watch.state().oracles.get::<Canonical>().last();
        let is_behind = |member: &&Arc<Member>| {
            let stays = |id: &NodeId| member.host.is_up() && self.cluster.condemned().iter().all(|gone| gone.id != *id);
            let applied =
                member.id().filter(stays).and_then(|id| Some(self.cluster.watch.state().statuses.get(&id)?.applied));
            applied.is_some_and(|applied| applied < missed)
        };
        let began = self.time.now_instant();
        while let Some(host) = self.cluster.staying().find(is_behind).map(|member| member.host.id) {
            if self.time.now_instant() - began > RECOVERY_MAX {
                return Err(Verdict::Liveness(format!(
                    "host {host} did not catch up under load within {RECOVERY_MAX:?}"
                )));
            }
            self.serve(1).await;
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Runs the `served` phase of all loads.
    async fn finish_serving(&self) -> Result<(), Verdict> {
        for load in self.loads.each() {
            load.served(self).await?;
        }
        Ok(())
    }

    /// Completes the pending removals, and waits until the removed members report them.
    async fn finish_removals(&self) -> Result<(), Verdict> {
        let condemned = self.cluster.condemned();
        for Condemned { id, .. } in &condemned {
            let began = self.time.now_instant();
            while let Err(error) = self.cluster.operator.remove_member(*id).await {
                if self.time.now_instant() - began > RECOVERY_MAX {
                    return Err(Verdict::Liveness(format!("a healed cluster did not remove member {id}: {error}")));
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
        // A place may have lost several members, so its replacement may join only after all removals.
        for Condemned { place, lost, .. } in condemned {
            match lost {
                true => self.cluster.admit_replacement(place),
                false => {
                    self.within("a removed member says so", RECOVERY_MAX, || self.cluster.members[place].is_removed())
                        .await?
                }
            }
        }
        Ok(())
    }

    /// Waits until the cluster knows every member's current address.
    async fn finish_moves(&self) -> Result<(), Verdict> {
        let began = self.time.now_instant();
        loop {
            // Restarts any node whose join has just timed out, as its operator would.
            self.cluster.boot_all();
            let known = self.cluster.operator.status().await.map(|status| status.members).unwrap_or_default();
            let is_known = |member: &Arc<Member>| {
                let (id, address) = (member.id().map_or(0, |id| id.0), member.address());
                let rows = known.iter().filter_map(|row| row.member.as_ref());
                rows.filter(|row| row.id == id).any(|row| row.address == address.as_str())
            };
            match self.cluster.members.iter().find(|member| !member.is_removed() && !is_known(member)) {
                None => return Ok(()),
                Some(lost) if self.time.now_instant() - began > RECOVERY_MAX => {
                    let text = format!("nobody knows that host {} is at {} now", lost.host.id, lost.address());
                    return Err(Verdict::Liveness(text));
                }
                Some(_) => sleep(Duration::from_millis(100)).await,
            }
        }
    }

    /// Upgrades all members, and waits until the cluster switches to the newest format.
    async fn finish_upgrade(&self) -> Result<(), Verdict> {
        self.cluster.upgrade_all().await;
        let is_newest = || self.cluster.watch.state().oracles.get::<Formats>().now() == format::NEWEST;
        self.within("a cluster of one version comes to its newest format", RECOVERY_MAX, is_newest).await
    }

    /// Waits until automatic compaction has dropped all history beyond the retention.
    async fn finish_history(&self) -> Result<(), Verdict> {
        let history = self.cluster.plan.history;
        let oldest = self.cluster.watch.state().oracles.get::<AutoCompaction>().oldest();
        if history == History::All || oldest < 2 {
            return Ok(());
        }
        let age = if let History::Age(age) = history { age } else { Duration::ZERO };
        let compacted = || {
            let watched = self.cluster.watch.state();
            let last = watched.oracles.get::<AutoCompaction>().compactions().last();
            last.is_some_and(|(revision, _)| *revision >= oldest)
        };
        self.within("what is old is compacted", age * 2 + RECOVERY_MAX, compacted).await
    }

    /// Runs the oracles' final checks on the whole run, and on every disk.
    pub(super) fn scan(&self) -> Result<(), Verdict> {
        self.judge(|evidence, violations| {
            for oracle in evidence.oracles.each() {
                cost::of(oracle.name(), || oracle.at_end(evidence, violations));
            }
        });
        self.cluster.members.iter().for_each(|member| member.host.down(Down::Kill));
        self.judge(|evidence, violations| {
            // A host that is waiting to join, or was removed, may have an empty disk.
            for member in self.cluster.servers().iter().filter(|member| member.id().is_some()) {
                // No leader sends a new state to a removed member.
                if member.is_removed() && member.is_rotten() {
                    continue;
                }
                for oracle in evidence.oracles.each() {
                    cost::of(oracle.name(), || oracle.on_disk(&member.host, evidence, violations));
                }
            }
        });
        self.check()
    }
}

fn sorted(ids: &[NodeId]) -> Vec<NodeId> {
    let mut ids = ids.to_vec();
    ids.sort_unstable();
    ids
}
