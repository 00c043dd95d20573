//! What formats 1 to 8 store in place of a code. It repeats the texts that are shown, so that those can change.

use cairn_model::limits::RUN_ERROR_BYTES_MAX;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::rules::format;
use cairn_model::rules::task::cut;

use super::by_format;
use crate::wording::{EventDetail, ExitFacts, OrderFacts, PortFacts, RefusalDetail, TaskTitle, WorkerTitle};

/// The sentence of an event, unless the event is newer than format 8.
pub(crate) fn event(detail: &EventDetail<'_>, format: u32) -> Option<String> {
    let current = by_format(format, "current", "in force");
    let title = |worker: &WorkerTitle| match &worker.name {
        Some(name) => format!("{} ({name})", worker.id),
        None => worker.id.to_string(),
    };
    Some(match detail {
        EventDetail::LeaderElected { leader, term, reason } => {
            format!("member {leader} leads in term {term} ({reason})")
        }
        EventDetail::WorkerReturned { worker } => format!("worker {} has registered again", title(worker)),
        EventDetail::WorkerStopped { worker } => format!("worker {} has shut down", title(worker)),
        EventDetail::WorkerLost { worker, silent_s } => {
            format!("worker {} has not renewed its lease for {silent_s} s", title(worker))
        }
        EventDetail::TaskPreempted { task, worker, by } => format!(
            "{} on worker {} is stopped for {}, whose priority is higher",
            task_title(task),
            title(worker),
            task_title(by)
        ),
        EventDetail::VersionActivated { version } => format!("version {version} is {current}"),
        EventDetail::JobStopped {} => by_format(
            format,
            "nothing runs until the job is started again",
            "nothing begins until the job is put again",
        )
        .into(),
        EventDetail::JobRemoved {} => "the job and its runs are forgotten".into(),
        EventDetail::UpdatesPaused {} => "no update goes on until the job is resumed".into(),
        EventDetail::SchedulePaused {} => "no scheduled run begins until the job is resumed".into(),
        EventDetail::JobResumed {} => "the job goes on".into(),
        EventDetail::JobRunStarted { run } => format!("run {run}"),
        EventDetail::JobRunSucceeded { run } => format!("run {run}"),
        EventDetail::JobRunFailed { run, steps } => run_with_steps(*run, steps),
        EventDetail::JobRunStopped { run, steps } => run_with_steps(*run, steps),
        EventDetail::JobRunSuperseded { run, version } => {
            format!("run {run} of version {version} was still waiting for a worker")
        }
        EventDetail::JobRunSkippedForOverlap { live_run } => {
            format!("run {live_run} has not ended when the next was due")
        }
        EventDetail::JobRunSkippedAtLimit { live_runs } => format!("{live_runs} runs have not ended"),
        EventDetail::StepNotStarted { run, reason } => format!("run {run}: {reason}"),
        EventDetail::RestartRequested {} => "all instances are replaced".into(),
        EventDetail::RebalanceRequested {} => "instances move if another worker ranks better".into(),
        EventDetail::RebalanceFinished {} => "no other instance can move to a better worker".into(),
        EventDetail::VersionPromoted { version } => format!("version {version} replaces all instances"),
        EventDetail::VersionHealthy { version } => {
            format!("version {version} is healthy {}", by_format(format, "on all instances", "in all places"))
        }
        EventDetail::VersionReverted { version, from, to } => {
            format!("version {version} is {current}: {}", reverted(*from, *to))
        }
        EventDetail::VersionRolledBack { version, from, to, reason } => {
            format!("version {version} is {current}: {}", rolled_back(format, *from, *to, reason))
        }
        EventDetail::RolloutHalted { reason } => reason.to_string(),
        EventDetail::RolloutBlocked { reason } => reason.to_string(),
        EventDetail::PreparationStarted { task } => {
            format!("{task} fetches the files of an instance before its predecessor is stopped")
        }
        EventDetail::HookStarted { job, version } => format!("{job}/before runs for version {version}"),
        EventDetail::HookSucceeded { job } => format!("{job}/before has succeeded"),
        EventDetail::HookStopped { job } => format!("{job}/before was stopped"),
        EventDetail::HookFailed { job, exit } => hook_failure(format, job, exit),
        EventDetail::InstanceScheduled { instance, worker } => format!("{instance} on worker {}", title(worker)),
        EventDetail::InstanceStarted { instance, worker, ports } => {
            format!("{instance} on worker {}{}", title(worker), port_list(ports))
        }
        EventDetail::InstanceHealthy { instance, worker } => format!("{instance} on worker {}", title(worker)),
        EventDetail::InstanceUnhealthy { instance, worker, reason } => {
            format!("{instance} on worker {}: {reason}", title(worker))
        }
        EventDetail::InstanceRestarting { instance, reason } => format!("{instance} stays unhealthy: {reason}"),
        EventDetail::InstanceUnreachable { instance, worker } => {
            format!("{instance}: nothing is heard from worker {}, where it may still run", title(worker))
        }
        EventDetail::InstanceReachable { instance, worker } => {
            format!("{instance}: worker {} is back, and it still runs", title(worker))
        }
        EventDetail::InstanceMoving { instance } => format!("{instance} is replaced on a better worker"),
        EventDetail::InstanceRetired { instance } => format!("{instance} has no address any more, and is stopped soon"),
        EventDetail::InstanceKeptForRuns { instance } => {
            format!("{instance} has no address any more, and is stopped when no run needs it")
        }
        EventDetail::InstanceStopped { instance, worker, exit } => {
            format!("{instance} on worker {}: {}", title(worker), exit_text(exit))
        }
        EventDetail::InstanceEnded { instance, worker, exit } => {
            format!("{instance} on worker {}: {}", title(worker), exit_text(exit))
        }
        EventDetail::TemplateFailed { instance, reason } => format!("{instance} keeps its files: {reason}"),
        EventDetail::TemplateChanged { instance } => format!("{instance} is to be replaced"),
        EventDetail::VolumeAdopted { volume, generation, home } => {
            format!("the volume {volume} of generation {generation} on worker {home}")
        }
        EventDetail::VolumeDeleted { volume, instance } => format!("{volume} of {instance}"),
        EventDetail::OrderDone { order } => order_text(order),
        EventDetail::OrderFailed { order, reason } => format!("{}: {reason}", order_text(order)),
        EventDetail::DeploymentRegistered { version, deployment, services } => {
            let text = format!("version {version} is deployment {deployment}, with {services}");
            cut(&text, RUN_ERROR_BYTES_MAX).into()
        }
        EventDetail::DeploymentUnregistered { version, deployment } => {
            format!("version {version} (deployment {deployment}) gets no more calls")
        }
        EventDetail::WorkflowRunFailed { workflow, id, is_last_reported } => {
            run_failure(workflow, id, *is_last_reported)
        }
        #[allow(unreachable_patterns)] // a new code must need no change here
        _ => return None,
    })
}

/// The sentence of a refusal, unless the refusal is newer than format 8.
pub(crate) fn refusal(detail: &RefusalDetail<'_>) -> Option<String> {
    Some(match detail {
        RefusalDetail::JobNotFound { job } => format!("job {job}"),
        RefusalDetail::JobIsStopped { job } => format!("job {job} is stopped; first: cairn job start {job}"),
        RefusalDetail::JobIsPaused { job } => format!("job {job} is paused; first: cairn job resume {job}"),
        RefusalDetail::RestartNeedsService { job } => {
            format!("job {job} is not a service; to run it now: cairn job trigger {job}")
        }
        RefusalDetail::RebalanceNeedsService { job } => format!("job {job} is not a service: it has no instances"),
        RefusalDetail::RebalanceOfVm { job } => {
            format!("job {job} stays with its disk; to move both: cairn vm move {job}")
        }
        RefusalDetail::RebalanceWithVolumes { job } => format!("job {job} has volumes, with which its instances stay"),
        RefusalDetail::RebalanceOnAllWorkers { job } => format!("job {job} runs on all workers"),
        RefusalDetail::TriggerOfService { job } => {
            format!("job {job} is a service; to replace its instances: cairn job restart {job}")
        }
        RefusalDetail::NothingToPause { job } => format!("job {job} is neither a service nor a schedule"),
        RefusalDetail::NothingToPromote { job } => format!("job {job} has no update that waits for promotion"),
        #[allow(unreachable_patterns)] // a new code must need no change here
        _ => return None,
    })
}

/// The note of a revert in a job's history.
pub(crate) fn reverted(from: u64, to: u64) -> String {
    format!("reverted from version {from} to {to}")
}

/// The note of a rollback in a job's history.
pub(crate) fn rolled_back(format: u32, from: u64, to: u64, reason: &str) -> String {
    format!("{} from version {from} to {to}: {reason}", by_format(format, "rolled back", "went back"))
}

fn task_title(task: &TaskTitle<'_>) -> String {
    match task.name {
        Some(name) => name.into(),
        None => format!("task {}", task.id),
    }
}

fn exit_text(exit: &ExitFacts<'_>) -> String {
    let how = match (exit.reason(), exit.status, exit.signal) {
        (Reason::Exited, Some(code), _) => format!("exit status {code}"),
        (Reason::Exited, None, Some(signal)) => format!("signal {signal}"),
        (Reason::Stopped, ..) => "stopped".into(),
        (Reason::Drained, ..) => "its worker goes down".into(),
        (Reason::Suspended, ..) => "suspended".into(),
        (Reason::NotStarted, ..) => "not started".into(),
        (Reason::TimedOut, ..) => "timed out".into(),
        (Reason::Unhealthy, ..) => "stayed unhealthy".into(),
        (Reason::Preempted, ..) => "preempted".into(),
        _ => "lost".into(),
    };
    if exit.message.is_empty() { how } else { format!("{how}: {}", exit.message) }
}

fn order_text(facts: &OrderFacts<'_>) -> String {
    let order = facts.order().describe();
    match &facts.instance {
        Some(instance) => format!("{instance}: {order}"),
        None => order,
    }
}

fn run_with_steps(run: u64, steps: &[&str]) -> String {
    if steps.is_empty() { format!("run {run}") } else { format!("run {run}: step {}", steps.join(", ")) }
}

fn port_list(ports: &[PortFacts<'_>]) -> String {
    ports.iter().map(|port| format!(", {} is port {}", port.name, port.number)).collect()
}

fn run_failure(workflow: &str, id: &str, is_last_reported: bool) -> String {
    let rest = if is_last_reported { "; further failures in this minute get no event" } else { "" };
    format!("run {workflow}/{id} has failed{rest}")
}

fn hook_failure(format: u32, job: &str, exit: &ExitFacts<'_>) -> String {
    let text = if exit.reason() == Reason::TimedOut && format >= format::RELEASES {
        format!("{job}/before has failed: it has reached its time limit")
    } else if let Some(status) = exit.status {
        format!("{job}/before has failed with exit status {status}: {}", exit.message)
    } else {
        format!("{job}/before has failed: {}", exit.message)
    };
    text.trim_end_matches(": ").into()
}
