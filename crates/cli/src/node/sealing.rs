//! Where a node's sealing keys come from.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_drivers::storage::sealing::AgeKeys;
use cairn_model::error::{Context as _, Fault};
use cairn_sys::text::is_world_readable;

use super::reload::Reloader;

#[derive(Debug)]
pub enum Sealing {
    None,
    /// A key that ends with the process, like the data of `cairn dev --fresh`.
    Temporary,
    /// A file that is created with the first secret.
    OnDemand(PathBuf),
    File(PathBuf),
}

impl Sealing {
    /// Reads the keys. A server starts although their file is missing or invalid, because its tasks and its vote matter
    /// more, and reads the file once it changes.
    pub(super) fn keys(&self, data_dir: &Path, reloader: &mut Reloader) -> Result<Arc<AgeKeys>, Fault> {
        let what = |path: &Path| format!("read the sealing key {}", path.display());
        let path = match self {
            Self::None => return Ok(Arc::default()),
            Self::Temporary => return Ok(Arc::new(AgeKeys::temporary())),
            Self::OnDemand(path) => return Ok(Arc::new(AgeKeys::on_demand(path))),
            Self::File(path) => path.clone(),
        };
        // The path would go into the log and into bug reports.
        if path.to_string_lossy().contains("AGE-SECRET-KEY-") {
            return Err(Fault::new("sealing_key names a file; write the key into one"));
        }
        if resolved(&path).starts_with(resolved(data_dir)) {
            return Err(Fault::new(format!(
                "the sealing key {} is inside the data directory, so a copy of that would give all secrets away; move it",
                path.display()
            )));
        }
        if is_world_readable(&path) {
            tracing::warn!("every user can read {0}; run: chmod 600 {0}", path.display());
        }
        let keys = Arc::new(AgeKeys::default());
        let (current, file) = (keys.clone(), path.clone());
        let load = move || current.load(&file).context(|| what(&file));
        if let Err(fault) = load() {
            tracing::error!(%fault, "this server cannot seal or open secrets");
        }
        reloader.add("sealing keys", vec![path], load);
        Ok(keys)
    }
}

/// A path without symbolic links, if it exists.
fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_else(|_| path.into())
}
