//! `cairn job restart`, `rebalance`, `trigger`, `pause`, `resume`, `promote`, `revert` and `scale`.

use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{GetJobReply, Job, JobSpec, JobVersion, Task};
use cairn_model::rules::publish::is_fit;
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
        Verb::Trigger => return await_run(connection, &client, name, done.run).await,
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

/// Puts an earlier version again.
pub(super) async fn revert(connection: &Connection, name: &str, version: Option<u64>) -> Result<i32, Failure> {
    let (job, reply) = find(&connection.client()?, name).await?;
    let see = format!("see: cairn job history {name}");
    let none = || Failure::Refused(format!("job {name} has no earlier good version; name one with --version; {see}"));
    let wanted = version.or_else(|| previous(&job, &reply)).ok_or_else(none)?;
    if version.is_none() && wanted == job.version {
        tell!("job {name} has gone back by itself already; for an earlier version use --version");
    }
    let is_known = reply.versions.iter().any(|version| version.version == wanted);
    if is_known && wanted != job.version {
        tell!("putting version {wanted} of job {name} again");
    }
    let scaled_to = scaled_to(&job, &newest(&reply)).filter(|_| version.is_none());
    let spec = reply.versions.into_iter().find(|version| version.version == wanted).and_then(|one| one.spec);
    let missing = || Failure::Refused(format!("version {wanted} of job {name} is not in its history; {see}"));
    let mut spec = spec.ok_or_else(missing)?;
    // The workers of an update under way still have the good version.
    if wanted != job.good_version && wanted != job.version {
        crate::package::check_stored(&connection.client()?, &spec).await?;
    }
    if let Some((service, count)) = spec.service.as_mut().filter(|it| !it.on_all_workers).zip(scaled_to) {
        service.count = count;
    }
    run(connection, spec, Some(job.version), &Vec::new()).await
}

/// The count that was set during the update under way. It stays, as in an automatic rollback.
fn scaled_to(job: &Job, spec: &JobSpec) -> Option<u32> {
    let (count, rollout) = (spec.service.as_ref()?.count, job.rollout.as_ref()?);
    (job.good_version != job.version && rollout.count != count).then_some(count)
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

/// The version that `revert` means.
fn previous(job: &Job, reply: &GetJobReply) -> Option<u64> {
    let current = newest(reply);
    if current.service.is_none() {
        return Some(job.version.saturating_sub(1));
    }
    if job.gone_back_from > 0 {
        return Some(job.version);
    }
    if job.good_version != job.version {
        return (job.good_version > 0).then_some(job.good_version);
    }
    // Formats before 7 mark no version as good. There, all count that were not rolled back.
    let is_marked = reply.versions.iter().any(|version| version.was_good);
    let was_rolled_back =
        |number: u64| reply.versions.iter().any(|next| next.version == number + 1 && !next.why.is_empty());
    let was_good = |version: &&JobVersion| if is_marked { version.was_good } else { !was_rolled_back(version.version) };
    reply.versions.iter().rev().filter(was_good).find(|it| it.spec.as_ref() != Some(&current)).map(|it| it.version)
}
