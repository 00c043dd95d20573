//! The queue of an object's exclusive calls. The first has the object until it has ended, also while it sleeps or waits.

use cairn_model::error::Fault;

use cairn_model::proto::v1::Run;
use cairn_model::proto::v1::invocation::Stage;

use cairn_model::table::{Read, Table};

use super::invocation;
use super::store::{Object, Part};
use crate::machine::Apply;
use crate::table::number_key;
use crate::workflow::{KeyedRow, first_rows, key_of};

/// The key of the run that has the object of this run.
pub(super) fn holder(rows: &impl Read, run: &Run) -> Result<Option<Vec<u8>>, Fault> {
    Ok(first(rows, &Object::of(run))?.map(|(_, run)| run))
}

/// The first row of an object's queue.
pub(super) fn first(rows: &impl Read, object: &Object) -> Result<Option<KeyedRow>, Fault> {
    Ok(first_rows(rows, Table::Objects, object.range(Part::Queue), 1)?.pop())
}

/// Adds a run to its object's queue. True if it is the first.
pub(super) fn enter(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, Fault> {
    let is_first = holder(&apply.rows, run)?.is_none();
    apply.head.run_changes += 1;
    let ticket = apply.head.run_changes;
    invocation(run).ticket = ticket;
    apply.rows.put(Table::Objects, &Object::of(run).key(Part::Queue, &number_key(ticket)), &key_of(run))?;
    Ok(is_first)
}

/// Takes a run out of its object's queue. True if it had the object.
pub(super) fn leave(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, Fault> {
    let ticket = std::mem::take(&mut invocation(run).ticket);
    if ticket == 0 {
        return Ok(false);
    }
    apply.rows.remove(Table::Objects, &Object::of(run).key(Part::Queue, &number_key(ticket)))?;
    Ok(invocation(run).stage() != Stage::Queued)
}
