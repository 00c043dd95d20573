//! An operator pauses a run, resumes it, or moves it to another deployment or version. A paused run is a stuck one with a mark.

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::{ChangeRun, ChangeRunReply, Run, RunState};
use cairn_model::rules::workflow::is_ended;

use super::change::Answer;
use super::run::{self, has_large_runs, missing, put, take};
use super::{dispatch, host, object, quarantine};
use crate::apply::Apply;
use crate::rows;
use crate::schema::RunKey;
use crate::wording::{Refusal, RefusalDetail, frozen};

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

/// Has a run of a workflow host replayed on another version, and resumes it if it is stuck or paused.
pub(crate) fn move_to_version<'a>(
    apply: &mut Apply<'_>,
    ChangeRun { workflow, id, .. }: &'a ChangeRun,
    version: u32,
    user: &str,
) -> Result<Result<ChangeRunReply, Refusal<'a>>, Fault> {
    // The choice of code is not for a user who may only change this run.
    if let Err(reject) = host::check_permission(apply, user, workflow) {
        return Ok(Err(reject.into()));
    }
    let Some(run) = rows::workflow::find(&apply.rows, workflow, id)? else {
        return Ok(Err(missing(workflow, id).into()));
    };
    // A host that lacks the version passes the run on after it has dropped the steps, so that none runs on two hosts.
    let current = rows::workflow::host::find(&apply.rows, run.host)?.unwrap_or_default();
    let serves = current.serves.iter().any(|it| it.workflow == *workflow && it.version == version);
    let keeps_host = serves || current.gives_back;
    let is_moved = run.version != version;
    if rows::workflow::object::is_deployed(&run) {
        return Ok(Err(RefusalDetail::MoveOfDeployedCall { workflow, id }.into()));
    }
    if why_inactive(&run).is_none() && is_moved {
        if !rows::workflow::host::is_served(&apply.rows, workflow, version)? {
            return Ok(Err(RefusalDetail::VersionNotServed { workflow, version: version.into() }.into()));
        }
        if rows::workflow::dispatch::is_unversioned(&run) || run.is_queued && run.fence == 0 {
            return Ok(Err(RefusalDetail::MoveBeforeStart { workflow, id }.into()));
        }
        // A released host does not hear that a run has left it, and would go on with the step.
        if run.host > 0 && !keeps_host && !run.idle && run.state() == RunState::Running {
            return Ok(Err(RefusalDetail::MoveInStep { workflow, id }.into()));
        }
    }
    let moved = change(apply, workflow, id, |apply, run| {
        if let Some(why) = why_inactive(run) {
            return Ok(Err(why));
        }
        if is_moved {
            sometimes!("a run moved to another version");
            run.version = version;
            if keeps_host {
                host::fence(apply, run);
            } else {
                run.host = 0;
            }
            if run.host == 0 && run.state() == RunState::Running && !run.is_queued {
                dispatch::place(apply, run)?;
            }
        }
        Ok(Ok(go_on(apply, run)? || is_moved))
    })?;
    Ok(moved.map_err(Refusal::from))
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
