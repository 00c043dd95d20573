//! What a worker makes of blobs before attempts can use them: unpacked archives and images, and compiled WebAssembly.
//!
//! ```text
//!   prepared/<key>/           its modification time is its last use; shims hold shared locks on it
//!   prepared/<key>/content    the result
//!   prepared/<key>/bytes      its size
//!   prepared/<any>.partial    being made, or being removed
//! ```

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use cairn_model::io::{Blobs as _, Readiness};
use cairn_model::proto::v1;
use cairn_model::transfer::hex;

use super::blobs::{BlobDir, lacking_bytes, verify};
use super::eviction::{Cached, victims};
use crate::storage::removal::remove_all;

const CONTENT: &str = "content";
const BYTES: &str = "bytes";
const PARTIAL: &str = "partial";
/// Entries that are made at once.
const JOBS_MAX: usize = 2;
/// How long a failure is remembered, so that all attempts which wait for the entry get it.
const FAILURE_KEPT: Duration = Duration::from_millis(800);
/// How much larger than its blobs an entry is expected to be, when room is made for it.
const EXPANSION: u64 = 4;

/// Makes the second argument, which does not exist yet, from the blobs at the first.
type Make = Box<dyn FnOnce(&[PathBuf], &Path) -> io::Result<()> + Send>;

/// How to make an entry.
pub(crate) struct Recipe {
    /// All that the result depends on, beside the blobs.
    pub(crate) variant: String,
    pub(crate) blobs: Vec<v1::File>,
    /// For progress and errors, such as `unpacking site.tar`.
    pub(crate) action: String,
    pub(crate) make: Make,
}

impl Recipe {
    fn key(&self) -> String {
        let text = self.blobs.iter().fold(self.variant.clone(), |text, blob| text + "\n" + &blob.hash);
        hex(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref())
    }
}

pub(crate) struct PreparedDir {
    dir: PathBuf,
    /// The entries that are being made, or have just failed. The lock also keeps eviction from an entry that is found.
    jobs: Mutex<BTreeMap<String, Option<(String, Instant)>>>,
}

impl PreparedDir {
    /// Opens the cache in a data directory. It is created on first use.
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join("prepared"), jobs: Mutex::default() }
    }

    /// The directories that an earlier process has left unfinished.
    pub(crate) fn leftovers(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        // A node that this process ran before may still be filling one.
        let is_free = |path: &PathBuf| File::open(path).is_ok_and(|dir| dir.try_lock().is_ok());
        paths.filter(|path| path.extension().is_some_and(|end| end == PARTIAL)).filter(is_free).collect()
    }

    /// Where a recipe's result is, or will be.
    pub(crate) fn content(&self, recipe: &Recipe) -> PathBuf {
        self.dir.join(recipe.key()).join(CONTENT)
    }

    /// Creates a temporary directory, which the caller removes.
    pub(crate) fn scratch(&self) -> io::Result<PathBuf> {
        // Images contain set-user-id programs.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        Ok(tempfile::Builder::new().suffix(&format!(".{PARTIAL}")).tempdir_in(&self.dir)?.keep())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Option<(String, Instant)>>> {
        self.jobs.lock().expect("no code panics while it holds the jobs")
    }

    /// Checks for a recipe's result, and begins to make it on another thread.
    pub(crate) fn ensure(self: &Arc<Self>, recipe: Recipe, blobs: &BlobDir) -> io::Result<Readiness> {
        let (key, mut jobs) = (recipe.key(), self.lock());
        if let Ok(entry) = File::open(self.dir.join(&key)) {
            return entry.set_modified(SystemTime::now()).map(|()| Readiness::Ready);
        }
        if let lacks @ Readiness::Lacks(_) = readiness_of(&recipe.blobs, blobs)? {
            return Ok(lacks);
        }
        jobs.retain(|_, failure| failure.as_ref().is_none_or(|(_, at)| at.elapsed() < FAILURE_KEPT));
        let action = recipe.action.clone();
        match jobs.get(&key) {
            Some(Some((why, _))) => return Ok(Readiness::Failed(format!("{action}: {why}"))),
            Some(None) => return Ok(Readiness::Preparing(action)),
            None if jobs.values().filter(|failure| failure.is_none()).count() >= JOBS_MAX => {
                return Ok(Readiness::Preparing(format!("queued for {action}")));
            }
            None => {}
        }
        let paths = recipe.blobs.iter().map(|blob| blobs.path(blob)).collect::<io::Result<Vec<_>>>()?;
        let (cache, job) = (self.clone(), key.clone());
        std::thread::Builder::new().spawn(move || match cache.make(&job, recipe, &paths) {
            Ok(()) => drop(cache.lock().remove(&job)),
            Err(error) => drop(cache.lock().insert(job, Some((error.to_string(), Instant::now())))),
        })?;
        jobs.insert(key, None);
        Ok(Readiness::Preparing(action))
    }

    fn make(&self, key: &str, recipe: Recipe, blobs: &[PathBuf]) -> io::Result<()> {
        let new = self.scratch()?;
        let make = || {
            let dir = File::open(&new)?;
            dir.lock_shared()?;
            self.evict(recipe.blobs.iter().map(|blob| blob.bytes).sum::<u64>() * EXPANSION)?;
            blobs.iter().try_for_each(|blob| verify(blob))?;
            (recipe.make)(blobs, &new.join(CONTENT))?;
            fs::write(new.join(BYTES), measure(&new)?.to_string())?;
            // After a power cut an entry is complete or absent. One call is far cheaper than a sync of each file.
            nix::unistd::syncfs(&dir)?;
            fs::rename(&new, self.dir.join(key))
        };
        make().inspect_err(|_| drop(remove_all(&new)))
    }

    /// Makes room for an entry of `bytes` bytes.
    fn evict(&self, bytes: u64) -> io::Result<()> {
        let unused = |path: PathBuf| {
            let entry =
                File::open(&path).ok().filter(|entry| path.extension().is_none() && entry.try_lock().is_ok())?;
            let bytes = fs::read_to_string(path.join(BYTES)).ok()?.parse().ok()?;
            Some(Cached { used: entry.metadata().ok()?.modified().ok()?, bytes, path })
        };
        let jobs = self.lock();
        let entries = fs::read_dir(&self.dir)?.filter_map(|entry| unused(entry.ok()?.path())).collect();
        let victims = victims(entries, lacking_bytes(&self.dir, bytes)?);
        victims.iter().try_for_each(|path| fs::rename(path, path.with_extension(PARTIAL)))?;
        drop(jobs);
        victims.iter().try_for_each(|path| remove_all(&path.with_extension(PARTIAL)))
    }
}

/// Whether these blobs are here.
pub(crate) fn readiness_of(wanted: &[v1::File], blobs: &BlobDir) -> io::Result<Readiness> {
    let mut lacking = Vec::new();
    for blob in wanted {
        if !blobs.has(&blob.hash)? && !lacking.contains(blob) {
            lacking.push(blob.clone());
        }
    }
    Ok(if lacking.is_empty() { Readiness::Ready } else { Readiness::Lacks(lacking) })
}

/// The bytes that a tree takes on disk.
fn measure(dir: &Path) -> io::Result<u64> {
    let (mut rest, mut bytes) = (vec![dir.to_owned()], 0);
    while let Some(dir) = rest.pop() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let found = entry.metadata()?;
            bytes += found.blocks() * 512;
            rest.extend(found.is_dir().then(|| entry.path()));
        }
    }
    Ok(bytes)
}

/// Keeps an entry from eviction.
pub(crate) struct InUse(File);

impl InUse {
    /// `content` is from [`PreparedDir::content`].
    pub(crate) fn new(content: &Path) -> io::Result<Self> {
        let entry = File::open(content.parent().unwrap_or(content))?;
        entry.lock_shared().map(|()| Self(entry))
    }
}

impl Drop for InUse {
    /// The version that has just ended is the likeliest to be rolled back to.
    fn drop(&mut self) {
        let _ = self.0.set_modified(SystemTime::now());
    }
}
