//! The space that services' volumes take. One may have millions of files, so a thread measures them in the background.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::prepared::measure;

/// A volume is measured again after this many times as long as its last measurement took.
const PAUSE_FACTOR: u32 = 200;
const PAUSE_MIN: Duration = Duration::from_secs(1);

struct Measured {
    bytes: u64,
    next: Instant,
}

type Known = Mutex<BTreeMap<PathBuf, Measured>>;

#[derive(Default)]
pub(super) struct Sizes {
    known: Arc<Known>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code panics while it holds the sizes")
}

impl Sizes {
    /// The last measured size of a directory in bytes, or 0 before the first measurement.
    pub(super) fn of(&self, dir: &Path) -> u64 {
        lock(&self.known).get(dir).map_or(0, |measured| measured.bytes)
    }

    /// Starts to measure those of `dirs` that are due, unless a measurement is under way. Forgets all other directories.
    pub(super) fn refresh(&self, mut dirs: Vec<PathBuf>) {
        let mut thread = lock(&self.thread);
        let mut known = lock(&self.known);
        dirs.sort();
        known.retain(|dir, _| dirs.binary_search(dir).is_ok());
        dirs.retain(|dir| known.get(dir).is_none_or(|measured| measured.next <= Instant::now()));
        if !dirs.is_empty() && thread.as_ref().is_none_or(JoinHandle::is_finished) {
            let known = self.known.clone();
            // If no thread starts, the next call tries again.
            *thread =
                std::thread::Builder::new().spawn(move || dirs.into_iter().for_each(|dir| update(&known, dir))).ok();
        }
    }
}

fn update(known: &Known, dir: PathBuf) {
    let began = Instant::now();
    let found = measure(&dir).max(1);
    let next = Instant::now() + PAUSE_MIN.max(began.elapsed() * PAUSE_FACTOR);
    let mut known = lock(known);
    // Each new size costs an entry of the log, so a small change keeps the old one.
    let is_close = |before: &u64| before.abs_diff(found) <= (before / 64).max(64 << 10);
    let bytes = known.get(&dir).map(|measured| measured.bytes).filter(is_close).unwrap_or(found);
    known.insert(dir, Measured { bytes, next });
}
