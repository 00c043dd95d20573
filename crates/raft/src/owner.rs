//! The owners of blocking I/O: one for the log, one for the state machine. Each runs on its own thread, processes all
//! queued jobs as a batch, and reports to the manager. Neither waits for the other.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cairn_metrics::Metrics;
pub use cairn_model::consensus::StateMachine;
use cairn_model::entry::{Body, Entry, Outcome, Step};
use cairn_model::error::Fault;
use cairn_model::ids::{Address, Index, NodeId, Term};
use cairn_model::io::{Clock, Disk, Io, Spawn, Worker};
use cairn_model::proto::v1::RaftSnapshot;
use cairn_model::time::ClusterTime;
use raft::eraftpb::Entry as RaftEntry;
use tokio::sync::{mpsc, oneshot};

use crate::log::{Change, Log, Protection, Write};
use crate::tail::Fetch;

/// What an owner reports.
pub(crate) enum Done {
    Persisted(u64),
    /// With `more`, the job has entries left, and continues on `ApplyJob::GoOn`.
    Applied {
        entries: Vec<Entry>,
        outcomes: Vec<Outcome>,
        now: Now,
        more: bool,
    },
    Installed {
        applied: (Index, Term),
        digest: u64,
        now: Now,
    },
    Fetched(Fetch, Vec<RaftEntry>),
    Compacted,
    /// A job of the log has ended without a result.
    Maintained {
        /// An entry is damaged.
        needs_compaction: bool,
        /// The first index of the entries that the job could not read.
        failed_fetch: Option<Index>,
    },
    /// The state is corrupt, and has dropped a job's entries.
    Dropped,
    Checkpointed(Index),
    Taken(RaftSnapshot),
    NotTaken,
    Defragmented(Step),
    WentOver {
        durable: Index,
        step: Step,
    },
}

impl Done {
    /// Whether this shows progress of the log thread.
    pub(crate) fn is_of_log(&self) -> bool {
        matches!(self, Self::Persisted(_) | Self::Fetched(..) | Self::Compacted | Self::Maintained { .. })
    }

    /// Whether this shows progress of the apply thread.
    pub(crate) fn is_of_state(&self) -> bool {
        matches!(self, Self::Applied { .. } | Self::Installed { .. } | Self::Checkpointed(_) | Self::WentOver { .. })
    }
}

/// The state machine's status after a job.
pub(crate) struct Now {
    pub(crate) time: ClusterTime,
    pub(crate) durable: Index,
    pub(crate) replay_floor: Index,
    pub(crate) allows_log_recovery: bool,
    /// The members' addresses, if they may have changed.
    pub(crate) peers: Option<BTreeMap<NodeId, Address>>,
}

pub(crate) enum LogJob {
    Write(Write),
    Compact(Index, Term),
    Fetch(Fetch),
    Scrub { bytes: u64, reply: oneshot::Sender<bool> },
    Protect(Protection),
}

/// Owns the log: one sync for all writes that queued up.
pub(crate) struct LogOwner {
    /// `None` after a failure: the node is stopping.
    log: Option<Log>,
    done: mpsc::Sender<Done>,
    spawn: Arc<dyn Spawn>,
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    metrics: Arc<Metrics>,
}

/// Reports finished work. The channel cannot be full: its capacity is the maximum number of jobs.
pub(crate) fn report(sender: &mpsc::Sender<Done>, done: Done) {
    if let Err(mpsc::error::TrySendError::Full(_)) = sender.try_send(done) {
        unreachable!("more reports than jobs");
    }
}

impl LogOwner {
    pub(crate) fn new(log: Log, done: mpsc::Sender<Done>, io: &Io, metrics: Arc<Metrics>) -> Self {
        Self { log: Some(log), done, spawn: io.spawn.clone(), clock: io.clock.clone(), disk: io.disk.clone(), metrics }
    }

    fn run_all(&mut self, log: &mut Log, jobs: &mut Vec<LogJob>) -> Result<(), Fault> {
        let (mut changes, mut fetches) = (Vec::new(), Vec::new());
        let mut scrubs = Vec::new();
        let mut protections = Vec::new();
        for job in jobs.drain(..) {
            match job {
                LogJob::Write(write) => changes.push(Change::Write(write)),
                LogJob::Compact(index, term) => changes.push(Change::Compact(index, term)),
                LogJob::Fetch(fetch) => fetches.push(fetch),
                LogJob::Scrub { bytes, reply } => scrubs.push((bytes, reply)),
                LogJob::Protect(protection) => protections.push(protection),
            }
        }
        if !changes.is_empty() {
            let began = self.clock.now();
            log.write(&changes)?;
            self.metrics.log_writes.observe(self.clock.now().since(began));
        }
        let has_dropped_entries = changes.iter().any(|change| match change {
            Change::Write(write) => write.snapshot.is_some(),
            Change::Compact(..) => true,
        });
        if has_dropped_entries && log.is_damaged() {
            log.try_rewrite(&*self.disk)?;
        }
        for change in changes {
            report(
                &self.done,
                match change {
                    Change::Write(write) => {
                        self.metrics.log_entries.inc_by(write.entries.len() as u64);
                        Done::Persisted(write.number)
                    }
                    Change::Compact(..) => Done::Compacted,
                },
            );
        }
        for fetch in fetches {
            match log.read(fetch.low, fetch.high, fetch.bytes_max) {
                Ok(entries) => report(&self.done, Done::Fetched(fetch, entries)),
                Err(fault) => {
                    log.note_damage(&fault);
                    self.end_maintenance(log, Some(fetch.low))?;
                }
            }
        }
        for (bytes, reply) in scrubs {
            let _ = reply.send(log.scrub(&*self.disk, bytes)?);
            self.end_maintenance(log, None)?;
        }
        for protection in protections {
            log.protect(&*self.disk, protection)?;
            report(&self.done, Done::Maintained { needs_compaction: false, failed_fetch: None });
        }
        Ok(())
    }

    fn end_maintenance(&self, log: &mut Log, failed_fetch: Option<Index>) -> Result<(), Fault> {
        if log.is_damaged() {
            log.try_rewrite(&*self.disk)?;
        }
        report(&self.done, Done::Maintained { needs_compaction: log.is_damaged(), failed_fetch });
        Ok(())
    }
}

impl Worker for LogOwner {
    type Job = LogJob;

    fn run(&mut self, jobs: &mut Vec<LogJob>) {
        let Some(mut log) = self.log.take() else { return jobs.clear() };
        match self.run_all(&mut log, jobs) {
            Ok(()) => self.log = Some(log),
            Err(fault) => self.spawn.fail_stop(fault),
        }
    }
}

pub(crate) enum ApplyJob {
    Entries(Vec<Entry>),
    Install(Index),
    Checkpoint,
    GoOver,
    /// Resumes a partly applied job, after the manager has consumed the replies so far.
    GoOn,
}

impl ApplyJob {
    /// The job's approximate size in memory.
    pub(crate) fn bytes(&self) -> u64 {
        let Self::Entries(entries) = self else { return 0 };
        let of = |entry: &Entry| match &entry.body {
            Body::Empty => 0,
            Body::Commands { commands, .. } => commands.iter().map(Bytes::len).sum(),
            Body::Members { conf_state, change } => conf_state.len() + change.len(),
        };
        entries.iter().map(|entry| (size_of::<Entry>() + of(entry)) as u64).sum()
    }
}

/// Owns the state.
pub(crate) struct ApplyOwner<M> {
    /// `None` after a failure: the node is stopping.
    machine: Option<M>,
    /// The remaining jobs, and whether they are paused until the manager consumes the replies, which may be large.
    left: VecDeque<ApplyJob>,
    waits: bool,
    done: mpsc::Sender<Done>,
    spawn: Arc<dyn Spawn>,
}

impl<M: StateMachine> ApplyOwner<M> {
    pub(crate) fn new(machine: M, done: mpsc::Sender<Done>, spawn: Arc<dyn Spawn>) -> Self {
        Self { machine: Some(machine), left: VecDeque::new(), waits: false, done, spawn }
    }

    fn run_all(&mut self, machine: &mut M, jobs: &mut Vec<ApplyJob>) -> Result<(), Fault> {
        for job in jobs.drain(..) {
            match job {
                ApplyJob::GoOn => self.waits = false,
                job => self.left.push_back(job),
            }
        }
        while !self.waits
            && let Some(job) = self.left.pop_front()
        {
            match job {
                ApplyJob::GoOn => unreachable!("it is no job that waits"),
                ApplyJob::Checkpoint => {
                    unless_corrupt(machine.checkpoint())?;
                    report(&self.done, Done::Checkpointed(machine.durable()));
                }
                ApplyJob::GoOver => {
                    let step = machine.go_over()?;
                    report(&self.done, Done::WentOver { durable: machine.durable(), step });
                }
                ApplyJob::Entries(mut entries) => {
                    let Some(outcomes) = unless_corrupt(machine.apply(&entries))? else {
                        report(&self.done, Done::Dropped);
                        continue;
                    };
                    let left = entries.split_off(outcomes.len());
                    self.waits = !left.is_empty();
                    if self.waits {
                        sometimes!("a batch was applied in parts, for the answers were long");
                        self.left.push_front(ApplyJob::Entries(left));
                    }
                    let moved = entries.iter().any(|entry| matches!(entry.body, Body::Members { .. }));
                    let now = Self::now(machine, moved)?;
                    report(&self.done, Done::Applied { entries, outcomes, now, more: self.waits });
                }
                ApplyJob::Install(index) => {
                    machine.install(index)?;
                    let now = Self::now(machine, true)?;
                    report(&self.done, Done::Installed { applied: machine.applied(), digest: machine.digest(), now });
                }
            }
        }
        Ok(())
    }

    fn now(machine: &M, moved: bool) -> Result<Now, Fault> {
        let peers = if moved { unless_corrupt(machine.peers())? } else { None };
        Ok(Now {
            time: machine.cluster_time(),
            durable: machine.durable(),
            replay_floor: machine.replay_floor(),
            allows_log_recovery: machine.allows_log_recovery(),
            peers,
        })
    }
}

/// `None` if the state is corrupt. That does not stop the member here: the manager finds it with its probe, and decides.
fn unless_corrupt<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Err(fault) if fault.is_corruption() => Ok(None),
        result => result.map(Some),
    }
}

impl<M: StateMachine> Worker for ApplyOwner<M> {
    type Job = ApplyJob;

    fn run(&mut self, jobs: &mut Vec<ApplyJob>) {
        let Some(mut machine) = self.machine.take() else { return jobs.clear() };
        match self.run_all(&mut machine, jobs) {
            Ok(()) => self.machine = Some(machine),
            Err(fault) => self.spawn.fail_stop(fault),
        }
    }
}
