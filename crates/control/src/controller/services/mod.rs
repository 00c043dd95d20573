//! The service controller: decides which instances start and stop.
//!
//! Each place of a service should have one healthy instance of the newest version, on a responsive worker that is not
//! draining. An instance is stopped only after its successor is placed and, if both can run at once, healthy.
//!
//! | file | owns |
//! |---|---|
//! | this one | which jobs need a decision, and which drains their next move |
//! | `view` | a service as the leader sees it |
//! | `decide` | one decision about a service, by the [phase](cairn_model::rules::service::rollout) of its rollout |
//! | `place` | the states of a place, and what happens in each |
//! | `failure` | when an update has failed, and whether its version is at fault |
//! | `deployments` | which instances of a deployment are asked for their services, and which stay for their runs |
//! | `trials` | which instance must show that its version starts its actors |
//! | `fit` | whether and where a successor can run |
//! | `homes` | which instances return to the workers that had their fixed ports |
//! | `prepare` | which workers fetch a package before an instance is stopped |
//! | `suspects` | which instances leave their connections to the others, because their workers may be gone |
//! | `rebalance` | which instances move to a better worker |

mod decide;
mod deployments;
mod failure;
mod fit;
mod homes;
mod place;
mod prepare;
mod rebalance;
mod suspects;
mod trials;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::limits::{PASS_INSTANCES_MAX, SERVICE_LASTS};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, ChangeInstances, Job, Resources, Worker, WorkerStatus};
use cairn_model::rules::auth::ROOT;
use cairn_model::time::ClusterTime;
use cairn_state::damage;
use cairn_state::service::silent_from;
use cairn_state::table::View;
use cairn_state::{command, job, restore, volume, worker};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use self::deployments::Discovery;
pub use self::fit::plan;
pub use self::trials::Trial;
use self::view::{Cluster, ServiceView};
use super::Workers;

/// The leader's cached state of all services.
#[derive(Default)]
pub struct Services {
    /// A cache of the workers' rows, updated from the change feed.
    pub workers: Workers,
    standings: BTreeMap<u64, Standing>,
    known: BTreeMap<String, Known>,
    format: u32,
    passes: u64,
    /// When the drains and the backups are looked at next.
    volumes_at: ClusterTime,
    /// The last pass has left changed jobs for the next.
    pub is_behind: bool,
    /// Many renewals were late at the last pass, so it has decided for only one changed job.
    pub is_overloaded: bool,
    /// By job, as of the last pass.
    pub discoveries: BTreeMap<String, Discovery>,
    /// By job, as of the last pass.
    pub trials: BTreeMap<String, Trial>,
}

/// A job's state at the last decision.
struct Known {
    job: Job,
    /// No action was needed, and none of the job's workers has changed since.
    is_settled: bool,
    /// The workers of its instances; `None` if it depends on all.
    workers: Option<BTreeSet<u64>>,
    /// When to reconsider the job even if nothing changes.
    next: ClusterTime,
    /// The pass that made the decision.
    pass: u64,
}

/// A worker's condition, as it affects instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// The worker is responsive, or is expected back.
    Stays,
    /// The worker is being drained or removed.
    Leaves,
    /// The worker has stopped renewing its lease.
    Silent,
    /// The worker has been silent for so long that its instances have ended, or it is removed and offline.
    Over,
}

fn condition(worker: &Worker, is_member: bool, now: ClusterTime, is_reconnecting: bool) -> Condition {
    // The margin covers clock drift, which is proportional to the elapsed time, as with a lease.
    let over = SERVICE_LASTS + SERVICE_LASTS / 10;
    let is_silent = now >= silent_from(worker);
    match () {
        () if now.since(ClusterTime(worker.renewed_ms)) >= over => Condition::Over,
        // A removed worker never returns, so its assignments do not matter.
        () if !is_member && worker.status() == WorkerStatus::Offline => Condition::Over,
        () if is_silent && !is_reconnecting => Condition::Silent,
        () if worker.drain_wanted || !is_member => Condition::Leaves,
        () => Condition::Stays,
    }
}

/// The properties of a worker that services depend on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Standing {
    condition: Condition,
    is_available: bool,
    is_suspect: bool,
    moves_volumes: bool,
    /// A hash of its capacity and features.
    offer: u64,
}

impl Services {
    /// Returns the commands that change instances as of `soon`, a lower bound on the next entry's timestamp. The work
    /// per call is bounded; the next call continues with the remaining services.
    ///
    /// # Errors
    /// The database failed.
    pub fn due(&mut self, head: &v1::Head, rows: &View, soon: ClusterTime) -> Result<Vec<v1::Command>, Fault> {
        self.workers.catch_up(head, rows)?;
        if restore::is_held(head) {
            let finish = v1::ChangeRestore { verb: v1::change_restore::Verb::Finish.into(), ..Default::default() };
            let is_due = restore::can_finish(head, rows, soon)?;
            return Ok(Vec::from_iter(is_due.then(|| command::plain(ROOT, Kind::ChangeRestore(finish)))));
        }
        let cluster = Cluster::new(head, rows, soon, &self.workers);
        let changed = if head.jobs == 0 { BTreeSet::new() } else { changed_workers(&cluster, &mut self.standings) };
        let jobs = job::all(rows)?;
        let exists = |name: &String| jobs.binary_search_by(|job| job.name.cmp(name)).is_ok();
        self.known.retain(|name, _| exists(name));
        self.discoveries.retain(|name, _| exists(name));
        self.trials.retain(|name, _| exists(name));
        let is_new_format = std::mem::replace(&mut self.format, head.format) != head.format;
        for known in self.known.values_mut().filter(|_| is_new_format || !changed.is_empty()) {
            known.is_settled &= !is_new_format && known.workers.as_ref().is_some_and(|ids| ids.is_disjoint(&changed));
        }
        // The whole row is compared: a job that is removed and put again starts its counters anew.
        let turn = |job: &Job| match self.known.get(&job.name) {
            Some(known) if known.is_settled && known.job == *job => (soon >= known.next).then_some((true, known.pass)),
            known => Some((false, known.map_or(0, |known| known.pass))),
        };
        let mut turns: Vec<_> = jobs.into_iter().filter_map(|job| Some((turn(&job)?, job))).collect();
        turns.sort_by_key(|(turn, _)| *turn);
        self.passes += 1;
        self.is_behind = false;
        self.is_overloaded = self.workers.are_late(soon);
        let budget = if self.is_overloaded { 1 } else { limit!(PASS_INSTANCES_MAX) };
        // Changed jobs come first. Jobs with an expired timer have a separate budget.
        let (mut due, mut instances) = (Vec::new(), [0, 0]);
        for ((is_timed, _), job) in turns {
            if instances[usize::from(is_timed)] >= budget {
                self.is_behind |= !is_timed;
                continue;
            }
            self.discoveries.remove(&job.name);
            self.trials.remove(&job.name);
            if damage::of_job(head, rows, &job)?.is_some() {
                continue;
            }
            let spec = job::spec(rows, &job)?;
            let view = ServiceView::read(&cluster, &job, &spec)?;
            instances[usize::from(is_timed)] += view.instances.len().max(view.wanted.len());
            let (change, next) = decide::decide(&view)?;
            self.trials.extend(view.due_trial().map(|trial| (job.name.clone(), trial)));
            self.discoveries.extend(view.discovery()?.map(|discovery| (job.name.clone(), discovery)));
            let is_settled =
                change == ChangeInstances { job: job.name.clone(), seen: job.changes, ..Default::default() };
            let homes = job.status.iter().flat_map(|status| &status.homes).map(|home| home.worker);
            let workers = view.instances.iter().map(|seen| seen.worker).chain(homes);
            let workers = (!view.is_on_all_workers()).then(|| workers.collect());
            due.extend((!is_settled).then(|| command::plain(ROOT, Kind::ChangeInstances(change))));
            self.known.insert(job.name.clone(), Known { job, is_settled, workers, next, pass: self.passes });
        }
        if soon >= self.volumes_at {
            self.volumes_at = soon + decide::UNSETTLED_PERIOD;
            for worker in cluster.workers.iter().filter(|worker| worker.drain_id > 0) {
                let next = volume::drain::next(rows, worker, soon)?;
                due.extend(next.map(|order| command::plain(ROOT, Kind::OrderVolume(order))));
            }
            due.extend(super::backups::due(head, rows, soon)?.into_iter().map(|kind| command::plain(ROOT, kind)));
        }
        Ok(due)
    }
}

/// The workers whose standing differs from that in `known`, which is updated.
fn changed_workers(cluster: &Cluster<'_>, known: &mut BTreeMap<u64, Standing>) -> BTreeSet<u64> {
    let members = cluster.workers.iter().map(|worker| (worker, true));
    let each = members.chain(cluster.removed.iter().map(|worker| (worker, false))).filter(|(worker, is_member)| {
        // Free disk space changes all the time.
        let Resources { cpu_milli, memory_bytes, .. } = worker.capacity.unwrap_or_default();
        let texts =
            worker.features.iter().map(|name| (name, 0)).chain(worker.counted.iter().map(|it| (&it.name, it.count)));
        let texts = texts.chain(worker.host_paths.iter().map(|it| (&it.path, it.is_read_only.into())));
        let seed = cpu_milli.rotate_left(32) ^ memory_bytes ^ u64::from(worker.understands) << 60;
        let offer = texts.fold(seed, |hash, (name, count)| xxh3_64_with_seed(name.as_bytes(), hash ^ u64::from(count)));
        let condition = condition(worker, *is_member, cluster.now, cluster.is_reconnecting);
        let standing = Standing {
            condition,
            is_available: worker::is_available(worker, cluster.now),
            is_suspect: suspects::may_be_gone(worker),
            moves_volumes: worker.drain_id > 0,
            offer,
        };
        known.insert(worker.id, standing) != Some(standing)
    });
    each.map(|(worker, _)| worker.id).collect()
}
