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

mod bulk;
mod compaction;
mod early_election;
mod healing;
mod loss;
mod remains;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
pub use cairn_model::consensus::{Role, Status};
use cairn_model::entry::{Body, Entry};
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::io::{Rng, scale};
use cairn_model::limits;
use cairn_model::proto::v1::{self, MemberRole};
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry as RaftEntry, EntryType,
    Message, MessageType,
};
use raft::{CAMPAIGN_TRANSFER, Config, RawNode, ReadOnlyOption, StateRole};
use serde::{Deserialize, Serialize};

pub(crate) use self::bulk::Paused;
pub use crate::effects::{Announced, Compaction, Effects, Refused};
use crate::log::{Recovered, Write};
use crate::tail::{Fetch, Retention, Tail};
use crate::validate::InvalidMessage;
use crate::{codec, logger, validate};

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
    released: Vec<Message>,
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
            released: Vec::new(),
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

    /// Whether stepping this message would violate leader stickiness (duty 9). raft-rs enforces that while it knows a
    /// leader. But it forgets the leader on a restart, and on a message with a higher term, which may come from a
    /// failed candidate.
    fn is_disloyal(&self, message: &Message) -> bool {
        let kind = message.get_msg_type();
        let asks = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        let is_later = message.term > self.raw.raft.term && !is_of_leader(kind);
        let is_wanted = asks && message.context == CAMPAIGN_TRANSFER;
        let follows = self.raw.raft.state == StateRole::Follower;
        self.loyal > 0 && follows && (asks || is_later) && !is_wanted
    }

    /// Keeps each candidate's latest vote request until this member may answer it. An ignored candidate would wait
    /// another election timeout. A late answer is safe, because it equals a network delay.
    fn postpone(&mut self, message: Message) {
        let asks = matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if asks && (self.postponed.len() < limits::MEMBERS_MAX || self.postponed.contains_key(&message.from)) {
            self.postponed.insert(message.from, message);
        }
    }

    /// Answers the postponed vote requests. A message from the leader in the meantime has discarded them.
    fn answer_postponed(&mut self) {
        if self.loyal == 0 && !self.is_writing() {
            for message in std::mem::take(&mut self.postponed).into_values() {
                sometimes!("a request for a vote was answered once the member no longer counted on its leader");
                let _ = self.raw.step(message);
            }
        }
    }

    /// The scope for a leader lease. `None` if this member is not the leader; during a membership change, which other
    /// members may already have applied; or after it started a leadership transfer, whose message may arrive at any
    /// time in the term.
    pub fn reign(&self) -> Option<Reign> {
        let term = self.raw.raft.term;
        if self.raw.raft.has_pending_conf() {
            return None;
        }
        (self.leads() && self.handed_over != Some(term)).then_some((Term(term), self.last_change))
    }

    /// Whether this member is a leader that can answer reads, and forms a quorum with `follower` alone.
    pub(crate) fn is_quorum_with(&self, follower: NodeId) -> bool {
        let voters = &self.conf_state.voters;
        let are_voters = voters.contains(&self.config.id.0) && voters.contains(&follower.0);
        let is_quorum = are_voters && voters.len() <= 3 && !self.is_joint();
        // Before its first commit, a leader may not know all that its predecessor has committed.
        is_quorum && self.reign().is_some() && self.committed_term() == self.term()
    }

    /// Answers a follower's read-index request without a quorum round. [`Reads`](crate::reads::Reads) decides when
    /// that is safe.
    ///
    /// # Errors
    /// The request is malformed.
    pub fn answer_read(&mut self, question: Message) -> Result<(), InvalidMessage> {
        self.check(&question)?;
        let raft = &mut self.raw.raft;
        let mut answer = Message::default();
        answer.set_msg_type(MessageType::MsgReadIndexResp);
        (answer.from, answer.to, answer.term) = (raft.id, question.from, raft.term);
        answer.index = raft.raft_log.committed;
        answer.entries = question.entries;
        raft.msgs.push(answer);
        Ok(())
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

    /// Appends a batch of commands.
    ///
    /// # Errors
    /// The proposal was refused, and not appended.
    pub fn propose(&mut self, stamp: ClusterTime, commands: Vec<Bytes>) -> Result<(Index, Term), Refused> {
        if !self.leads() {
            return Err(Refused::NotLeader);
        }
        let batch = v1::Batch { stamp_ms: stamp.0, commands };
        let result = self.raw.propose(Vec::new(), batch.encode_to_vec());
        self.after_call();
        self.position(result)
    }

    /// Appends a command that depends on the membership at index `based_on`. Membership changes are refused until it is
    /// applied.
    ///
    /// # Errors
    /// The proposal was refused, for example because the membership has changed since or is about to.
    pub fn propose_for(
        &mut self,
        stamp: ClusterTime,
        command: Bytes,
        based_on: Index,
    ) -> Result<(Index, Term), Refused> {
        if self.leads() && (self.members_change(based_on) || self.raw.raft.pending_conf_index > self.applied.0) {
            return Err(Refused::Busy);
        }
        let (index, term) = self.propose(stamp, vec![command])?;
        self.resting = Some((term, index));
        Ok((index, term))
    }

    /// Whether a decision made at index `since` is stale: the configuration is joint or has changed, or a later
    /// proposal depends on it.
    fn members_change(&self, since: Index) -> bool {
        let resting = self.resting.filter(|(term, _)| term.0 == self.raw.raft.term);
        self.is_joint() || since < self.last_change || resting.is_some_and(|(_, index)| since < index)
    }

    /// Appends a change of membership that was decided on the state at `based_on`. More than one member at a time goes
    /// through a joint configuration.
    ///
    /// # Errors
    /// The proposal was refused, for example because the membership has changed since `based_on`. (raft-rs refuses a
    /// second change only while the first is unapplied, not one that was decided on an older state.)
    pub fn propose_members(&mut self, change: &v1::MemberChange, based_on: Index) -> Result<(Index, Term), Refused> {
        if !self.leads() {
            return Err(Refused::NotLeader);
        }
        if self.members_change(based_on) {
            sometimes!("a change of members was refused: there was one since it was decided");
            return Err(Refused::Busy);
        }
        // The log may have grown since the promotion was decided.
        if change.members.iter().any(|member| member.role() == MemberRole::Voter && self.is_lagging_learner(member.id))
        {
            return Err(Refused::Busy);
        }
        let mut conf = ConfChangeV2::default();
        if change.members.len() > 1 {
            conf.set_transition(ConfChangeTransition::Explicit);
        }
        let changes = change.members.iter().map(|member| {
            let mut single = ConfChangeSingle::default();
            single.node_id = member.id;
            single.set_change_type(match member.role() {
                MemberRole::Voter => ConfChangeType::AddNode,
                MemberRole::Learner => ConfChangeType::AddLearnerNode,
                // Workers and reserved ids are not in Raft's configuration, so removing them leaves it unchanged.
                MemberRole::Removed | MemberRole::Worker | MemberRole::Expected | MemberRole::Unspecified => {
                    ConfChangeType::RemoveNode
                }
            });
            single
        });
        conf.set_changes(changes.collect::<Vec<_>>().into());
        let result = self.raw.propose_conf_change(change.encode_to_vec(), conf);
        self.after_call();
        self.position(result)
    }

    fn is_lagging_learner(&self, id: u64) -> bool {
        let (tracker, last) = (self.raw.raft.prs(), self.raw.raft.raft_log.last_index());
        let lags = tracker.get(id).is_some_and(|progress| progress.matched + limits::CAUGHT_UP_WITHIN < last);
        lags && tracker.conf().learners().contains(&id)
    }

    /// As leader, ends a joint configuration once it is applied. To be called again until it is over.
    pub fn maybe_leave_joint(&mut self) {
        if !self.leads() {
            // A proposal from an earlier term as leader may never commit.
            self.leaving = Index(0);
        } else if self.is_joint() && self.applied >= self.leaving {
            let result = self.raw.propose_conf_change(Vec::new(), ConfChangeV2::default());
            self.after_call();
            if let Ok((index, _)) = self.position(result) {
                sometimes!(self.leaving != Index(0), "a joint configuration had to be left twice");
                self.leaving = index;
            }
        }
    }

    /// Requests a read index. raft-rs silently drops the request if there is no leader, or the leader has committed
    /// nothing in its term, so the caller must retry.
    pub fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
        self.after_call();
    }

    /// Starts a leadership transfer to `to`, or else to the most up-to-date voter, preferring active ones. A member
    /// with a corrupt state is never chosen. Returns the target.
    pub fn hand_over(&mut self, to: Option<NodeId>) -> Option<NodeId> {
        let status = self.status();
        let wanted = |id: &NodeId| status.voters.contains(id) && to.is_none_or(|to| to == *id);
        let can_lead = |id: &NodeId| !self.is_peer_corrupt(*id) && !self.paused.contains_key(id);
        let voters = status.matched.iter().filter(|(id, _)| wanted(id) && can_lead(id));
        let (id, _) = voters.max_by_key(|(id, matched)| (status.active.contains(id), **matched))?;
        self.handed_over = Some(self.raw.raft.term);
        self.raw.transfer_leader(id.0);
        self.after_call();
        Some(*id)
    }

    /// Whether a leadership transfer is in progress. Nothing is proposed meanwhile.
    pub fn is_handing_over(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// All writes up to `number` are durable.
    pub fn on_persisted(&mut self, number: u64) {
        while self.unpersisted.front().is_some_and(|write| write.number <= number) {
            self.unpersisted.pop_front();
        }
        // Later `Ready`s that had nothing to write count as durable too.
        let upto = self.unpersisted.front().map_or(self.newest, |next| next.number - 1);
        self.raw.on_persist_ready(upto);
        while self.held.front().is_some_and(|(after, _)| *after <= upto) {
            self.released.extend(self.held.pop_front().into_iter().flat_map(|(_, messages)| messages));
        }
        while self.deferred.front().is_some_and(|(after, _)| *after <= upto) {
            self.appliable.extend(self.deferred.pop_front().into_iter().flat_map(|(_, entries)| entries));
        }
        if let Some(installing) = &mut self.installing
            && installing.after.take_if(|number| *number <= upto).is_some()
        {
            self.install = Some(installing.index);
        }
        self.settle();
    }

    /// Steps a deferred `MsgTimeoutNow` once nothing blocks it.
    fn settle(&mut self) {
        if !self.is_writing()
            && !self.has_unapplied_change()
            && let Some(message) = self.timeout_now.take()
        {
            let _ = self.raw.step(message);
        }
        self.after_call();
    }

    /// The state has applied everything up to `index`.
    pub fn on_applied(&mut self, index: Index) {
        assert!(index >= self.applied, "applied went back from {} to {index}", self.applied);
        self.applied = index;
        self.raw.advance_apply_to(index.0);
        self.raw.mut_store().set_applied(index);
        let persisted = self.raw.raft.raft_log.persisted;
        self.raw.mut_store().evict(Index(index.0.min(persisted)));
        self.settle();
    }

    /// Entries that [`Effects::fetch`] asked for.
    pub fn on_fetched(&mut self, fetch: Fetch, entries: Vec<RaftEntry>) {
        sometimes!("entries were read from the disk");
        self.raw.mut_store().set_fetched(fetch.low, entries);
        self.raw.on_entries_fetched(fetch.context);
        self.raw.mut_store().clear_fetched();
        self.after_call();
    }

    /// A fetch has failed. raft-rs asks again, or sends a snapshot once the entries are compacted.
    pub(crate) fn on_fetch_failed(&mut self, low: Index) {
        self.raw.mut_store().set_fetched(low, Vec::new());
        self.raw.mut_store().clear_fetched();
    }

    /// A member could not be reached.
    pub fn on_unreachable(&mut self, member: NodeId) {
        self.raw.report_unreachable(member.0);
        self.after_call();
    }

    /// Takes the pending effects; `None` if there are none.
    ///
    /// # Errors
    /// A committed entry is invalid: this member must stop.
    pub fn take_effects(&mut self) -> Result<Option<Effects>, Fault> {
        let mut effects = Effects { send: std::mem::take(&mut self.released), ..Effects::default() };
        effects.fetch = self.raw.mut_store().take_fetches();
        effects.stage = self.stage.take();
        effects.take = self.raw.store().take_wants_snapshot() && self.taking.is_none() && !self.is_corrupt();
        if effects.take {
            self.taking = Some(self.applied);
        }
        if !self.appliable.is_empty() {
            // Deferred entries precede a pending snapshot install and all entries committed later.
            effects.apply = std::mem::take(&mut self.appliable);
            return Ok(Some(effects));
        }
        effects.install = self.install.take();
        if !self.raw.has_ready() {
            let nothing = effects.send.is_empty() && effects.fetch.is_empty() && !effects.take;
            let nothing = nothing && effects.stage.is_none() && effects.install.is_none();
            return Ok((!nothing).then_some(effects));
        }
        let before = self.raw.store().hard_state().clone();
        let mut ready = self.raw.ready();
        let number = ready.number();
        self.newest = number;
        let snapshot = Some(ready.snapshot().get_metadata()).filter(|meta| meta.index > 0);
        let position = snapshot.map(|meta| (Index(meta.index), Term(meta.term)));
        if let (Some(meta), Some(position)) = (snapshot, position) {
            self.conf_state = meta.get_conf_state().clone();
            (self.was_member, self.last_change) = (true, position.0);
            self.installing = Some(Installing { index: position.0, after: Some(number) });
            self.raw.mut_store().reset(position, self.conf_state.clone());
            self.changes.clear();
        }
        let entries = ready.take_entries();
        let hard_state = self.raw.raft.hard_state();
        let promise = (hard_state.term, hard_state.vote) != (before.term, before.vote);
        self.raw.mut_store().append(&entries);
        self.raw.mut_store().set_hard_state(hard_state.clone());
        if let Some(first) = entries.first() {
            self.changes.split_off(&Index(first.index));
            self.changes.extend(changes(&entries));
        }
        // The commit of a configuration change must be durable, or this member could not count votes in that
        // configuration after a crash. Messages carry the commit index from here on, although the entry itself may be
        // handed out in a later `Ready`.
        let pending = self.changes.split_off(&Index(hard_state.commit).next());
        let said = !std::mem::replace(&mut self.changes, pending).is_empty();
        let reconfigured = said || changes(ready.committed_entries()).next().is_some();
        if promise || !entries.is_empty() || position.is_some() || reconfigured {
            self.unpersisted.push_back(Unpersisted { number, promise: promise || reconfigured });
            effects.write = Some(Write { number, snapshot: position, entries, hard_state });
        }
        let (mut immediate, persisted) = (ready.take_messages(), ready.take_persisted_messages());
        let announcements = immediate.iter().filter(|message| message.get_msg_type() == MessageType::MsgSnapshot);
        self.announced.extend(announcements.map(|message| (message.to, self.ticks)));
        // Add the term at the commit index, so that the follower can check that it holds the same entry.
        for beat in immediate.iter_mut().filter(|message| message.get_msg_type() == MessageType::MsgHeartbeat) {
            beat.commit_term = self.raw.raft.raft_log.term(beat.commit).unwrap_or_default();
            self.add_last_index(beat);
        }
        immediate.iter_mut().for_each(|message| self.empty_large_probe(message));
        let promised = self.unpersisted.iter().rev().find(|write| write.promise).map(|write| write.number);
        let written = self.unpersisted.back().map(|write| write.number);
        effects.send.extend(self.hold(promised, immediate));
        effects.send.extend(self.hold(written, persisted));
        let committed = ready.take_committed_entries();
        effects.reads =
            ready.take_read_states().into_iter().map(|read| (read.request_ctx, Index(read.index))).collect();
        self.raw.advance_append_async(ready);
        if self.unpersisted.is_empty() {
            self.raw.on_persist_ready(number);
        }
        let apply = committed.into_iter().map(|entry| self.take_committed(entry)).collect::<Result<Vec<_>, _>>()?;
        let after = if reconfigured { Some(number) } else { self.deferred.back().map(|(after, _)| *after) };
        match after {
            Some(after) if !apply.is_empty() => self.deferred.push_back((after, apply)),
            _ => effects.apply = apply,
        }
        self.after_call();
        Ok(Some(effects))
    }

    /// Gives `messages` back if they may leave now, or keeps them until the write `after` is durable.
    fn hold(&mut self, after: Option<u64>, messages: Vec<Message>) -> Vec<Message> {
        match after {
            None => messages,
            Some(_) if messages.is_empty() => messages,
            Some(after) => {
                sometimes!("messages waited for the disk");
                sometimes!(self.leads(), "a leader's messages waited for its vote");
                self.held.push_back((after, messages));
                Vec::new()
            }
        }
    }

    fn take_committed(&mut self, entry: RaftEntry) -> Result<Entry, Fault> {
        let (index, term) = (Index(entry.index), Term(entry.term));
        let what = || format!("take the committed entry {index}");
        let body = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => Body::Empty,
            EntryType::EntryNormal => {
                let batch = v1::Batch::decode(entry.data).context(what)?;
                Body::Commands { stamp: ClusterTime(batch.stamp_ms), commands: batch.commands }
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let change = codec::conf_change(&entry.data).context(what)?;
                self.conf_state = self.raw.apply_conf_change(&change).context(what)?;
                self.last_change = index;
                // A leader that was removed from the configuration steps down.
                if self.leads() && self.raw.raft.prs().get(self.config.id.0).is_none() {
                    sometimes!("a leader found itself in no configuration");
                    self.raw.raft.become_follower(self.raw.raft.term, 0);
                }
                self.was_member |= self.is_inside();
                self.left_leading = self.may_leave_leading() || self.left_leading && !self.is_inside();
                self.answered.retain(|id, _| self.raw.raft.prs().get(*id).is_some());
                Body::Members { conf_state: codec::conf_state_bytes(&self.conf_state), change: entry.context }
            }
        };
        Ok(Entry { index, term, body })
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether a write is not durable yet, handed out or not, or a snapshot is not installed yet.
    fn is_writing(&self) -> bool {
        let unstable = !self.raw.raft.raft_log.unstable_entries().is_empty();
        !self.unpersisted.is_empty() || unstable || self.is_installing()
    }

    /// Whether a change of members is known to be committed and not applied yet.
    fn has_unapplied_change(&self) -> bool {
        let committed = Index(self.raw.raft.raft_log.committed);
        self.last_change > self.applied || self.changes.first().is_some_and(|index| *index <= committed)
    }

    /// Whether a membership change is proposed but not applied, or the configuration is joint. A leadership transfer at
    /// that point may leave the others without a quorum.
    pub fn is_changing_members(&self) -> bool {
        self.is_joint() || self.raw.raft.has_pending_conf()
    }

    /// Whether raft-rs has accepted a snapshot that the state machine has not installed yet.
    fn is_installing(&self) -> bool {
        self.installing.is_some() || self.raw.snap().is_some()
    }

    /// Whether this member is the only voter.
    pub fn is_alone(&self) -> bool {
        self.conf_state.voters == [self.config.id.0] && !self.is_joint()
    }

    /// Whether this member was removed from the configuration, and other members know it.
    pub fn has_left(&self) -> bool {
        self.was_member && !self.is_inside() && !self.left_leading
    }

    /// Whether this member was removed while it may have been leader, and so may be the only one that knows. The
    /// remaining members may need its vote until they confirm the removal.
    pub fn left_leading(&self) -> bool {
        self.left_leading
    }

    /// Whether this member is outside the configuration and last voted for itself. The vote is durable, so this
    /// survives a restart.
    fn may_leave_leading(&self) -> bool {
        !self.is_inside() && self.raw.raft.vote == self.config.id.0
    }

    /// Whether this member is in the configuration.
    fn is_inside(&self) -> bool {
        let ConfState { voters, learners, voters_outgoing, learners_next, .. } = &self.conf_state;
        [voters, learners, voters_outgoing, learners_next].iter().any(|ids| ids.contains(&self.config.id.0))
    }

    /// Ticks of an election timeout.
    pub fn election_ticks(&self) -> usize {
        self.config.election_ticks
    }

    fn is_joint(&self) -> bool {
        !self.conf_state.voters_outgoing.is_empty()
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

    fn position(&self, result: raft::Result<()>) -> Result<(Index, Term), Refused> {
        match result {
            Ok(()) => Ok((Index(self.raw.raft.raft_log.last_index()), Term(self.raw.raft.term))),
            Err(_) if self.leads() => Err(Refused::Busy),
            Err(_) => Err(Refused::NotLeader),
        }
    }

    /// raft-rs draws election timeouts from the operating system whenever it resets; ours replace them.
    fn after_call(&mut self) {
        let ticks = self.config.election_ticks as u64;
        let bits = self.rng.draw("election", self.raw.raft.term, self.attempts);
        self.raw.raft.set_randomized_election_timeout((ticks + scale(bits, ticks)) as usize);
    }
}

/// The entry a founder's log begins with: the cluster's first member. Every other member gets it from the log.
pub fn genesis(founder: &v1::Member) -> RaftEntry {
    let mut single = ConfChangeSingle::default();
    single.node_id = founder.id;
    single.set_change_type(ConfChangeType::AddNode);
    let mut change = ConfChangeV2::default();
    change.set_changes(vec![single].into());
    let mut entry = RaftEntry::default();
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    (entry.index, entry.term) = (1, 1);
    entry.data = protobuf::Message::write_to_bytes(&change).expect("a message without required fields").into();
    entry.context = v1::MemberChange { members: vec![founder.clone()], ..Default::default() }.encode_to_vec().into();
    entry
}
