//! The changes of a job that need no file.

use std::time::Duration;

use cairn_jobs::change::{reverted, scaled};
use cairn_jobs::progress::Progress;
use cairn_jobs::rollout::{Goal, is_suspending};
use cairn_jobs::status::{Health, health, newest};
use cairn_jobs::{note, warning};
use cairn_model::limits::SERVICE_LASTS;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{JobSpec, RevertJob, Task};
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::service::hook_command;
use cairn_model::rules::service::release::Target;
use cairn_model::rules::task::{self, current, disconnect};
use cairn_model::rules::{format, namespace};
use cairn_sdk::client::Client;

use super::put::{Put, upload_checked};
use super::{Outcome, POLL_INTERVAL, check, find, rollout, run};
use crate::Failure;
use crate::deploy::Tracking;
use crate::worker::title;

/// Gives a job a verb, and waits for what follows from it. `None` if nothing does, as after a pause.
pub async fn control(
    client: &Client,
    progress: &dyn Progress,
    name: &str,
    verb: Verb,
) -> Result<Option<Outcome>, Failure> {
    find(client, name).await?;
    let after = rollout::newest_event(client, name).await?;
    let done = client.control_job(name, verb).await?;
    if verb == Verb::Trigger {
        return run::await_run(client, progress, name, done.run).await.map(Some);
    }
    let (job, reply) = find(client, name).await?;
    let is_updating = newest(&reply).service.is_some() && job.good_version != done.version;
    match Goal::of_verb(verb, is_updating) {
        Some(goal) => rollout::follow(client, progress, name, (done.version, goal), after).await.map(Some),
        None => Ok(None),
    }
}

/// Replaces all instances of a service, and waits for that.
pub(crate) async fn restart(client: &Client, progress: &dyn Progress, name: &str) -> Result<Outcome, Failure> {
    let after = rollout::newest_event(client, name).await?;
    let done = client.control_job(name, Verb::Restart).await?;
    rollout::follow(client, progress, name, (done.version, Goal::Restart), after).await
}

/// Starts the newest version of a job or a VM.
pub async fn start(client: &Client, progress: &dyn Progress, name: &str) -> Result<Outcome, Failure> {
    await_suspend(client, progress, name).await?;
    let (job, reply) = find(client, name).await?;
    put_again(client, progress, Put { spec: newest(&reply), replaces: Some(job.version), ..Put::default() }).await
}

/// Waits for the end of a suspend that is under way. It would undo a start.
async fn await_suspend(client: &Client, progress: &dyn Progress, vm: &str) -> Result<(), Failure> {
    let mut is_told = false;
    while is_suspending(&client.get_job(vm).await?) {
        if !std::mem::replace(&mut is_told, true) {
            note!(progress, "{vm} is being suspended, and starts after that; see: cairn vm status {vm}");
        }
        client.pause(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Puts the newest version with another count.
pub async fn scale(client: &Client, progress: &dyn Progress, name: &str, count: u32) -> Result<Outcome, Failure> {
    let (job, reply) = find(client, name).await?;
    let spec = scaled(&reply, count).map_err(Failure::Refused)?;
    let is_surplus = |task: &Task| is_fit(task) && task.instance.as_ref().is_some_and(|it| it.place >= count);
    if spec == newest(&reply) && job.good_version != job.version && reply.instances.iter().any(is_surplus) {
        note!(
            progress,
            "the update of job {name} has count {count} already; the surplus instances stay until it has succeeded"
        );
    }
    put_again(client, progress, Put { spec, replaces: Some(job.version), ..Put::default() }).await
}

/// Deploys a specification that was read from the cluster, whose name may be of another namespace than the client's.
async fn put_again(client: &Client, progress: &dyn Progress, put: Put<'_>) -> Result<Outcome, Failure> {
    let client = client.in_namespace(namespace::of(&put.spec.name));
    upload_checked(&client, progress, &put.spec, &[]).await?;
    put.deploy(&client, progress).await
}

/// The arguments of a revert.
#[derive(Clone, Copy, Default)]
pub struct Revert<'a> {
    /// The name of the job.
    pub job: &'a str,
    /// This version with its count; `None`: the previous release.
    pub version: Option<u64>,
    /// Runs that release's `update.before` first.
    pub migrates: bool,
    /// The deploy that it belongs to.
    pub tracking: Tracking<'a>,
}

impl Revert<'_> {
    /// Returns the job to an earlier version, and waits for that.
    pub async fn run(self, client: &Client, progress: &dyn Progress) -> Result<Outcome, Failure> {
        let Self { job: name, version, migrates, tracking } = self;
        let (job, reply) = find(client, name).await?;
        let current = newest(&reply);
        let Target { version: wanted, spec, .. } = reverted(&job, &reply, version).map_err(Failure::Refused)?;
        let is_service = current.service.is_some() && spec.service.is_some();
        let is_in_apply = is_service && !client.is_before(format::RELEASES).await?;
        if wanted != job.version {
            note!(progress, "reverting job {name} to version {wanted}");
            report_consequences(progress, &current, &spec, !is_in_apply || migrates);
        } else if version.is_none() {
            note!(progress, "job {name} was rolled back already; for another version use --version");
        }
        // The workers of an update under way still have the good version.
        if wanted != job.good_version && wanted != job.version {
            check::check_stored(client, &spec).await?;
        }
        let replaces = Some(job.version);
        if !is_in_apply {
            return put_again(client, progress, Put { spec, replaces, tracking, ..Put::default() }).await;
        }
        let after = rollout::newest_event(client, name).await?;
        let deploy = tracking.id().into();
        let revert = RevertJob { name: name.into(), version: version.unwrap_or(0), migrates, replaces, deploy };
        let done = client.revert_job(revert).await?;
        let goal = Goal::of_put(done.changed, job.stopped);
        tracking.record(client, progress, cairn_jobs::deploy::change(&job.name, &reply, done, Some(goal))).await;
        rollout::follow(client, progress, name, (done.version, goal), after).await
    }
}

/// Says what a revert does to a service's count, and with its migration.
fn report_consequences(progress: &dyn Progress, current: &JobSpec, spec: &JobSpec, migrates: bool) {
    let Some((present, then)) = current.service.as_ref().zip(spec.service.as_ref()) else { return };
    if then.count < present.count {
        warning!(progress, "the count goes from {} down to {}", present.count, then.count);
    }
    if !migrates && !hook_command(spec).is_empty() {
        note!(progress, "its update.before does not run; to run it, add --migrate");
    }
}

/// Warns about instances of a stopped job that may keep running because their worker is unreachable.
pub async fn report_unreachable(client: &Client, progress: &dyn Progress, name: &str) -> Result<(), Failure> {
    let silent = client.get_job(name).await?.instances.into_iter().filter(|task| health(task) == Health::Unreachable);
    for (task, attempt) in silent.filter_map(|task| Some((task.clone(), current(&task)?.clone()))) {
        let longest = match disconnect(&task) {
            Duration::ZERO => format!("{} hours", SERVICE_LASTS.as_secs() / 3600),
            span => format!("{span:?}"),
        };
        let (name, worker) = (task::name(&task), title(client, attempt.worker).await);
        note!(
            progress,
            "{name} may keep running on the unreachable worker {worker} until it reconnects, for \
             {longest} at most"
        );
    }
    Ok(())
}
