//! Lists tasks, follows their output, and warns of their probable mistakes.

pub mod follow;
mod warnings;

use cairn_model::ids::TaskId;
use cairn_model::proto::v1::Task;
use cairn_sdk::client::Client;

pub use self::warnings::warn;
use crate::Failure;

/// All tasks that the client may view, the oldest first.
pub async fn list(client: &Client) -> Result<Vec<Task>, Failure> {
    let mut tasks: Vec<Task> = Vec::new();
    loop {
        let page = client.list_tasks(TaskId(tasks.last().map_or(0, |task| task.id))).await?;
        tasks.extend(page.tasks);
        if !page.more {
            return Ok(tasks);
        }
    }
}
