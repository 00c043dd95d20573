//! An operator pauses a run, resumes it, or moves it to another deployment or version. A paused run is a stuck one with a mark.

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::{ChangeRun, ChangeRunReply, Run, RunState};
use cairn_model::rules::workflow::is_ended;

use super::run::{self, has_large_runs, missing, put, take};
use super::{dispatch, host, object, quarantine};
use crate::apply::Apply;
use crate::error::{ApplyError, catch, conflict};
use crate::rows;
use crate::schema::RunKey;
use crate::wording::{RefusalDetail, frozen};

/// Applies one of this file's verbs. A verb returns whether the run has changed. The text of its conflict is the end of a
/// sentence about the run.
pub(super) fn change(
    apply: &mut Apply<'_>,
    workflow: &str,
    id: &str,
    verb: impl FnOnce(&mut Apply<'_>, &mut Run) -> Result<bool, ApplyError>,
) -> Result<ChangeRunReply, ApplyError> {
    let mut run = take(apply, &RunKey::new(workflow, id))?.ok_or_else(|| missing(workflow, id))?;
    let changed = catch(verb(apply, &mut run))?;
    put(apply, &mut run)?;
    match changed {
        Ok(is_changed) => Ok(ChangeRunReply { number: run.number, started: false, is_repeat: !is_changed }),
        Err(Reject::Conflict(why)) => conflict(frozen::run::conflict(workflow, id, &why)),
        Err(reject) => Err(reject.into()),
    }
}

pub(super) fn pause(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, ApplyError> {
    if let Some(why) = why_inactive(run) {
        return conflict(why);
    }
    if run.is_paused || run.state() == RunState::Stuck && run.lacking_bytes == 0 {
        return Ok(false);
    }
    sometimes!("a run was paused");
    run.is_paused = true;
    // An invoker first lets the steps end.
    if !rows::workflow::object::is_deployed(run) || run.idle || run.host == 0 {
        take_effect(apply, run);
    }
    Ok(true)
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

pub(super) fn retry(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, ApplyError> {
    if go_on(apply, run)? { Ok(true) } else { conflict(frozen::run::NOT_STUCK) }
}

pub(super) fn resume(apply: &mut Apply<'_>, run: &mut Run, deployment: Option<u32>) -> Result<bool, ApplyError> {
    if let Some(why) = why_inactive(run) {
        return conflict(why);
    }
    let is_moved = match deployment {
        Some(to) => object::move_to(apply, run, to)?,
        None => false,
    };
    Ok(go_on(apply, run)? || is_moved)
}

/// Has a run of a workflow host replayed on another version, and resumes it if it is stuck or paused.
pub(crate) fn move_to_version(
    apply: &mut Apply<'_>,
    ChangeRun { workflow, id, .. }: &ChangeRun,
    version: u32,
    user: &str,
) -> Result<ChangeRunReply, ApplyError> {
    // The choice of code is not for a user who may only change this run.
    host::check_permission(apply, user, workflow)?;
    let Some(run) = rows::workflow::find(&apply.rows, workflow, id)? else {
        return Err(missing(workflow, id).into());
    };
    // A host that lacks the version passes the run on after it has dropped the steps, so that none runs on two hosts.
    let current = rows::workflow::host::find(&apply.rows, run.host)?.unwrap_or_default();
    let serves = current.serves.iter().any(|it| it.workflow == *workflow && it.version == version);
    let keeps_host = serves || current.gives_back;
    let is_moved = run.version != version;
    if rows::workflow::object::is_deployed(&run) {
        return Err(RefusalDetail::MoveOfDeployedCall { workflow, id }.into());
    }
    if why_inactive(&run).is_none() && is_moved {
        if !rows::workflow::host::is_served(&apply.rows, workflow, version)? {
            return Err(RefusalDetail::VersionNotServed { workflow, version: version.into() }.into());
        }
        if rows::workflow::dispatch::is_unversioned(&run) || run.is_queued && run.fence == 0 {
            return Err(RefusalDetail::MoveBeforeStart { workflow, id }.into());
        }
        // A released host does not hear that a run has left it, and would go on with the step.
        if run.host > 0 && !keeps_host && !run.idle && run.state() == RunState::Running {
            return Err(RefusalDetail::MoveInStep { workflow, id }.into());
        }
    }
    change(apply, workflow, id, |apply, run| {
        if let Some(why) = why_inactive(run) {
            return conflict(why);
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
        Ok(go_on(apply, run)? || is_moved)
    })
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
