//! Drives the [core](crate::core): takes events one by one, performs the effects in the one legal order.
//!
//! It waits for four inputs: results from the owner threads, frames from peers, client requests, and the tick. Each
//! round drains the inputs, then performs effects until none is left. Proposals that arrive during a round share one
//! log entry and one sync, so batches grow with load and an idle cluster adds no delay.
//!
//! A proposal ends in one of three ways. **Done**: its entry was applied, here is the reply. **Not done**: it was
//! refused, or another entry was committed at its index. **Unknown**: the caller's deadline passed first.

mod proposals;
mod requests;
mod results;
mod snapshots;
mod start;
mod upkeep;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairn_metrics::Metrics;
use cairn_model::consensus::{CorruptionProbe, Role, Status};
use cairn_model::entry::{Entry, Outcome, Step};
use cairn_model::error::Fault;
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::io::{Io, TaskHandle};
use cairn_model::limits;
use cairn_model::time::{ClusterTime, Monotonic};
use futures_util::future::BoxFuture;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{mpsc, oneshot};

pub use self::start::{Setup, start};
use crate::allowances::Allowances;
use crate::apply_lag::ApplyLag;
use crate::core::{Announced, Core, Effects};
use crate::handle::{Held, Proposal, Reply, Request, Shared};
use crate::leader_clock::LeaderClock;
use crate::log::Protection;
use crate::owner::{ApplyJob, Done, LogJob};
use crate::pacing::Pacing;
use crate::reads::Reads;
use crate::snapshot::SnapshotJob;
use crate::stalls::Stalls;
use crate::succession::Succession;
use crate::transport::{News, Transport};

/// The name of the manager's task.
pub const TASK: &str = "raft manager";
/// The thread that owns the log.
pub const LOG_THREAD: &str = "log";
/// The thread that owns the state.
pub const APPLY_THREAD: &str = "apply";
/// The thread that exports and imports snapshots.
pub const SNAPSHOT_THREAD: &str = "snapshot";

/// Receives this member's Raft events, for checkers such as the simulator's oracles.
pub trait Observer: Send + Sync + 'static {
    /// An entry was applied.
    fn on_applied(&self, _life: (NodeId, Incarnation), _entry: &Entry, _outcome: &Outcome) {}

    /// A snapshot replaced the state, which then has this digest.
    fn on_installed(&self, _life: (NodeId, Incarnation), _applied: (Index, Term), _digest: u64) {}

    /// Term, role, commit or the like changed.
    fn on_status(&self, _life: (NodeId, Incarnation), _status: &Status) {}

    /// This member served reads under its leader lease for this term.
    fn on_lease(&self, _life: (NodeId, Incarnation), _term: Term) {}
}

impl Observer for () {}

struct Inputs {
    done: mpsc::Receiver<Done>,
    requests: mpsc::Receiver<Request>,
    frames: mpsc::Receiver<Vec<Message>>,
    news: mpsc::Receiver<News>,
    staged: mpsc::Receiver<Staged>,
}

/// A finished snapshot fetch: its number, its announcement, and whether the body is complete and durable.
type Staged = (u64, Announced, bool);

enum Waiter {
    Commands(Vec<(Reply<(Bytes, Index)>, Held)>),
    Change(Reply<Index>),
}

struct Manager {
    life: (NodeId, Incarnation),
    io: Io,
    core: Core,
    corruption: CorruptionProbe,
    transport: Transport,
    observer: Arc<dyn Observer>,
    metrics: Arc<Metrics>,
    log: mpsc::Sender<LogJob>,
    apply: mpsc::Sender<ApplyJob>,
    /// What the log was told last.
    protection: Protection,
    /// Outstanding jobs on the log and apply threads.
    writing: usize,
    applying: usize,
    /// Jobs queued because the apply thread is behind, and their total bytes.
    backlog: VecDeque<(u64, ApplyJob)>,
    backlog_bytes: u64,
    apply_lag: ApplyLag,
    snapshots: mpsc::Sender<SnapshotJob>,
    /// A snapshot is wanted, and waits for space in the snapshot thread's queue.
    take: bool,
    /// The earliest time to retry after a snapshot failed, as for lack of disk space.
    take_after: Monotonic,
    /// When the current snapshot was taken.
    taken: Option<Monotonic>,
    /// The fetch under way: its number, the snapshot's index, and its task.
    fetching: Option<(u64, Index, TaskHandle)>,
    fetches: u64,
    staged: mpsc::Sender<Staged>,
    next_tick: Monotonic,
    /// Proposals accepted but not yet appended, and their total bytes.
    proposals: Vec<Proposal>,
    proposals_bytes: u64,
    pacing: Pacing,
    allowances: Allowances,
    stalls: Stalls,
    /// Callers that wait for entries which this member appended, by index.
    waiters: BTreeMap<Index, (Term, Waiter)>,
    /// Set when the leader applies the first entry of its term.
    anchor: Option<LeaderClock>,
    cluster_time: ClusterTime,
    reads: Reads,
    succession: Succession,
    defragmenting: Option<Defragmenting>,
    stopping: Option<Stopping>,
    /// A checkpoint that compaction waits for is under way.
    checkpointing: bool,
    /// The final checkpoint before shutdown is durable.
    checkpointed: bool,
    shared: Arc<Shared>,
    status: Status,
}

/// A defragmentation in progress.
struct Defragmenting {
    reply: oneshot::Sender<Step>,
    /// The next step has yet to be queued.
    due: bool,
}

struct Stopping {
    reply: oneshot::Sender<()>,
    /// When to stop even if the leadership transfer has not finished.
    deadline: Monotonic,
    handed_over: bool,
    checkpointing: bool,
}

impl Manager {
    async fn run(mut self, mut inputs: Inputs) {
        if let Some(first) = self.succession.on_status(&self.status, self.io.clock.now(), self.io.clock.wall()) {
            self.metrics.history.note_leader(first);
        }
        let shared = self.shared.clone();
        let mut done = Vec::new();
        let mut requests = Vec::new();
        let mut frames = Vec::new();
        let mut timer: BoxFuture<'static, ()> = self.io.clock.sleep_until(self.next_tick);
        let mut is_starting = true;
        shared.doorbell.ring();
        loop {
            // Finished work first: it frees messages and replies. Every branch is safe to cancel.
            tokio::select! {
                biased;
                _ = inputs.done.recv_many(&mut done, limits::LOG_JOBS_MAX) => {}
                _ = inputs.frames.recv_many(&mut frames, limits::INBOX_FRAMES_MAX) => {}
                Some(news) = inputs.news.recv() => self.on_news(news),
                Some(staged) = inputs.staged.recv() => self.on_staged(staged),
                () = shared.doorbell.rung() => {}
                () = &mut timer => {}
            }
            while let Ok(frame) = inputs.frames.try_recv() {
                frames.push(frame);
            }
            while requests.len() < limits::BATCH_COMMANDS_MAX
                && let Ok(request) = inputs.requests.try_recv()
            {
                requests.push(request);
            }
            if requests.len() == limits::BATCH_COMMANDS_MAX {
                shared.doorbell.ring();
            } else if requests.is_empty() && inputs.requests.is_closed() {
                return;
            }
            if let Err(fault) = self.round(&mut done, &mut frames, &mut requests) {
                self.io.spawn.fail_stop(fault);
                return;
            }
            if self.io.clock.now() >= self.next_tick {
                if let Err(fault) = self.check_corruption() {
                    return self.io.spawn.fail_stop(fault);
                }
                self.tick();
                (timer, is_starting) = (self.io.clock.sleep_until(self.next_tick), false);
            } else if is_starting {
                self.core.maybe_campaign_alone();
            }
            match self.perform_all() {
                Ok(false) => {}
                Ok(true) => {
                    if let Some(stopping) = self.stopping {
                        let _ = stopping.reply.send(());
                    }
                    return;
                }
                Err(fault) => {
                    self.io.spawn.fail_stop(fault);
                    return;
                }
            }
        }
    }

    fn round(
        &mut self,
        done: &mut Vec<Done>,
        frames: &mut Vec<Vec<Message>>,
        requests: &mut Vec<Request>,
    ) -> Result<(), Fault> {
        for done in done.drain(..) {
            if done.is_of_state() {
                self.stalls.applied_at = self.io.clock.now();
            } else if done.is_of_log() {
                self.stalls.logged_at = self.io.clock.now();
            }
            self.on_done(done)?;
        }
        for message in frames.drain(..).flatten() {
            let now = self.io.clock.now();
            self.succession.on_message(&message, now);
            if let Err(error) = self.reads.step(&mut self.core, message, now) {
                sometimes!("a message made no sense and was refused");
                tracing::error!(%error, "Raft rejected a message");
            }
        }
        // Effects before proposals: a leader that lost its term must not append to it.
        self.drive()?;
        for request in requests.drain(..) {
            self.on_request(request);
        }
        Ok(())
    }

    fn on_news(&mut self, news: News) {
        match news {
            News::Unreachable(member) => {
                self.core.on_unreachable(member);
                if self.transport.is_refused(member) {
                    self.core.on_refused(member);
                }
            }
            News::Removed => self.shared.note_removed(),
        }
    }

    fn tick(&mut self) {
        let now = self.io.clock.now();
        self.metrics.tick_delays.observe(now.since(self.next_tick));
        self.succession.on_tick(&self.status, now);
        self.update_allowances();
        // Skip the ticks missed during a pause: a burst of them would run this member's timers too fast.
        self.next_tick = now + limits::TICK;
        if self.status.applied == self.status.last {
            self.note_progress();
        }
        let sender = self.shared.receiving_from.swap(0, Ordering::Relaxed);
        if sender != 0 {
            self.core.on_receiving(NodeId(sender));
        }
        self.core.tick();
        self.core.maybe_campaign_alone();
        self.core.maybe_leave_joint();
        self.maybe_give_up_leading(now);
        self.keep_house();
        self.reads.tick(&mut self.core, now);
    }

    /// Performs all pending work. Returns true once the manager has stopped.
    fn perform_all(&mut self) -> Result<bool, Fault> {
        for message in self.pacing.on_status(&self.core.status(), self.io.clock.now()) {
            self.send(message);
        }
        self.flush_proposals();
        // raft-rs drops a read that comes before the term's first commit, and it would be repeated only ticks later.
        let is_anchored = self.anchor.is_some_and(|clock| clock.term == self.core.term());
        if is_anchored || !self.core.leads() && !self.core.is_alone() {
            self.reads.answer(&mut self.core, self.io.clock.now());
        }
        self.maybe_defragment();
        self.drive()?;
        self.publish();
        self.maybe_stop();
        Ok(self.checkpointed)
    }

    fn drive(&mut self) -> Result<(), Fault> {
        // The owner threads' queues are bounded, so take effects only while they have space. A slow state machine does
        // not block replication: committed entries queue in the backlog.
        while self.has_log_room()
            && self.backlog_bytes < limits::BACKLOG_BYTES_MAX
            && let Some(effects) = self.core.take_effects()?
        {
            self.perform(effects);
        }
        while self.applying < limits::APPLY_JOBS_MAX
            && let Some((bytes, job)) = self.backlog.pop_front()
        {
            self.backlog_bytes -= bytes;
            self.applying += 1;
            let _ = self.apply.try_send(job);
        }
        Ok(())
    }

    fn perform(&mut self, effects: Effects) {
        for message in effects.send {
            if let Some(message) = self.pacing.pass(message, &self.status, self.io.clock.now()) {
                self.send(message);
            }
        }
        if let Some(write) = effects.write {
            self.send_log(LogJob::Write(write));
        }
        if let Some(index) = effects.install {
            self.send_apply(ApplyJob::Install(index));
        }
        if !effects.apply.is_empty() {
            self.send_apply(ApplyJob::Entries(effects.apply));
        }
        for (context, index) in effects.reads {
            self.reads.on_confirmed(&self.core, &context, index, self.io.clock.now());
        }
        self.reads.on_applied(self.core.applied());
        for fetch in effects.fetch {
            self.send_log(LogJob::Fetch(fetch));
        }
        if let Some(announced) = effects.stage {
            self.stage(announced);
        }
        self.take |= effects.take;
        self.maybe_take();
    }

    fn send(&mut self, message: Message) {
        if self.allowances.is_unset(&self.status) {
            self.update_allowances();
        }
        if !self.allowances.admits(&message) {
            return;
        }
        let to = NodeId(message.to);
        let announces = message.get_msg_type() == MessageType::MsgSnapshot;
        if !self.transport.send(message) {
            self.metrics.messages_dropped.inc();
            self.metrics.peers.of(to).send_errors.inc();
            if announces {
                self.core.on_snapshot_failed(to);
            } else {
                self.core.on_unreachable(to);
            }
        }
    }

    /// Whether the log's queue takes all that one round of effects can add.
    fn has_log_room(&self) -> bool {
        self.writing + limits::FETCHES_MAX + 1 < limits::LOG_JOBS_MAX
    }

    fn send_log(&mut self, job: LogJob) {
        // `drive` guarantees queue space for a write. raft-rs repeats a fetch that is dropped here.
        if self.log.try_send(job).is_ok() {
            self.writing += 1;
        }
    }

    /// Queues a job for the apply thread, behind any backlog so that jobs stay in order.
    fn send_apply(&mut self, job: ApplyJob) {
        if self.backlog.is_empty() && self.applying < limits::APPLY_JOBS_MAX {
            self.applying += 1;
            let _ = self.apply.try_send(job);
        } else {
            sometimes!("what was to be applied waited for the state");
            let bytes = job.bytes();
            self.backlog_bytes += bytes;
            self.backlog.push_back((bytes, job));
        }
    }

    fn publish(&mut self) {
        let status = self.core.status();
        self.transport.set_apply_lag(self.apply_lag.note(status.commit, status.applied, self.io.clock.now()));
        if status == self.status {
            return;
        }
        self.observer.on_status(self.life, &status);
        if (status.role, status.leader, status.term) != (self.status.role, self.status.leader, self.status.term) {
            tracing::info!(role = status.role.name(), term = %status.term, leader = ?status.leader.map(|id| id.0), "role");
            if let Some(change) = self.succession.on_status(&status, self.io.clock.now(), self.io.clock.wall()) {
                self.metrics.history.note_leader(change);
            }
        }
        let metrics = &self.metrics;
        if status.leader.is_some() && status.leader != self.status.leader {
            metrics.leader_changes.inc();
        }
        metrics.leads.set((status.role == Role::Leader).into());
        for (level, value) in [
            (&metrics.term, status.term.0),
            (&metrics.commit_index, status.commit.0),
            (&metrics.applied_index, status.applied.0),
            (&metrics.first_index, status.first.0),
        ] {
            level.set(value as i64);
        }
        self.status = status.clone();
        self.shared.note_status(status);
    }
}
