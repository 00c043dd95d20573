//! Deploys Compose projects. Beside its jobs, the cluster only keeps a row for each project.
//!
//! | file | owns |
//! |---|---|
//! | `cluster` | what the cluster has of a project |
//! | `prepare`, `images`, `secrets`, `omissions`, `ports`, `backups` | all that comes before its jobs are put |
//! | `plan`, `history` | what a deploy changes, and how the project was before |
//! | `up`, `revert`, `down`, `control`, `data` | the procedures |

mod backups;
mod cluster;
pub mod control;
pub mod data;
pub mod down;
mod history;
mod images;
mod omissions;
pub mod plan;
mod ports;
pub mod prepare;
mod revert;
mod secrets;
pub mod up;

use std::path::Path;

use cairn_compose::Service;
use cairn_model::error::{Context as _, Fault};
use cairn_model::proto::v1::DeployState;

pub use self::cluster::Cluster;
pub use self::images::pulled;
use crate::Workstation;
use crate::workstation::LocalJob;

/// What the name of a one-off's job has between its service and its number.
pub const ONE_OFF_INFIX: &str = "--run-";

/// What a deploy or a revert has done once its checks had passed.
pub struct Done {
    /// What it has planned.
    pub changes: Vec<plan::Change>,
    /// Why each service is not as planned, if any.
    pub failures: Vec<String>,
}

impl Done {
    fn state(&self) -> DeployState {
        if self.failures.is_empty() { DeployState::Succeeded } else { DeployState::Failed }
    }

    fn summary(&self) -> String {
        if self.failures.is_empty() { plan::summary(&self.changes) } else { self.failures.join("; ") }
    }
}

/// Reads the text of a service's job, as a file in `dir`.
pub fn parse(workstation: &dyn Workstation, service: &Service, text: &str, dir: &Path) -> Result<LocalJob, Fault> {
    workstation.parse_job(text, &dir.join(&service.job)).context(|| format!("convert the service {}", service.name))
}
