//! The codes of events.

use cairn_model::proto::v1::Event;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::rules::format;

use super::codes::codes;
use super::fields::{ExitFacts, OrderFacts, PortFacts, TaskTitle, WorkerTitle};
use super::frozen;

codes! {
    /// What an event says. `docs/reference/events.md` is generated from these entries and their comments.
    enum EventDetail,
    /// The word by which clients filter events. It is stored, and several codes may share one.
    fn kind() -> &'static str;

    // The cluster.
    LeaderElected { leader: u64, term: u64, reason: &'a str } = "leader_elected", "leader"
        => format!("member {leader} leads in term {term} ({reason})");
    WorkerReturned { worker: WorkerTitle } = "worker_returned", "worker back"
        => format!("worker {worker} has registered again");
    WorkerStopped { worker: WorkerTitle } = "worker_stopped", "worker stopped"
        => format!("worker {worker} has shut down");
    /// `silent_s` counts the seconds since its last renewal.
    WorkerLost { worker: WorkerTitle, silent_s: u64 } = "worker_lost", "worker lost"
        => format!("worker {worker} has not renewed its lease for {silent_s} s");
    /// `attempts` counts those that `disconnect` had held there.
    WorkerDeclaredDead { worker: WorkerTitle, attempts: u64 } = "worker_declared_dead", "worker dead"
        => format!("worker {worker} was declared dead, which has ended {attempts} of its attempts");
    TaskPreempted { task: TaskTitle<'a>, worker: WorkerTitle, by: TaskTitle<'a> } = "task_preempted", "preempted"
        => format!("{task} on worker {worker} is stopped for {by}, whose priority is higher");

    // Jobs.
    /// A user has put, started or reverted the job. A rollback has only `version_rolled_back`.
    VersionActivated { version: u64 } = "version_activated", "put" => format!("version {version} is current");
    JobStopped {} = "job_stopped", "stopped" => "nothing runs until the job is started again".into();
    JobRemoved {} = "job_removed", "removed" => "the job and its runs are forgotten".into();
    UpdatesPaused {} = "updates_paused", "paused" => "no update goes on until the job is resumed".into();
    SchedulePaused {} = "schedule_paused", "paused" => "no scheduled run begins until the job is resumed".into();
    JobResumed {} = "job_resumed", "resumed" => "the job goes on".into();

    // The runs of jobs.
    JobRunStarted { run: u64 } = "job_run_started", "began" => format!("run {run}");
    JobRunSucceeded { run: u64 } = "job_run_succeeded", "succeeded" => format!("run {run}");
    /// `steps` names the steps that failed or were stopped.
    JobRunFailed { run: u64, steps: Vec<&'a str> } = "job_run_failed", "failed"
        => run_with_steps(*run, steps);
    JobRunStopped { run: u64, steps: Vec<&'a str> } = "job_run_stopped", "stopped"
        => run_with_steps(*run, steps);
    JobRunSuperseded { run: u64, version: u64 } = "job_run_superseded", "superseded"
        => format!("run {run} of version {version} was still waiting for a worker");
    JobRunSkippedForOverlap { live_run: u64 } = "job_run_skipped_for_overlap", "skipped"
        => format!("run {live_run} has not ended when the next was due");
    JobRunSkippedAtLimit { live_runs: u64 } = "job_run_skipped_at_limit", "skipped"
        => format!("{live_runs} runs have not ended");
    /// The start of a step's workflow was refused.
    StepNotStarted { run: u64, reason: &'a str } = "step_not_started", "not started" => format!("run {run}: {reason}");

    // Rollouts.
    RestartRequested {} = "restart_requested", "restart" => "all instances are replaced".into();
    RebalanceRequested {} = "rebalance_requested", "rebalance"
        => "instances move if another worker ranks better".into();
    RebalanceFinished {} = "rebalance_finished", "rebalanced"
        => "no other instance can move to a better worker".into();
    VersionPromoted { version: u64 } = "version_promoted", "promoted"
        => format!("version {version} replaces all instances");
    VersionHealthy { version: u64 } = "version_healthy", "good"
        => format!("version {version} is healthy on all instances");
    /// `version` is the new current version, a copy of `to`.
    VersionReverted { version: u64, from: u64, to: u64 } = "version_reverted", "reverted"
        => format!("version {version} is current: reverted from version {from} to {to}");
    /// `version` is the new current version, a copy of `to`.
    VersionRolledBack { version: u64, from: u64, to: u64, reason: &'a str } = "version_rolled_back", "went back"
        => format!("version {version} is current: rolled back from version {from} to {to}: {reason}");
    RolloutHalted { reason: &'a str } = "rollout_halted", "halted" => reason.to_string();
    RolloutBlocked { reason: &'a str } = "rollout_blocked", "blocked" => reason.to_string();
    PreparationStarted { task: &'a str } = "preparation_started", "preparing"
        => format!("{task} fetches the files of an instance before its predecessor is stopped");
    /// The hook is `update.before`.
    HookStarted { job: &'a str, version: u64 } = "hook_started", "before"
        => format!("{job}/before runs for version {version}");
    HookSucceeded { job: &'a str } = "hook_succeeded", "before" => format!("{job}/before has succeeded");
    HookStopped { job: &'a str } = "hook_stopped", "before" => format!("{job}/before was stopped");
    HookFailed { job: &'a str, exit: ExitFacts<'a> } = "hook_failed", "before" => hook_failure(job, exit);

    // Instances.
    InstanceScheduled { instance: &'a str, worker: WorkerTitle } = "instance_scheduled", "scheduled"
        => format!("{instance} on worker {worker}");
    InstanceStarted { instance: &'a str, worker: WorkerTitle, ports: Vec<PortFacts<'a>> }
        = "instance_started", "started"
        => format!("{instance} on worker {worker}{}", port_list(ports));
    InstanceHealthy { instance: &'a str, worker: WorkerTitle } = "instance_healthy", "healthy"
        => format!("{instance} on worker {worker}");
    InstanceUnhealthy { instance: &'a str, worker: WorkerTitle, reason: &'a str } = "instance_unhealthy", "unhealthy"
        => format!("{instance} on worker {worker}: {reason}");
    InstanceRestarting { instance: &'a str, reason: &'a str } = "instance_restarting", "restarting"
        => format!("{instance} stays unhealthy: {reason}");
    InstanceUnreachable { instance: &'a str, worker: WorkerTitle } = "instance_unreachable", "silent"
        => format!("{instance}: nothing is heard from worker {worker}, where it may still run");
    InstanceReachable { instance: &'a str, worker: WorkerTitle } = "instance_reachable", "back"
        => format!("{instance}: worker {worker} is back, and it still runs");
    InstanceMoving { instance: &'a str } = "instance_moving", "moving"
        => format!("{instance} is replaced on a better worker");
    InstanceRetired { instance: &'a str } = "instance_retired", "retired"
        => format!("{instance} has no address any more, and is stopped soon");
    /// It has no address, and serves the runs of an old deployment.
    InstanceKeptForRuns { instance: &'a str } = "instance_kept_for_runs", "retired"
        => format!("{instance} has no address any more, and is stopped when no run needs it");
    InstanceStopped { instance: &'a str, worker: WorkerTitle, exit: ExitFacts<'a> } = "instance_stopped", "stopped"
        => format!("{instance} on worker {worker}: {exit}");
    /// An attempt has ended, although no stop was requested.
    InstanceEnded { instance: &'a str, worker: WorkerTitle, exit: ExitFacts<'a> } = "instance_ended", "ended"
        => format!("{instance} on worker {worker}: {exit}");
    TemplateFailed { instance: &'a str, reason: &'a str } = "template_failed", "template failed"
        => format!("{instance} keeps its files: {reason}");
    TemplateChanged { instance: &'a str } = "template_changed", "template changed"
        => format!("{instance} has outdated files, and is replaced unless their inputs return");
    /// `actors` has their addresses, separated by commas.
    ActorsProven { version: u64, actors: &'a str } = "actors_proven", "proven"
        => format!("version {version} has started {actors}");
    /// The update goes on.
    ActorsUnproven { version: u64, reason: &'a str } = "actors_unproven", "unproven"
        => format!("not all actors of version {version} could be tried: {reason}");
    /// The node's user may not deploy the job, so it gets no trial. The update goes on.
    ActorsUntried { version: u64, node: &'a str } = "actors_untried", "unproven"
        => format!("the actors of version {version} on node {node} are not tried; give the job a role, in place of its own token");
    ActorsFailed { version: u64, reason: &'a str } = "actors_failed", "trial failed"
        => format!("version {version}: {reason}");

    // Volumes.
    /// `home` is a worker's id.
    VolumeAdopted { volume: &'a str, generation: u64, home: u64 } = "volume_adopted", "adopted"
        => format!("the volume {volume} of generation {generation} on worker {home}");
    /// The times after `after_ms`, up to this event, do not run.
    ScheduleResumed { after_ms: u64 } = "schedule_resumed", "released"
        => "the schedule goes on after a restore, without its times since the backup".into();
    BackupStarted { owner: &'a str, task: u64 } = "backup_started", "backing up"
        => format!("the volume of {owner}, in task {task}");
    BackupStored { owner: &'a str } = "backup_stored", "backed up" => format!("the volume of {owner}");
    BackupFailed { owner: &'a str, task: u64, reason: &'a str } = "backup_failed", "backup failed"
        => format!("the volume of {owner}, in task {task}: {reason}");
    BackupWaits { owner: &'a str, holder: &'a str } = "backup_waits", "backup waits"
        => format!("the repository of {owner} is locked by {holder}");
    MaintenanceFailed { owner: &'a str, task: u64, reason: &'a str } = "maintenance_failed", "maintenance failed"
        => format!("the repository of {owner}, in task {task}: {reason}");
    RepositoryDamaged { owner: &'a str, task: u64, finding: &'a str } = "repository_damaged", "repository damaged"
        => format!("that of {owner}, as task {task} has found: {finding}");
    /// By a restore, or by the adoption of a copy. The old volume is kept.
    VolumeReplaced { owner: &'a str, volume: &'a str, home: u64 } = "volume_replaced", "replaced"
        => format!("{owner} goes on with the volume {volume} on worker {home}");
    VolumeDeleted { volume: &'a str, instance: &'a str } = "volume_deleted", "volume deleted"
        => format!("{volume} of {instance}");
    OrderDone { order: OrderFacts<'a> } = "order_done", "order done" => order.to_string();
    OrderFailed { order: OrderFacts<'a>, reason: &'a str } = "order_failed", "order failed"
        => format!("{order}: {reason}");

    // Workflows and deployments.
    /// `services` has their names, separated by commas.
    DeploymentRegistered { version: u64, deployment: u32, services: &'a str }
        = "deployment_registered", "registered"
        => format!("version {version} is deployment {deployment}, with {services}");
    DeploymentUnregistered { version: u64, deployment: u32 } = "deployment_unregistered", "unregistered"
        => format!("version {version} (deployment {deployment}) gets no more calls");
    /// After `is_last_reported`, further failures in that minute get no event.
    WorkflowRunFailed { workflow: &'a str, id: &'a str, is_last_reported: bool } = "workflow_run_failed", "run failed"
        => run_failure(workflow, id, *is_last_reported);
}

impl EventDetail<'_> {
    /// The event as a format stores it, with these subjects. Formats without codes omit the events that are newer.
    pub(crate) fn stored(&self, format: u32, subjects: Event) -> Option<Event> {
        let kind = self.kind().into();
        if format >= format::CODES {
            Some(Event { kind, detail: Some(self.encode()), ..subjects })
        } else {
            Some(Event { kind, text: frozen::event(self, format)?, ..subjects })
        }
    }
}

/// A stored event with its text, which is all that released clients show.
pub(crate) fn shown_event(mut event: Event) -> Event {
    if let Some(detail) = &event.detail {
        event.text = EventDetail::word(detail);
    }
    event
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

fn hook_failure(job: &str, exit: &ExitFacts<'_>) -> String {
    let text = if exit.reason() == Reason::TimedOut {
        format!("{job}/before has failed: it has reached its time limit")
    } else if let Some(status) = exit.status {
        format!("{job}/before has failed with exit status {status}: {}", exit.message)
    } else {
        format!("{job}/before has failed: {}", exit.message)
    };
    text.trim_end_matches(": ").into()
}
