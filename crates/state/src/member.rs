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
//! and one procedure to join, leave and change address. Only [servers](is_server) take part in Raft.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{self, MemberRole};
pub use cairn_model::rules::member::is_server;
use cairn_model::table::Read;

use crate::feed::{Change, Roster};
use crate::machine::Apply;
use crate::schema::MEMBERS;
use crate::table::View;

/// Whether a member may go from one role to another. `None` is before it joined.
pub fn is_legal(from: Option<MemberRole>, to: MemberRole) -> bool {
    use MemberRole::{Expected, Learner, Removed, Voter, Worker};
    matches!(
        (from, to),
        (None, Expected | Learner | Voter | Worker)
            | (Some(Expected), Expected | Learner | Removed)
            | (Some(Learner), Learner | Voter | Removed)
            | (Some(Voter), Voter | Removed)
            | (Some(Worker), Worker | Removed)
    )
}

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
        crate::audit::on_member(apply, &change.author, row.as_ref(), member)?;
        if member.role() == MemberRole::Removed {
            crate::volume::on_member_removed(apply, id)?;
        }
    }
    Ok(())
}

/// Whether there is such a member, and it was not removed.
pub fn is_live(rows: &impl Read, id: NodeId) -> Result<bool, Fault> {
    Ok(find(rows, id)?.is_some_and(|member| member.role() != MemberRole::Removed))
}

/// Looks up a member, including a removed one.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, id: NodeId) -> Result<Option<v1::Member>, Fault> {
    MEMBERS.get(rows, id)
}

/// Whether a member was removed.
///
/// # Errors
/// The database failed.
pub fn is_removed(rows: &impl Read, id: NodeId) -> Result<bool, Fault> {
    Ok(find(rows, id)?.is_some_and(|member| member.role() == MemberRole::Removed))
}

/// The voters and learners, ordered by id.
pub fn servers(rows: &View) -> Result<Vec<v1::Member>, Fault> {
    Ok(among(rows, Roster::servers)?.into_iter().filter(is_server).collect())
}

/// Whether `ids` are exactly the voters and learners.
pub(crate) fn are_the_servers(rows: &impl Read, ids: &[u64]) -> Result<bool, Fault> {
    let servers: BTreeSet<u64> = all(rows)?.into_iter().filter(is_server).map(|row| row.id).collect();
    Ok(servers == ids.iter().copied().collect())
}

/// The current and expected servers, and the members with this uuid or address. The result may include others.
pub fn relevant_to(rows: &View, uuid: &[u8], address: &str) -> Result<Vec<v1::Member>, Fault> {
    among(rows, |roster| roster.servers().into_iter().chain(roster.known_as(uuid, address)).collect())
}

fn among(rows: &View, ids: impl FnOnce(&Roster) -> BTreeSet<NodeId>) -> Result<Vec<v1::Member>, Fault> {
    let feed = rows.feed();
    feed.roster(ids).into_iter().filter_map(|id| find(rows, id).transpose()).collect()
}

/// All members, including removed ones, ordered by id.
///
/// # Errors
/// The database failed.
pub fn all(rows: &impl Read) -> Result<Vec<v1::Member>, Fault> {
    MEMBERS.all().values(rows)
}
