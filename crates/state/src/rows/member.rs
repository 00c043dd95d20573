//! Reads the cluster's members, and knows the legal changes of their roles.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{self, MemberRole};
pub use cairn_model::rules::member::is_server;
use cairn_model::table::Read;

use crate::rows::feed::Roster;
use crate::rows::view::View;
use crate::schema::MEMBERS;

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
