//! Moves, backs up and restores volumes.

pub mod backups;
pub mod orders;

use std::time::Duration;

use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::Volume;
use cairn_model::rules::publish::is_fit;
use cairn_sdk::client::{Client, ClientError};

use crate::Failure;

/// How often a move looks whether its instance is healthy again: for half a minute.
const START_POLLS: u32 = 120;

/// Waits until the instance of a volume is healthy on it, and warns if it is not.
pub async fn wait_for_health(client: &Client, progress: &dyn Progress, volume: &Volume) -> Result<(), Failure> {
    let (owner, name) = (volume.owner(), &volume.job);
    let uses_it =
        |task: &cairn_model::proto::v1::Task| task.instance.as_ref().is_some_and(|it| it.volume == volume.name);
    for _ in 0..START_POLLS {
        let reply = client.get_job(name).await?;
        let is_stopped = reply.job.is_none_or(|job| job.stopped);
        if is_stopped || reply.instances.iter().any(|it| uses_it(it) && is_fit(it)) {
            return Ok(());
        }
        client.pause(Duration::from_millis(250)).await;
    }
    warning!(progress, "{owner} is not healthy yet; see: cairn job status {name}");
    Ok(())
}

/// The VMs whose volumes are on a worker, each with its volume's name.
pub async fn on_worker(client: &Client, worker: NodeId) -> Result<Vec<(String, String)>, ClientError> {
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let page = client.list_jobs(&after).await?;
        for job in page.jobs.into_iter().filter_map(|summary| summary.job) {
            found.extend((job.home == worker.0).then(|| (job.name.clone(), job.volume)));
            after = job.name;
        }
        if !page.more {
            return Ok(found);
        }
    }
}
