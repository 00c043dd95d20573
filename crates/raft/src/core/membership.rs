//! Changes of the members, and what a member knows of its own place in the configuration.

use cairn_model::ids::{Index, Term};
use cairn_model::limits;
use cairn_model::proto::v1;
use cairn_model::proto::v1::MemberRole;
use cairn_model::wire::Wire as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry as RaftEntry, EntryType,
};

use super::Core;
use crate::effects::Refused;

impl Core {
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

    /// Whether a change of members is known to be committed and not applied yet.
    pub(super) fn has_unapplied_change(&self) -> bool {
        let committed = Index(self.raw.raft.raft_log.committed);
        self.last_change > self.applied || self.changes.first().is_some_and(|index| *index <= committed)
    }

    /// Whether a membership change is proposed but not applied, or the configuration is joint. A leadership transfer at
    /// that point may leave the others without a quorum.
    pub fn is_changing_members(&self) -> bool {
        self.is_joint() || self.raw.raft.has_pending_conf()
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
    pub(super) fn may_leave_leading(&self) -> bool {
        !self.is_inside() && self.raw.raft.vote == self.config.id.0
    }

    /// Whether this member is in the configuration.
    pub(super) fn is_inside(&self) -> bool {
        let ConfState { voters, learners, voters_outgoing, learners_next, .. } = &self.conf_state;
        [voters, learners, voters_outgoing, learners_next].iter().any(|ids| ids.contains(&self.config.id.0))
    }

    pub(super) fn is_joint(&self) -> bool {
        !self.conf_state.voters_outgoing.is_empty()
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
