//! The blobs that a state needs. Servers replicate them and never evict them, and backups take them along.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_model::error::Fault;
use cairn_model::proto::v1::File;
use cairn_server::Server;
use cairn_state::namespace::blobs;
use cairn_state::table::View;
use cairn_state::{job, task};

/// A blob that servers keep.
pub struct Needed {
    /// The blob.
    pub file: File,
    /// A job or a task that needs it, in words.
    pub user: String,
    /// No program needs it unless an operator reverts a job. Its loss is no problem, and fails no backup.
    pub is_for_revert: bool,
}

/// Lists each needed blob once. It reads all jobs and live tasks.
pub(crate) fn list(rows: &View) -> Result<Vec<Needed>, Fault> {
    let mut needed = BTreeMap::new();
    for file in task::live_files(rows)? {
        needed.insert(file.hash.clone(), Needed { file, user: "a task".into(), is_for_revert: false });
    }
    for job in job::all(rows)? {
        let user = format!("the job {}", job.name);
        for file in blobs::of_active_versions(rows, &job)? {
            needed.insert(file.hash.clone(), Needed { file, user: user.clone(), is_for_revert: false });
        }
        for file in blobs::of_job(rows, &job)? {
            needed.entry(file.hash.clone()).or_insert(Needed { file, user: user.clone(), is_for_revert: true });
        }
    }
    Ok(needed.into_values().collect())
}

/// Makes this server's blob store ask the state before it evicts.
pub(crate) fn protect(server: &Arc<Server>) {
    let Some(store) = server.io.launcher.as_ref().and_then(|launcher| launcher.files()) else { return };
    let server = Arc::downgrade(server);
    store.protect(Box::new(move || {
        let server = server.upgrade()?;
        // A member that has just started, or is cut off, may not know the newest jobs.
        if !server.has_caught_up() || server.raft.status().leader.is_none() {
            return None;
        }
        let needed = list(&server.reader.view().ok()?.1).ok()?;
        Some(needed.into_iter().map(|blob| blob.file.hash).collect())
    }));
}
