//! Predicates on members.

use crate::proto::v1::{self, MemberRole};

/// Whether a member replicates the state: it is a voter or a learner.
pub fn is_server(member: &v1::Member) -> bool {
    matches!(member.role(), MemberRole::Learner | MemberRole::Voter)
}
