//! Appends commands at a leader, and transfers its leadership.

use bytes::Bytes;
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::proto::v1;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;

use super::Core;
use crate::effects::Refused;

impl Core {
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
    pub(super) fn members_change(&self, since: Index) -> bool {
        let resting = self.resting.filter(|(term, _)| term.0 == self.raw.raft.term);
        self.is_joint() || since < self.last_change || resting.is_some_and(|(_, index)| since < index)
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

    pub(super) fn position(&self, result: raft::Result<()>) -> Result<(Index, Term), Refused> {
        match result {
            Ok(()) => Ok((Index(self.raw.raft.raft_log.last_index()), Term(self.raw.raft.term))),
            Err(_) if self.leads() => Err(Refused::Busy),
            Err(_) => Err(Refused::NotLeader),
        }
    }
}
