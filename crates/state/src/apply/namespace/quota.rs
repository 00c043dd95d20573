//! Keeps the running sum of what a namespace's tasks without a job reserve.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Task, Usage};
use cairn_model::rules::format;
use cairn_model::rules::namespace::{self};

use crate::apply::Apply;
use crate::rows::namespace::quota::{Amounts, of_tasks};
use crate::rows::task;
use crate::schema::TASK_USAGE;

/// Adds a new task to its namespace's sum, or subtracts one that has ended.
pub(crate) fn count_task(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    if !task.job.is_empty() || !apply.has(format::ACCESS) {
        return Ok(());
    }
    let namespace = namespace::of_task(task);
    // Saturating would lose count of a task that asks for more than any worker has.
    let combine = if task::is_ended(task) { u64::wrapping_sub } else { u64::wrapping_add };
    let sum = of_tasks(&apply.rows, namespace)?.with(Amounts::of_task(task::wanted(task)), combine);
    write_usage(apply, namespace, sum)
}

pub(crate) fn write_usage(apply: &mut Apply<'_>, namespace: &str, sum: Amounts) -> Result<(), Fault> {
    match sum.usage() {
        Usage { instances: 0, .. } => TASK_USAGE.remove(&mut apply.rows, namespace).map(drop),
        usage => TASK_USAGE.put(&mut apply.rows, namespace, &usage),
    }
}
