//! Jobs and tasks as the HTTP API shows them. These fields are promised. Times are milliseconds since the Unix epoch.

use std::collections::BTreeMap;

use cairn_jobs::status::{health, newest, phase_name, run_phase_name, state, step_text, trouble};
use cairn_model::problems::exit_text;
use cairn_model::proto::v1;
use cairn_model::rules::publish::healthy_places;
use cairn_model::rules::service::wanted;
use cairn_model::rules::{task, vm};
use schemars::JsonSchema;
use serde::Serialize;

/// `None` for 0 or an empty text.
pub(super) fn if_set<T: Default + PartialEq>(value: T) -> Option<T> {
    Some(value).filter(|value| *value != T::default())
}

#[derive(JsonSchema, Serialize)]
pub(super) struct JobSummary {
    /// With its namespace before a colon, unless that is default.
    pub(super) name: String,
    /// service, vm, schedule or once.
    kind: &'static str,
    version: u64,
    /// A service's newest version whose instances were all healthy.
    good_version: Option<u64>,
    stopped: bool,
    paused: bool,
    /// Instances that are healthy, and that should be.
    healthy: u32,
    wanted: u32,
    /// The folder that has applied it.
    folder: Option<String>,
    /// The newest run.
    run: Option<JobRun>,
}

impl JobSummary {
    pub(super) fn new(job: &v1::Job, spec: &v1::JobSpec, run: Option<&v1::JobRun>, healthy: u32) -> Self {
        let kind = match spec.service {
            Some(_) if vm::of(spec).is_some() => "vm",
            Some(_) => "service",
            None if spec.schedule.is_empty() => "once",
            None => "schedule",
        };
        Self {
            name: job.name.clone(),
            kind,
            version: job.version,
            good_version: if_set(job.good_version),
            stopped: job.stopped,
            paused: job.paused,
            healthy,
            wanted: wanted(job, spec),
            folder: if_set(spec.folder.clone()),
            run: run.map(JobRun::new),
        }
    }
}

#[derive(JsonSchema, Serialize)]
pub(super) struct JobStatus {
    #[serde(flatten)]
    summary: JobSummary,
    /// Of a service, in words. It is "healthy" only if all instances are.
    state: Option<String>,
    /// Why an instance that should be replaced stays.
    blocked: Option<String>,
    /// Why an update is past its deadline.
    halted: Option<String>,
    /// The next scheduled time.
    next_ms: Option<u64>,
    /// Those that have not ended.
    instances: Vec<Task>,
    runs: Vec<JobRun>,
    versions: Vec<Version>,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Version {
    version: u64,
    at_ms: u64,
    was_good: bool,
    /// Why the cluster has made it.
    why: Option<String>,
}

impl JobStatus {
    pub(super) fn new(job: &v1::Job, reply: &v1::GetJobReply) -> Self {
        let spec = newest(reply);
        let v1::ServiceStatus { blocked, halted, .. } = job.status.clone().unwrap_or_default();
        let version = |it: &v1::JobVersion| Version {
            version: it.version,
            at_ms: it.put_ms,
            was_good: it.was_good,
            why: if_set(it.why.clone()),
        };
        Self {
            summary: JobSummary::new(job, &spec, reply.runs.last(), healthy_places(&reply.instances)),
            state: spec.service.is_some().then(|| state(job, &spec, reply)),
            blocked: if_set(blocked),
            halted: if_set(halted),
            next_ms: if_set(reply.next_ms),
            instances: reply.instances.iter().filter(|it| !task::is_ended(it)).map(Task::new).collect(),
            runs: reply.runs.iter().map(JobRun::new).collect(),
            versions: reply.versions.iter().map(version).collect(),
        }
    }
}

#[derive(JsonSchema, Serialize)]
pub(super) struct JobRun {
    run: u64,
    version: u64,
    /// running, succeeded, failed or stopped.
    phase: &'static str,
    began_ms: u64,
    ended_ms: Option<u64>,
    steps: Vec<RunStep>,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct RunStep {
    name: String,
    /// That of its task, or waiting or skipped.
    phase: &'static str,
    task: Option<u64>,
    workflow_run: Option<String>,
}

impl JobRun {
    fn new(run: &v1::JobRun) -> Self {
        let step = |it: &v1::RunStep| RunStep {
            name: it.name.clone(),
            phase: step_text(it),
            task: if_set(it.task),
            workflow_run: if_set(it.workflow_run.clone()),
        };
        Self {
            run: run.run,
            version: run.version,
            phase: run_phase_name(run.phase()),
            began_ms: run.began_ms,
            ended_ms: if_set(run.ended_ms),
            steps: run.steps.iter().map(step).collect(),
        }
    }
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Task {
    id: u64,
    name: String,
    job: Option<String>,
    /// pending, assigned, running, succeeded, failed, stopped or lost.
    phase: &'static str,
    submitted_at_ms: u64,
    failures: u32,
    instance: Option<Instance>,
    /// The last ones, the oldest first.
    attempts: Vec<Attempt>,
}

/// What only a service's task has.
#[derive(JsonSchema, Serialize)]
pub(super) struct Instance {
    version: u64,
    /// waiting, starting, healthy, unhealthy, restarting, leaving, stopping, ended, or silent if its worker is unreachable.
    health: &'static str,
    trouble: Option<String>,
    ports: BTreeMap<String, u32>,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Attempt {
    attempt: u64,
    worker: u64,
    started_at_ms: Option<u64>,
    ended_at_ms: Option<u64>,
    exit_code: Option<i32>,
    signal: Option<i32>,
    /// How it has ended, in words.
    end: Option<String>,
}

impl Task {
    pub(super) fn new(task: &v1::Task) -> Self {
        let instance = |it: &v1::Instance| Instance {
            version: it.version,
            health: health(task).name(),
            trouble: if_set(trouble(task)),
            ports: it.ports.iter().map(|port| (port.name.clone(), port.number)).collect(),
        };
        let attempt = |it: &v1::Attempt| Attempt {
            attempt: it.token,
            worker: it.worker,
            started_at_ms: if_set(it.started_at_ms),
            ended_at_ms: if_set(it.ended_at_ms),
            exit_code: it.exit.as_ref().and_then(|exit| exit.code),
            signal: it.exit.as_ref().and_then(|exit| exit.signal),
            end: it.exit.as_ref().map(exit_text),
        };
        Self {
            id: task.id,
            name: task::name(task).into(),
            job: if_set(task.job.clone()),
            phase: phase_name(task.phase()),
            submitted_at_ms: task.submitted_at_ms,
            failures: task.failures,
            instance: task.instance.as_ref().map(instance),
            attempts: task.attempts.iter().map(attempt).collect(),
        }
    }
}
