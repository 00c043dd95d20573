//! `cairn job restart`, `rebalance`, `trigger`, `pause`, `resume`, `promote` and `stop`.

use cairn_jobs::status::newest;
use cairn_model::proto::v1::Job;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::rules::service::volume_names;
use cairn_operate::job::{find, moments, verbs};
use serde::Serialize;

use super::change;
use crate::progress::Stderr;
use crate::{Connection, Failure, output};

#[derive(Serialize)]
struct ScheduleView<'a> {
    name: &'a str,
    paused: bool,
    next: &'a [String],
}

/// Gives a job a verb, and waits for what follows from it.
pub(super) async fn control(connection: &Connection, name: &str, verb: Verb) -> Result<i32, Failure> {
    let client = connection.client()?;
    if let Some(outcome) = verbs::control(&client, &Stderr, name, verb).await? {
        return Ok(change::print(connection.output, &outcome));
    }
    let (job, reply) = find(&client, name).await?;
    let next = moments(&newest(&reply), &job);
    let state = if job.paused { "paused" } else { "resumed" };
    let then = next.first().map(|time| format!("; it runs at {time}")).unwrap_or_default();
    let document = ScheduleView { name, paused: job.paused, next: &next };
    output::told(connection.output, &document, &[name, state], format_args!("job {name} is {state}{then}"));
    Ok(0)
}

#[derive(Serialize)]
struct Stopped<'a> {
    name: &'a str,
    stopping: u64,
    removed: bool,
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
    verbs::report_unreachable(&client, &Stderr, job).await?;
    let document = Stopped { name: job, stopping: reply.stopping, removed: remove };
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
