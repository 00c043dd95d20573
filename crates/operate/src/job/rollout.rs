//! Waits for a service's update or restart, and reports its events on the way.

use std::collections::BTreeMap;

use cairn_jobs::note;
use cairn_jobs::progress::{Progress, one_line};
use cairn_jobs::rollout::{Goal, is_newest, last_attempt, outcome};
use cairn_jobs::status::{Health, health, label, newest, trouble};
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{ListEvents, Task, TaskPhase};
use cairn_model::rules::service::wanted;
use cairn_model::rules::task::{self, current, is_ended};
use cairn_sdk::client::Client;

use super::{Outcome, POLL_INTERVAL, find};
use crate::Failure;
use crate::worker::title;

/// The number of a job's newest event.
pub(crate) async fn newest_event(client: &Client, job: &str) -> Result<u64, Failure> {
    let known = client.list_events(ListEvents { job: job.into(), limit: 1, ..ListEvents::default() }).await?;
    Ok(known.last().map_or(0, |event| event.number))
}

/// Waits until a version of a service has reached its goal or failed, and reports the events after `after`.
pub(crate) async fn follow(
    client: &Client,
    progress: &dyn Progress,
    name: &str,
    (version, goal): (u64, Goal),
    mut after: u64,
) -> Result<Outcome, Failure> {
    let (mut told, mut looks) = (BTreeMap::new(), 0_u32);
    // Ignore the failures of attempts that predate this command.
    let instances = if goal == Goal::Update { Vec::new() } else { find(client, name).await?.1.instances };
    let before = last_attempt(&instances);
    loop {
        let (job, reply) = find(client, name).await?;
        let events = client.list_events(ListEvents { after, job: name.into(), ..ListEvents::default() }).await?;
        after = events.last().map_or(after, |event| event.number);
        // The jobs of a project or a folder report at the same time.
        let has_project = newest(&reply).steps.iter().flat_map(|step| &step.options).any(|it| !it.project.is_empty());
        let prefix = if has_project || !newest(&reply).folder.is_empty() { format!("{name}: ") } else { String::new() };
        events.iter().for_each(|event| note!(progress, "{prefix}{}: {}", label(&event.kind), one_line(&event.text)));
        if let Some(outcome) = outcome(&job, &reply, (version, goal), before) {
            if outcome.result.is_success() {
                crate::route::confirm(client, progress, name, reply, &prefix).await;
            }
            return Ok(Outcome::Rollout { job: name.into(), version, changed: goal == Goal::Update, outcome });
        }
        // Count polls, so that only long waits are reported.
        looks += 1;
        let is_on_all_workers = newest(&reply).service.is_some_and(|service| service.on_all_workers);
        if looks == 10 && is_on_all_workers && wanted(&job, &newest(&reply)) == 0 {
            note!(progress, "{name} waits: no worker that is online has its features and is large enough");
        }
        let is_earlier = |hook: &&Task| !is_ended(hook) && job.rollout.as_ref().is_some_and(|it| it.hook != hook.id);
        if let Some(hook) = reply.hook.as_ref().filter(|_| looks == 10).filter(is_earlier) {
            note!(
                progress,
                "{0} of an earlier version still runs, and comes first; to end it: cairn task stop {0}",
                task::name(hook)
            );
        }
        if looks.is_multiple_of(10) {
            let error = job.rollout.as_ref().map(|it| &it.deployment_error).filter(|error| !error.is_empty());
            if let Some(error) = error.filter(|error| told.insert(0, (*error).clone()).as_ref() != Some(error)) {
                note!(progress, "{error}; this is tried again");
            }
            for task in reply.instances.iter().filter(|task| is_newest(task, &reply)) {
                let text = match (health(task), current(task)) {
                    (Health::Unreachable, Some(attempt)) => {
                        format!("is on worker {}, which does not answer", title(client, attempt.worker).await)
                    }
                    (Health::Unhealthy, _) if !trouble(task).is_empty() => {
                        format!("is not healthy yet: {}", trouble(task))
                    }
                    _ => continue,
                };
                if told.insert(task.id, text.clone()).as_ref() != Some(&text) {
                    note!(progress, "{} {text}", task::name(task));
                }
            }
            let tasks = reply.hook.iter().chain(&reply.preparations).chain(&reply.instances);
            for (id, name, text) in tasks.clone().filter_map(|it| Some((it.id, task::name(it), task::progress(it)?))) {
                if told.insert(id, text.into()).as_deref() != Some(text) {
                    note!(progress, "{name}: {text}");
                }
            }
            for waiting in tasks.filter(|task| task.phase() == TaskPhase::Pending).take(10) {
                let why = client.get_task(By::Id(waiting.id)).await?.waiting_for;
                if !why.is_empty() && told.insert(waiting.id, why.clone()).as_ref() != Some(&why) {
                    note!(progress, "{0} waits: {why}; see: cairn task why {0}", task::name(waiting));
                }
            }
        }
        client.pause(POLL_INTERVAL).await;
    }
}
