//! Load: in some runs, a client that reads the output of tasks while they run. As long as an attempt is under way, no member may say
//! that it has no output.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{GetTaskReply, OutputRequest, Task};
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;
use tonic::{Code, Status};

use super::Load;
use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::timeout;
use crate::oracle::Violations;
use crate::plan::draws::Extra;
use crate::run::Run;

/// How long to wait for the first chunk of output, or for `NotFound`.
const OUTPUT_PATIENCE: Duration = Duration::from_secs(3);

/// The client.
pub struct OutputReader;

impl Load for OutputReader {
    fn start(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.submitters == 0 || !run.has(Extra::Output) {
            return;
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let cluster = run.cluster.clone();
        run.background.start(&node, |goes_on| async move {
            let gone = || cluster.condemned().into_iter().map(|member| member.id).collect();
            follow(&client, &*goes_on, &gone, &cluster.watch.violations).await;
        });
    }
}

/// Repeatedly requests the output of the newest running attempt, while `goes_on` returns true. No member may reply
/// `NotFound` while the attempt runs. `gone` lists the workers whose disks are lost.
async fn follow(
    client: &Client,
    goes_on: &(dyn Fn() -> bool + Sync),
    gone: &(dyn Fn() -> Vec<NodeId> + Sync),
    violations: &Violations,
) {
    while goes_on() {
        client.pause(Duration::from_millis(300)).await;
        let Ok(page) = client.list_tasks(TaskId(0)).await else { continue };
        let current = |task: &Task| task::current(task).map(|attempt| (attempt.token, task.id));
        let Some((token, task)) = page.tasks.iter().filter_map(current).max() else { continue };
        let request = OutputRequest { task, token, follow: true, ..OutputRequest::default() };
        let first = async {
            match client.output(request).await {
                Ok(mut pieces) => pieces.message().await.err().filter(|status| status.code() == Code::NotFound),
                Err(ClientError::Invalid(why)) => Some(Status::not_found(why)),
                Err(_) => None,
            }
        };
        let Ok(Some(status)) = timeout(OUTPUT_PATIENCE, first).await else { continue };
        let Ok(GetTaskReply { found: Some(found), .. }) = client.get_task(By::Id(task)).await else { continue };
        let still = task::current(&found).filter(|attempt| attempt.token == token);
        if still.is_some_and(|attempt| !gone().contains(&NodeId(attempt.worker))) {
            let what = format!("{}: {found:?}", status.message());
            violations.add("what is under way has an output", what);
        }
    }
}
