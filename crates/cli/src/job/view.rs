//! A job as `-o json` prints it.

use cairn_model::proto::v1::{Job, JobRun, JobSpec};
use cairn_operate::job::moments;
use serde::Serialize;

use super::role;
use super::runs::RunView;
use crate::package::PackageView;

#[derive(Serialize)]
pub(super) struct JobView<'a> {
    name: &'a str,
    version: u64,
    stopped: bool,
    schedule: &'a str,
    timezone: &'a str,
    paused: bool,
    next: Vec<String>,
    steps: Vec<StepView<'a>>,
    run: Option<RunView>,
    service: Option<ServiceView<'a>>,
}

#[derive(Serialize)]
struct StepView<'a> {
    name: &'a str,
    command: &'a [String],
    after: &'a [String],
    when: &'static str,
    workflow: Option<&'a str>,
    role: Option<&'a str>,
    package: Option<PackageView<'a>>,
}

#[derive(Serialize)]
struct ServiceView<'a> {
    count: u32,
    spread: &'a str,
    publish: &'a [String],
    rule: &'a str,
    exclusive: bool,
    on_all_workers: bool,
    deployment: &'a str,
}

impl<'a> JobView<'a> {
    pub(super) fn new(job: &'a Job, spec: &'a JobSpec, run: Option<&JobRun>) -> Self {
        let steps = spec.steps.iter().map(|step| StepView {
            name: &step.name,
            command: step.task.as_ref().map_or(&[], |task| &task.command),
            after: &step.after,
            when: if step.when_failed { "failed" } else { "done" },
            workflow: step.workflow.as_ref().map(|workflow| &*workflow.name),
            role: role(step),
            package: PackageView::new(step.options.as_ref()),
        });
        let service = spec.service.as_ref().map(|service| ServiceView {
            count: service.count,
            spread: &service.spread,
            publish: &service.publish,
            rule: &service.rule,
            exclusive: service.exclusive,
            on_all_workers: service.on_all_workers,
            deployment: &service.deployment,
        });
        Self {
            name: &job.name,
            version: job.version,
            stopped: job.stopped,
            schedule: &spec.schedule,
            timezone: &spec.timezone,
            paused: job.paused,
            next: moments(spec, job),
            steps: steps.collect(),
            run: run.map(RunView::new),
            service,
        }
    }
}
