//! Reads the runs of workflows, and finds the work that is due for them.

pub mod dispatch;
pub(crate) mod host;
pub(crate) mod index;
pub mod object;
mod query;
pub(crate) mod retention;
pub(crate) mod settings;
pub(crate) mod turn;

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Run, RunEntry, RunState};
use cairn_model::rules::auth::{DASHBOARD_ROLE, Rights};
pub use cairn_model::rules::workflow::{
    PROTOCOL, add_origin, check_change, check_host, check_records, is_ended, parse_state, path, paths, state_name,
};
use cairn_model::table::Read;

pub use self::query::{Counts, Indexed, changed, counts, entries, entry, get, has_host, indexed, list, runs_of};
pub use self::turn::{is_due, next_due};
use crate::schema::{EntryKey, RUN_ENTRIES, RUNS, RunKey, WorkflowVersion};
use crate::storage::{Proto, Range};

/// The version that a run's host must serve.
pub(crate) fn served_by(run: &Run) -> WorkflowVersion<'_> {
    if object::is_deployed(run) {
        WorkflowVersion { workflow: object::DEPLOYED, protocol: PROTOCOL, number: 0 }
    } else {
        WorkflowVersion { workflow: &run.workflow, protocol: run.protocol, number: run.version }
    }
}

/// Looks up a run.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, workflow: &str, id: &str) -> Result<Option<Run>, Fault> {
    RUNS.get(rows, &RunKey::new(workflow, id))
}

/// The newest version of a workflow that a live host serves.
///
/// # Errors
/// The database failed.
pub fn newest_served(rows: &impl Read, workflow: &str) -> Result<Option<u32>, Fault> {
    Ok(host::newest(rows, workflow)?.live)
}

/// Whether a run has failed, and operators are told. A call's error is an answer to its caller, as "not found" is.
pub(crate) fn is_reported_failure(run: &Run) -> bool {
    run.state() == RunState::Failed && !object::is_call(run)
}

/// Whether the caller may see a run.
pub fn may_view(rights: Rights<'_>, workflow: &str, id: &str) -> bool {
    rights.holds(DASHBOARD_ROLE) || rights.read(&path(workflow, id), b"").is_ok()
}

/// Whether a run's journal has such an entry from position `from` on.
pub(crate) fn has_entry(
    rows: &impl Read,
    run: &Run,
    from: u64,
    is_it: impl Fn(&RunEntry) -> bool,
) -> Result<bool, Fault> {
    let mut is_found = false;
    journal_from(run, from).each(rows, |entry| {
        is_found = is_it(&entry);
        Ok(if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(is_found)
}

fn journal_from(run: &Run, position: u64) -> Range<EntryKey, Proto<RunEntry>> {
    RUN_ENTRIES.between(EntryKey { run: run.number, position }, EntryKey { run: run.number, position: u64::MAX })
}

/// The entries of a run's journal from position `from` on.
pub(crate) fn tail(rows: &impl Read, run: &Run, from: u64) -> Result<Vec<RunEntry>, Fault> {
    journal_from(run, from).values(rows)
}
