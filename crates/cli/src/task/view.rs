//! A task as `-o json` prints it.

use std::collections::BTreeMap;

use cairn_model::proto::v1::{Attempt, Task};
use cairn_model::rules::scheduling;
use cairn_model::rules::task::is_disconnected;
use serde::Serialize;
use serde_json::{Map, Value};

use super::{phase_name, placement};
use crate::package::PackageView;

#[derive(Serialize)]
pub(super) struct TaskView<'a> {
    id: u64,
    name: String,
    phase: &'static str,
    stop_wanted: bool,
    command: Vec<String>,
    env: BTreeMap<String, String>,
    cpu_milli: u64,
    memory_bytes: u64,
    disk_bytes: u64,
    features: Vec<String>,
    timeout_ms: u64,
    retries: u32,
    dir: String,
    run_as: String,
    role: String,
    package: Option<PackageView<'a>>,
    no_rerun: bool,
    disconnect_ms: u64,
    disconnected: bool,
    /// The keys for placement, as a job's file has them.
    placement: Map<String, Value>,
    kill_grace_ms: u64,
    failures: u32,
    losses: u32,
    submitted_ms: u64,
    ended_ms: u64,
    submitted_at_ms: u64,
    ended_at_ms: u64,
    job: &'a str,
    run: u64,
    attempts: Vec<AttemptView<'a>>,
}

impl<'a> TaskView<'a> {
    pub(super) fn new(task: &'a Task) -> Self {
        let spec = task.spec.clone().unwrap_or_default();
        let resources = spec.resources.unwrap_or_default();
        let options = task.options.clone().unwrap_or_default();
        Self {
            id: task.id,
            name: spec.name,
            phase: phase_name(task.phase()),
            stop_wanted: task.stop_wanted,
            command: spec.command,
            env: spec.env.into_iter().map(|var| (var.name, var.value)).collect(),
            cpu_milli: resources.cpu_milli,
            memory_bytes: resources.memory_bytes,
            disk_bytes: resources.disk_bytes,
            features: spec.features,
            timeout_ms: spec.timeout_ms,
            retries: spec.retries,
            dir: options.dir,
            run_as: options.run_as,
            role: options.role,
            package: PackageView::new(task.options.as_ref()),
            no_rerun: options.no_rerun,
            disconnect_ms: options.disconnect_ms,
            disconnected: is_disconnected(task),
            placement: placement::json(scheduling::of(task)),
            kill_grace_ms: spec.kill_grace_ms,
            failures: task.failures,
            losses: task.losses,
            submitted_ms: task.submitted_ms,
            ended_ms: task.ended_ms,
            submitted_at_ms: task.submitted_at_ms,
            ended_at_ms: task.ended_at_ms,
            job: &task.job,
            run: task.run,
            attempts: task.attempts.iter().map(AttemptView::new).collect(),
        }
    }
}

#[derive(Serialize)]
struct AttemptView<'a> {
    attempt: u64,
    worker: u64,
    assigned_ms: u64,
    started_ms: u64,
    ended_ms: u64,
    started_at_ms: u64,
    ended_at_ms: u64,
    exit: Option<ExitView<'a>>,
    units: BTreeMap<&'a str, &'a [u32]>,
}

#[derive(Serialize)]
struct ExitView<'a> {
    reason: String,
    code: Option<i32>,
    signal: Option<i32>,
    message: &'a str,
}

impl<'a> AttemptView<'a> {
    fn new(attempt: &'a Attempt) -> Self {
        let exit = attempt.exit.as_ref().map(|exit| ExitView {
            reason: exit.reason().as_str_name().trim_start_matches("REASON_").to_lowercase(),
            code: exit.code,
            signal: exit.signal,
            message: &exit.message,
        });
        Self {
            attempt: attempt.token,
            worker: attempt.worker,
            assigned_ms: attempt.assigned_ms,
            started_ms: attempt.started_ms,
            ended_ms: attempt.ended_ms,
            started_at_ms: attempt.started_at_ms,
            ended_at_ms: attempt.ended_at_ms,
            exit,
            units: attempt.units.iter().map(|it| (&*it.name, &*it.numbers)).collect(),
        }
    }
}
