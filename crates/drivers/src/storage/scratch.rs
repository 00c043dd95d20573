//! Temporary files and directories.

use std::path::Path;

use cairn_model::error::{Context, Fault};

/// A new temporary directory, removed on drop.
pub struct FreshDir(std::path::PathBuf);

impl FreshDir {
    /// Creates `cairn-dev-<pid>` with mode 0700 in the temporary directory, replacing any that exists.
    pub fn new() -> Result<Self, Fault> {
        Self::at(std::env::temp_dir().join(format!("cairn-dev-{}", std::process::id())))
    }

    /// Creates `dir` with mode 0700, replacing any that exists.
    pub fn at(dir: std::path::PathBuf) -> Result<Self, Fault> {
        // A killed process may have left it behind.
        let _ = std::fs::remove_dir_all(&dir);
        let made = std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700).create(&dir);
        made.context(|| format!("make {}", dir.display()))?;
        Ok(Self(dir))
    }

    /// The directory, which is removed with its contents when this value is dropped.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for FreshDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Times `count` synced 4 KiB writes in `dir`. They are the lower bound on the latency of a durable write.
///
/// # Errors
/// An I/O error.
pub fn time_syncs(dir: &Path, count: usize) -> std::io::Result<Vec<std::time::Duration>> {
    use std::os::unix::fs::FileExt;
    let path = dir.join(format!(".cairn-sync-{}", std::process::id()));
    let file = std::fs::File::create(&path)?;
    let timed = (0..count).map(|i| {
        let began = std::time::Instant::now();
        file.write_all_at(&[i as u8; 4096], i as u64 % 64 * 4096)?;
        file.sync_data()?;
        Ok(began.elapsed())
    });
    let times = timed.collect();
    std::fs::remove_file(&path)?;
    times
}
