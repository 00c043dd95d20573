//! Oracle 8, checked on the log: a granted or renewed worker lease lasts its full duration in cluster time, regardless
//! of decisions based on an older lease. A worker that has no lease gets no tasks (Gray & Cheriton, "Leases", 1989).
//! Nor does a draining one, unless its drain moves volumes: an instance restarts there until its volume has left. A
//! volume on a worker that an operator drains is still backed up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::ids::{Index, NodeId, TaskId};
use cairn_model::limits::{WORKER_LEASE, WORKER_LEASE_MARGIN};
use cairn_model::proto::v1::assign_tasks::Assignment;
use cairn_model::proto::v1::{self, WorkerStatus, command, rejection, reply};
use cairn_model::rules::format::BOUNDED;
use cairn_model::time::ClusterTime;
use cairn_state::command::refused;
use prost::Message;

use super::{Applied, Disks, Oracle, Violations};

/// The cluster time after a renewal at which the cluster considers the lease expired.
pub const LEASE_OVER: Duration = WORKER_LEASE.saturating_add(WORKER_LEASE_MARGIN);

/// Tracks the workers and their leases from the committed entries.
#[derive(Default)]
pub struct WorkerLeases {
    workers: BTreeMap<NodeId, Known>,
    expired: BTreeMap<NodeId, ClusterTime>,
    /// The session commands already applied. Their retries have no effect.
    done: BTreeSet<(u64, u64)>,
    now: ClusterTime,
    last: Index,
    /// The state's format, as last seen in a reply.
    format: u32,
    /// The assignments to draining workers that took effect, and whether the drain moved volumes.
    to_draining: Vec<(Assignment, bool)>,
}

/// A worker's state, derived from the entries.
#[derive(Default)]
struct Known {
    renewed: ClusterTime,
    epoch: u64,
    /// The lease duration that the worker requested for a restart. Such a lease may outlast what `status` says.
    lease_ms: u64,
    status: WorkerStatus,
    drain_wanted: bool,
    moves_volumes: bool,
    /// The id of its latest incarnation; 0 if unknown.
    life: u64,
}

impl Known {
    /// Whether its last known status implies a lease.
    fn is_there(&self) -> bool {
        matches!(self.status, WorkerStatus::Online | WorkerStatus::Draining)
    }
}

impl WorkerLeases {
    /// `attempts` knows what the workers have really started.
    pub(crate) fn check_drains(&self, attempts: &super::attempts::Ledger, violations: &Violations) {
        let is_wrong = |(it, moves_volumes): &&(Assignment, bool)| {
            if *moves_volumes {
                attempts.is_without_volume(TaskId(it.task))
            } else {
                attempts.is_other_work(TaskId(it.task))
            }
        };
        for (assignment, _) in self.to_draining.iter().filter(is_wrong) {
            violations.add(
                "tasks go to workers that are there",
                format!("a draining worker got a task that need not run there: {assignment:?}"),
            );
        }
    }
}

impl Oracle for WorkerLeases {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        let Applied { entry, outcome, .. } = *applied;
        let Body::Commands { stamp, commands } = &entry.body else { return };
        if entry.index <= self.last {
            return;
        }
        self.last = entry.index;
        self.now = self.now.max(*stamp);
        for (command, reply) in commands.iter().zip(&outcome.replies) {
            if let (Ok(command), Ok(reply)) = (v1::Command::decode(&**command), v1::Reply::decode(&**reply)) {
                self.on_command(&command, &reply, violations);
            }
        }
    }
}

impl WorkerLeases {
    fn on_command(&mut self, command: &v1::Command, reply: &v1::Reply, violations: &Violations) {
        let now = self.now;
        let refusal = refused(reply);
        match (&command.kind, &reply.kind) {
            (Some(command::Kind::RegisterWorker(register)), Some(reply::Kind::WorkerLease(lease))) => {
                let worker = self.workers.entry(NodeId(register.worker)).or_default();
                // What a worker knew under an old lease must not count under a new one.
                let is_new = !worker.is_there() && worker.lease_ms == 0
                    || self.format >= BOUNDED && worker.life != register.life;
                if is_new && lease.epoch <= worker.epoch {
                    let what = format!("worker {} got the epoch {} again", register.worker, lease.epoch);
                    violations.add("a new lease has a new epoch", what);
                }
                (worker.renewed, worker.epoch, worker.lease_ms) = (now, lease.epoch, 0);
                worker.life = if self.format >= BOUNDED { register.life } else { worker.life };
                worker.status = if worker.drain_wanted { WorkerStatus::Draining } else { WorkerStatus::Online };
            }
            (Some(command::Kind::RenewWorker(renew)), Some(reply::Kind::WorkerLease(_))) => {
                let worker = self.workers.entry(NodeId(renew.worker)).or_default();
                worker.lease_ms = worker.lease_ms.max(renew.keep_ms);
                worker.renewed = now;
                if let Some(registered) = renew.registered.as_ref().filter(|_| self.format >= BOUNDED) {
                    worker.life = registered.life;
                }
            }
            (Some(command::Kind::RenewWorkers(all)), Some(reply::Kind::RenewWorkers(reply))) => {
                for (renewal, _) in all.renewals.iter().zip(&reply.renewed).filter(|(_, renewed)| **renewed) {
                    let worker = self.workers.entry(NodeId(renewal.worker)).or_default();
                    if worker.epoch != renewal.epoch {
                        let what = format!("{renewal:?} took effect in epoch {}", worker.epoch);
                        violations.add("a renewal belongs to one epoch", what);
                    }
                    worker.renewed = now;
                }
            }
            (Some(command::Kind::RaiseFormat(_)), Some(reply::Kind::RaiseFormat(reply))) => self.format = reply.format,
            (Some(command::Kind::RenewWorker(renew)), _)
                if matches!(refusal, Some(rejection::Kind::WorkerOffline(_))) =>
            {
                let worker = self.workers.entry(NodeId(renew.worker)).or_default();
                let age = now.since(worker.renewed);
                if worker.is_there() && worker.epoch == renew.epoch && age < LEASE_OVER {
                    let what = format!("the lease of worker {} was over {age:?} after it was renewed", renew.worker);
                    violations.add("a lease lasts its time", what);
                }
            }
            (Some(command::Kind::SetWorkerStatus(set)), _) => {
                let header = command.session.as_ref();
                let is_first = |done: &mut BTreeSet<_>| header.is_none_or(|it| done.insert((it.session, it.seq)));
                if refusal.is_none() && is_first(&mut self.done) {
                    let worker = self.workers.entry(NodeId(set.worker)).or_default();
                    if !set.wish && self.format >= BOUNDED && ![0, set.life].contains(&worker.life) {
                        let what =
                            format!("worker {} is {:?}, as it said in an earlier life", set.worker, set.status());
                        violations.add("what was said in an earlier life does not count", what);
                    }
                    worker.status = set.status();
                    if set.wish {
                        worker.drain_wanted = worker.status == WorkerStatus::Draining;
                        worker.moves_volumes = worker.drain_wanted && (worker.moves_volumes || set.moves_volumes);
                    }
                }
            }
            (Some(command::Kind::ExpireWorkers(expire)), _) => {
                for id in expire.workers.iter().copied().map(NodeId) {
                    self.expired.insert(id, now);
                    let worker = self.workers.entry(id).or_default();
                    // A premature expiry is detected when the worker tries to renew.
                    if now.since(worker.renewed) >= LEASE_OVER {
                        worker.status = WorkerStatus::Offline;
                    }
                }
            }
            (Some(command::Kind::AssignTasks(assign)), Some(reply::Kind::AssignTasks(reply))) => {
                let usable = assign.assignments.iter().filter(|assignment| self.may_have(assignment)).count() as u64;
                if reply.assigned == usable {
                    let is_draining = |it: &&Assignment| {
                        self.may_have(it) && self.workers[&NodeId(it.worker)].status == WorkerStatus::Draining
                    };
                    let taken = assign.assignments.iter().filter(is_draining);
                    let taken: Vec<_> = taken.map(|it| (*it, self.workers[&NodeId(it.worker)].moves_volumes)).collect();
                    self.to_draining.extend(taken);
                } else if reply.assigned > usable {
                    let what = format!(
                        "{} tasks went to workers, {usable} to some that were there: {assign:?}",
                        reply.assigned
                    );
                    violations.add("tasks go to workers that are there", what);
                }
            }
            _ => {}
        }
    }

    /// Whether the assignment's worker is eligible for tasks.
    fn may_have(&self, assignment: &Assignment) -> bool {
        self.workers.get(&NodeId(assignment.worker)).is_some_and(|worker| {
            let is_held = self.now.since(worker.renewed) < WORKER_LEASE;
            let is_open = worker.status == WorkerStatus::Online || worker.is_there() && worker.drain_wanted;
            is_open && worker.epoch == assignment.epoch && is_held
        })
    }

    /// How long ago a worker renewed its lease; `None` if it has none.
    pub fn age(&self, worker: NodeId) -> Option<Duration> {
        let worker = self.workers.get(&worker).filter(|worker| worker.is_there())?;
        Some(self.now.since(worker.renewed))
    }

    /// The id of a worker's latest incarnation.
    pub fn life(&self, worker: NodeId) -> Option<u64> {
        self.workers.get(&worker).map(|worker| worker.life)
    }

    /// When a command last tried to expire a worker's lease.
    pub fn expired(&self, worker: NodeId) -> Option<ClusterTime> {
        self.expired.get(&worker).copied()
    }
}
