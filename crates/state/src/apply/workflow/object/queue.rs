//! The queue of an object's exclusive calls. The first has the object until it has ended, also while it sleeps or waits.

use cairn_model::error::Fault;
use cairn_model::proto::v1::Run;
use cairn_model::proto::v1::invocation::Stage;
use cairn_model::table::Read;

use super::invocation;
use crate::apply::Apply;
use crate::schema::{OBJECT_QUEUES, Object, Part, QueueKey, RunKey};

/// The key of the run that has the object of this run.
pub(crate) fn holder(rows: &impl Read, run: &Run) -> Result<Option<RunKey>, Fault> {
    Ok(OBJECT_QUEUES.under(Part(Object::of(run))).first(rows)?.map(|row| row.value))
}

/// Adds a run to its object's queue. True if it is the first.
pub(super) fn enter(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, Fault> {
    let is_first = holder(&apply.rows, run)?.is_none();
    apply.head.run_changes += 1;
    let ticket = apply.head.run_changes;
    invocation(run).ticket = ticket;
    OBJECT_QUEUES.put(&mut apply.rows, QueueKey { object: Part(Object::of(run)), ticket }, &RunKey::of(run))?;
    Ok(is_first)
}

/// Takes a run out of its object's queue. True if it had the object.
pub(super) fn leave(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, Fault> {
    let ticket = std::mem::take(&mut invocation(run).ticket);
    if ticket == 0 {
        return Ok(false);
    }
    OBJECT_QUEUES.remove(&mut apply.rows, QueueKey { object: Part(Object::of(run)), ticket })?;
    Ok(invocation(run).stage() != Stage::Queued)
}
