//! Finds the sessions that have been idle for too long.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::ids::SessionId;
use cairn_model::limits::{EXPIRE_SESSIONS_MAX, SESSION_TTL};
use cairn_model::proto::v1::{self};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use crate::schema::SESSIONS;

pub(crate) fn is_idle(row: &v1::SessionRow, now: ClusterTime) -> bool {
    now.since(ClusterTime(row.active_ms)) >= SESSION_TTL
}

/// Sessions that have been idle for their TTL at `now`, at most [`EXPIRE_SESSIONS_MAX`].
///
/// # Errors
/// The database failed.
pub fn idle(rows: &impl Read, now: ClusterTime) -> Result<Vec<SessionId>, Fault> {
    let mut idle = Vec::new();
    SESSIONS.all().scan(rows, |row| {
        if is_idle(&row.value()?, now) {
            idle.push(row.key()?);
        }
        Ok(if idle.len() < limit!(EXPIRE_SESSIONS_MAX) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(idle)
}
