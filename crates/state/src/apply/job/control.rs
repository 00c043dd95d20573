//! The verbs that steer a job without changing its specification.

use cairn_model::error::Reject;
use cairn_model::limits::JOB_RUNS_KEPT;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::rollout::Origin;
use cairn_model::proto::v1::{ControlJob, ControlJobReply, Job, JobSpec, Rollout};
use cairn_model::rules::service::rollout;

use super::runs;
use crate::apply::{Apply, event, save, service};
use crate::error::{ApplyError, invalid};
use crate::rows::feed::Change;
use crate::rows::job::{find, spec};
use crate::rows::{self, calendar, vm};
use crate::wording::{EventDetail, RefusalDetail, frozen};

pub(crate) fn control(apply: &mut Apply<'_>, request: &ControlJob) -> Result<ControlJobReply, ApplyError> {
    let name = &request.name;
    let Some(mut job) = find(&apply.rows, name)? else {
        return Err(RefusalDetail::JobNotFound { job: name }.into());
    };
    let spec = spec(&apply.rows, &job)?;
    // A revert has no canaries. In earlier formats it has, so scripts promote it.
    if request.verb() == Verb::Promote && is_reverted_past_canaries(&job, &spec) {
        return Ok(ControlJobReply { version: job.version, run: 0 });
    }
    admit(&job, &spec, request)?;
    let reply = ControlJobReply { version: job.version, run: 0 };
    let detail = match request.verb() {
        Verb::Trigger => return Ok(ControlJobReply { run: trigger(apply, &mut job, &spec)?, ..reply }),
        Verb::Restart => {
            job.restart_up_to = apply.head.tasks_submitted;
            // What has blocked the job so far need not block the restart. The leader decides that anew.
            if let Some(status) = &mut job.status {
                status.blocked.clear();
            }
            if let Some(it) = &mut job.rollout {
                (it.deployment_error, it.is_deployment_refused) = Default::default();
                crate::apply::service::trial::forget(apply, it);
            }
            EventDetail::RestartRequested {}
        }
        Verb::Rebalance => {
            job.rebalance_up_to = apply.head.tasks_submitted;
            EventDetail::RebalanceRequested {}
        }
        Verb::Pause if !job.paused => {
            job.paused = true;
            if spec.service.is_some() { EventDetail::UpdatesPaused {} } else { EventDetail::SchedulePaused {} }
        }
        Verb::Resume if job.paused => {
            job.paused = false;
            job.last_ms = job.last_ms.max(calendar::now(&apply.head).unwrap_or_default().0);
            if let Some(rollout) = &mut job.rollout {
                rollout.progress_ms = apply.head.cluster_time_ms;
            }
            EventDetail::JobResumed {}
        }
        Verb::Promote => {
            let rollout = job.rollout.get_or_insert_default();
            rollout.is_promoted = true;
            rollout.progress_ms = apply.head.cluster_time_ms;
            EventDetail::VersionPromoted { version: job.version }
        }
        Verb::Pause | Verb::Resume | Verb::Unspecified => return Ok(reply),
    };
    let is_resumed = request.verb() == Verb::Resume && rollout::is_open(&job);
    if spec.service.is_some() && (is_resumed || matches!(request.verb(), Verb::Restart | Verb::Promote)) {
        service::ask(apply, &mut job);
    }
    job.changes += 1;
    apply.changes.push(Change::Service);
    save::job(apply, &job)?;
    event::note_job(apply, name, detail)?;
    Ok(reply)
}

fn is_reverted_past_canaries(job: &Job, spec: &JobSpec) -> bool {
    let is_revert = |it: &Rollout| matches!(it.origin(), Origin::Revert | Origin::Reverted);
    let has_canaries = spec.service.iter().flat_map(|it| &it.update).any(|update| update.canary > 0);
    has_canaries && !job.stopped && job.rollout.as_ref().is_some_and(is_revert)
}

/// Refuses a verb that means nothing for this job now.
fn admit(row: &Job, spec: &JobSpec, request: &ControlJob) -> Result<(), ApplyError> {
    let job = &request.name;
    let is_service = spec.service.is_some();
    let is_on_all_workers = spec.service.as_ref().is_some_and(|it| it.on_all_workers);
    let detail = match request.verb() {
        Verb::Unspecified => return invalid("verb", request.verb.to_string()),
        _ if row.stopped => RefusalDetail::JobIsStopped { job },
        Verb::Restart if !is_service => RefusalDetail::RestartNeedsService { job },
        Verb::Rebalance if !is_service => RefusalDetail::RebalanceNeedsService { job },
        Verb::Rebalance if vm::of(spec).is_some() => RefusalDetail::RebalanceOfVm { job },
        Verb::Rebalance if !rows::service::volume_names(spec).is_empty() => RefusalDetail::RebalanceWithVolumes { job },
        Verb::Rebalance if is_on_all_workers => RefusalDetail::RebalanceOnAllWorkers { job },
        Verb::Restart | Verb::Rebalance if row.paused => RefusalDetail::JobIsPaused { job },
        Verb::Trigger if is_service => RefusalDetail::TriggerOfService { job },
        Verb::Pause if !is_service && spec.schedule.is_empty() => RefusalDetail::NothingToPause { job },
        Verb::Promote if !rows::service::awaits_promotion(row, spec) => RefusalDetail::NothingToPromote { job },
        Verb::Restart | Verb::Trigger | Verb::Pause | Verb::Resume | Verb::Promote | Verb::Rebalance => return Ok(()),
    };
    Err(detail.into())
}

fn trigger(apply: &mut Apply<'_>, job: &mut Job, spec: &JobSpec) -> Result<u64, ApplyError> {
    runs::supersede(apply, spec, job.version)?;
    if !spec.overlap
        && let Some(run) = rows::job::runs::live(&apply.rows, &job.name)?.first()
    {
        return Err(super::not_ended(run.run, &job.name).into());
    }
    let too_many = Reject::Conflict(frozen::job::too_many_runs(JOB_RUNS_KEPT, &job.name));
    Ok(runs::begin(apply, job, spec, 0)?.ok_or(too_many)?)
}
