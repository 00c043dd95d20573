//! Raft without I/O: events in, effects out as data. It wraps raft-rs and obeys the duties that raft-rs leaves to its
//! caller; the [manager](crate::manager) performs the effects.
//!
//! 1. Entries are readable from the [`Tail`] before raft-rs is told that they were taken (`advance_append_async`).
//! 2. **While a change of term or vote is not durable, no message leaves, leader or not.** raft-rs hands out a sole
//!    voter's appends at once; after a crash it would write other entries under the same index and term.
//!    The same holds while the commit of a configuration change is not durable, and that entry is not applied until
//!    then: a removed member leaves for good once it is told, but a leader that forgot the commit would need its vote.
//! 3. A follower's messages leave only when all earlier writes are durable, so it acknowledges only durable entries.
//! 4. A non-leader is neither ticked nor told to campaign while a write is not durable or a snapshot is not installed:
//!    raft-rs asserts that a new leader has none, and looks for changes of members among entries that a snapshot has replaced.
//! 5. A configuration takes effect when its entry is handed out, before `advance_apply_to`.
//! 6. A snapshot message is stepped only once its body is local, complete and durable. The write that replaces the log
//!    records the snapshot; only then does the state machine switch to it.
//! 7. The log is compacted only up to the state's durable index and, within a size limit, not beyond a snapshot in
//!    flight to a member.
//! 8. Election timeouts come from our own stream, as a function of member, term and attempt, set after every call.
//! 9. Leader stickiness: a member that has heard from a leader, or may have before it restarted, supports no other
//!    candidate for an election timeout, except in a leadership transfer. If the leader's port refuses connections, that
//!    is the shortest timeout that may be configured. The leader lease (`raft/reads`) depends on this.
//! 10. A member whose log has lost entries votes as if it still had them, and does not campaign (`core/loss`). Without
//!     a leader, members combine what is left of their logs (`core/remains`).
//!
//! This file takes ticks and messages. `core/ready` makes the effects, and `core/proposals` and `core/membership` take
//! what clients ask for.

mod bulk;
mod compaction;
mod early_election;
mod healing;
mod loss;
mod loyalty;
mod membership;
mod proposals;
mod ready;
mod remains;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use cairn_model::consensus::{Role, Status};
use cairn_model::entry::Entry;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::io::{Rng, scale};
use cairn_model::limits;
use raft::eraftpb::{ConfState, Entry as RaftEntry, EntryType, Message, MessageType};
use raft::{Config, RawNode, ReadOnlyOption, StateRole};
use serde::{Deserialize, Serialize};

pub(crate) use self::bulk::Paused;
pub use self::membership::genesis;
pub use crate::effects::{Announced, Compaction, Effects, Refused};
use crate::log::Recovered;
use crate::tail::{Retention, Tail};
use crate::validate::InvalidMessage;
use crate::{logger, validate};

/// The configuration of a core.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// This member.
    pub id: NodeId,
    /// The election timeout in ticks. Each actual timeout is randomized between one and two times this.
    pub election_ticks: usize,
    /// How much of the log is kept for members that are behind.
    pub retention: Retention,
    /// Flow control of replication.
    pub flow: Flow,
}

/// Flow control of replication. One entry is always allowed, however large.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// Bytes of the entries in one append message; at most [`limits::APPEND_BYTES_MAX`].
    pub append_bytes: u64,
    /// Unacknowledged append messages per follower; at most [`limits::APPENDS_IN_FLIGHT_MAX`].
    pub appends: usize,
    /// Bytes of proposed but uncommitted entries; at least `append_bytes`. Above it, proposals are refused with
    /// `RESOURCE_EXHAUSTED`.
    pub uncommitted_bytes: u64,
    /// Bytes of committed entries handed to the state at once; at most [`limits::COMMITTED_BYTES_MAX`].
    pub committed_bytes: u64,
}

impl Default for Flow {
    fn default() -> Self {
        Self {
            append_bytes: limits::APPEND_BYTES_MAX,
            appends: limits::APPENDS_IN_FLIGHT_MAX,
            uncommitted_bytes: limits::UNCOMMITTED_BYTES_MAX,
            committed_bytes: limits::COMMITTED_BYTES_MAX,
        }
    }
}

/// A write that is not durable yet.
struct Unpersisted {
    number: u64,
    /// Whether the write changes the term or vote, or records the commit of a configuration change.
    promise: bool,
}

/// A snapshot that raft-rs has accepted and the state machine has not installed yet.
struct Installing {
    index: Index,
    /// The write it waits for; `None` when that is durable.
    after: Option<u64>,
}

/// Raft for one member.
pub struct Core {
    raw: RawNode<Tail>,
    config: CoreConfig,
    rng: Rng,
    /// Non-leader ticks that led to a campaign.
    attempts: u64,
    unpersisted: VecDeque<Unpersisted>,
    /// The number of the newest `Ready`.
    newest: u64,
    /// Messages that wait until all writes up to a number are durable.
    held: VecDeque<(u64, Vec<Message>)>,
    /// Held messages that may be sent.
    sendable: Vec<Message>,
    /// Committed entries deferred until all writes up to a number are durable, and those released for apply.
    deferred: VecDeque<(u64, Vec<Entry>)>,
    appliable: Vec<Entry>,
    /// A `MsgTimeoutNow` deferred while a write is not durable or a membership change is not applied: raft-rs would
    /// drop it.
    timeout_now: Option<Message>,
    conf_state: ConfState,
    /// Whether this member has been in any configuration.
    was_member: bool,
    /// Whether this member may have been leader when it was removed, so that no other member may know of the commit
    /// yet.
    left_leading: bool,
    /// The index of the last membership change that took effect.
    last_change: Index,
    /// Term and index of this leader's last proposal that depends on the membership.
    resting: Option<(Term, Index)>,
    applied: Index,
    /// The state machine's durable index.
    durable: Index,
    /// The snapshot being installed.
    installing: Option<Installing>,
    /// A snapshot that the durable log records, so the state machine may install it.
    install: Option<Index>,
    /// The announcement of a snapshot whose body is being fetched.
    staging: Option<Message>,
    /// The applied index at which a snapshot was requested, while it is being taken.
    taking: Option<Index>,
    kept: compaction::Kept,
    healing: healing::Healing,
    recovery: loss::Recovery,
    /// The last index that this member has acknowledged, and in which term.
    acknowledged: Option<(Index, Term)>,
    stage: Option<Announced>,
    /// The index of the last proposal to leave a joint configuration.
    leaving: Index,
    /// Changes of membership in the log that were not known to be committed yet.
    changes: BTreeSet<Index>,
    /// Ticks until this member may support a candidate other than its leader (duty 9).
    loyal: usize,
    early: early_election::EarlyElection,
    /// Vote requests that arrived while `loyal` was positive, by candidate.
    postponed: BTreeMap<u64, Message>,
    /// The last term in which this member started a leadership transfer.
    handed_over: Option<u64>,
    /// Ticks so far.
    ticks: u64,
    /// As leader: term and tick of the last message from each member. raft-rs's own activity flags are all reset
    /// periodically.
    answered: BTreeMap<u64, (u64, u64)>,
    /// As leader: the tick at which each member's unacknowledged snapshot was last announced.
    announced: BTreeMap<u64, u64>,
    /// As leader: the followers that get no entries, because their disks are full.
    paused: BTreeMap<NodeId, Paused>,
}

/// The scope of a leader lease: the term, and the index of the last membership change.
pub type Reign = (Term, Index);

/// Whether only a term's leader sends this type of message.
fn is_of_leader(kind: MessageType) -> bool {
    use MessageType as T;
    matches!(kind, T::MsgAppend | T::MsgHeartbeat | T::MsgSnapshot | T::MsgTimeoutNow | T::MsgReadIndexResp)
}

/// The indexes of the membership changes among `entries`.
fn changes(entries: &[RaftEntry]) -> impl Iterator<Item = Index> {
    let changes = entries.iter().filter(|entry| entry.get_entry_type() != EntryType::EntryNormal);
    changes.map(|entry| Index(entry.index))
}

impl Core {
    /// A core over a recovered log and the membership of the state at `applied`.
    ///
    /// # Errors
    /// The log and the state contradict each other: the files changed while this member was down.
    pub fn new(
        config: CoreConfig,
        recovered: Recovered,
        applied: Index,
        conf_state: ConfState,
        rng: Rng,
    ) -> Result<Self, Fault> {
        let last = recovered.entries.last().map_or(recovered.compacted.0, |entry| Index(entry.index));
        if applied > last || applied < recovered.compacted.0 {
            return Err(Fault::new(format!(
                "the state is applied up to {applied}, but the log holds {}..={last}: was one of the files replaced?",
                recovered.compacted.0.next()
            )));
        }
        let mut hard_state = recovered.hard_state;
        hard_state.commit = hard_state.commit.max(applied.0).min(last.0);
        let mut tail = Tail::new(hard_state.clone(), conf_state.clone(), recovered.compacted, config.retention);
        let changes = changes(&recovered.entries).filter(|index| index.0 > hard_state.commit).collect();
        tail.append(&recovered.entries);
        tail.evict(applied);
        tail.set_applied(applied);
        let raft_config = Config {
            id: config.id.0,
            election_tick: config.election_ticks,
            heartbeat_tick: 1,
            applied: applied.0,
            max_size_per_msg: config.flow.append_bytes,
            max_inflight_msgs: config.flow.appends,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: config.flow.uncommitted_bytes,
            max_committed_size_per_ready: config.flow.committed_bytes,
            ..Config::default()
        };
        // This member may have heard from a leader just before it restarted.
        let loyal = config.election_ticks;
        let raw = RawNode::new(&raft_config, tail, &logger::new()).context(|| "start raft".into())?;
        let mut core = Self {
            raw,
            config,
            rng,
            attempts: 0,
            unpersisted: VecDeque::new(),
            newest: 0,
            held: VecDeque::new(),
            sendable: Vec::new(),
            deferred: VecDeque::new(),
            appliable: Vec::new(),
            timeout_now: None,
            was_member: false,
            left_leading: false,
            last_change: Index(0),
            resting: None,
            conf_state,
            applied,
            durable: applied,
            installing: None,
            install: None,
            staging: None,
            taking: None,
            acknowledged: None,
            kept: compaction::Kept::default(),
            healing: healing::Healing::default(),
            recovery: loss::Recovery::new(recovered.incarnation),
            stage: None,
            leaving: Index(0),
            changes,
            loyal,
            early: Default::default(),
            postponed: BTreeMap::new(),
            handed_over: None,
            ticks: 0,
            answered: BTreeMap::new(),
            announced: BTreeMap::new(),
            paused: BTreeMap::new(),
        };
        core.was_member = core.is_inside();
        core.left_leading = core.may_leave_leading();
        core.after_call();
        Ok(core)
    }

    /// Credits the ticks between the start of the process and that of the core, in which this member heard no leader.
    /// This lets members that start together elect a leader within two election timeouts.
    pub fn note_waited(&mut self, ticks: usize) {
        self.loyal = self.loyal.saturating_sub(ticks);
        self.raw.raft.election_elapsed = ticks.min(self.config.election_ticks / 2);
    }

    /// Advances Raft's timers by one tick.
    pub fn tick(&mut self) {
        let leads = self.leads();
        self.ticks += 1;
        self.loyal = self.loyal.saturating_sub(1);
        if !leads && self.is_writing() {
            sometimes!("a tick was skipped while a write was not durable");
            return;
        }
        self.maybe_end_loss();
        if self.has_loss() {
            self.tick_without_campaign();
            self.seek_lost_entries();
        } else if self.is_corrupt() && !leads {
            self.tick_while_corrupt();
        } else if self.raw.tick() && !leads {
            self.attempts += 1;
        }
        self.maybe_elect_early();
        self.answer_postponed();
        self.after_call();
        self.announce_again();
    }

    /// Campaigns at once if this member is the only voter, since there can be no other candidate.
    pub fn maybe_campaign_alone(&mut self) {
        // raft-rs would refuse, with a warning, while a committed change of membership is not applied.
        let is_ready = !self.is_writing() && !self.has_unapplied_change() && !self.is_corrupt() && !self.has_loss();
        if self.is_alone() && self.raw.raft.state == StateRole::Follower && is_ready {
            sometimes!("a sole voter campaigned at once");
            let _ = self.raw.campaign();
            self.after_call();
        }
    }

    /// Handles a message from a peer.
    ///
    /// # Errors
    /// It is malformed; nothing has changed.
    pub fn step(&mut self, mut message: Message) -> Result<(), InvalidMessage> {
        let is_rejected = self.screen_heartbeat(&mut message);
        self.check(&message)?;
        if self.is_barred_by_loss(&message) {
            self.offer_remains(&message);
            return Ok(());
        }
        let (kind, from, term) = (message.get_msg_type(), message.from, message.term);
        if kind == MessageType::MsgReadIndex && !self.leads() {
            // raft-rs would forward it under the sender's id. Drop it; the sender retries.
            return Ok(());
        }
        if self.is_disloyal(&message) {
            sometimes!("a member that had heard its leader did not listen to another");
            self.postpone(message);
            return Ok(());
        }
        if kind == MessageType::MsgPropose {
            self.step_remains(&message);
            return Ok(());
        }
        if message.get_msg_type() == MessageType::MsgSnapshot && self.needs_body(&message) {
            self.announce(message);
            return Ok(());
        }
        if kind == MessageType::MsgTimeoutNow && self.is_corrupt() {
            return Ok(());
        }
        if kind == MessageType::MsgHeartbeatResponse && self.leads() && term == self.raw.raft.term {
            self.note_loss_report(&message);
            self.note_snapshot_request(NodeId(from), Index(message.request_snapshot));
        }
        if message.get_msg_type() == MessageType::MsgTimeoutNow && (self.is_writing() || self.has_unapplied_change()) {
            sometimes!("a request to campaign waited for the disk");
            self.timeout_now = Some(message);
            return Ok(());
        }
        if kind == MessageType::MsgAppendResponse {
            self.maybe_end_probe(&message);
        }
        let committed = self.committed();
        if kind == MessageType::MsgHeartbeatResponse && self.leads() && term == self.raw.raft.term {
            self.step_heartbeat_answer(message);
        } else {
            // The remaining errors are for messages from removed members, and can be ignored.
            let _ = self.raw.step(message);
        }
        if kind == MessageType::MsgAppend {
            self.drop_repeated_acknowledgement(self.committed() > committed);
        }
        if kind == MessageType::MsgHeartbeat {
            self.add_snapshot_request();
            self.add_loss_report(is_rejected);
        }
        if is_of_leader(kind) && (self.raw.raft.leader_id, self.raw.raft.term) == (from, term) {
            self.loyal = self.config.election_ticks;
            self.early.on_leader_heard(self.ticks);
            self.postponed.clear();
        }
        if self.leads() && term == self.raw.raft.term && self.raw.raft.prs().get(from).is_some() {
            self.answered.insert(from, (term, self.ticks));
        }
        self.after_call();
        Ok(())
    }

    /// raft-rs also acknowledges an append that only brings a commit index, which is a quarter of the messages of a single
    /// write. If the first acknowledgement was lost, the leader asks again after its next heartbeat, and that is answered.
    fn drop_repeated_acknowledgement(&mut self, has_committed: bool) {
        let messages = &mut self.raw.raft.msgs;
        let last = messages.last().filter(|it| it.get_msg_type() == MessageType::MsgAppendResponse && !it.reject);
        let Some(position) = last.map(|it| (Index(it.index), Term(it.term))) else { return };
        if self.acknowledged.replace(position) == Some(position) && has_committed {
            messages.pop();
        }
    }

    fn check(&self, message: &Message) -> Result<(), InvalidMessage> {
        let log = &self.raw.raft.raft_log;
        let term_of = |index: Index| log.term(index.0).ok().filter(|term| *term != 0).map(Term);
        validate::check(message, self.config.id, Index(log.last_index()), term_of)
    }

    /// The current term.
    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// The applied index.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The commit index.
    pub fn committed(&self) -> Index {
        Index(self.raw.raft.raft_log.committed)
    }

    /// The term of the last committed entry. It rises when a new leader can first answer reads.
    pub(crate) fn committed_term(&self) -> Term {
        let log = &self.raw.raft.raft_log;
        Term(log.term(log.committed).unwrap_or_default())
    }

    /// Whether this member knows a leader. Without one, raft-rs drops requests for a read index.
    pub(crate) fn has_leader(&self) -> bool {
        self.raw.raft.leader_id != 0
    }

    /// The last index that is durable on this member.
    pub(crate) fn persisted(&self) -> Index {
        Index(self.raw.raft.raft_log.persisted)
    }

    /// A member could not be reached.
    pub fn on_unreachable(&mut self, member: NodeId) {
        self.raw.report_unreachable(member.0);
        self.after_call();
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Ticks of an election timeout.
    pub fn election_ticks(&self) -> usize {
        self.config.election_ticks
    }

    /// This member's view of the Raft group.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let voter = self.conf_state.voters.contains(&raft.id) || self.conf_state.voters_outgoing.contains(&raft.id);
        let others = || raft.prs().iter().filter(|(id, _)| self.leads() && **id != raft.id);
        let since = |at: u64| self.ticks - at <= self.config.election_ticks as u64;
        let answers = |id| self.answered.get(id).is_some_and(|(term, at)| *term == raft.term && since(*at));
        let active: BTreeSet<_> = others().filter(|(id, _)| answers(*id)).map(|(id, _)| *id).collect();
        Status {
            id: self.config.id,
            role: match raft.state {
                StateRole::Leader => Role::Leader,
                _ if !voter => Role::Learner,
                StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
                StateRole::Follower => Role::Follower,
            },
            leader: (raft.leader_id != 0).then_some(NodeId(raft.leader_id)),
            term: Term(raft.term),
            commit: Index(raft.raft_log.committed),
            applied: self.applied,
            first: self.raw.store().compacted().next(),
            last: Index(raft.raft_log.last_index()),
            matched: others().map(|(id, progress)| (NodeId(*id), Index(progress.matched))).collect(),
            active: active.into_iter().map(NodeId).collect(),
            voters: ids(&self.conf_state.voters),
            learners: ids(&self.conf_state.learners),
            joint: self.is_joint(),
        }
    }

    /// raft-rs draws election timeouts from the operating system whenever it resets; ours replace them.
    fn after_call(&mut self) {
        let ticks = self.config.election_ticks as u64;
        let bits = self.rng.draw("election", self.raw.raft.term, self.attempts);
        self.raw.raft.set_randomized_election_timeout((ticks + scale(bits, ticks)) as usize);
    }
}
