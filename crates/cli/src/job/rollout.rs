//! Waits for a service's update or restart, and reports its events on the way.

use std::collections::BTreeMap;

use cairn_model::limits::UPDATE_FAILURES;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{GetJobReply, Job, ListEvents, Task, TaskPhase};
use cairn_model::rules::service::{awaits_promotion, is_alike, wanted};
use cairn_model::rules::task::{current, is_ended, progress};
use cairn_sdk::client::Client;
use serde_json::json;

use super::service::{health, trouble};
use super::{LOOK, Report, find, newest};
use crate::vm::orders::is_suspending;
use crate::{Connection, Failure, task};

/// What a command waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// A version that the command has put, or whose update it has continued.
    Update,
    /// A version that was in force before.
    Unchanged,
    /// A stopped job that it has started.
    Start,
    Restart,
    Rebalance,
}

impl Goal {
    pub(super) fn of_put(has_changed: bool, was_stopped: bool) -> Self {
        match (has_changed, was_stopped) {
            (true, _) => Self::Update,
            (false, true) => Self::Start,
            (false, false) => Self::Unchanged,
        }
    }
}

/// How the wait has ended.
struct Outcome {
    result: &'static str,
    why: String,
    is_success: bool,
}

/// The number of a job's newest event.
pub(super) async fn newest_event(client: &Client, job: &str) -> Result<u64, Failure> {
    let known = client.list_events(ListEvents { job: job.into(), limit: 1, ..ListEvents::default() }).await?;
    Ok(known.last().map_or(0, |event| event.number))
}

/// Waits until a version of a service is healthy, prints the events after `after`, and returns the exit status.
pub(super) async fn wait(
    connection: &Connection,
    client: &Client,
    name: &str,
    target: (u64, Goal),
    after: u64,
) -> Result<i32, Failure> {
    Ok(follow(client, name, target, after).await?.print(connection.output))
}

/// Like [`wait`], but does not print the result.
pub(super) async fn follow(
    client: &Client,
    name: &str,
    (version, goal): (u64, Goal),
    mut after: u64,
) -> Result<Report, Failure> {
    let (mut told, mut looks) = (BTreeMap::new(), 0_u32);
    // Ignore the failures of attempts that predate this command.
    let instances = if goal == Goal::Update { Vec::new() } else { find(client, name).await?.1.instances };
    let before = instances.iter().flat_map(|task| &task.attempts).map(|attempt| attempt.token).max().unwrap_or(0);
    loop {
        let (job, reply) = find(client, name).await?;
        let events = client.list_events(ListEvents { after, job: name.into(), ..ListEvents::default() }).await?;
        after = events.last().map_or(after, |event| event.number);
        // The jobs of a project report at the same time.
        let has_project = newest(&reply).steps.iter().flat_map(|step| &step.options).any(|it| !it.project.is_empty());
        let prefix = if has_project { format!("{name}: ") } else { String::new() };
        events.iter().for_each(|event| tell!("{prefix}{}: {}", event.kind, event.text));
        if let Some(Outcome { result, why, is_success }) = outcome(&job, &reply, (version, goal), before) {
            let changed = goal == Goal::Update;
            let document =
                json!({ "name": name, "version": version, "changed": changed, "result": result, "why": why });
            let why = if why.is_empty() { String::new() } else { format!(": {why}") };
            let words = format!("version {version} of job {name} {result}{why}");
            return Ok(Report {
                document,
                row: vec![name.into(), version.to_string(), result.into()],
                words,
                is_success,
            });
        }
        // Count polls, so that only long waits are reported.
        looks += 1;
        let is_on_all_workers = newest(&reply).service.is_some_and(|service| service.on_all_workers);
        if looks == 10 && is_on_all_workers && wanted(&job, &newest(&reply)) == 0 {
            tell!("{name} waits: no worker that is online has its features and is large enough");
        }
        let is_earlier = |hook: &&Task| !is_ended(hook) && job.rollout.as_ref().is_some_and(|it| it.hook != hook.id);
        if let Some(hook) = reply.hook.as_ref().filter(|_| looks == 10).filter(is_earlier) {
            tell!(
                "{0} of an earlier version still runs, and comes first; to end it: cairn task stop {0}",
                task::name(hook)
            );
        }
        if looks.is_multiple_of(10) {
            let error = job.rollout.as_ref().map(|it| &it.deployment_error).filter(|error| !error.is_empty());
            if let Some(error) = error.filter(|error| told.insert(0, (*error).clone()).as_ref() != Some(error)) {
                tell!("{error}; this is tried again");
            }
            for task in reply.instances.iter().filter(|task| is_newest(task, &reply)) {
                let text = match (health(task), current(task)) {
                    ("silent", Some(attempt)) => format!("is on worker {}, which does not answer", attempt.worker),
                    ("unhealthy", _) if !trouble(task).is_empty() => format!("is not healthy yet: {}", trouble(task)),
                    _ => continue,
                };
                if told.insert(task.id, text.clone()).as_ref() != Some(&text) {
                    tell!("{} {text}", task::name(task));
                }
            }
            let tasks = reply.hook.iter().chain(&reply.preparations).chain(&reply.instances);
            for (id, name, text) in tasks.clone().filter_map(|it| Some((it.id, task::name(it), progress(it)?))) {
                if told.insert(id, text.into()).as_deref() != Some(text) {
                    tell!("{name}: {text}");
                }
            }
            for waiting in tasks.filter(|task| task.phase() == TaskPhase::Pending).take(10) {
                let why = client.get_task(By::Id(waiting.id)).await?.waiting_for;
                if !why.is_empty() && told.insert(waiting.id, why.clone()).as_ref() != Some(&why) {
                    tell!("{0} waits: {why}; see: cairn task why {0}", task::name(waiting));
                }
            }
        }
        client.pause(LOOK).await;
    }
}

/// Whether a task runs what the newest version runs.
pub(super) fn is_newest(task: &Task, reply: &GetJobReply) -> bool {
    let spec_of = |number| reply.versions.iter().find(|it| it.version == number)?.spec.as_ref();
    let own = task.instance.as_ref().and_then(|instance| spec_of(instance.version));
    own.zip(reply.versions.last().and_then(|it| it.spec.as_ref())).is_some_and(|(own, newest)| is_alike(own, newest))
}

/// Whether all canaries are healthy, and nothing else happens before the version is promoted.
pub(super) fn is_held(job: &Job, reply: &GetJobReply) -> bool {
    let spec = newest(reply);
    let canaries = spec.service.as_ref().and_then(|it| it.update.as_ref()).map_or(0, |update| update.canary);
    let serving = reply.instances.iter().filter(|task| health(task) == "healthy");
    // A canary has proved itself when its predecessor is retired.
    let is_alone = |task: &&Task| {
        let is_other = |other: &&Task| other.id != task.id && task::name(other) == task::name(task);
        !reply.instances.iter().filter(is_other).any(|other| health(other) == "healthy")
    };
    let proven = serving.filter(|task| is_newest(task, reply)).filter(is_alone).count() as u32;
    awaits_promotion(job, &spec) && job.good_version != job.version && proven >= canaries.min(wanted(job, &spec)).max(1)
}

fn outcome(job: &Job, reply: &GetJobReply, (version, goal): (u64, Goal), before: u64) -> Option<Outcome> {
    let failure = |result, why: &str| Some(Outcome { result, why: why.into(), is_success: false });
    let success = |result, why: String| Some(Outcome { result, why, is_success: true });
    let (name, spec) = (&job.name, newest(reply));
    if job.version != version {
        let why = reply.versions.last().and_then(|now| now.why.split_once(": ")).map_or("", |(_, why)| why);
        return match job.gone_back_from == version {
            true => failure("went back", why),
            false => failure("was replaced", &format!("version {} is in force", job.version)),
        };
    }
    if job.stopped {
        return failure("was stopped", "");
    }
    if is_suspending(reply) {
        return None;
    }
    let live = || reply.instances.iter().filter(|task| !is_ended(task));
    if spec.service.as_ref().is_some_and(|service| service.count == 0 && !service.on_all_workers) {
        return live()
            .all(|task| health(task) == "silent")
            .then_some(())
            .and(success("has no instances", String::new()));
    }
    let is_new = |task: &&Task| goal != Goal::Restart || task.id > job.restart_up_to;
    let healthy = live().filter(|task| health(task) == "healthy").filter(is_new).count() as u32;
    let has_old = live().any(|task| !is_new(&task) && health(task) == "healthy");
    let is_complete = healthy >= wanted(job, &spec).max(1) && !has_old;
    let is_complete = is_complete && (goal != Goal::Rebalance || job.rebalance_up_to == 0);
    if job.good_version == version && (is_complete || goal == Goal::Update && healthy > 0 && job.asked_ms == 0) {
        return match goal {
            Goal::Update | Goal::Start => success("is healthy", String::new()),
            Goal::Unchanged => success("is healthy, and was in force already", String::new()),
            Goal::Restart => success("is restarted", String::new()),
            Goal::Rebalance => success("is rebalanced", String::new()),
        };
    }
    if job.paused
        && (job.good_version != version || job.asked_ms > 0 || matches!(goal, Goal::Restart | Goal::Rebalance))
    {
        return failure("is paused", &format!("cairn job resume {name}"));
    }
    if is_held(job, reply) {
        return success("waits for promotion", format!("cairn job promote {name}, or: cairn job revert {name}"));
    }
    if let Some(status) = job.status.as_ref().filter(|status| !status.halted.is_empty()) {
        let result =
            if job.good_version == version && healthy > 0 { "is not healthy in all places" } else { "has halted" };
        return failure(result, &format!("{}. It goes on when it can; see: cairn job status {name}", status.halted));
    }
    // With a good version that runs something else, the cluster ends a failing update by itself.
    let good = reply.versions.iter().find(|it| it.version == job.good_version).and_then(|it| it.spec.as_ref());
    if good.is_some_and(|good| good.service.is_some() && !is_alike(good, &spec)) {
        return None;
    }
    if let Some(error) = job.rollout.as_ref().map(|rollout| &rollout.hook_error).filter(|error| !error.is_empty()) {
        return failure("does not get healthy", &format!("{error}; see: cairn job logs {name}"));
    }
    if let Some(rollout) = job.rollout.as_ref().filter(|rollout| rollout.is_deployment_refused) {
        return failure("is no deployment", &rollout.deployment_error);
    }
    if let Some(status) = job.status.as_ref().filter(|it| goal == Goal::Restart && !it.blocked.is_empty()) {
        return failure("is not restarted yet", &status.blocked);
    }
    if let Some(status) = job.status.as_ref().filter(|it| goal == Goal::Rebalance && !it.blocked.is_empty()) {
        return failure("is not rebalanced yet", &status.blocked);
    }
    let failing = live().find(|task| is_newest(task, reply) && fails(task, before))?;
    let text = format!("{} keeps failing, and is still being retried: {}", task::name(failing), trouble(failing));
    failure("does not get healthy", &text)
}

/// Whether a task's attempts after the token `after` have failed often enough to need an operator's attention.
fn fails(task: &Task, after: u64) -> bool {
    let by_itself =
        |reason| matches!(reason, Reason::Exited | Reason::TimedOut | Reason::NotStarted | Reason::Unhealthy);
    let exits = task.attempts.iter().filter(|one| one.token > after).filter_map(|attempt| attempt.exit.as_ref());
    health(task) != "healthy" && exits.filter(|exit| by_itself(exit.reason())).count() as u32 >= UPDATE_FAILURES
}
