//! The verbs that steer a job without changing its specification.

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::JOB_RUNS_KEPT;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::rollout::Origin;
use cairn_model::proto::v1::{ControlJob, ControlJobReply, Job, JobSpec, Rollout};
use cairn_model::rules::service::rollout;

use super::runs;
use crate::apply::{Apply, event, save, service};
use crate::rows::feed::Change;
use crate::rows::job::{find, spec};
use crate::rows::{self, calendar, vm};

pub(crate) fn control(apply: &mut Apply<'_>, request: &ControlJob) -> Result<Result<ControlJobReply, Reject>, Fault> {
    let name = &request.name;
    let Some(mut job) = find(&apply.rows, name)? else { return Ok(Err(Reject::NotFound(format!("job {name}")))) };
    let spec = spec(&apply.rows, &job)?;
    // A revert has no canaries. In earlier formats it has, so scripts promote it.
    if request.verb() == Verb::Promote && is_reverted_past_canaries(&job, &spec) {
        return Ok(Ok(ControlJobReply { version: job.version, run: 0 }));
    }
    if let Err(reject) = admit(&job, &spec, request) {
        return Ok(Err(reject));
    }
    let reply = ControlJobReply { version: job.version, run: 0 };
    let (kind, text) = match request.verb() {
        Verb::Trigger => return Ok(trigger(apply, &mut job, &spec)?.map(|run| ControlJobReply { run, ..reply })),
        Verb::Restart => {
            job.restart_up_to = apply.head.tasks_submitted;
            // What has blocked the job so far need not block the restart. The leader decides that anew.
            if let Some(status) = &mut job.status {
                status.blocked.clear();
            }
            if let Some(it) = &mut job.rollout {
                (it.deployment_error, it.is_deployment_refused) = Default::default();
            }
            ("restart", "all instances are replaced".into())
        }
        Verb::Rebalance => {
            job.rebalance_up_to = apply.head.tasks_submitted;
            ("rebalance", "instances move if another worker ranks better".into())
        }
        Verb::Pause if !job.paused => {
            job.paused = true;
            let what = if spec.service.is_some() { "no update goes on" } else { "no scheduled run begins" };
            ("paused", format!("{what} until the job is resumed"))
        }
        Verb::Resume if job.paused => {
            job.paused = false;
            job.last_ms = job.last_ms.max(calendar::now(&apply.head).unwrap_or_default().0);
            if let Some(rollout) = &mut job.rollout {
                rollout.progress_ms = apply.head.cluster_time_ms;
            }
            ("resumed", "the job goes on".into())
        }
        Verb::Promote => {
            let rollout = job.rollout.get_or_insert_default();
            rollout.is_promoted = true;
            rollout.progress_ms = apply.head.cluster_time_ms;
            ("promoted", format!("version {} replaces all instances", job.version))
        }
        Verb::Pause | Verb::Resume | Verb::Unspecified => return Ok(Ok(reply)),
    };
    let is_resumed = request.verb() == Verb::Resume && rollout::is_open(&job);
    if spec.service.is_some() && (is_resumed || matches!(request.verb(), Verb::Restart | Verb::Promote)) {
        service::ask(apply, &mut job);
    }
    job.changes += 1;
    apply.changes.push(Change::Service);
    save::job(apply, &job)?;
    event::note_job(apply, name, kind, text)?;
    Ok(Ok(reply))
}

fn is_reverted_past_canaries(job: &Job, spec: &JobSpec) -> bool {
    let is_revert = |it: &Rollout| matches!(it.origin(), Origin::Revert | Origin::Reverted);
    let has_canaries = spec.service.iter().flat_map(|it| &it.update).any(|update| update.canary > 0);
    has_canaries && !job.stopped && job.rollout.as_ref().is_some_and(is_revert)
}

/// Refuses a verb that means nothing for this job now.
fn admit(job: &Job, spec: &JobSpec, request: &ControlJob) -> Result<(), Reject> {
    let name = &job.name;
    let is_service = spec.service.is_some();
    let why = match request.verb() {
        Verb::Unspecified => return Err(Reject::Invalid { field: "verb".into(), why: format!("{}", request.verb) }),
        _ if job.stopped => format!("is stopped; first: cairn job start {name}"),
        Verb::Restart if !is_service => format!("is not a service; to run it now: cairn job trigger {name}"),
        Verb::Rebalance if !is_service => "is not a service: it has no instances".into(),
        Verb::Rebalance if vm::of(spec).is_some() => format!("stays with its disk; to move both: cairn vm move {name}"),
        Verb::Rebalance if !rows::service::volume_names(spec).is_empty() => {
            "has volumes, with which its instances stay".into()
        }
        Verb::Rebalance if spec.service.as_ref().is_some_and(|it| it.on_all_workers) => "runs on all workers".into(),
        Verb::Restart | Verb::Rebalance if job.paused => format!("is paused; first: cairn job resume {name}"),
        Verb::Trigger if is_service => format!("is a service; to replace its instances: cairn job restart {name}"),
        Verb::Pause if !is_service && spec.schedule.is_empty() => "is neither a service nor a schedule".into(),
        Verb::Promote if !rows::service::awaits_promotion(job, spec) => "has no update that waits for promotion".into(),
        Verb::Restart | Verb::Trigger | Verb::Pause | Verb::Resume | Verb::Promote | Verb::Rebalance => return Ok(()),
    };
    Err(Reject::Conflict(format!("job {name} {why}")))
}

fn trigger(apply: &mut Apply<'_>, job: &mut Job, spec: &JobSpec) -> Result<Result<u64, Reject>, Fault> {
    runs::supersede(apply, &job.name, job.version)?;
    if !spec.overlap
        && let Some(run) = rows::job::runs::live(&apply.rows, &job.name)?.first()
    {
        return Ok(Err(super::not_ended(run.run, &job.name)));
    }
    let too_many = Reject::Conflict(format!("{JOB_RUNS_KEPT} runs of job {} have not ended", job.name));
    Ok(runs::begin(apply, job, spec, 0)?.ok_or(too_many))
}
