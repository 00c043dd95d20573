//! Faults and operator actions. Each is a plain value that includes its timing, so that a plan is data.

use std::time::Duration;

use cairn_simdisk::{Damage, DiskOp, Files, PowerCut};
use serde::{Deserialize, Serialize};

use crate::host::network::Weather;
#[cfg(doc)]
use crate::plan::draw::CRASH_PATIENCE;
use crate::record::mark::Marks;

/// The index of a host in the cluster. The founder is 0, the other members follow, and worker-only nodes come last.
pub type Place = usize;

/// A set of hosts: bit `n` is place `n`.
pub type Places = u16;

/// The part of the system that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Class {
    /// Partitions and network conditions.
    Network,
    /// Storage faults.
    Disk,
    /// Crashes, restarts and pauses.
    Process,
    /// Clock drift and jumps.
    Clock,
    /// Membership and leadership changes.
    Membership,
}

impl Class {
    /// All classes.
    pub const ALL: [Self; 5] = [Self::Network, Self::Disk, Self::Process, Self::Clock, Self::Membership];
}

/// A fault or an operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The process is killed and started again.
    Kill {
        /// The affected host.
        node: Place,
        /// How long the host stays down.
        down: Duration,
    },
    /// The node shuts down gracefully and restarts as another version.
    Upgrade {
        /// The affected host.
        node: Place,
        /// Downgrade instead. Happens only while another member is still old, so that the format cannot have been
        /// raised.
        back: bool,
        /// Whether its process exits, so that all that it held open is closed.
        exits: bool,
        /// How long the host stays down.
        down: Duration,
    },
    /// The host loses power and restarts.
    Power {
        /// The affected host.
        node: Place,
        /// What becomes of unsynced writes.
        cut: PowerCut,
        /// How long the host stays down.
        down: Duration,
    },
    /// The host loses power, and loses it again while the node recovers.
    Recovery {
        /// The affected host.
        node: Place,
        /// What becomes of unsynced writes, both times.
        cut: PowerCut,
        /// The number of disk operations that recovery completes before the second power loss.
        operations: u64,
        /// How long the host stays down, each time.
        down: Duration,
    },
    /// The node shuts down gracefully and restarts.
    Stop {
        /// The affected host.
        node: Place,
        /// Whether the process then exits and closes what it holds open. Otherwise it is killed right after the
        /// shutdown.
        exits: bool,
        /// How long the host stays down.
        down: Duration,
    },
    /// A crash loop: the node is killed repeatedly, soon after each start.
    Storm {
        /// The affected host.
        node: Place,
        /// The number of kills.
        times: u64,
        /// How long the host stays down, and then up, in each round.
        down: Duration,
    },
    /// The process is frozen while its clock keeps running.
    Pause {
        /// The affected host.
        node: Place,
        /// How long the fault lasts.
        span: Duration,
    },
    /// The host is starved of CPU, and may freeze in the middle of starting a task.
    Slow {
        /// The affected host.
        node: Place,
        /// How long the fault lasts.
        span: Duration,
    },
    /// All hosts lose power at once.
    Blackout {
        /// What becomes of unsynced writes.
        cut: PowerCut,
        /// How long the hosts stay down.
        down: Duration,
        /// A host that stays down until the cluster is healed.
        gone: Option<Place>,
        /// If set, waits for a joint configuration to end, if one occurs, and cuts the power this much later.
        after_joint: Option<Duration>,
    },
    /// A node's calls are delayed for a while, and then the node is isolated.
    Strand {
        /// The affected host.
        node: Place,
        /// The duration of both phases together.
        span: Duration,
    },
    /// Links are cut.
    Cut {
        /// The links to cut.
        links: Links,
        /// How long the fault lasts.
        span: Duration,
    },
    /// The host's disk is almost full.
    Full {
        /// The affected host.
        node: Place,
        /// The remaining free space, in bytes.
        left: u64,
        /// How long the fault lasts.
        span: Duration,
    },
    /// The host's disk is slow.
    Stall {
        /// The affected host.
        node: Place,
        /// The affected files.
        files: Files,
        /// How long the fault lasts.
        span: Duration,
    },
    /// A disk operation fails. If the node stops because of it, it is restarted.
    DiskError {
        /// The affected host.
        node: Place,
        /// The kind of operation.
        op: DiskOp,
        /// The delay before the restart.
        down: Duration,
    },
    /// Stored data is corrupted. If the node then refuses to start, an operator replaces the host.
    Rot {
        /// The affected host.
        node: Place,
        /// The kind of corruption.
        damage: Damage,
        /// The affected files.
        files: Files,
        /// The fraction of pages to corrupt, in thousandths.
        permille: u64,
        /// Whether the node shuts down gracefully first. Otherwise the seed decides whether it loses power or runs on.
        stopped: bool,
        /// How long the host stays down.
        down: Duration,
    },
    /// The host's disk is lost, and an operator replaces the host.
    Replace {
        /// The affected host.
        node: Place,
        /// How long the replacement takes.
        down: Duration,
    },
    /// The host loses power when its node next hits one of `marks`, if that happens within [`CRASH_PATIENCE`].
    Crash {
        /// The affected host.
        node: Place,
        /// The crash points.
        marks: Marks,
        /// What becomes of unsynced writes.
        cut: PowerCut,
        /// How long the host stays down.
        down: Duration,
    },
    /// The node starts from a copy of another member's disk, which it must detect. Then it gets its own disk back.
    WrongDisk {
        /// The affected host.
        node: Place,
        /// The host whose disk is copied.
        other: Place,
        /// The age of the copy when it is used.
        #[serde(default)]
        age: Duration,
    },
    /// The host's clock runs fast, runs slow, or stops.
    Speed {
        /// The affected host.
        node: Place,
        /// The drift in ppm; positive is fast.
        ppm: i64,
        /// How long the fault lasts.
        span: Duration,
    },
    /// The host's wall clock jumps.
    WallStep {
        /// The affected host.
        node: Place,
        /// The size of the jump, in milliseconds.
        millis: i64,
    },
    /// An operator requests a leadership transfer.
    Transfer {
        /// The intended leader.
        to: Place,
    },
    /// An operator drains the worker for a while, so that it gets no new tasks.
    Drain {
        /// The affected host.
        node: Place,
        /// How long the fault lasts.
        span: Duration,
    },
    /// Two operators request leadership transfers concurrently.
    TransferRace {
        /// The target of one transfer.
        to: Place,
        /// The target of the other.
        other: Place,
    },
    /// An operator removes the member permanently.
    Remove {
        /// The affected host.
        node: Place,
        /// Whether the removed node is restarted later.
        returns: bool,
        /// If set, all remaining hosts lose power this long after the removal is acknowledged.
        cut: Option<(Duration, PowerCut)>,
    },
    /// An operator removes the current leader.
    RemoveLeader,
    /// The node is killed and restarted at another address.
    Move {
        /// The affected host.
        node: Place,
        /// How long the host stays down.
        down: Duration,
    },
    /// The host joins now instead of when the cluster forms.
    Join {
        /// The affected host.
        node: Place,
        /// If set, the host loses power after this many disk operations of its first start, with this effect on
        /// unsynced writes.
        birth: Option<(u64, PowerCut)>,
        /// If set, two operators remove the member this long after it has joined, which may race with its promotion.
        removed: Option<Duration>,
        /// If set, an operator reserves an id first; `true` makes the member a standby until it is promoted.
        #[serde(default)]
        expected: Option<bool>,
    },
    /// An operator defragments the member: its state is rewritten into a file without free space.
    Defragment {
        /// The affected host.
        node: Place,
        /// If set, the host loses power after at most this delay, with this effect on unsynced writes, and stays down
        /// for the same duration.
        cut: Option<(Duration, PowerCut)>,
        /// Without `cut`, defragmentation is repeated for this long.
        #[serde(default)]
        span: Duration,
    },
    /// An operator revokes a worker's credential, and later restarts it with a new join token.
    Revoke {
        /// The affected host.
        node: Place,
        /// The delay before the restart.
        span: Duration,
    },
    /// The directories of a host's running and finished attempts are deleted without the node's knowledge.
    Tidy {
        /// The affected host.
        node: Place,
    },
    /// An operator transfers leadership during joint consensus, to a member whose disk is stalled.
    TransferInJoint {
        /// The intended leader.
        to: Place,
    },
    /// Latency increases between all hosts.
    Far {
        /// The extra one-way latency.
        delay: Duration,
        /// How long the fault lasts.
        span: Duration,
    },
    /// One direction of a link gets its own network conditions; the other keeps the common ones.
    Link {
        /// The sender.
        from: Place,
        /// The receiver.
        to: Place,
        /// The link's conditions.
        weather: Weather,
        /// How long the fault lasts.
        span: Duration,
    },
    /// CPU contention: each async task on these hosts waits before it runs whenever it is woken.
    Crowded {
        /// The affected hosts.
        these: Places,
        /// How long the fault lasts.
        span: Duration,
    },
    /// The current leader is frozen while its clock keeps running.
    PauseLeader {
        /// How long the fault lasts.
        span: Duration,
    },
    /// Connections break after a command is applied but before its reply. After the first such break, all members are
    /// killed.
    Unanswered {
        /// Whether this hits requests from clients rather than those that members forward.
        direct: bool,
        /// The client uses etcd's protocol, and only the leader is killed, so the other members report what they know
        /// of the outcome.
        #[serde(default)]
        foreign: bool,
        /// The delay between the first break and the kill.
        after: Duration,
        /// How long the hosts stay down, on top of the client's timeout.
        down: Duration,
    },
    /// Divergent logs: an isolated leader appends many entries while a new leader appends a few. The old leader loses
    /// power right after the shorter tail has replaced its own.
    Diverge {
        /// What becomes of unsynced writes.
        cut: PowerCut,
        /// How long the host stays down.
        down: Duration,
    },
    /// An operator tries to remove a voter while so many others are down that the removal would leave no quorum.
    RemoveInMinority {
        /// The minimum downtime of those voters, on top of the time it takes to detect their failure.
        down: Duration,
    },
    /// Operators remove all voters but one. The survivor loses power as soon as the last removed voter learns of its
    /// removal.
    RemoveToLast {
        /// The survivor's disk is stalled.
        stalled: bool,
        /// The last removed voter restarts while the survivor is down.
        again: bool,
        /// The last removed voter becomes leader before its removal commits, so that only it knows of the commit.
        #[serde(default)]
        leads: bool,
        /// What becomes of unsynced writes.
        cut: PowerCut,
        /// How long the host stays down.
        down: Duration,
    },
    /// The node is killed twice. The messages that it received in between are replayed repeatedly to its next
    /// incarnation, which receives nothing else meanwhile.
    Echo {
        /// The affected host.
        node: Place,
        /// How long messages are recorded, and then replayed.
        span: Duration,
        /// How long the host stays down, each time.
        down: Duration,
    },
    /// A member falls behind, and then it is the only one that a worker can reach.
    Behind {
        /// The worker.
        node: Place,
        /// The member.
        other: Place,
        /// For how long it falls behind.
        lag: Duration,
        /// For how long it is the only one.
        span: Duration,
    },
    /// A worker's renewals are held back until its lease has just run out in cluster time, while latency is high.
    LateRenewals {
        /// The worker.
        node: Place,
        /// The extra one-way latency.
        delay: Duration,
    },
    /// Idle sessions are used again just as they reach their TTL, while latency is high.
    LateUse {
        /// The extra one-way latency.
        delay: Duration,
    },
    /// A worker is killed and restarts just before its lease expires in cluster time. Its registration arrives only
    /// after the expiry, and the cluster's updates to it are delayed too.
    LateReturn {
        /// The worker.
        node: Place,
        /// How long before the expiry the worker restarts.
        before: Duration,
        /// How long after the expiry its commands are delivered.
        after: Duration,
    },
    /// A member announces a new address, loses power before the announcement is delivered, and moves again. Then the
    /// stale announcement arrives.
    LateMove {
        /// The member.
        node: Place,
        /// For how long it is down, each time.
        down: Duration,
        /// How long after the second restart the stale announcement is delivered.
        after: Duration,
    },
    /// A worker begins a graceful shutdown and is killed before its notice of leaving is delivered. The notice arrives
    /// after its restart.
    LateWords {
        /// The worker.
        node: Place,
        /// For how long it is down.
        down: Duration,
        /// The time from the shutdown to the kill, and from the restart to the delivery.
        span: Duration,
    },
    /// The next client to hold a lock is partitioned from all members.
    CutLockHolder {
        /// The duration of the partition, and the longest wait for a lock holder.
        span: Duration,
    },
    /// An operator removes the member permanently, and it is restarted in isolation.
    RemoveAndIsolate {
        /// The affected host.
        node: Place,
    },
}

/// Links between members to cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Links {
    /// Messages are lost in one direction only.
    OneWay {
        /// The sender.
        from: Place,
        /// The receiver.
        to: Place,
    },
    /// A member is partitioned from all others. Clients still reach it.
    Isolate {
        /// The affected host.
        node: Place,
    },
    /// The current leader is isolated.
    Leader,
    /// The current leader can send but not receive.
    LeaderDeaf,
    /// The next member to start an election is isolated.
    Candidate,
    /// The cluster is split in two.
    Halves {
        /// One side of the partition.
        these: Places,
    },
    /// The cluster is split in two, but one host reaches both sides.
    Bridge {
        /// One side of the partition.
        these: Places,
        /// The host that reaches both sides.
        middle: Place,
    },
    /// A link is repeatedly cut and restored, in both directions.
    Flap {
        /// One end of the link.
        one: Place,
        /// The other end.
        other: Place,
        /// How long the link stays cut, and then restored.
        period: Duration,
    },
    /// Hosts are isolated one by one, and reconnected in reverse order.
    Swizzle {
        /// The affected hosts.
        these: Places,
    },
}

impl Links {
    fn places(self) -> Vec<Place> {
        match self {
            Self::OneWay { from, to } => vec![from, to],
            Self::Flap { one, other, .. } => vec![one, other],
            Self::Isolate { node } => vec![node],
            Self::Bridge { middle, .. } => vec![middle],
            Self::Leader | Self::LeaderDeaf | Self::Candidate | Self::Halves { .. } | Self::Swizzle { .. } => {
                Vec::new()
            }
        }
    }
}

impl Fault {
    /// The fault's class.
    pub fn class(&self) -> Class {
        match self {
            Self::Kill { .. }
            | Self::Power { .. }
            | Self::Recovery { .. }
            | Self::Stop { .. }
            | Self::Upgrade { .. }
            | Self::Storm { .. }
            | Self::Pause { .. }
            | Self::Slow { .. }
            | Self::Crash { .. }
            | Self::PauseLeader { .. }
            | Self::Crowded { .. }
            | Self::Tidy { .. }
            | Self::Revoke { .. }
            | Self::Blackout { .. } => Class::Process,
            Self::Cut { .. }
            | Self::Strand { .. }
            | Self::Far { .. }
            | Self::Link { .. }
            | Self::Unanswered { .. }
            | Self::Diverge { .. }
            | Self::Echo { .. }
            | Self::Behind { .. }
            | Self::LateRenewals { .. }
            | Self::LateUse { .. }
            | Self::LateReturn { .. }
            | Self::CutLockHolder { .. }
            | Self::LateWords { .. } => Class::Network,
            Self::Full { .. }
            | Self::Stall { .. }
            | Self::DiskError { .. }
            | Self::Rot { .. }
            | Self::WrongDisk { .. }
            | Self::Defragment { .. }
            | Self::Replace { .. } => Class::Disk,
            Self::WallStep { .. } | Self::Speed { .. } => Class::Clock,
            Self::Transfer { .. }
            | Self::TransferRace { .. }
            | Self::Drain { .. }
            | Self::Remove { .. }
            | Self::RemoveLeader
            | Self::RemoveInMinority { .. }
            | Self::RemoveToLast { .. }
            | Self::RemoveAndIsolate { .. }
            | Self::Move { .. }
            | Self::LateMove { .. }
            | Self::TransferInJoint { .. }
            | Self::Join { .. } => Class::Membership,
        }
    }

    /// The hosts it names.
    pub fn places(&self) -> Vec<Place> {
        match *self {
            Self::Kill { node, .. }
            | Self::Power { node, .. }
            | Self::Recovery { node, .. }
            | Self::Stop { node, .. }
            | Self::Upgrade { node, .. }
            | Self::Storm { node, .. }
            | Self::Pause { node, .. }
            | Self::Slow { node, .. }
            | Self::Crash { node, .. }
            | Self::Speed { node, .. }
            | Self::Strand { node, .. }
            | Self::Full { node, .. }
            | Self::Stall { node, .. }
            | Self::DiskError { node, .. }
            | Self::Rot { node, .. }
            | Self::Replace { node, .. }
            | Self::WallStep { node, .. }
            | Self::Remove { node, .. }
            | Self::Move { node, .. }
            | Self::LateMove { node, .. }
            | Self::Echo { node, .. }
            | Self::LateRenewals { node, .. }
            | Self::LateReturn { node, .. }
            | Self::LateWords { node, .. }
            | Self::RemoveAndIsolate { node }
            | Self::Defragment { node, .. }
            | Self::Drain { node, .. }
            | Self::Tidy { node }
            | Self::Revoke { node, .. }
            | Self::Join { node, .. } => vec![node],
            Self::Transfer { to } | Self::TransferInJoint { to } => vec![to],
            Self::TransferRace { to, other } => vec![to, other],
            Self::Link { from, to, .. } => vec![from, to],
            Self::WrongDisk { node, other, .. } | Self::Behind { node, other, .. } => vec![node, other],
            Self::Cut { links, .. } => links.places(),
            Self::Blackout { gone, .. } => gone.into_iter().collect(),
            Self::RemoveLeader
            | Self::Far { .. }
            | Self::Crowded { .. }
            | Self::PauseLeader { .. }
            | Self::Unanswered { .. }
            | Self::Diverge { .. }
            | Self::LateUse { .. }
            | Self::CutLockHolder { .. }
            | Self::RemoveInMinority { .. }
            | Self::RemoveToLast { .. } => Vec::new(),
        }
    }

    /// Whether the cluster permanently loses a member's durable data, by damage or by removal. Whether it can tolerate
    /// the loss is checked at injection time: see `oracle/budget.rs`.
    pub fn is_loss(&self) -> bool {
        matches!(
            self,
            Self::Rot { .. }
                | Self::Replace { .. }
                | Self::Remove { .. }
                | Self::RemoveLeader
                | Self::RemoveInMinority { .. }
                | Self::RemoveToLast { .. }
                | Self::RemoveAndIsolate { .. }
        )
    }

    /// The fault's duration; zero for one-off actions.
    pub fn span(mut self) -> Duration {
        self.span_mut().map_or(Duration::ZERO, |span| *span)
    }

    /// Returns the fault with its duration, if it has one, set to `span`.
    pub fn with_span(mut self, span: Duration) -> Self {
        if let Some(old) = self.span_mut() {
            *old = span;
        }
        self
    }

    fn span_mut(&mut self) -> Option<&mut Duration> {
        match self {
            Self::Kill { down, .. }
            | Self::Power { down, .. }
            | Self::Recovery { down, .. }
            | Self::Stop { down, .. }
            | Self::Upgrade { down, .. }
            | Self::Storm { down, .. }
            | Self::DiskError { down, .. }
            | Self::Rot { down, .. }
            | Self::Replace { down, .. }
            | Self::Move { down, .. }
            | Self::LateMove { down, .. }
            | Self::Crash { down, .. }
            | Self::Unanswered { down, .. }
            | Self::Diverge { down, .. }
            | Self::RemoveInMinority { down }
            | Self::RemoveToLast { down, .. }
            | Self::Blackout { down, .. } => Some(down),
            Self::Pause { span, .. }
            | Self::Slow { span, .. }
            | Self::Cut { span, .. }
            | Self::Strand { span, .. }
            | Self::Stall { span, .. }
            | Self::Drain { span, .. }
            | Self::Speed { span, .. }
            | Self::Far { span, .. }
            | Self::Link { span, .. }
            | Self::Crowded { span, .. }
            | Self::PauseLeader { span }
            | Self::Echo { span, .. }
            | Self::Behind { span, .. }
            | Self::CutLockHolder { span }
            | Self::Revoke { span, .. }
            | Self::Full { span, .. } => Some(span),
            Self::WallStep { .. }
            | Self::Tidy { .. }
            | Self::WrongDisk { .. }
            | Self::Transfer { .. }
            | Self::TransferRace { .. }
            | Self::Remove { .. }
            | Self::RemoveLeader
            | Self::Defragment { .. }
            | Self::TransferInJoint { .. }
            | Self::LateRenewals { .. }
            | Self::LateUse { .. }
            | Self::LateReturn { .. }
            | Self::LateWords { .. }
            | Self::RemoveAndIsolate { .. }
            | Self::Join { .. } => None,
        }
    }
}
