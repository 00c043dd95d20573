//! The queue of an object's exclusive calls. The first has the object until it has ended, also while it sleeps or waits.
//!
//! So a call deadlocks if the object's holder waits for it. A queued call that another handler has made looks for such
//! a cycle after `CYCLE_GRACE`, and fails if it finds one. Until then its caller may end without awaiting it.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::limits::CYCLE_RUNS_MAX;
use cairn_model::proto::v1::Run;
use cairn_model::proto::v1::invocation::Stage;
use cairn_model::rules::workflow::object::target_text;
use cairn_model::table::{Read, Table};

use super::invocation;
use super::store::{Object, Part};
use crate::machine::Apply;
use crate::table::{self, number_key};
use crate::workflow::KeyedRow;
use crate::workflow::{first_rows, key, key_of};

/// The key of the run that has the object of this run.
fn holder(rows: &impl Read, run: &Run) -> Result<Option<Vec<u8>>, Fault> {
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

fn name(run: &Run) -> String {
    match &run.invocation {
        Some(it) => target_text(&run.workflow, &it.key, &it.handler),
        None => format!("{}/{}", run.workflow, run.id),
    }
}

/// The runs by which a queued run waits for itself, in words, if `CYCLE_RUNS_MAX` runs show that.
pub(super) fn cycle(rows: &impl Read, queued: &Run) -> Result<Option<String>, Fault> {
    let (own, mut seen) = (key_of(queued), BTreeSet::new());
    let mut paths = Vec::from_iter(holder(rows, queued)?.map(|holder| (holder, Vec::new())));
    while let Some((key_at, mut path)) = paths.pop().filter(|_| seen.len() < CYCLE_RUNS_MAX) {
        if key_at == own {
            path.push(name(queued));
            return Ok(Some(path.join(" -> ")));
        }
        let found: Option<Run> = table::find(rows, Table::Runs, &key_at)?;
        let Some(run) = found.filter(|_| seen.insert(key_at)) else { continue };
        path.push(name(&run));
        let is_queued = run.invocation.as_ref().is_some_and(|it| it.stage() == Stage::Queued);
        let mut awaited: Vec<_> = run.children.iter().map(|child| key(&child.workflow, &child.id)).collect();
        awaited.extend(if is_queued { holder(rows, &run)? } else { None });
        // The queued run itself comes first, however many others there are.
        awaited.sort_by_key(|key| *key == own);
        paths.extend(awaited.into_iter().map(|key| (key, path.clone())));
    }
    Ok(None)
}
