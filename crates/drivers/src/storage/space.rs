//! Carries a volume's request for room to the node. [`cairn_worker::cache`] decides which images and artifacts give way.
//!
//! Captures and restores run outside the node, and only the node knows which blobs a server must keep. So the process that
//! needs space creates the link `space-wanted` in the data directory, whose target is the number of bytes. The node evicts,
//! and deletes that link.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairn_worker::cache::{self, VolumeDisk};

use super::blobs::{FILES, check_space};
use super::prepared::PreparedDir;

const WANTED: &str = "space-wanted";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the node may take. It may also be stopped, or of a version that knows no such request.
const PATIENCE: Duration = Duration::from_secs(30);
/// How often the node measures what it could evict. Its worker offers that as room for moves.
const MEASURE_PERIOD: Duration = Duration::from_secs(10);

/// Checks that the disk has room for `bytes` more, after the caches have given way. `path` is below the directory of volumes.
pub(crate) fn make_room(path: &Path, bytes: u64) -> io::Result<()> {
    cache::make_room(&DiskOf(path), bytes)
}

struct DiskOf<'a>(&'a Path);

impl VolumeDisk for DiskOf<'_> {
    fn check_space(&self, bytes: u64) -> io::Result<()> {
        check_space(self.0, bytes)
    }

    fn request_eviction(&self, bytes: u64) -> bool {
        let is_of_volumes = |dir: &&Path| dir.ends_with("volumes") && dir.with_file_name(FILES).is_dir();
        let data_dir = self.0.ancestors().find(is_of_volumes).and_then(Path::parent);
        data_dir.is_some_and(|data_dir| shares_disk(data_dir) && ask(data_dir, bytes))
    }
}

/// Returns whether the node has answered.
fn ask(data_dir: &Path, bytes: u64) -> bool {
    let request = data_dir.join(WANTED);
    // A link's target needs no free block, and appears at once.
    match std::os::unix::fs::symlink(bytes.to_string(), &request) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return false,
        Ok(()) | Err(_) => {}
    }
    let began = Instant::now();
    while request.is_symlink() && began.elapsed() < PATIENCE {
        std::thread::sleep(POLL_INTERVAL / 4);
    }
    began.elapsed() < PATIENCE
}

/// Whether the volumes are on the disk of the caches. They may have a mount of their own.
fn shares_disk(data_dir: &Path) -> bool {
    match [FILES, "volumes"].map(|name| fs::metadata(data_dir.join(name))) {
        [Ok(files), Ok(volumes)] => files.dev() == volumes.dev(),
        [files, _] => files.is_ok(),
    }
}

/// Serves the requests on a thread of its own, for as long as the caches exist. Only a node whose blobs are protected may call this.
pub(crate) fn serve(data_dir: &Path, caches: &Arc<PreparedDir>) -> io::Result<()> {
    let (data_dir, caches) = (data_dir.to_owned(), Arc::downgrade(caches));
    std::thread::Builder::new().name("caches".into()).spawn(move || serve_until_dropped(&data_dir, &caches)).map(drop)
}

fn serve_until_dropped(data_dir: &Path, caches: &Weak<PreparedDir>) {
    let request = data_dir.join(WANTED);
    let mut measured: Option<Instant> = None;
    while let Some(caches) = caches.upgrade() {
        if let Ok(target) = fs::read_link(&request) {
            let bytes = target.to_str().and_then(|text| text.parse().ok()).unwrap_or(0);
            if let Err(error) = caches.evict(bytes) {
                tracing::warn!(%error, "cannot evict unused images for a volume");
            }
            let _ = fs::remove_file(&request);
            measured = None;
        }
        if measured.is_none_or(|at| at.elapsed() >= MEASURE_PERIOD) {
            caches.measure_evictable(shares_disk(data_dir));
            measured = Some(Instant::now());
        }
        drop(caches);
        std::thread::sleep(POLL_INTERVAL);
    }
}
