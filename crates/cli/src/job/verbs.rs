//! `cairn job restart`, `rebalance`, `trigger`, `pause`, `resume`, `promote`, `revert`, `scale` and `stop`.

use cairn_jobs::change::{reverted, scaled};
use cairn_jobs::rollout::Goal;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{Job, JobSpec, RevertJob, Task};
use cairn_model::rules::format;
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::service::release::Target;
use cairn_model::rules::service::{hook_command, volume_names};
use serde_json::json;

use super::{Tracking, await_run, find, moments, newest, rollout, run, run_tracked, service};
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
    if verb == Verb::Trigger {
        return Ok(await_run(&client, name, done.run).await?.print(connection.output));
    }
    if let Some(goal) = Goal::of_verb(verb, is_updating) {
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
    let Target { version: wanted, spec, .. } = reverted(&job, &reply, version).map_err(Failure::Refused)?;
    let is_service = current.service.is_some() && spec.service.is_some();
    let is_in_apply = is_service && !client.is_before(format::RELEASES).await?;
    if wanted != job.version {
        tell!("reverting job {name} to version {wanted}");
        tell_consequences(&current, &spec, !is_in_apply || migrates);
    } else if version.is_none() {
        tell!("job {name} was rolled back already; for another version use --version");
    }
    // The workers of an update under way still have the good version.
    if wanted != job.good_version && wanted != job.version {
        crate::package::check_stored(&client, &spec).await?;
    }
    let tracking = Tracking::Own("");
    if !is_in_apply {
        return run_tracked(connection, spec, Some(job.version), &Vec::new(), tracking).await;
    }
    let after = rollout::newest_event(&client, name).await?;
    let revert = RevertJob {
        name: name.into(),
        version: version.unwrap_or(0),
        migrates,
        replaces: Some(job.version),
        deploy: String::new(),
    };
    let done = client.revert_job(revert).await?;
    let goal = Goal::of_put(done.changed, job.stopped);
    tracking.record(&client, cairn_jobs::deploy::change(&job.name, &reply, done, Some(goal))).await;
    rollout::wait(connection, &client, name, (done.version, goal), after).await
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
    let spec = scaled(&reply, count).map_err(Failure::Refused)?;
    let is_surplus = |task: &Task| is_fit(task) && task.instance.as_ref().is_some_and(|it| it.place >= count);
    if spec == newest(&reply) && job.good_version != job.version && reply.instances.iter().any(is_surplus) {
        tell!("the update of job {name} has count {count} already; the surplus instances stay until it has succeeded");
    }

    run(connection, spec, Some(job.version), &Vec::new()).await
}

/// Stops a job, and with `remove` deletes it.
pub(super) async fn stop(connection: &Connection, job: &str, remove: bool) -> Result<(), Failure> {
    let client = connection.client()?;
    let before = client.get_job(job).await?;
    let what = if newest(&before).service.is_some() { "instance" } else { "run" };
    let reply = client.stop_job(job, remove).await?;
    if let Some(job) = before.job.as_ref().filter(|job| remove && job.home > 0) {
        tell!("the volume {} on worker {} is deleted with it", job.volume, job.home);
    }
    if remove && !volume_names(&newest(&before)).is_empty() {
        tell!("its volumes stay, and a job of this name finds them again; see: cairn volume list");
    }
    service::tell_silent(&client, job).await?;
    let document = json!({ "name": job, "stopping": reply.stopping, "removed": remove });
    let words = match (reply.stopping, remove) {
        (0, true) => format!("job {job} is removed"),
        (0, false) => format!("job {job} is stopped"),
        (1, _) => format!("job {job} is stopped; 1 {what} is stopping"),
        (many, _) => format!("job {job} is stopped; {many} {what}s are stopping"),
    };
    let words = if remove && reply.stopping > 0 { words + ", and then the job is removed" } else { words };
    let is_unproven = |row: &&Job| row.good_version > 0 && row.good_version != row.version && !remove;
    if let Some(Job { version, good_version, .. }) = before.job.as_ref().filter(is_unproven) {
        tell!(
            "warning: `cairn job start {job}` starts version {version} everywhere, without canaries; \
                         `cairn job revert {job}` starts the last good one, {good_version}"
        );
    }
    let row = [job.to_owned(), reply.stopping.to_string()];
    output::told(connection.output, &document, &row, format_args!("{words}"));
    Ok(())
}
