//! `cairn job restart`, `rebalance`, `trigger`, `pause`, `resume`, `promote`, `revert` and `scale`.

use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{JobSpec, RevertJob, Task};
use cairn_model::rules::format;
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::service::hook_command;
use cairn_model::rules::service::release::{Target, revert_target};
use cairn_model::rules::service::rollout::is_open;
use serde_json::json;

use super::rollout::Goal;
use super::{await_run, find, moments, newest, rollout, run};
use crate::{Connection, Failure, output};

/// Gives a job a verb, and waits for what follows from it.
pub(super) async fn control(connection: &Connection, name: &str, verb: Verb) -> Result<i32, Failure> {
    let client = connection.client()?;
    find(&client, name).await?;
    let after = rollout::newest_event(&client, name).await?;
    let done = client.control_job(name, verb).await?;
    let (job, reply) = find(&client, name).await?;
    let spec = newest(&reply);
    let is_updating = spec.service.is_some() && job.good_version != done.version;
    let goal = match verb {
        Verb::Trigger => return Ok(await_run(&client, name, done.run).await?.print(connection.output)),
        Verb::Restart => Some(Goal::Restart),
        Verb::Rebalance => Some(Goal::Rebalance),
        Verb::Promote => Some(Goal::Update),
        Verb::Resume => is_updating.then_some(Goal::Update),
        Verb::Pause | Verb::Unspecified => None,
    };
    if let Some(goal) = goal {
        return rollout::wait(connection, &client, name, (done.version, goal), after).await;
    }
    let next = moments(&spec, &job);
    let state = if job.paused { "paused" } else { "resumed" };
    let then = next.first().map(|time| format!("; it runs at {time}")).unwrap_or_default();
    let document = json!({ "name": name, "paused": job.paused, "next": next });
    output::told(connection.output, &document, &[name, state], format_args!("job {name} is {state}{then}"));
    Ok(0)
}

/// Returns a job to an earlier version.
pub(super) async fn revert(
    connection: &Connection,
    name: &str,
    version: Option<u64>,
    migrates: bool,
) -> Result<i32, Failure> {
    let client = connection.client()?;
    let (job, reply) = find(&client, name).await?;
    let current = newest(&reply);
    let wanted = version.unwrap_or(if current.service.is_some() { 0 } else { job.version - 1 });
    if wanted == 0 && current.service.is_none() {
        return Err(Failure::Refused(format!(
            "version 0 of job {name} is not in its history; see: cairn job history {name}"
        )));
    }
    let Target { version: wanted, spec, .. } =
        revert_target(&job, &reply.versions, wanted).map_err(Failure::Refused)?;
    let is_service = current.service.is_some() && spec.service.is_some();
    let is_in_apply = is_service && !client.is_before(format::RELEASES).await?;
    if wanted != job.version {
        tell!("putting version {wanted} of job {name} again");
        tell_consequences(&current, &spec, !is_in_apply || migrates);
    } else if version.is_none() {
        let text = format!("job {name} has gone back already; for another version use --version");
        // After a later change the operator may mean the release that has failed, or the one before this one.
        if job.gone_back_from == 0 && !is_open(&job) {
            return Err(Failure::Refused(format!("{text}; see: cairn job history {name}")));
        }
        tell!("{text}");
    }
    // The workers of an update under way still have the good version.
    if wanted != job.good_version && wanted != job.version {
        crate::package::check_stored(&client, &spec).await?;
    }
    if !is_in_apply {
        return run(connection, spec, Some(job.version), &Vec::new()).await;
    }
    let after = rollout::newest_event(&client, name).await?;
    let revert = RevertJob { name: name.into(), version: version.unwrap_or(0), migrates, replaces: Some(job.version) };
    let done = client.revert_job(revert).await?;
    rollout::wait(connection, &client, name, (done.version, Goal::of_put(done.changed, job.stopped)), after).await
}

/// Says what a revert does to a service's count, and with its migration.
fn tell_consequences(current: &JobSpec, spec: &JobSpec, migrates: bool) {
    let Some((present, then)) = current.service.as_ref().zip(spec.service.as_ref()) else { return };
    if then.count < present.count {
        tell!("warning: the count goes from {} down to {}", present.count, then.count);
    }
    if !migrates && !hook_command(spec).is_empty() {
        tell!("its update.before does not run; to run it, add --migrate");
    }
}

/// Puts the newest version with another count.
pub(super) async fn scale(connection: &Connection, name: &str, count: u32) -> Result<i32, Failure> {
    let (job, reply) = find(&connection.client()?, name).await?;
    let mut spec = newest(&reply);
    let Some(service) = spec.service.as_mut() else {
        return Err(Failure::Refused(format!("job {name} is not a service: it has no instances")));
    };
    if service.on_all_workers {
        return Err(Failure::Refused(format!("job {name} has count = \"all\"; change its features, or stop it")));
    }
    let is_surplus = |task: &Task| is_fit(task) && task.instance.as_ref().is_some_and(|it| it.place >= count);
    if service.count == count && job.good_version != job.version && reply.instances.iter().any(is_surplus) {
        tell!("the update of job {name} has count {count} already; the surplus instances stay until it has succeeded");
    }
    service.count = count;
    run(connection, spec, Some(job.version), &Vec::new()).await
}
