//! Deploys Compose projects. Beside its jobs, the cluster only keeps a row for each project.
//!
//! | file | owns |
//! |---|---|
//! | `cluster` | what the cluster has of a project |
//! | `prepare`, `images`, `secrets` | all that comes before its jobs are put |
//! | `up`, `down`, `control` | the procedures |

mod cluster;
pub mod control;
pub mod down;
mod images;
pub mod prepare;
mod secrets;
pub mod up;

use std::path::Path;

use cairn_compose::Service;
use cairn_model::error::{Context as _, Fault};

pub use self::cluster::Cluster;
pub use self::images::pulled;
use crate::Workstation;
use crate::workstation::LocalJob;

/// What the name of a one-off's job has between its service and its number.
pub const ONE_OFF_INFIX: &str = "--run-";

/// Reads the text of a service's job, as a file in `dir`.
pub fn parse(workstation: &dyn Workstation, service: &Service, text: &str, dir: &Path) -> Result<LocalJob, Fault> {
    workstation.parse_job(text, &dir.join(&service.job)).context(|| format!("convert the service {}", service.name))
}
