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
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use cairn_model::io::{Blobs as _, NeededBlobs, Readiness};
use cairn_model::proto::v1;
use cairn_model::transfer::hex;
use cairn_worker::cache::{self, Entry};

use super::blobs::{BlobDir, lacking_bytes, verify};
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

/// Makes the last argument, which does not exist yet, from the result of the base and the blobs.
type Make = Box<dyn FnOnce(Option<&Path>, &[PathBuf], &Path) -> io::Result<()> + Send>;

/// How to make an entry.
pub(crate) struct Recipe {
    /// All that the result depends on, beside the base and the blobs.
    pub(crate) variant: String,
    /// Another entry that it is made from.
    pub(crate) base: Option<Box<Recipe>>,
    pub(crate) blobs: Vec<v1::File>,
    /// For progress and errors, such as `unpacking site.tar`.
    pub(crate) action: String,
    pub(crate) make: Make,
}

impl Recipe {
    fn key(&self) -> String {
        let start = self.base.iter().fold(self.variant.clone(), |text, base| text + "\n" + &base.key());
        let text = self.blobs.iter().fold(start, |text, blob| text + "\n" + &blob.hash);
        hex(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref())
    }
}

/// By key: `None` while the entry is being made, or why and when that has failed.
type Jobs = BTreeMap<String, Option<(String, Instant)>>;

pub(crate) struct PreparedDir {
    dir: PathBuf,
    /// The directory of blobs.
    files: PathBuf,
    /// The entries that are being made, or have just failed. The lock also keeps eviction from an entry that is found.
    jobs: Mutex<Jobs>,
    /// Set on a server, which may have the only copy of a blob.
    needed: Mutex<Option<NeededBlobs>>,
    evictable: AtomicU64,
}

impl PreparedDir {
    /// Opens the cache in a data directory. It is created on first use.
    pub(crate) fn new(data_dir: &Path, files: PathBuf) -> Self {
        let (jobs, needed, evictable) = Default::default();
        Self { dir: data_dir.join("prepared"), files, jobs, needed, evictable }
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

    fn lock(&self) -> MutexGuard<'_, Jobs> {
        self.jobs.lock().expect("no code panics while it holds the jobs")
    }

    /// Checks for a recipe's result, and begins to make it on another thread.
    pub(crate) fn ensure(self: &Arc<Self>, mut recipe: Recipe, blobs: &BlobDir) -> io::Result<Readiness> {
        let key = recipe.key();
        let found = (self.lock(), File::open(self.dir.join(&key)));
        if let Ok(entry) = &found.1 {
            return entry.set_modified(SystemTime::now()).map(|()| Readiness::Ready);
        }
        drop(found);
        let base = recipe.base.as_ref().map(|base| self.content(base));
        let below = recipe.base.take().map_or(Ok(Readiness::Ready), |base| self.ensure(*base, blobs))?;
        match both(below, readiness_of(&recipe.blobs, blobs)?) {
            Readiness::Ready => {}
            other => return Ok(other),
        }
        let mut jobs = self.lock();
        // It may have been finished meanwhile.
        if self.dir.join(&key).exists() {
            return Ok(Readiness::Ready);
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
        std::thread::Builder::new().spawn(move || match cache.make(&job, recipe, base.as_deref(), &paths) {
            Ok(()) => drop(cache.lock().remove(&job)),
            Err(error) => drop(cache.lock().insert(job, Some((error.to_string(), Instant::now())))),
        })?;
        jobs.insert(key, None);
        Ok(Readiness::Preparing(action))
    }

    fn make(&self, key: &str, recipe: Recipe, base: Option<&Path>, blobs: &[PathBuf]) -> io::Result<()> {
        let new = self.scratch()?;
        let make = || {
            let dir = File::open(&new)?;
            dir.lock_shared()?;
            let _base = base.map(InUse::new).transpose()?;
            self.evict(recipe.blobs.iter().map(|blob| blob.bytes).sum::<u64>() * EXPANSION)?;
            blobs.iter().try_for_each(|blob| verify(blob))?;
            (recipe.make)(base, blobs, &new.join(CONTENT))?;
            fs::write(new.join(BYTES), measure(&new).to_string())?;
            // After a power cut an entry is complete or absent. One call is far cheaper than a sync of each file.
            super::platform::sync_file_system(&dir)?;
            fs::rename(&new, self.dir.join(key))
        };
        make().inspect_err(|_| drop(remove_all(&new)))
    }

    pub(super) fn protect(&self, needed: NeededBlobs) {
        *self.needed() = Some(needed);
    }

    fn needed(&self) -> MutexGuard<'_, Option<NeededBlobs>> {
        self.needed.lock().expect("listing blobs does not panic")
    }

    /// The entries that no attempt uses, and all blobs. The caller holds the lock of the jobs.
    fn candidates(&self) -> Vec<Entry<PathBuf>> {
        let idle = |found: &fs::Metadata| Some(found.modified().ok()?.elapsed().unwrap_or_default());
        let unused = |path: PathBuf| {
            let entry =
                File::open(&path).ok().filter(|entry| path.extension().is_none() && entry.try_lock().is_ok())?;
            let bytes = fs::read_to_string(path.join(BYTES)).ok()?.parse().ok()?;
            Some(Entry { idle: idle(&entry.metadata().ok()?)?, bytes, blob: None, key: path })
        };
        let blob = |path: PathBuf| {
            let found = path.metadata().ok()?;
            let hash = path.file_name()?.display().to_string();
            Some(Entry { idle: idle(&found)?, bytes: found.len(), blob: Some(hash), key: path })
        };
        let paths = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        paths(&self.dir).filter_map(unused).chain(paths(&self.files).filter_map(blob)).collect()
    }

    /// Makes room for `bytes` bytes, at the cost of entries and blobs.
    pub(super) fn evict(&self, bytes: u64) -> io::Result<()> {
        let jobs = self.lock();
        let lacking = lacking_bytes(if self.files.exists() { &self.files } else { &self.dir }, bytes)?;
        let victims = cache::victims(self.candidates(), self.needed().as_ref(), lacking);
        self.remove(jobs, victims)
    }

    /// Evicts all that may be evicted.
    pub(super) fn evict_all(&self) -> io::Result<v1::FreeCachesReply> {
        let jobs = self.lock();
        let (victims, reply) = cache::all_victims(self.candidates(), self.needed().as_ref());
        self.remove(jobs, victims)?;
        self.evictable.store(0, Ordering::Relaxed);
        Ok(reply)
    }

    /// Takes entries and blobs away under the lock of the jobs, and deletes the entries' files after it.
    fn remove(&self, jobs: MutexGuard<'_, Jobs>, paths: Vec<PathBuf>) -> io::Result<()> {
        let (blobs, entries): (Vec<_>, Vec<_>) = paths.into_iter().partition(|path| path.starts_with(&self.files));
        blobs.iter().try_for_each(fs::remove_file)?;
        entries.iter().try_for_each(|path| fs::rename(path, path.with_extension(PARTIAL)))?;
        drop(jobs);
        entries.iter().try_for_each(|path| remove_all(&path.with_extension(PARTIAL)))
    }

    /// What an eviction could free for volumes, as of the last measurement. It does not block.
    pub(super) fn evictable_bytes(&self) -> u64 {
        self.evictable.load(Ordering::Relaxed)
    }

    /// Nothing counts unless the caches share their disk with the volumes.
    pub(super) fn measure_evictable(&self, shares_disk: bool) {
        let jobs = self.lock();
        let entries = if shares_disk { self.candidates() } else { Vec::new() };
        drop(jobs);
        self.evictable.store(cache::evictable_bytes(entries, self.needed().as_ref()), Ordering::Relaxed);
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

/// How far two things are together.
pub(crate) fn both(one: Readiness, other: Readiness) -> Readiness {
    match (one, other) {
        (failed @ Readiness::Failed(_), _) | (_, failed @ Readiness::Failed(_)) => failed,
        (Readiness::Lacks(some), Readiness::Lacks(more)) => Readiness::Lacks([some, more].concat()),
        (Readiness::Ready, next) | (_, next @ Readiness::Lacks(_)) => next,
        (first, _) => first,
    }
}

/// The bytes that a tree takes on disk, as far as it can be read. Its links share the size of a file.
pub(crate) fn measure(dir: &Path) -> u64 {
    let (mut rest, mut bytes) = (vec![dir.to_owned()], 0);
    while let Some(dir) = rest.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            bytes += found.blocks() * 512 / if found.is_dir() { 1 } else { found.nlink().max(1) };
            rest.extend(found.is_dir().then(|| entry.path()));
        }
    }
    bytes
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
