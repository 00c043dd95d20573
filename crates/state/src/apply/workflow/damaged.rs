//! Deletes the runs and objects whose rows break their invariants.

use std::ops::ControlFlow;

use cairn_model::error::Fault;

use super::object::{invoke, names, queue, store};
use super::{cancel, retention};
use crate::apply::Apply;
use crate::error::ignore_refusal;
use crate::rows::workflow::object;
use crate::schema::{OBJECT_QUEUES, OBJECT_SIZES, Object, Part, RUNS, RunKey, SizeKey};

/// Ends a run by force, which tells those that wait for it, and deletes it.
pub(crate) fn delete_run(apply: &mut Apply<'_>, workflow: &str, id: &str) -> Result<(), Fault> {
    ignore_refusal(cancel::cancel(apply, workflow, id, true))?;
    ignore_refusal(retention::delete(apply, workflow, id))
}

/// Admits the calls that have become the first of their queues, because a repair has dropped the rows before them.
pub(crate) fn admit_stranded(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let mut stranded = Vec::new();
    RUNS.all().each(&apply.rows, |run| {
        if !object::is_admitted(&run) && queue::holder(&apply.rows, &run)? == Some(RunKey::of(&run)) {
            stranded.push(run);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    stranded.iter().try_for_each(|run| invoke::admit_first(apply, Object::of(run)))
}

/// Deletes an object's state and promises. Its queued calls are cancelled by force, the last first.
pub(crate) fn delete_object(apply: &mut Apply<'_>, service: &str, key: &str) -> Result<(), Fault> {
    let object = Object { service, key };
    for run in OBJECT_QUEUES.under(Part(object)).values(&apply.rows)?.iter().rev() {
        ignore_refusal(cancel::cancel(apply, service, run.id(), true))?;
    }
    store::clear(apply, object)?;
    OBJECT_SIZES.remove(&mut apply.rows, SizeKey { object: Part(object) })?;
    names::release(apply, service)
}
