//! Ends a container or a WebAssembly program that fills its worker's disk, which may be the one with the cluster's log.
//! No quota bounds their files, so this watches the free space, and measures the attempt only while that is short.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::Pid;

use super::descendants;
use crate::attempt::{SCRATCH, WORK};
use crate::storage::blobs::space;
use crate::storage::prepared::measure;

/// What a container may write outside its volumes, however full the disk is.
const ALLOWED_BYTES: u64 = 64 << 20;
/// The pause between two looks is as long as so fast a writer needs to make the disk short.
const BYTES_PER_MS: u64 = 2 << 20;

/// Watches for as long as it exists.
pub(super) struct DiskGuard {
    /// Why it has killed the program.
    pub(super) verdict: Arc<OnceLock<String>>,
    _watching: Sender<()>,
}

impl DiskGuard {
    pub(super) fn spawn(dir: PathBuf, group: Pid) -> Self {
        let (verdict, (_watching, ended)) = (Arc::<OnceLock<String>>::default(), mpsc::channel());
        let shared = verdict.clone();
        std::thread::spawn(move || {
            // What it had written when the disk became short. One that writes no more is not the cause.
            let (mut before, mut pause_ms) = (None, 100);
            while ended.recv_timeout(Duration::from_millis(pause_ms)) == Err(RecvTimeoutError::Timeout) {
                let Ok((free, least)) = space(&dir) else { continue };
                pause_ms = (free.saturating_sub(least) / BYTES_PER_MS).clamp(200, 10_000);
                if free >= least {
                    before = None;
                    continue;
                }
                let written = measure(&dir.join(SCRATCH)) + measure(&dir.join(WORK)) + deleted_bytes(group);
                if written > ALLOWED_BYTES.max(*before.get_or_insert(written) + ALLOWED_BYTES / 4) {
                    let (written, free) = (written >> 20, free >> 20);
                    let _ = shared.set(format!(
                        "it was killed: it has written {written} MiB outside its volumes, and its worker has {free} MiB free"
                    ));
                    let _ = killpg(group, Signal::SIGKILL);
                    return;
                }
            }
        });
        Self { verdict, _watching }
    }
}

/// The space of the files that a program's processes have deleted, and still hold open.
fn deleted_bytes(program: Pid) -> u64 {
    let processes = descendants(program).into_iter().chain([program]);
    let descriptors = processes.flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd"))).flatten().flatten();
    let is_on_disk = |path: &PathBuf| statfs(path).is_ok_and(|it| it.filesystem_type() != TMPFS_MAGIC);
    let files = descriptors.map(|entry| entry.path()).filter(is_on_disk).flat_map(fs::metadata);
    let sizes = files.filter(|it| it.nlink() == 0).map(|it| ((it.dev(), it.ino()), it.blocks() * 512));
    BTreeMap::from_iter(sizes).values().sum()
}
