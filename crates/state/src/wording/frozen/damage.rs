//! Why a job, task, run or object is damaged.

use std::fmt::{Debug, Display};

pub(crate) const IDEMPOTENCY_KEY_SHARED: &str = "another call has its idempotency key";
pub(crate) const INPUT_LOST: &str = "its standard input is lost";
pub(crate) const INSTANCE_WITHOUT_JOB: &str = "it has an instance, and no row";
pub(crate) const VERSIONS_WITHOUT_JOB: &str = "it has versions, but its own row is lost";

pub(crate) fn assigned_without_attempt(task: impl Display) -> String {
    format!("task {task} is assigned, and has no attempt")
}

pub(crate) fn awaited_task_not_running(task: impl Display) -> String {
    format!("it waits for task {task}, which is not running")
}

pub(crate) fn counter_too_low(part: impl Display, counter: impl Display) -> String {
    format!("it counts for {part} in a counter that is at {counter}")
}

pub(crate) fn deployment_lost(entry: impl Display) -> String {
    format!("its deployment {entry} is lost")
}

pub(crate) fn id_shared(invocation: impl Display, workflow: impl Display, id: impl Display) -> String {
    format!("its id {invocation} is also that of {workflow}/{id}")
}

pub(crate) fn is_damaged(subject: impl Display, why: impl Display) -> String {
    format!("{subject} is damaged: {why}; have root run: cairn cluster repair")
}

pub(crate) fn job_row_lost(named_in: impl Debug) -> String {
    format!("the table {named_in:?} has it, but its own row is lost")
}

pub(crate) fn journal_incomplete(
    entries: impl Display,
    all_entries: impl Display,
    bytes: impl Display,
    all_bytes: impl Display,
) -> String {
    format!("its journal has {entries} of {all_entries} entries, and {bytes} of {all_bytes} bytes")
}

pub(crate) fn listed_without_attempt(task: impl Display) -> String {
    format!("task {task} is listed for a worker, and has no attempt")
}

pub(crate) fn listed_wrongly(table: impl Debug) -> String {
    format!("the table {table:?} lists it wrongly")
}

pub(crate) fn not_marked(subject: impl Display) -> String {
    format!("{subject} is not marked as damaged; to find what is, run: cairn cluster repair")
}

pub(crate) fn result_lost(invocation: impl Display) -> String {
    format!("the result of {invocation} is lost")
}

pub(crate) fn run_without_version(number: impl Display) -> String {
    format!("run {number} has lost its version")
}

pub(crate) fn step_not_running(run: impl Display, step: impl Debug) -> String {
    format!("run {run} waits for the step {step:?}, which is not running")
}

pub(crate) fn step_without_run(number: impl Display) -> String {
    format!("run {number} has a step, and no row")
}

pub(crate) fn task_untracked(task: impl Display) -> String {
    format!("it has lost track of task {task}")
}

pub(crate) fn too_little_reserved(id: impl Display, task: impl Display) -> String {
    format!("worker {id} has less reserved than task {task} has")
}

pub(crate) fn values_lost(entries: impl Display, had: impl Display) -> String {
    format!("it has {entries} of {had} values")
}

pub(crate) fn version_lost(version: impl Display) -> String {
    format!("its version {version} is lost")
}

pub(crate) fn volume_lost(volume: impl Display) -> String {
    format!("its volume {volume} is lost")
}
