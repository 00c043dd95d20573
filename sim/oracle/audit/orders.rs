//! What users have ordered, read from the commands in the log. The audit's rules take their excuses from here, because
//! a field of the state may be wrong through the very bug that a rule is for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::ids::Index;
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{Command, WorkerStatus, run_record};
use prost::Message as _;

use crate::oracle::{Applied, Disks, Oracle, Violations};

/// The orders that may stop an instance, or hold work up.
#[derive(Default)]
pub(crate) struct Orders {
    last: Index,
    by_job: BTreeMap<String, Vec<Duration>>,
    /// The last of those that name a worker, a volume or a network.
    pub(super) other: Duration,
    /// The last restart or rebalance of each job.
    restarts: BTreeMap<String, Duration>,
    /// The last order for any volume. A move takes linked volumes along.
    for_volume: Option<Duration>,
    /// The workers that have been drained.
    pub(super) drained: BTreeSet<u64>,
    /// The workflows and ids of the runs that a user has paused, or that their hosts have reported as stuck.
    pub(super) halted: BTreeSet<(String, String)>,
    /// A client has changed a key in which an address is published.
    pub(super) has_written_address: bool,
    /// The tasks that users have stopped.
    pub(super) stopped: BTreeSet<u64>,
    /// The number of puts outside of transactions.
    pub(crate) puts: u64,
}

impl Orders {
    fn note_keys(&mut self, request: &Request) {
        const PREFIX: &[u8] = b"/services/";
        match request {
            Request::RequestPut(put) => self.has_written_address |= put.key.starts_with(PREFIX),
            Request::RequestDeleteRange(delete) => {
                let is_before = &*delete.key < PREFIX && !delete.range_end.is_empty();
                self.has_written_address |= delete.key.starts_with(PREFIX) || is_before;
            }
            Request::RequestTxn(txn) => {
                let operations = txn.success.iter().chain(&txn.failure);
                operations.flat_map(|operation| &operation.request).for_each(|request| self.note_keys(request));
            }
            Request::RequestRange(_) => {}
        }
    }

    /// Notes the orders whose effect may come much later.
    fn note_lasting(&mut self, kind: &Kind, at: Duration) {
        match kind {
            Kind::ControlJob(control) if matches!(control.verb(), Verb::Restart | Verb::Rebalance) => {
                self.restarts.insert(control.name.clone(), at);
            }
            Kind::OrderVolume(_) => self.for_volume = Some(at),
            Kind::SetWorkerStatus(set) if set.wish && set.status() == WorkerStatus::Draining => {
                self.drained.insert(set.worker);
            }
            Kind::ChangeRun(run) if matches!(run.change, Some(Change::Pause(_))) => {
                self.halted.insert((run.workflow.clone(), run.id.clone()));
            }
            Kind::RecordRuns(batch) => {
                use cairn_model::proto::v1::run_record::Kind::Stuck;
                let stuck = batch.records.iter().filter(|record| matches!(record.kind, Some(Stuck(_))));
                self.halted
                    .extend(stuck.flat_map(|record| &record.run).map(|run| (run.workflow.clone(), run.id.clone())));
            }
            _ => {}
        }
    }

    pub(super) fn has_restarted_since(&self, job: &str, from: Duration) -> bool {
        self.restarts.get(job).is_some_and(|at| *at >= from)
    }

    pub(super) fn has_ordered_volume_since(&self, from: Duration) -> bool {
        self.for_volume.is_some_and(|at| at >= from)
    }

    /// How many orders have named a job, from `from` on.
    pub(super) fn count_since(&self, job: &str, from: Duration) -> usize {
        self.by_job.get(job).map_or(0, |times| times.iter().rev().take_while(|at| **at >= from).count())
    }

    /// How many orders have named a job, and when the last one came that named none.
    pub(super) fn epoch(&self, job: &str) -> (usize, Duration) {
        (self.count_since(job, Duration::ZERO), self.other)
    }
}

impl Oracle for Orders {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, _: &Violations) {
        let Body::Commands { commands, .. } = &applied.entry.body else { return };
        if applied.entry.index <= self.last {
            return;
        }
        self.last = applied.entry.index;
        let mut kinds = Vec::from_iter(commands.iter().filter_map(|command| Command::decode(&**command).ok()?.kind));
        while let Some(kind) = kinds.pop() {
            self.note_lasting(&kind, applied.at);
            let job = match kind {
                Kind::Batch(batch) => {
                    kinds.extend(batch.commands.into_iter().filter_map(|command| command.kind));
                    continue;
                }
                Kind::RecordRuns(request) => {
                    for record in request.records {
                        if let Some(run_record::Kind::Change(command)) = record.kind {
                            kinds.extend(Command::decode(command).ok().and_then(|command| command.kind));
                        }
                    }
                    continue;
                }
                Kind::PutJob(put) => put.spec.unwrap_or_default().name,
                Kind::StopJob(stop) => stop.name,
                Kind::ControlJob(control) => control.name,
                Kind::RevertJob(revert) => revert.name,
                Kind::SetWorkerStatus(_)
                | Kind::OrderVolume(_)
                | Kind::DeleteVolume(_)
                | Kind::DecideCopy(_)
                | Kind::RunBackup(_)
                | Kind::AllowPath(_)
                | Kind::ChangeSecret(_) => {
                    self.other = applied.at;
                    continue;
                }
                Kind::StopTask(stop) => {
                    self.stopped.insert(stop.id);
                    continue;
                }
                Kind::Put(put) => {
                    self.puts += 1;
                    self.note_keys(&Request::RequestPut(put));
                    continue;
                }
                Kind::DeleteRange(delete) => {
                    self.note_keys(&Request::RequestDeleteRange(delete));
                    continue;
                }
                Kind::Txn(txn) => {
                    self.note_keys(&Request::RequestTxn(txn));
                    continue;
                }
                _ => continue,
            };
            self.by_job.entry(job).or_default().push(applied.at);
        }
    }
}
