//! The handle through which any task reaches the Raft manager: proposals, read barriers and status.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::consensus::{Role, Status};
use cairn_model::entry::Step;
use cairn_model::ids::{Address, Incarnation, Index, NodeId, Term};
use cairn_model::io::{Clock, Doorbell};
use cairn_model::limits;
use cairn_model::proto::v1;
use cairn_model::time::{ClusterTime, Monotonic, WallTime};
use raft::eraftpb::Message;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::leader_clock::LeaderClock;
use crate::snapshot::{self, Chunk, Copied, Served, SnapshotJob};
use crate::transport::{Hello, Report};

/// Why a proposal failed, or its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not done: this member does not lead.
    #[error("this member is not the leader")]
    NotLeader(Option<NodeId>),
    /// Not done: this member is overloaded.
    #[error("too many proposals are waiting; try again later")]
    Busy,
    /// Not done: this member is stopping.
    #[error("this member is stopping; ask another")]
    Stopping,
    /// Not done: the command is too large for a log entry.
    #[error("the command has {0} bytes; at most {max}", max = limits::RUN_COMMAND_BYTES_MAX)]
    TooLarge(usize),
    /// Not done: another leader's entry took its place in the log.
    #[error("the proposal was superseded by another leader's entry")]
    Superseded,
    /// Unknown: this member is stopping, or the deadline passed.
    #[error("the outcome of the proposal is unknown")]
    Unknown,
}

pub(crate) type Reply<T> = oneshot::Sender<Result<T, ProposeError>>;

/// Is asked before the leader appends entries with a stamp, and may return a command that must precede them.
#[doc(hidden)]
pub type Prologue = Box<dyn Fn(&Status, ClusterTime) -> Option<Bytes> + Send + Sync>;

/// A value that is dropped when its proposal has ended.
pub(crate) type Held = Option<Box<dyn Send>>;

/// Where a command goes in the log.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Order {
    /// It must be the first of its entry.
    pub first: bool,
    /// It is small, and a lease or the cluster's own work depends on it, so it does not wait for bandwidth.
    pub is_urgent: bool,
}

pub(crate) struct Proposal {
    pub(crate) held: Held,
    pub(crate) command: Bytes,
    /// Whether the command must be the first of its log entry.
    pub(crate) first: bool,
    /// Whether it overtakes the commands that wait for [the links](crate::pacing).
    pub(crate) is_urgent: bool,
    pub(crate) reply: Reply<(Bytes, Index)>,
}

pub(crate) enum Request {
    Propose(Proposal),
    /// A command that depends on the membership at index `based_on`.
    ProposeFor {
        command: Bytes,
        based_on: Index,
        reply: Reply<(Bytes, Index)>,
    },
    Change {
        change: v1::MemberChange,
        based_on: Index,
        reply: Reply<Index>,
    },
    Introduce {
        id: NodeId,
        address: Address,
    },
    Read {
        reply: oneshot::Sender<Index>,
    },
    HandOver {
        to: Option<NodeId>,
        why: &'static str,
        reply: Reply<NodeId>,
    },
    Defragment {
        reply: oneshot::Sender<Step>,
    },
    ScrubLog {
        bytes: u64,
        reply: oneshot::Sender<bool>,
    },
    Stop {
        reply: oneshot::Sender<()>,
    },
}

/// A handle to a running manager. Cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    requests: mpsc::Sender<Request>,
    frames: mpsc::Sender<Vec<Message>>,
    /// Weak, because that thread holds the data directory, and a handle may outlive its manager.
    snapshots: mpsc::WeakSender<SnapshotJob>,
    clock: Arc<dyn Clock>,
    shared: Arc<Shared>,
}

/// State shared between the manager and its handles.
pub(crate) struct Shared {
    /// Wakes the manager when requests are queued.
    pub(crate) doorbell: Doorbell,
    pub(crate) prologue: OnceLock<Prologue>,
    status: Mutex<Arc<Status>>,
    changed: Notify,
    /// Notified only when the leader changes or becomes unknown.
    leader_changed: Notify,
    removal: Notify,
    removed: AtomicBool,
    /// The last durable index at the latest tick.
    pub(crate) persisted: AtomicU64,
    /// The bytes of the keys with their history. A snapshot is at least so large.
    pub(crate) keys_bytes: AtomicU64,
    /// The peer from which a part of a large message has arrived since the latest tick, or 0.
    pub(crate) receiving_from: AtomicU64,
    /// A cluster time with its local monotonic time: of the latest applied stamp or, on the leader, of its last
    /// progress.
    time: Mutex<(ClusterTime, Monotonic)>,
    /// The clock of the last term in which this member has led.
    anchor: Mutex<Option<LeaderClock>>,
    /// What this member has received from each peer.
    heard: Mutex<BTreeMap<NodeId, Heard>>,
    /// Each follower's progress in fetching the current snapshot.
    served: Mutex<Served>,
    report: Arc<Report>,
}

/// What this member has received from one peer since it started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heard {
    /// The number of frames received.
    pub frames: u64,
    /// The address that the peer advertised with its last frame.
    pub address: Address,
    /// The peer's latest incarnation, the newest state format that it supports, and its number of open streams.
    life: (Incarnation, u32),
    streams: usize,
    /// Whether the peer's address was successfully queued for the manager.
    introduced: bool,
    /// The peer's last reported wall clock, and when it arrived.
    wall: Option<(WallTime, Monotonic)>,
    /// How far its state machine was behind its log.
    apply_lag: Duration,
    /// Its last reported free space.
    disk_space: Option<v1::DiskSpace>,
}

/// A guard for an open stream from a peer. The peer's supported format counts as known while its incarnation has one.
pub struct Hearing {
    raft: RaftHandle,
    from: NodeId,
    life: Incarnation,
}

impl Drop for Hearing {
    fn drop(&mut self) {
        if let Some(heard) = self.raft.heard_mut().get_mut(&self.from)
            && heard.life.0 == self.life
        {
            heard.streams = heard.streams.saturating_sub(1);
        }
    }
}

impl Shared {
    pub(crate) fn disk_space_of(&self, peer: NodeId) -> Option<v1::DiskSpace> {
        self.heard.lock().expect("no code panics while it holds the counts").get(&peer)?.disk_space
    }

    pub(crate) fn new(status: Status, time: ClusterTime, now: Monotonic, report: Arc<Report>) -> Self {
        Self {
            report,
            doorbell: Doorbell::default(),
            prologue: OnceLock::new(),
            status: Mutex::new(Arc::new(status)),
            changed: Notify::new(),
            leader_changed: Notify::new(),
            removal: Notify::new(),
            persisted: AtomicU64::default(),
            keys_bytes: AtomicU64::default(),
            receiving_from: AtomicU64::default(),
            removed: AtomicBool::default(),
            time: Mutex::new((time, now)),
            anchor: Mutex::default(),
            heard: Mutex::default(),
            served: Mutex::default(),
        }
    }

    pub(crate) fn note_status(&self, status: Status) {
        let leader = status.leader;
        let mut current = self.status.lock().expect("no code panics while it holds the status");
        let before = std::mem::replace(&mut *current, Arc::new(status)).leader;
        drop(current);
        if before != leader {
            self.leader_changed.notify_waiters();
        }
        self.changed.notify_waiters();
    }

    pub(crate) fn note_time(&self, time: ClusterTime, now: Monotonic) {
        *self.time.lock().expect("no code panics while it holds the time") = (time, now);
    }

    pub(crate) fn note_anchored(&self, clock: LeaderClock, now: Monotonic) {
        self.note_time(clock.at(now), now);
        *self.anchor.lock().expect("no code panics while it holds the anchor") = Some(clock);
    }

    pub(crate) fn served(&self) -> MutexGuard<'_, Served> {
        self.served.lock().expect("no code panics while it holds what was given")
    }

    pub(crate) fn note_removed(&self) {
        if !self.removed.swap(true, Ordering::Relaxed) {
            tracing::error!("this member was removed from the cluster");
            self.changed.notify_waiters();
            self.removal.notify_waiters();
        }
    }
}

impl RaftHandle {
    pub(crate) fn new(
        requests: mpsc::Sender<Request>,
        frames: mpsc::Sender<Vec<Message>>,
        snapshots: mpsc::WeakSender<SnapshotJob>,
        clock: Arc<dyn Clock>,
        shared: Arc<Shared>,
    ) -> Self {
        Self { requests, frames, snapshots, clock, shared }
    }

    /// Proposes an encoded command and waits for its reply. With `first`, the command starts a new log entry. The
    /// caller should add a deadline: without a quorum, this waits indefinitely.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: Bytes, first: bool) -> Result<(Bytes, Index), ProposeError> {
        let is_urgent = command.len() <= limits::SMALL_BYTES_MAX;
        self.propose_holding(command, Order { first, is_urgent }, None).await
    }

    /// Like [`Self::propose`]. `held` lives until the command is applied or has failed, also if the caller gives up.
    #[doc(hidden)]
    pub async fn propose_holding(
        &self,
        command: Bytes,
        Order { first, is_urgent }: Order,
        held: Option<Box<dyn Send>>,
    ) -> Result<(Bytes, Index), ProposeError> {
        // Every member must be able to accept an appended entry, forever.
        if command.len() > limits::RUN_COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge(command.len()));
        }
        let (reply, answer) = oneshot::channel();
        self.queue(Request::Propose(Proposal { held, command, first, is_urgent, reply }))?;
        self.shared.doorbell.ring_soon().await;
        answer.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Proposes an encoded command that depends on the membership at index `based_on`, and waits for its reply.
    ///
    /// # Errors
    /// See [`ProposeError`]; busy also if members have changed since, or are about to.
    pub async fn propose_for(&self, command: Bytes, based_on: Index) -> Result<(Bytes, Index), ProposeError> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::ProposeFor { command, based_on, reply })?;
        answer.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Proposes a change of membership that was decided on the state at `based_on`, and waits until it is applied.
    ///
    /// # Errors
    /// See [`ProposeError`]; busy or superseded also if members have changed since, or are about to.
    pub async fn change_members(&self, change: v1::MemberChange, based_on: Index) -> Result<Index, ProposeError> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::Change { change, based_on, reply })?;
        answer.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Gives the transport the address of a calling peer, which the local log may not have yet. Without replies, that
    /// peer could neither lead this member nor catch it up. Returns whether the request was queued.
    pub fn introduce(&self, id: NodeId, address: Address) -> bool {
        self.request(Request::Introduce { id, address }).is_ok()
    }

    /// Starts a leadership transfer to `to`, or else to the most up-to-date voter, and returns the target. Use
    /// [`Self::wait`] to see whether it succeeds.
    ///
    /// # Errors
    /// This member does not lead, or there is no such voter.
    pub async fn hand_over(&self, to: Option<NodeId>) -> Result<NodeId, ProposeError> {
        self.hand_over_because(to, "an operator asked for it").await
    }

    /// Like `hand_over`, with a reason to log.
    pub async fn hand_over_because(&self, to: Option<NodeId>, why: &'static str) -> Result<NodeId, ProposeError> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::HandOver { to, why, reply })?;
        answer.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Waits until this member is told that it was removed from the cluster.
    pub async fn removed(&self) {
        loop {
            let changed = self.shared.removal.notified();
            if self.shared.removed.load(Ordering::Relaxed) {
                return;
            }
            changed.await;
        }
    }

    fn heard_mut(&self) -> MutexGuard<'_, BTreeMap<NodeId, Heard>> {
        self.shared.heard.lock().expect("no code panics while it holds the counts")
    }

    /// Records that a peer has opened a stream, and its advertised address. Returns `None` and records nothing if the
    /// peer table is full.
    pub fn hear(&self, hello: &Hello) -> Option<Hearing> {
        let Hello { from, address, format, incarnation, .. } = hello;
        let mut heard = self.heard_mut();
        if !heard.contains_key(from) && heard.len() >= limits::MEMBERS_MAX {
            heard.retain(|id, _| self.knows(*id));
            if heard.len() >= limits::MEMBERS_MAX {
                return None;
            }
        }
        let life = (*incarnation, *format);
        let new = || Heard {
            frames: 0,
            address: address.clone(),
            life,
            streams: 0,
            introduced: false,
            wall: None,
            apply_lag: Duration::ZERO,
            disk_space: None,
        };
        let of = heard.entry(*from).or_insert_with(new);
        // A late stream from an earlier incarnation carries stale information.
        let is_late = *incarnation < of.life.0;
        sometimes!(is_late, "a member was heard late, from an earlier life");
        if !is_late {
            of.streams = if *incarnation == of.life.0 { of.streams + 1 } else { 1 };
            of.life = life;
            // Do this under the lock, so that a later incarnation's address reaches the manager last.
            of.introduced = self.introduce(*from, address.clone());
        }
        Some(Hearing { raft: self.clone(), from: *from, life: *incarnation })
    }

    /// Records a frame from a peer, with the peer's wall clock (0 if not reported).
    pub fn note_heard(&self, hello: &Hello, wall: WallTime) {
        let Hello { from, address, incarnation, .. } = hello;
        if let Some(of) = self.heard_mut().get_mut(from) {
            of.frames += 1;
            if wall.0 > 0 {
                of.wall = Some((wall, self.clock.now()));
            }
            if of.address != *address {
                of.address.clone_from(address);
            }
            if !of.introduced && of.life.0 == *incarnation {
                of.introduced = self.introduce(*from, address.clone());
            }
        }
    }

    /// Records how long committed entries wait for a peer's state machine.
    #[doc(hidden)]
    pub fn note_apply_lag(&self, from: NodeId, lag: Duration) {
        if let Some(of) = self.heard_mut().get_mut(&from) {
            of.apply_lag = lag;
        }
    }

    /// Records a peer's free disk space.
    #[doc(hidden)]
    pub fn note_disk_space(&self, from: NodeId, space: Option<v1::DiskSpace>) {
        if let Some(of) = self.heard_mut().get_mut(&from) {
            of.disk_space = space;
        }
    }

    /// Records whether a peer can read compressed frames.
    #[doc(hidden)]
    pub fn note_accepts_zstd(&self, from: NodeId, accepts: bool) {
        let mut accepting = self.shared.report.accepting_zstd();
        if !accepts {
            accepting.remove(&from);
        } else if accepting.len() < limits::MEMBERS_MAX {
            accepting.insert(from);
        }
    }

    /// Records that a part of a large message has arrived from a peer.
    #[doc(hidden)]
    pub fn note_receiving(&self, from: NodeId) {
        self.shared.receiving_from.store(from.0, Ordering::Relaxed);
    }

    /// Sets the free disk space that this member reports to its peers, and the bytes of its keys with their history.
    #[doc(hidden)]
    pub fn report_disk_space(&self, space: v1::DiskSpace, keys_bytes: u64) {
        self.shared.keys_bytes.store(keys_bytes, Ordering::Relaxed);
        *self.shared.report.disk_space() = Some(space);
    }

    /// The free disk space that a peer has reported last.
    #[doc(hidden)]
    pub fn disk_space_of(&self, peer: NodeId) -> Option<v1::DiskSpace> {
        self.shared.disk_space_of(peer)
    }

    /// As leader: whether the state machine of an active peer lags by a time within `range`.
    #[doc(hidden)]
    pub fn has_follower_lagging(&self, range: std::ops::Range<Duration>) -> bool {
        let (status, heard) = (self.status(), self.heard_mut());
        status.active.iter().filter_map(|id| heard.get(id)).any(|it| range.contains(&it.apply_lag))
    }

    /// What this member has received from a peer since it started.
    pub fn heard(&self, from: NodeId) -> Option<Heard> {
        self.heard_mut().get(&from).cloned()
    }

    /// As leader: the newest state format that a peer supports, if the peer is active and has a stream open.
    pub fn newest_format_of(&self, id: NodeId) -> Option<u32> {
        let answers = self.lock().active.contains(&id);
        self.heard(id).filter(|heard| answers && heard.streams > 0).map(|heard| heard.life.1)
    }

    /// The median wall clock of this leader and the active voters. With an even count, the earlier of the middle two.
    pub fn wall(&self) -> WallTime {
        let mut clocks = self.wall_clocks();
        clocks.sort_unstable();
        clocks[(clocks.len() - 1) / 2]
    }

    /// The wall clocks of this leader and the active voters.
    pub fn wall_clocks(&self) -> Vec<WallTime> {
        self.wall_clocks_of(&self.status())
    }

    /// Like [`Self::wall_clocks`], with a status that may not be published yet.
    #[doc(hidden)]
    pub fn wall_clocks_of(&self, status: &Status) -> Vec<WallTime> {
        let others = status.voters.iter().filter(|id| **id != status.id && status.active.contains(id));
        others.filter_map(|id| self.wall_of(*id)).chain([self.clock.wall()]).collect()
    }

    /// What a peer's wall clock shows now, judged by its last frame.
    #[doc(hidden)]
    pub fn wall_of(&self, peer: NodeId) -> Option<WallTime> {
        let (wall, at) = self.heard_mut().get(&peer)?.wall?;
        Some(WallTime(wall.0 + self.clock.now().since(at).as_millis() as u64))
    }

    /// Sets the prologue. A manager keeps its first one.
    #[doc(hidden)]
    pub fn set_prologue(&self, prologue: Prologue) {
        self.shared.prologue.get_or_init(|| prologue);
    }

    /// Whether a member is in the local Raft configuration.
    pub fn knows(&self, id: NodeId) -> bool {
        let status = self.lock();
        status.voters.contains(&id) || status.learners.contains(&id)
    }

    /// Waits until this member's state has everything that was committed when this was called. What is read from the
    /// state after that is linearizable. Give it a deadline: without a majority it waits.
    ///
    /// # Errors
    /// Too many reads wait, or this member is stopping.
    pub async fn read_barrier(&self) -> Result<Index, ProposeError> {
        let (reply, answer) = oneshot::channel();
        self.queue(Request::Read { reply })?;
        self.shared.doorbell.ring_soon().await;
        answer.await.map_err(|_| if self.requests.is_closed() { ProposeError::Stopping } else { ProposeError::Busy })
    }

    fn request(&self, request: Request) -> Result<(), ProposeError> {
        self.queue(request).inspect(|()| self.shared.doorbell.ring())
    }

    fn queue(&self, request: Request) -> Result<(), ProposeError> {
        self.requests.try_send(request).map_err(|refused| match refused {
            TrySendError::Full(_) => ProposeError::Busy,
            TrySendError::Closed(_) => ProposeError::Stopping,
        })
    }

    /// Queues a peer's messages. Returns false if the queue is full and they were dropped. A stopped member ignores
    /// them.
    pub fn deliver(&self, messages: Vec<Message>) -> bool {
        !matches!(self.frames.try_send(messages), Err(TrySendError::Full(_)))
    }

    /// Reads a chunk of the snapshot at `position` for a follower, and records that incarnation's progress.
    pub async fn snapshot_chunk(&self, whom: (NodeId, Incarnation), position: (Index, Term), number: u64) -> Chunk {
        let Some(jobs) = self.snapshots.upgrade() else { return Chunk::Gone };
        let chunk = snapshot::read(&jobs, position, number).await;
        let more = match &chunk {
            Chunk::Data(_) => true,
            Chunk::End => false,
            Chunk::Gone => return chunk,
        };
        self.shared.served().note(whom, number, (self.clock.now(), more));
        chunk
    }

    /// Copies the current state. `None` if the job queue is full, the disk lacks space, or this member is stopping.
    pub async fn copy_state(&self) -> Option<Copied> {
        snapshot::copy(&self.snapshots.upgrade()?).await
    }

    /// Rewrites the state online into a file without free pages, and returns the outcome. It continues even if the
    /// caller cancels.
    ///
    /// # Errors
    /// A defragmentation is already running, or this member is stopping.
    pub async fn defragment(&self) -> Result<Step, ProposeError> {
        let (reply, answer) = oneshot::channel();
        self.request(Request::Defragment { reply })?;
        answer.await.map_err(|_| ProposeError::Busy)
    }

    /// Verifies about `bytes` more of the log's file, and returns whether that has ended a pass. A busy log skips the step.
    #[doc(hidden)]
    pub async fn scrub_log(&self, bytes: u64) -> bool {
        let (reply, answer) = oneshot::channel();
        let _ = self.request(Request::ScrubLog { bytes, reply });
        answer.await.unwrap_or(false)
    }

    /// Estimates cluster time: the latest stamp plus the time since it was applied here. On the leader, whose clock is
    /// authoritative, this is the time of the next stamp.
    pub fn cluster_time(&self) -> ClusterTime {
        if let Some((_, time)) = self.leader_time() {
            return time;
        }
        let (time, at) = *self.shared.time.lock().expect("no code panics while it holds the time");
        time + self.clock.now().since(at)
    }

    /// The term in which this member leads, and the time that it stamps entries with. `None` until it has applied an
    /// entry of that term: [`Self::cluster_time`] then still includes the time without a leader.
    pub fn leader_time(&self) -> Option<(Term, ClusterTime)> {
        let clock = (*self.shared.anchor.lock().expect("no code panics while it holds the anchor"))?;
        let status = self.lock();
        (status.role == Role::Leader && status.term == clock.term).then(|| (clock.term, clock.at(self.clock.now())))
    }

    /// The last published Raft status.
    pub fn status(&self) -> Arc<Status> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Arc<Status>> {
        self.shared.status.lock().expect("no code panics while it holds the status")
    }

    /// Waits until `check` returns `Some` for the status. The caller should add a deadline.
    pub async fn wait<T>(&self, check: impl Fn(&Status) -> Option<T>) -> T {
        loop {
            let changed = self.shared.changed.notified();
            if let Some(found) = check(&self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    /// Like `wait`, but returns `None` if the manager stops first.
    pub async fn wait_or_end<T>(&self, check: impl Fn(&Status) -> Option<T>) -> Option<T> {
        tokio::select! {
            biased;
            found = self.wait(check) => Some(found),
            () = self.ended() => None,
        }
    }

    /// Waits until the manager has ended.
    pub async fn ended(&self) {
        self.requests.closed().await;
    }

    /// Waits until a member other than `than` is the leader.
    pub async fn other_leader(&self, than: NodeId) {
        loop {
            let changed = self.shared.leader_changed.notified();
            if self.lock().leader.is_some_and(|leader| leader != than) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until `leader`, which may be this member, has been replaced and has had time to answer what it was sent. After
    /// an election it has been silent for about that long already. After a transfer it is still applying its last entries.
    #[doc(hidden)]
    pub async fn deposed(&self, leader: NodeId) {
        self.other_leader(leader).await;
        let heard = self.heard_at(leader).unwrap_or_else(|| self.clock.now());
        self.clock.sleep_until(heard + limits::HAND_OVER_PATIENCE).await;
    }

    /// The last index that was durable on this member at the latest tick.
    #[doc(hidden)]
    pub fn persisted(&self) -> Index {
        Index(self.shared.persisted.load(Ordering::Relaxed))
    }

    /// When a peer's last frame arrived.
    #[doc(hidden)]
    pub fn heard_at(&self, peer: NodeId) -> Option<Monotonic> {
        Some(self.heard_mut().get(&peer)?.wall?.1)
    }

    /// Transfers leadership if this member has it, checkpoints the state and stops the manager.
    pub async fn stop(&self) {
        let (reply, answer) = oneshot::channel();
        if self.requests.send(Request::Stop { reply }).await.is_ok() {
            self.shared.doorbell.ring();
            let _ = answer.await;
        }
    }
}
