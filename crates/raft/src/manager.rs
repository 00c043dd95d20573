//! Drives the [core](crate::core): takes events one by one, performs the effects in the one legal order.
//!
//! It waits for four inputs: results from the owner threads, frames from peers, client requests, and the tick. Each
//! round drains the inputs, then performs effects until none is left. Proposals that arrive during a round share one
//! log entry and one sync, so batches grow with load and an idle cluster adds no delay.
//!
//! A proposal ends in one of three ways. **Done**: its entry was applied, here is the reply. **Not done**: it was
//! refused, or another entry was committed at its index. **Unknown**: the caller's deadline passed first.

mod proposals;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairn_metrics::Metrics;
use cairn_model::consensus::{CorruptionProbe, Role, StateMachine, Status};
use cairn_model::entry::{Body, Entry, Outcome, Step};
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Address, Incarnation, Index, NodeId, Term};
use cairn_model::io::{Io, TaskHandle, own};
use cairn_model::limits;
use cairn_model::time::{ClusterTime, Monotonic};
use futures_util::future::BoxFuture;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{mpsc, oneshot};

use crate::allowances::Allowances;
use crate::apply_lag::ApplyLag;
use crate::codec;
use crate::core::{Announced, Compaction, Core, CoreConfig, Effects, Flow, Refused};
use crate::handle::{Held, Proposal, ProposeError, RaftHandle, Reply, Request, Shared};
use crate::leader_clock::LeaderClock;
use crate::log::{Identity, Log, Protection};
use crate::owner::{ApplyJob, ApplyOwner, Done, LogJob, LogOwner, Now};
use crate::pacing::Pacing;
use crate::reads::{Reads, lease_span};
use crate::snapshot::{Served, SnapshotJob, SnapshotOwner, Snapshots};
use crate::stalls::{Progress, Stall, Stalls};
use crate::succession::Succession;
use crate::tail::Retention;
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

/// The parameters for starting a manager.
pub struct Setup<M, S> {
    /// The I/O traits.
    pub io: Io,
    /// This member's cluster and id.
    pub identity: Identity,
    /// Its advertised address.
    pub address: Address,
    /// Whether the local state records this member as removed.
    pub removed: bool,
    /// The newest state format that it supports.
    pub format: u32,
    /// When the member's process started, or any time after that.
    pub started: Monotonic,
    /// Ticks of an election timeout.
    pub election_ticks: usize,
    /// Whether reads are answered under a lease while this member leads.
    pub lease_reads: bool,
    /// How much of the log is kept for members that are behind.
    pub retention: Retention,
    /// Flow control of replication.
    pub flow: Flow,
    /// The opened log; its identity is established.
    pub log: Log,
    /// The opened state.
    pub machine: M,
    /// Exports and imports snapshots of that state.
    pub snapshots: S,
    /// Receives Raft events.
    pub observer: Arc<dyn Observer>,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
}

/// Recovers the log and starts the manager and its owners. The member runs until the task is dropped.
///
/// # Errors
/// Log or state are corrupt or contradict each other.
pub fn start<M: StateMachine, S: Snapshots>(
    setup: Setup<M, S>,
) -> Result<(RaftHandle, Incarnation, TaskHandle), Fault> {
    let Setup {
        io,
        identity,
        address,
        removed,
        format,
        started,
        election_ticks,
        lease_reads,
        retention,
        flow,
        mut log,
        machine,
        snapshots,
        observer,
        metrics,
    } = setup;
    let first_peers = log.first_peers()?;
    // Leave a damaged database open: closing it would write to it and alter the evidence.
    let leave_open = |evidence: (Log, M), fault: Fault| {
        std::mem::forget(evidence);
        fault
    };
    let recovered = match log.recover() {
        Ok(recovered) => recovered,
        Err(fault) => return Err(leave_open((log, machine), fault)),
    };
    let incarnation = recovered.incarnation;
    let conf_state = codec::conf_state(machine.conf_state()).context(|| "read the membership of the state".into())?;
    let (applied, _) = machine.applied();
    let config = CoreConfig { id: identity.id, election_ticks, retention, flow };
    let mut core = match Core::new(config, recovered, applied, conf_state, io.rng.child("raft")) {
        Ok(core) => core,
        Err(fault) => return Err(leave_open((log, machine), fault)),
    };
    core.set_loss(log.loss());
    core.set_remains(log.remains(&*io.disk)?);
    let protection = Protection { keeps_copy: machine.allows_log_recovery(), ..core.protection() };
    if log.protect(&*io.disk, protection)? {
        core.enable_recovery();
    }
    core.note_waited((io.clock.now().since(started).as_millis() / limits::TICK.as_millis()) as usize);

    let (done_sender, done) = mpsc::channel(limits::LOG_JOBS_MAX + limits::APPLY_JOBS_MAX + limits::SNAPSHOT_JOBS_MAX);
    let (requests_sender, requests) = mpsc::channel(limits::INBOX_REQUESTS_MAX);
    let (frames_sender, frames) = mpsc::channel(limits::INBOX_FRAMES_MAX);
    let (news_sender, news) = mpsc::channel(limits::MEMBERS_MAX);
    let (staged_sender, staged) = mpsc::channel(1);
    let mut transport = Transport::new(io.clone(), identity, incarnation, (address, format), news_sender);
    transport.traffic = metrics.peers.clone();
    // The addresses from the join reply are used only until the state has its own.
    if applied == Index(0) {
        first_peers.into_iter().for_each(|(id, address)| transport.introduce(id, address));
    }
    transport.set_peers(&machine.peers()?);
    let cluster_time = machine.cluster_time();
    let corruption = machine.corruption_probe();
    let log_owner = LogOwner::new(log, done_sender.clone(), &io, metrics.clone());
    let snapshot_owner = SnapshotOwner::new(snapshots, &io, done_sender.clone())?;
    let apply_owner = ApplyOwner::new(machine, done_sender, io.spawn.clone());
    let snapshots = own(&*io.spawn, SNAPSHOT_THREAD, snapshot_owner, limits::SNAPSHOT_JOBS_MAX);
    let status = core.status();
    let shared = Arc::new(Shared::new(status.clone(), cluster_time, io.clock.now(), transport.report.clone()));
    if removed && core.left_leading() {
        tracing::warn!("this member was removed while it was the leader; waiting for another member to confirm that");
    } else if removed {
        shared.note_removed();
    }
    let life = (identity.id, incarnation);
    let mut manager = Manager {
        life,
        corruption,
        next_tick: io.clock.now() + limits::TICK,
        log: own(&*io.spawn, LOG_THREAD, log_owner, limits::LOG_JOBS_MAX),
        apply: own(&*io.spawn, APPLY_THREAD, apply_owner, limits::APPLY_JOBS_MAX),
        protection: core.protection(),
        applying: 0,
        writing: 0,
        backlog: VecDeque::new(),
        backlog_bytes: 0,
        apply_lag: ApplyLag::default(),
        snapshots: snapshots.clone(),
        take: false,
        take_after: Monotonic::default(),
        taken: None,
        fetching: None,
        fetches: 0,
        staged: staged_sender,
        core,
        transport,
        reads: Reads::new(life, lease_reads.then(lease_span), observer.clone()),
        observer,
        metrics,
        proposals: Vec::new(),
        proposals_bytes: 0,
        pacing: Pacing::default(),
        allowances: Allowances::default(),
        stalls: Stalls::new(election_ticks, io.clock.now()),
        waiters: BTreeMap::new(),
        anchor: None,
        succession: Succession::default(),
        cluster_time,
        defragmenting: None,
        stopping: None,
        checkpointing: false,
        checkpointed: false,
        shared: shared.clone(),
        status,
        io: io.clone(),
    };
    manager.check_corruption()?;
    let inputs = Inputs { done, requests, frames, news, staged };
    let handle = RaftHandle::new(requests_sender, frames_sender, snapshots.downgrade(), io.clock.clone(), shared);
    let task = io.spawn.spawn(TASK, Box::pin(manager.run(inputs)));
    Ok((handle, incarnation, task))
}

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

    fn on_done(&mut self, done: Done) -> Result<(), Fault> {
        match done {
            Done::Persisted(number) => {
                self.writing -= 1;
                self.core.on_persisted(number);
            }
            Done::Fetched(fetch, entries) => {
                self.writing -= 1;
                self.core.on_fetched(fetch, entries);
            }
            Done::Compacted => self.writing -= 1,
            Done::Maintained { needs_compaction, failed_fetch } => {
                self.writing -= 1;
                if let Some(low) = failed_fetch {
                    self.core.on_fetch_failed(low);
                }
                if needs_compaction {
                    self.core.on_log_damaged();
                }
            }
            Done::Dropped => self.applying -= 1,
            Done::Checkpointed(durable) => {
                self.applying -= 1;
                self.checkpointing = false;
                self.core.on_durable(durable);
                self.checkpointed = self.stopping.as_ref().is_some_and(|stopping| stopping.checkpointing);
            }
            Done::Taken(snapshot) => {
                self.metrics.snapshots_taken.inc();
                self.core.on_taken(&snapshot)?;
                self.taken = Some(self.io.clock.now());
                *self.shared.served() = Served::default();
            }
            Done::NotTaken => {
                self.core.on_not_taken();
                self.take_after = self.io.clock.now() + limits::SNAPSHOT_PAUSE;
            }
            Done::Defragmented(Step::More) => {
                if let Some(defragmenting) = &mut self.defragmenting {
                    defragmenting.due = true;
                }
            }
            Done::Defragmented(Step::Whole) => self.send_apply(ApplyJob::GoOver),
            Done::Defragmented(step) => self.end_defragmenting(step),
            Done::WentOver { durable, step } => {
                self.applying -= 1;
                self.core.on_durable(durable);
                self.end_defragmenting(step);
            }
            Done::Installed { applied, digest, now } => {
                self.applying -= 1;
                tracing::info!(index = %applied.0, "went over to a snapshot");
                self.metrics.snapshots_installed.inc();
                self.note(now);
                // This member cannot know the outcome of the proposals that the snapshot covers.
                sometimes!(
                    self.waiters.keys().any(|index| *index <= applied.0),
                    "a snapshot covered a proposal of this member"
                );
                self.waiters = self.waiters.split_off(&applied.0.next());
                self.observer.on_installed(self.life, applied, digest);
                self.core.on_installed(applied.0);
                self.reads.on_applied(self.core.applied());
            }
            Done::Applied { entries, outcomes, now, more } => {
                self.applying -= usize::from(!more);
                self.note(now);
                for (entry, outcome) in entries.iter().zip(outcomes) {
                    self.observer.on_applied(self.life, entry, &outcome);
                    self.answer(entry, outcome);
                    self.core.on_applied(entry.index);
                }
                self.reads.on_applied(self.core.applied());
                self.core.maybe_leave_joint();
                if let Some(last) = entries.last() {
                    self.end_superseded(last.term);
                    self.note_leadership(last.term);
                }
                if more {
                    // The channel has capacity: the unfinished job has left it, but still counts in `applying`.
                    let _ = self.apply.try_send(ApplyJob::GoOn);
                }
            }
        }
        Ok(())
    }

    fn end_defragmenting(&mut self, step: Step) {
        let Some(Defragmenting { reply, .. }) = self.defragmenting.take() else { return };
        tracing::info!(?step, "the state was written anew");
        sometimes!(step == Step::Whole, "a state was written anew");
        sometimes!(step == Step::Replaced, "another state took the place of one that was written anew");
        let _ = reply.send(step);
    }

    /// Queues the next defragmentation step, if the snapshot thread's queue has space.
    fn maybe_defragment(&mut self) {
        if let Some(defragmenting) = self.defragmenting.as_mut().filter(|defragmenting| defragmenting.due) {
            defragmenting.due = self.snapshots.try_send(SnapshotJob::Defragment).is_err();
        }
    }

    /// Records the state machine's status after a job.
    fn note(&mut self, now: Now) {
        // A leader stamps entries from its own clock, which may be ahead of the state's time.
        if now.time > self.cluster_time && !self.core.leads() {
            self.shared.note_time(now.time, self.io.clock.now());
        }
        self.cluster_time = now.time;
        self.core.on_durable(now.durable);
        self.core.set_replay_floor(now.replay_floor);
        if now.allows_log_recovery {
            self.core.enable_recovery();
        }
        if let Some(peers) = now.peers {
            self.transport.set_peers(&peers);
            if !peers.is_empty() && !peers.contains_key(&self.life.0) && self.core.has_left() {
                self.shared.note_removed();
            }
        }
    }

    /// Maintains the log and the snapshot.
    fn keep_house(&mut self) {
        if self.has_log_room() && self.protection != self.core.protection() {
            self.protection = self.core.protection();
            self.send_log(LogJob::Protect(self.protection));
        }
        if self.has_log_room() {
            match self.core.compact() {
                Compaction::Nothing => {}
                Compaction::NeedsCheckpoint if self.checkpointing || self.stopping.is_some() => {}
                Compaction::NeedsCheckpoint => {
                    self.checkpointing = true;
                    self.send_apply(ApplyJob::Checkpoint);
                }
                Compaction::Upto(index, term) => self.send_log(LogJob::Compact(index, term)),
            }
        }
        self.forget_unused_snapshot();
        self.maybe_take();
    }

    /// A leader counts cluster time from the first applied entry of its own term, and proposes nothing before.
    fn note_leadership(&mut self, applied: Term) {
        let term = self.core.term();
        if self.core.leads() && applied == term && self.anchor.is_none_or(|clock| clock.term != term) {
            let now = self.io.clock.now();
            self.anchor = Some(LeaderClock::start(term, self.cluster_time, now));
        }
        self.note_progress();
    }

    fn note_progress(&mut self) {
        if let Some(clock) = self.anchor.as_mut().filter(|clock| self.core.leads() && clock.term == self.core.term()) {
            let now = self.io.clock.now();
            clock.note_progress(now);
            self.shared.note_anchored(*clock, now);
        }
    }

    fn answer(&mut self, entry: &Entry, outcome: Outcome) {
        let Some((term, waiter)) = self.waiters.remove(&entry.index) else { return };
        // After an orderly stop the state alone has all that was acknowledged, which matters if the log is damaged.
        if self.checkpointed {
            return;
        }
        let ours = term == entry.term;
        match waiter {
            Waiter::Commands(replies) if ours && replies.len() == outcome.replies.len() => {
                for ((reply, _held), answer) in replies.into_iter().zip(outcome.replies) {
                    let _ = reply.send(Ok((answer, entry.index)));
                }
            }
            Waiter::Commands(replies) => {
                sometimes!("a proposal was superseded");
                for (reply, _) in replies {
                    let _ = reply.send(Err(ProposeError::Superseded));
                }
            }
            Waiter::Change(reply) => {
                let taken = ours && matches!(entry.body, Body::Members { .. });
                sometimes!(!taken, "a change of members was superseded");
                let _ = reply.send(if taken { Ok(entry.index) } else { Err(ProposeError::Superseded) });
            }
        }
    }

    /// Fails the proposals of terms before that of an applied entry. Terms never fall along the log, so none can commit.
    /// The new leader's log may be shorter than this member's was, and might not reach their indexes for a long time.
    fn end_superseded(&mut self, applied: Term) {
        for (_, (_, waiter)) in self.waiters.extract_if(.., |_, (term, _)| *term < applied) {
            match waiter {
                Waiter::Commands(replies) => {
                    replies.into_iter().for_each(|(reply, _)| drop(reply.send(Err(ProposeError::Superseded))));
                }
                Waiter::Change(reply) => drop(reply.send(Err(ProposeError::Superseded))),
            }
        }
    }

    fn on_request(&mut self, request: Request) {
        match request {
            Request::Propose(proposal) => self.on_proposal(proposal),
            Request::ProposeFor { command, based_on, reply } => {
                let proposed = match self.stamp(&self.core.status()) {
                    Some(stamp) => self.core.propose_for(stamp, command, based_on),
                    None => Err(if self.core.leads() { Refused::Busy } else { Refused::NotLeader }),
                };
                match proposed {
                    Ok((index, term)) => {
                        self.waiters.insert(index, (term, Waiter::Commands(vec![(reply, None)])));
                    }
                    Err(refused) => {
                        let _ = reply.send(Err(self.refusal(refused)));
                    }
                }
            }
            Request::Introduce { id, address } => self.transport.introduce(id, address),
            Request::Change { change, based_on, reply } => match self.core.propose_members(&change, based_on) {
                Ok((index, term)) => {
                    self.waiters.insert(index, (term, Waiter::Change(reply)));
                }
                Err(refused) => {
                    let _ = reply.send(Err(self.refusal(refused)));
                }
            },
            Request::Read { reply } => self.reads.add(reply),
            Request::HandOver { to, why, reply } => {
                let refusal = if self.core.leads() { ProposeError::Busy } else { self.refusal(Refused::NotLeader) };
                let _ = reply.send(self.hand_over(to, why).ok_or(refusal));
            }
            Request::Defragment { reply } => {
                if self.defragmenting.is_none() {
                    self.defragmenting = Some(Defragmenting { reply, due: true });
                } // else the dropped reply tells the caller that one is running
            }
            Request::ScrubLog { bytes, reply } => {
                if self.has_log_room() {
                    self.send_log(LogJob::Scrub { bytes, reply });
                }
            }
            Request::Stop { reply } => {
                let patience = limits::TICK * self.core.election_ticks() as u32;
                let deadline = self.io.clock.now() + patience;
                self.stopping = Some(Stopping { reply, deadline, handed_over: false, checkpointing: false });
            }
        }
    }

    fn hand_over(&mut self, to: Option<NodeId>, why: &'static str) -> Option<NodeId> {
        self.core.hand_over(to).inspect(|_| self.succession.on_transfer(why, self.io.clock.now()))
    }

    fn refusal(&self, refused: Refused) -> ProposeError {
        match refused {
            Refused::NotLeader => ProposeError::NotLeader(self.core.status().leader),
            Refused::Busy => ProposeError::Busy,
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

    fn update_allowances(&mut self) {
        let now = self.io.clock.now();
        let space_of = |id| self.shared.disk_space_of(id);
        self.allowances.update(&self.status, space_of, now);
        let keys_bytes = self.shared.keys_bytes.load(Ordering::Relaxed);
        self.core.set_paused(self.allowances.paused(keys_bytes, space_of, now));
    }

    /// Starts or continues the healing of a corrupt state. Fails if no other member can replace that state.
    fn check_corruption(&mut self) -> Result<(), Fault> {
        let Some(corruption) = (self.corruption)() else { return Ok(()) };
        if !corruption.can_heal || self.core.is_alone() {
            return Err(corruption.fault);
        }
        if !self.core.is_corrupt() {
            tracing::error!("this member's state is damaged; it serves nothing until the leader has sent a new one");
            sometimes!(self.core.leads(), "a leader found its state damaged");
            self.core.on_corrupt();
            self.anchor = None;
        }
        // This member will apply none of its proposals, so their outcome is unknown.
        self.waiters.clear();
        if self.core.leads() && !self.core.is_handing_over() && self.hand_over(None, "its state is damaged").is_none() {
            self.core.step_down();
        }
        Ok(())
    }

    /// Transfers leadership if the log or the state machine stalls, because such a leader answers no requests.
    fn maybe_give_up_leading(&mut self, now: Monotonic) {
        self.shared.persisted.store(self.core.persisted().0, Ordering::Relaxed);
        if !self.core.leads() {
            return self.stalls.restart(now);
        }
        let progress = Progress {
            committed: self.core.committed(),
            persisted: self.core.persisted(),
            is_writing: self.writing > 0,
            is_applying: self.applying > 0,
        };
        let Some(stall) = self.stalls.tick(&progress, now) else { return };
        if self.hand_over(None, "its disk stalls").is_some() {
            sometimes!(stall == Stall::Log, "a leader whose log did not get on asked another to lead");
            sometimes!(stall == Stall::State, "a leader whose state did not get on asked another to lead");
            let what = if stall == Stall::Log { "log" } else { "state" };
            tracing::warn!("the leader's {what} is too slow: transferring leadership");
        }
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

    /// Advances the shutdown: finish any membership change, transfer leadership, checkpoint, then reply.
    fn maybe_stop(&mut self) {
        let Some(stopping) = &mut self.stopping else { return };
        let waited = self.io.clock.now() >= stopping.deadline;
        let changing = self.core.leads() && self.core.is_changing_members();
        sometimes!(changing, "a leader that was stopped ended a change of members first");
        if !changing && !stopping.handed_over {
            stopping.handed_over = true;
            self.core.hand_over(None).inspect(|_| self.succession.on_transfer("it stops", self.io.clock.now()));
        }
        let ready = waited || !self.core.leads() || self.core.is_alone() && !changing;
        if !stopping.checkpointing && !self.checkpointing && ready {
            stopping.checkpointing = true;
            self.send_apply(ApplyJob::Checkpoint);
        }
    }
}
