//! The fault budget. Losing a member or its disk is within the budget if every quorum without it has a good copy of
//! every committed record, and a quorum remains to remove it (Raft paper, §5.4.1 and §6; TigerBeetle's fault atlas does
//! this by block). Other losses are skipped, unless the plan sets `beyond_budget`: such a run checks safety, but not
//! liveness.

use cairn_model::ids::{Index, NodeId, Term};

use super::Violations;

/// The cluster's condition just before a loss.
pub struct Budget<'a> {
    /// The voters.
    pub voters: &'a [NodeId],
    /// Whether the configuration is changing, or a lost member has not been removed yet.
    pub unsettled: bool,
    /// The last record known to be committed.
    pub committed: (Index, Term),
}

impl Budget<'_> {
    /// Whether a member may be removed. Unlike a lost one, it participates until its removal. See `affords` for
    /// `holds`.
    pub fn affords_leaving(&self, leaves: NodeId, holds: impl Fn(NodeId, (Index, Term)) -> bool) -> bool {
        let others: Vec<NodeId> = self.voters.iter().copied().filter(|id| *id != leaves).collect();
        let lacking = others.iter().filter(|id| !holds(**id, self.committed)).count();
        let enough = !others.is_empty() && lacking < others.len() / 2 + 1;
        !self.unsettled && (others.len() == self.voters.len() || enough)
    }

    /// Whether a member may be lost. `holds` returns whether a voter durably holds a record, and therefore all earlier
    /// ones.
    pub fn affords(&self, lost: NodeId, holds: impl Fn(NodeId, (Index, Term)) -> bool) -> bool {
        let (count, quorum) = (self.voters.len(), self.voters.len() / 2 + 1);
        if self.unsettled {
            return false;
        }
        if !self.voters.contains(&lost) {
            return true;
        }
        let others = || self.voters.iter().filter(|id| **id != lost);
        let copies = others().filter(|id| holds(**id, self.committed)).count();
        // The other voters that lack the record must not form a quorum.
        let lacking = others().count() - copies;
        count > quorum && lacking < quorum
    }
}

/// Checks a successful removal: the remaining voters must have a quorum without those that had long been down. The
/// cluster must reject a removal that leaves no reachable quorum.
pub fn check_removal(removed: NodeId, left: &[NodeId], long_off: &[NodeId], violations: &Violations) {
    let quorum = left.len() / 2 + 1;
    if left.len() - long_off.len() < quorum {
        let what = format!("member {removed} was removed, and of {left:?} that are left {long_off:?} were off");
        violations.add("a removal leaves a majority", what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn affords(voters: u64, lost: u64, holders: &[u64]) -> bool {
        let voters: Vec<NodeId> = (1..=voters).map(NodeId).collect();
        let budget = Budget { voters: &voters, unsettled: false, committed: (Index(9), Term(2)) };
        budget.affords(NodeId(lost), |id, _| holders.contains(&id.0))
    }

    #[test]
    fn a_copy_must_be_left_in_every_majority() {
        assert!(affords(3, 1, &[1, 2]), "two and three make a majority, and two holds it");
        assert!(!affords(3, 1, &[1]), "it would be gone");
        assert!(affords(5, 1, &[1, 2, 3]));
        assert!(!affords(5, 1, &[1, 2]), "three, four and five would go on without it");
        assert!(!affords(2, 1, &[1, 2]), "nobody could take it out");
        assert!(!affords(1, 1, &[1]));
        assert!(affords(3, 4, &[]), "who has no vote is not counted on");
    }

    #[test]
    fn the_last_but_one_may_leave_but_not_be_lost() {
        let budget = Budget { voters: &[NodeId(1), NodeId(2)], unsettled: false, committed: (Index(9), Term(2)) };
        assert!(budget.affords_leaving(NodeId(1), |id, _| id == NodeId(2)));
        assert!(!budget.affords_leaving(NodeId(1), |id, _| id == NodeId(1)), "it would be gone");
        assert!(budget.affords_leaving(NodeId(3), |_, _| false), "who has no vote is not counted on");
        assert!(!budget.affords(NodeId(1), |_, _| true));
        let last = Budget { voters: &[NodeId(1)], unsettled: false, committed: (Index(9), Term(2)) };
        assert!(!last.affords_leaving(NodeId(1), |_, _| true), "nobody would be left");
    }

    #[test]
    fn nothing_is_lost_while_something_is() {
        let budget =
            Budget { voters: &[NodeId(1), NodeId(2), NodeId(3)], unsettled: true, committed: (Index(9), Term(2)) };
        assert!(!budget.affords(NodeId(1), |_, _| true));
    }
}
