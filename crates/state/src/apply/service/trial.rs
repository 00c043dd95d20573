//! The trial of a version's actors: which actor nodes an instance has, and what they have answered to the leader.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::{EXIT_MESSAGE_BYTES_MAX, INSTANCE_ACTOR_NODES_MAX};
use cairn_model::proto::v1::{ActorTrial, NamespacePermission, PutActorNode, ReportTrial, ReportTrialReply, Rollout};
use cairn_model::rules::auth::Principal;
use cairn_model::rules::service::is_alike;
use cairn_model::rules::task::{cut, is_ended};

use super::reports::running;
use super::write;
use crate::apply::{Apply, event, kv, save};
use crate::error::ApplyError;
use crate::rows::{self, actor, damage, job, namespace};
use crate::wording::EventDetail;

/// Lists an actor node in the instance that runs it. That is the task of the caller's token, or else the one that it names.
pub(crate) fn note_node(apply: &mut Apply<'_>, node: &str, put: &PutActorNode, user: &str) -> Result<(), ApplyError> {
    let own = if let Some(Principal::Attempt { task, .. }) = Principal::of(user) { Some(task) } else { None };
    let Some(mut task) = rows::task::find(&apply.rows, TaskId(own.unwrap_or(put.task)))? else { return Ok(()) };
    if is_ended(&task) {
        return Ok(());
    }
    let Some(job) = job::find(&apply.rows, &task.job)? else { return Ok(()) };
    let Some(instance) = &mut task.instance else { return Ok(()) };
    if instance.actor_nodes.iter().any(|name| name == node) || damage::of_job(&apply.head, &apply.rows, &job)?.is_some()
    {
        return Ok(());
    }
    // The node's answer can fail the job's update.
    let may_deploy = apply.auth.rights(user)?.in_namespace(Some(namespace::of(&job.name)), NamespacePermission::Deploy);
    if own.is_none() && may_deploy.is_err() {
        if !put.is_update && instance.version > job.good_version {
            event::note_job(apply, &job.name, EventDetail::ActorsUntried { version: instance.version, node })?;
        }
        return Ok(());
    }
    // The nodes of earlier attempts may have had other names.
    for name in std::mem::take(&mut instance.actor_nodes) {
        if actor::find_node(&kv::current(apply), &name)?.is_some() {
            instance.actor_nodes.push(name);
        }
    }
    instance.actor_nodes.push(node.into());
    instance.actor_nodes.truncate(INSTANCE_ACTOR_NODES_MAX);
    Ok(write(apply, &task)?)
}

/// Stores a trial's result, unless its attempt has ended, or its job has gone on to another version.
pub(crate) fn report(apply: &mut Apply<'_>, report: &ReportTrial) -> Result<ReportTrialReply, Fault> {
    let reply = ReportTrialReply {};
    let Some(task) = running(apply, report.task, report.token)? else { return Ok(reply) };
    let Some((instance, mut job)) = task.instance.as_ref().zip(job::find(&apply.rows, &task.job)?) else {
        return Ok(reply);
    };
    let tried = job::version(&apply.rows, &job.name, instance.version)?;
    let newest = job::version(&apply.rows, &job.name, job.version)?;
    let is_newest = tried.zip(newest).is_some_and(|(tried, newest)| is_alike(&tried, &newest));
    let result = report.result.clone().unwrap_or_default();
    let is_news = |rollout: &Rollout| {
        rollout.awaits_trial_of(report.token) || rollout.trial_failure().is_some() && result.failures.is_empty()
    };
    let Some(rollout) = job.rollout.as_mut().filter(|it| is_newest && is_news(it)) else { return Ok(reply) };
    let listed = |items: &[String], separator| cut(&items.join(separator), EXIT_MESSAGE_BYTES_MAX).to_owned();
    let failure = listed(&result.failures, "; ");
    rollout.trial = Some(ActorTrial { attempt: report.token, failure: failure.clone() });
    job.changes += 1;
    save::job(apply, &job)?;

    let version = job.version;
    if !result.proven.is_empty() {
        event::note_job(
            apply,
            &job.name,
            EventDetail::ActorsProven { version, actors: &listed(&result.proven, ", ") },
        )?;
    }
    if !result.unproven.is_empty() {
        let reason = &listed(&result.unproven, "; ");
        event::note_job(apply, &job.name, EventDetail::ActorsUnproven { version, reason })?;
    }
    if !failure.is_empty() {
        event::note_job(apply, &job.name, EventDetail::ActorsFailed { version, reason: &failure })?;
    }
    Ok(reply)
}

/// Forgets the last trial, which says nothing about the new files.
pub(super) fn on_template_changed(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    let Some(mut job) = job::find(&apply.rows, job)? else { return Ok(()) };
    if let Some(rollout) = job.rollout.as_mut().filter(|rollout| rollout.trial.is_some()) {
        forget(apply, rollout);
        job.changes += 1;
        save::job(apply, &job)?;
    }
    Ok(())
}

/// Has the leader try the next instance. That gets a new deadline, because a canary may have passed long ago.
pub(crate) fn forget(apply: &Apply<'_>, rollout: &mut Rollout) {
    if rollout.trial.take().is_some() {
        rollout.progress_ms = apply.head.cluster_time_ms;
    }
}

/// Has the leader repeat a trial that has failed.
pub(super) fn retry(rollout: &mut Rollout) {
    rollout.trial.take_if(|trial| !trial.failure.is_empty());
}
