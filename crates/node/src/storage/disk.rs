//! A node's handle to its data directory, through which all its parts open their files.
//!
//! It adds two things to a [`Disk`]. Its writes release the ballast before they fail for lack of space.
//! And it can be closed, which frees the directory although a client's stream or an actor node still refers to the node.

use std::ops::Bound;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{fmt, io};

use cairn_model::error::Fault;
use cairn_model::io::{Backend, BlockingLoop, Clock, Disk, Io, Process, Spawn, TaskHandle};
use cairn_model::limits::TICK;
use futures_util::future::BoxFuture;
use redb::{BackendError, StorageBackend};

use super::ballast::with_room;

/// How long the owners of files get to close them. A database that is closed in order opens faster.
const ORDERLY_CLOSE_TIMEOUT: Duration = TICK.saturating_mul(2);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A value that can be taken away from its users. A call in progress keeps it until that call ends.
struct Revocable<T>(Mutex<Option<Arc<T>>>);

impl<T> Revocable<T> {
    fn new(value: T) -> Self {
        Self(Mutex::new(Some(Arc::new(value))))
    }

    fn get(&self) -> io::Result<Arc<T>> {
        let value = self.0.lock().expect("no code panics while it holds the value").clone();
        value.ok_or_else(|| io::Error::other("the node has stopped"))
    }

    fn revoke(&self) -> Option<Weak<T>> {
        let value = self.0.lock().expect("no code panics while it holds the value").take();
        value.as_ref().map(Arc::downgrade)
    }
}

/// The outer references to the disk are those of the calls in progress. The program may hold the inner one, too.
type Directory = Revocable<Arc<dyn Disk>>;

/// The data directory of a running node.
pub struct NodeDisk {
    disk: Arc<Directory>,
    files: Mutex<Vec<Weak<Revocable<Backend>>>>,
    label: String,
    cache_bytes: usize,
}

impl NodeDisk {
    /// Puts a handle in front of the disk of `io`. Once it is closed, the errors that follow are no fail-stop.
    pub fn install(io: &mut Io) -> Arc<Self> {
        let disk = Arc::new(Self {
            disk: Arc::new(Revocable::new(io.disk.clone())),
            files: Mutex::default(),
            label: io.disk.describe(),
            cache_bytes: io.disk.cache_bytes(),
        });
        io.spawn = Arc::new(UntilClosed { spawn: io.spawn.clone(), disk: Arc::downgrade(&disk.disk) });
        io.disk = disk.clone();
        disk
    }

    /// Makes all further calls fail, also those on open files. Returns a check whether a call is still in progress.
    pub fn close(&self) -> impl Fn() -> bool + use<> {
        // The directory is revoked first, so that `open` notices if it has added a file too late.
        let directory = self.disk.revoke().unwrap_or_default();
        let files = Vec::from_iter(self.open_files().iter().filter_map(|file| file.revoke()));
        move || directory.strong_count() > 0 || files.iter().any(|file| file.strong_count() > 0)
    }

    /// Closes the directory after a stop, and waits until it is free.
    pub(crate) async fn release(&self, clock: &dyn Clock) {
        let deadline = clock.now() + ORDERLY_CLOSE_TIMEOUT;
        while !self.open_files().is_empty() && clock.now() < deadline {
            clock.sleep(CLOSE_POLL_INTERVAL).await;
        }
        let is_in_use = self.close();
        while is_in_use() {
            clock.sleep(CLOSE_POLL_INTERVAL).await;
        }
    }

    fn open_files(&self) -> Vec<Arc<Revocable<Backend>>> {
        self.files.lock().expect("no code panics while it holds the files").iter().filter_map(Weak::upgrade).collect()
    }
}

impl Disk for NodeDisk {
    fn open(&self, name: &str) -> io::Result<Backend> {
        let disk = self.disk.get()?;
        let file = Arc::new(Revocable::new(with_room(&**disk, || disk.open(name))?));
        let mut files = self.files.lock().expect("no code panics while it holds the files");
        files.retain(|other| other.strong_count() > 0);
        files.push(Arc::downgrade(&file));
        self.disk.get()?;
        Ok(Backend(Box::new(File { file, disk: self.disk.clone() }), Arc::new(())))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.get()?.list()
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        self.disk.get()?.size(name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.get()?.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let disk = self.disk.get()?;
        with_room(&**disk, || disk.rename(from, to))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.get()?.sync_dir()
    }

    fn reserve(&self, name: &str, bytes: u64) -> io::Result<()> {
        self.disk.get()?.reserve(name, bytes)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.get()?.free_bytes()
    }

    fn describe(&self) -> String {
        self.label.clone()
    }

    fn set_note(&self, note: [u8; 16]) {
        if let Ok(disk) = self.disk.get() {
            disk.set_note(note);
        }
    }

    fn note(&self) -> [u8; 16] {
        self.disk.get().map(|disk| disk.note()).unwrap_or_default()
    }

    fn read_uncached(&self, name: &str, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.get()?.read_uncached(name, offset, out)
    }

    fn cache_bytes(&self) -> usize {
        self.cache_bytes
    }

    fn read_during(&self, read: &mut (dyn FnMut() + Send), work: &mut dyn FnMut()) {
        match self.disk.get() {
            Ok(disk) => disk.read_during(read, work),
            Err(_) => {
                work();
                read();
            }
        }
    }
}

struct File {
    file: Arc<Revocable<Backend>>,
    disk: Arc<Directory>,
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.get().fmt(f)
    }
}

// These calls skip `Backend`, because the one around this file classifies the errors of reads.
impl StorageBackend for File {
    fn set_len(&self, len: u64) -> io::Result<()> {
        let file = self.file.get()?;
        with_room(&**self.disk.get()?, || file.0.set_len(len))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let file = self.file.get()?;
        with_room(&**self.disk.get()?, || file.0.write(offset, data))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.get()?.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        // This kind of error is not taken for damage.
        let file = self.file.get().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        file.0.read(offset, out)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.get()?.0.sync_data()
    }

    fn close(&self) -> io::Result<()> {
        self.file.get().map_or(Ok(()), |file| file.0.close())
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.get()?.0.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.get()?.0.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.get()?.0.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.get()?.0.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.get()?.0.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.get()?.0.query_lock_range(start, end)
    }
}

/// Ignores a fail-stop that follows the close of the directory: the node has ended, and its program must go on.
struct UntilClosed {
    spawn: Arc<dyn Spawn>,
    /// It is weak, because clients hold this, and must not keep the directory of a dropped node locked.
    disk: Weak<Directory>,
}

impl Spawn for UntilClosed {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) -> TaskHandle {
        self.spawn.spawn(name, future)
    }

    fn blocking(&self, name: &'static str, work: Box<dyn BlockingLoop>) {
        self.spawn.blocking(name, work);
    }

    fn process(&self) -> Option<Process> {
        self.spawn.process()
    }

    fn fail_stop(&self, fault: Fault) {
        if self.disk.upgrade().is_some_and(|disk| disk.get().is_ok()) {
            self.spawn.fail_stop(fault);
        }
    }
}
