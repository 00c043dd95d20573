//! What a deploy of a project changes, and the stored deploy that it belongs to.

use std::collections::BTreeSet;

use cairn_compose::load::short_hash;
use cairn_jobs::note;
use cairn_jobs::progress::Progress;
use cairn_jobs::status::newest;
use cairn_model::proto::v1::{GetJobReply, JobSpec};
use cairn_model::rules::deploy::PROJECT_PREFIX;

use super::Cluster;
use crate::Failure;
use crate::apply::Action;
use crate::deploy::Record;
use crate::job::difference::changed_keys;

/// Longer lists of services become a hash.
const SELECTION_BYTES_MAX: usize = 100;
/// The settings that one line of a plan names.
const KEYS_SHOWN: usize = 8;

/// What a deploy does with one job.
#[derive(Clone, Debug)]
pub struct Change {
    /// Without its namespace.
    pub job: String,
    /// What is done.
    pub action: Action,
    /// The settings that an update changes.
    pub keys: Vec<String>,
}

impl Change {
    pub(super) fn of(job: &str, spec: &JobSpec, stored: &GetJobReply) -> Self {
        let action = Action::of(spec, stored);
        let keys = if action == Action::Update { changed_keys(&newest(stored), spec) } else { Vec::new() };
        Self { job: job.into(), action, keys }
    }

    pub(super) fn removal(job: &str) -> Self {
        Self { job: job.into(), action: Action::Delete, keys: Vec::new() }
    }

    /// Whether the job gets another specification, or none.
    pub(super) fn is_redefinition(&self) -> bool {
        matches!(self.action, Action::Create | Action::Update | Action::Delete)
    }
}

/// Reports the jobs that are about to be redefined.
pub(super) fn announce(progress: &dyn Progress, changes: &[Change]) {
    for Change { job, action, keys } in changes.iter().filter(|change| change.is_redefinition()) {
        let shown = keys[..keys.len().min(KEYS_SHOWN)].join(", ");
        let more =
            if keys.len() > KEYS_SHOWN { format!(" and {} more", keys.len() - KEYS_SHOWN) } else { String::new() };
        let separator = if keys.is_empty() { "" } else { ": " };
        note!(progress, "plan: {} {job}{separator}{shown}{more}", action.name());
    }
}

/// The result of a deploy that has succeeded, in words.
pub(super) fn summary(changes: &[Change]) -> String {
    let changed = changes.iter().filter(|change| !matches!(change.action, Action::Keep | Action::Wait));
    let words = Vec::from_iter(changed.map(|change| format!("{} {}", change.action.name(), change.job)));
    if words.is_empty() { "nothing has changed".into() } else { words.join(", ") }
}

/// The project whose deploy has this folder, which has no namespace. The named services follow it after a slash.
pub fn project_of(folder: &str) -> Option<&str> {
    folder.strip_prefix(PROJECT_PREFIX)
}

impl<'a> Cluster<'a> {
    /// Begins a stored deploy, which all further changes belong to. With `services` it supersedes only those of the same
    /// ones, so that the pipelines of two services do not stop each other.
    pub(super) async fn begin_deploy(&mut self, services: &[String], note: &str) -> Result<Record<'a>, Failure> {
        let mut folder = format!("{PROJECT_PREFIX}{}", self.project);
        if !services.is_empty() {
            let names = Vec::from_iter(BTreeSet::from_iter(services.iter().map(String::as_str))).join(",");
            folder += &format!("/{}", if names.len() > SELECTION_BYTES_MAX { short_hash(&names) } else { names });
        }
        let folder = self.client.qualified(&folder);
        let record = Record::begin(&self.client, self.progress, &folder, [&*self.namespace].into(), note).await?;
        self.deploy = record.id().into();
        Ok(record)
    }
}
