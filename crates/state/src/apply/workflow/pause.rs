//! An operator pauses a run, resumes it, or moves it to another deployment. A paused run is a stuck one with a mark.

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::{ChangeRunReply, Run, RunState};
use cairn_model::rules::workflow::is_ended;

use super::change::Answer;
use super::run::{self, has_large_runs, missing, put, take};
use super::{host, object, quarantine};
use crate::apply::Apply;
use crate::rows;
use crate::schema::RunKey;
use crate::wording::frozen;

/// Whether the run has changed, or the end of a sentence that says why it cannot.
type Changed = Result<Result<bool, String>, Fault>;

/// Applies one of this file's verbs.
pub(super) fn change(
    apply: &mut Apply<'_>,
    workflow: &str,
    id: &str,
    verb: impl FnOnce(&mut Apply<'_>, &mut Run) -> Changed,
) -> Answer {
    let Some(mut run) = take(apply, &RunKey::new(workflow, id))? else { return Ok(Err(missing(workflow, id))) };
    let changed = verb(apply, &mut run)?;
    put(apply, &mut run)?;
    Ok(match changed {
        Ok(is_changed) => Ok(ChangeRunReply { number: run.number, started: false, is_repeat: !is_changed }),
        Err(why) => Err(Reject::Conflict(frozen::run::conflict(workflow, id, &why))),
    })
}

pub(super) fn pause(apply: &mut Apply<'_>, run: &mut Run) -> Changed {
    if let Some(why) = why_inactive(run) {
        return Ok(Err(why));
    }
    if run.is_paused || run.state() == RunState::Stuck && run.lacking_bytes == 0 {
        return Ok(Ok(false));
    }
    sometimes!("a run was paused");
    run.is_paused = true;
    // An invoker first lets the steps end.
    if !rows::workflow::object::is_deployed(run) || run.idle || run.host == 0 {
        take_effect(apply, run);
    }
    Ok(Ok(true))
}

/// Stops a paused run. It stays under its host, so that the host is notified.
pub(super) fn take_effect(apply: &mut Apply<'_>, run: &mut Run) {
    if run.host > 0 {
        host::fence(apply, run);
    }
    run.set_state(RunState::Stuck);
    let last = if run.trouble.is_empty() { "" } else { frozen::run::LAST_ERROR };
    run.trouble = run::short(&frozen::run::paused(last, &run.trouble));
}

pub(super) fn retry(apply: &mut Apply<'_>, run: &mut Run) -> Changed {
    Ok(if go_on(apply, run)? { Ok(true) } else { Err(frozen::run::NOT_STUCK.into()) })
}

pub(super) fn resume(apply: &mut Apply<'_>, run: &mut Run, deployment: Option<u32>) -> Changed {
    if let Some(why) = why_inactive(run) {
        return Ok(Err(why));
    }
    let is_moved = match deployment.map(|to| object::move_to(apply, run, to)).transpose()? {
        Some(Err(why)) => return Ok(Err(why)),
        moved => moved == Some(Ok(true)),
    };
    Ok(Ok(go_on(apply, run)? || is_moved))
}

fn why_inactive(run: &Run) -> Option<String> {
    if is_ended(run) {
        Some(frozen::run::HAS_ENDED.into())
    } else {
        (!rows::workflow::object::is_admitted(run)).then(|| frozen::run::NOT_BEGUN.into())
    }
}

/// Makes the next attempt of a run due that is stuck, paused or failing. Returns false for any other run.
fn go_on(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, Fault> {
    let is_stuck = run.state() == RunState::Stuck;
    if is_stuck {
        quarantine::resume(apply, run)?;
    }
    if !has_large_runs(apply) || is_ended(run) {
        return Ok(is_stuck);
    }
    let is_backing_off = rows::workflow::object::is_backing_off(run);
    if is_backing_off {
        object::wake(apply, run)?;
    }
    let has_failing_step = run.pending.iter().any(|step| step.retry_at_ms > run::began_ms(apply));
    for step in &mut run.pending {
        step.retry_at_ms = 0;
    }
    if has_failing_step && run.host > 0 {
        host::fence(apply, run);
    }
    Ok(std::mem::take(&mut run.is_paused) || is_stuck || is_backing_off || has_failing_step)
}
