//! The checkpoints of a project, to which a revert returns.
//!
//! A deploy stores a checkpoint before its first change, and marks the project as unsettled until it has succeeded. While
//! the project is unsettled, no further checkpoint is stored. So a deploy that has failed or was killed, and the deploys
//! that complete it, are undone as one.

use cairn_jobs::warning;
use cairn_model::error::Reject;
use cairn_model::limits::{PROJECT_CHECKPOINTS_BYTES_MAX, PROJECT_CHECKPOINTS_MAX};
use cairn_model::proto::v1::{self, CheckpointJob, ProjectCheckpoint};
use cairn_model::wire::Wire as _;
use cairn_sdk::client::ClientError;

use super::ports::{fixed_ports, homes_of};
use super::{Cluster, ONE_OFF_INFIX};
use crate::Failure;

impl Cluster<'_> {
    /// The last good version of each of the project's jobs.
    pub(super) async fn checkpoint(&self) -> Result<ProjectCheckpoint, Failure> {
        let mut jobs = Vec::new();
        for (name, spec) in self.own().filter(|(name, _)| !name.contains(ONE_OFF_INFIX)) {
            let reply = self.client.get_job(name).await?;
            let Some(job) = reply.job.as_ref().filter(|job| !job.removed) else { continue };
            let good = reply.versions.iter().find(|it| it.version == job.good_version);
            if let Some(version) = good.or(reply.versions.last()) {
                let ports = fixed_ports(spec);
                jobs.push(CheckpointJob {
                    name: name.clone(),
                    version: version.version,
                    put_ms: version.put_ms,
                    port_homes: Vec::from_iter(homes_of(&ports, &reply)),
                    ports: Vec::from_iter(ports),
                });
            }
        }
        Ok(ProjectCheckpoint { jobs })
    }

    /// Changes the checkpoints or the drops in the project's row. A full disk or quota must not block the deploy that frees it,
    /// so such a refusal only warns.
    pub(super) async fn update_history(&self, change: impl FnOnce(&mut v1::Project)) -> Result<(), Failure> {
        if !self.has_history {
            return Ok(());
        }
        match self.update_row(change).await {
            Err(ClientError::Rejected(reject)) if !matches!(reject, Reject::Conflict(_) | Reject::Auth(_)) => {
                warning!(
                    self.progress,
                    "the history of project {} is not stored, so check a revert with --dry-run: {reject}",
                    self.project
                );
                Ok(())
            }
            stored => Ok(stored?),
        }
    }
}

/// Notes that a deploy is about to change the jobs of `present`.
pub(super) fn begin_change(row: &mut v1::Project, present: ProjectCheckpoint) {
    if !row.is_unsettled && !present.jobs.is_empty() {
        row.checkpoints.push(present);
    }
    row.is_unsettled = true;
    let bytes = |all: &[ProjectCheckpoint]| all.iter().map(|it| it.encoded_len()).sum::<usize>();
    while row.checkpoints.len() > PROJECT_CHECKPOINTS_MAX
        || row.checkpoints.len() > 1 && bytes(&row.checkpoints) > PROJECT_CHECKPOINTS_BYTES_MAX
    {
        row.checkpoints.remove(0);
    }
}
