//! The end of a run, and all that waits for it.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Run, RunEntry, RunState, run_entry};
use cairn_model::rules::format;
use cairn_model::rules::workflow::{child_call_name, is_ended};

use super::run::{append, append_result, clear_timers, is_durable, put, take};
use super::{kept, object, overflow, retention, settings};
use crate::apply::{Apply, job};
use crate::rows::calendar;
use crate::schema::RunKey;

/// Ends a run, and tells the parent or the job that waits for it.
pub(super) fn end(apply: &mut Apply<'_>, run: &mut Run, state: RunState, entry: RunEntry) -> Result<(), Fault> {
    let value = entry.value.clone();
    let error = entry.error.clone();
    append(apply, run, RunEntry { kind: run_entry::Kind::End.into(), ..entry.clone() })?;
    clear_timers(apply, run, 0)?;
    run.set_state(state);
    run.ended_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    (run.waits_for, run.trouble, run.blocked) = Default::default();
    run.children.clear();
    run.is_paused = false;
    run.lacking_bytes = 0;
    overflow::clear(apply, run)?;
    // A reset must not submit these again.
    run.pending.retain(|pending| pending.task > 0);
    settings::on_ended(apply, run)?;
    object::on_ended(apply, run, &entry)?;
    // The job may start a run, which may evict ended ones. This one is taken, and must not be among them yet.
    if let Some(job) = run.job.take() {
        job::on_workflow_ended(apply, &job, run)?;
    }
    retention::keep(apply, run)?;
    let Some(parent) = run.parent.take() else { return Ok(()) };
    overflow::forget_child(apply, parent.number, run)?;
    let name = parent.name.unwrap_or_default();
    let Some(mut waiting) = take(apply, &RunKey::new(&name.workflow, &name.id))? else { return Ok(()) };
    let was_reset = (waiting.number, waiting.generation, 0) == (parent.number, parent.generation, parent.call);
    // An ended parent's bytes are settled with its namespace.
    if was_reset && !is_ended(&waiting) && state == RunState::Succeeded && apply.has(format::CHILD_RESULTS) {
        let name = child_call_name(&run.workflow, &run.id);
        let result =
            RunEntry { kind: run_entry::Kind::Child.into(), name, value: value.clone(), ..RunEntry::default() };
        kept::store(apply, &mut waiting, &[result])?;
    }
    if waiting.number == parent.number && !is_ended(&waiting) {
        let listed = waiting.children.len();
        waiting.children.retain(|child| (&child.workflow, &child.id) != (&run.workflow, &run.id));
        // A parent that was reset has to ask again.
        let is_awaited = parent.call > 0 && waiting.children.len() < listed || !is_durable(apply);
        if waiting.generation == parent.generation && is_awaited {
            let kind = run_entry::Kind::Child.into();
            let name = child_call_name(&run.workflow, &run.id);
            let is_cancelled = waiting.protocol > 0 && waiting.cancelled && state == RunState::Cancelled;
            let entry = RunEntry { kind, call: parent.call, name, value, error, is_cancelled, ..RunEntry::default() };
            append_result(apply, &mut waiting, entry)?;
        }
    }
    put(apply, &mut waiting)
}
