//! Keeps the running sum of what a namespace's tasks without a job reserve.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Task, Usage};
use cairn_model::rules::format;
use cairn_model::rules::namespace::{self, DEFAULT};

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

/// Counts the tasks of earlier formats, which are all in the default namespace.
pub(crate) fn count_all_tasks(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let mut sum = Amounts::default();
    task::each_live(&apply.rows, |task| {
        if task.job.is_empty() {
            sum = sum.with(Amounts::of_task(task::wanted(&task)), u64::wrapping_add);
        }
    })?;
    write_usage(apply, DEFAULT, sum)
}

fn write_usage(apply: &mut Apply<'_>, namespace: &str, sum: Amounts) -> Result<(), Fault> {
    match sum.usage() {
        Usage { instances: 0, .. } => TASK_USAGE.remove(&mut apply.rows, namespace).map(drop),
        usage => TASK_USAGE.put(&mut apply.rows, namespace, &usage),
    }
}
