//! Cluster membership, as set by the log's configuration entries.
//!
//! ```text
//!            ┌─► expected ────────┐       (an operator: an id for a node that is yet to join from an address)
//!            │      │ (joins)     │
//!            │      ▼             │
//!   (joins) ─┼─► learner ──(caught up; a standby also promoted by an operator)──► voter
//!            │      └────────┬────┴──────────────────────────────────────────────┘
//!            │               ▼
//!            │            removed         for ever: an id is never given again
//!            │               ▲
//!            └─► worker ─────┘            runs tasks, and is in no configuration of the log
//! ```
//!
//! A member's address can change until it is removed. Workers are members too, so that all nodes share one id counter
//! and one procedure to join, leave and change address. Only voters and learners take part in Raft.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{self, MemberRole};

use crate::apply::{Apply, audit, volume};
use crate::rows::feed::Change;
use crate::rows::member::{find, is_legal};
use crate::schema::MEMBERS;

/// Applies a configuration entry. Changes are validated before they are proposed, and only one is in flight at a time,
/// so an illegal one is a fault.
pub(crate) fn change(apply: &mut Apply<'_>, change: &v1::MemberChange) -> Result<(), Fault> {
    for member in &change.members {
        let id = NodeId(member.id);
        let row = find(&apply.rows, id)?;
        let before = row.as_ref().map(v1::Member::role);
        if !is_legal(before, member.role()) {
            return Err(Fault::new(format!("member {id} cannot go from {before:?} to {:?}", member.role())));
        }
        apply.head.members_added = apply.head.members_added.max(id.0);
        MEMBERS.put(&mut apply.rows, id, member)?;
        apply.changes.push(Change::Member(Box::new(member.clone())));
        audit::on_member(apply, &change.author, row.as_ref(), member)?;
        if member.role() == MemberRole::Removed {
            volume::on_member_removed(apply, id)?;
        }
    }
    Ok(())
}
