//! Reads the tasks that fetch a package before an instance is replaced.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Job, Task};
use cairn_model::table::Read;

use crate::rows::task;

/// The preparations of a job, ended or not.
pub fn all(rows: &impl Read, job: &Job) -> Result<Vec<Task>, Fault> {
    job.preparations.iter().filter_map(|id| task::find(rows, TaskId(*id)).transpose()).collect()
}
