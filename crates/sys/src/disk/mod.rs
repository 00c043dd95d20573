//! The data directory: [`Disk`] on the real file system.

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(target_os = "macos", path = "macos.rs")]
mod platform;
pub mod uncached;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use cairn_model::consensus::{LOG_END_FILE, LOG_FILE};
use cairn_model::error::{Context, Fault};
use cairn_model::io::{Backend, Disk, unreadable};
use redb::backends::FileBackend;

/// The lock file that gives one process ownership of the directory.
const LOCK: &str = "lock";
/// How long a lock may outlive its node. A child that the node was starting shares its files until that has executed its
/// program, even if the node is killed meanwhile.
const UNLOCK_WAIT: Duration = Duration::from_secs(2);
const UNLOCK_POLL: Duration = Duration::from_millis(10);
/// The file of [`Disk::set_note`].
const NOTE: &str = "applying";
/// The path of etcd's database, relative to its data directory and to the `member` subdirectory.
const ETCD_DATABASES: [&str; 2] = ["member/snap/db", "snap/db"];
/// Owner-only permissions for a new data directory and its files, which hold every key and the secret that signs users'
/// tokens.
const OWNERS_DIR: u32 = 0o700;
const OWNERS_FILE: u32 = 0o600;

/// A node's data directory, locked for this process.
pub struct DataDir {
    dir: PathBuf,
    /// What errors call it.
    label: String,
    /// Shared with every open file, so that the directory stays locked until the last one is closed.
    lock: Arc<File>,
    note: OnceLock<Option<File>>,
}

impl DataDir {
    /// Locks `dir`, creating it if needed. It waits up to two seconds for the lock of a node that has just ended.
    ///
    /// # Errors
    /// The directory cannot be created or written, another node has locked it, or it is etcd's.
    pub fn open(dir: &Path) -> Result<Self, Fault> {
        let say = |verb: &str| format!("{verb} the data directory {}", dir.display());
        if ETCD_DATABASES.iter().any(|it| dir.join(it).exists()) && !dir.join(LOG_FILE).exists() {
            return Err(Fault::new(format!(
                "{} is a data directory of etcd. To move its data, save a snapshot with etcdctl, and restore that to another \
                 directory: cairn snapshot restore FILE --data-dir NEW",
                dir.display()
            )));
        }
        make_durably(dir).context(|| say("make"))?;
        let lock = writable().open(dir.join(LOCK)).context(|| say("write to"))?;
        match lock_when_free(&lock) {
            Ok(()) => Ok(Self {
                dir: dir.to_owned(),
                label: dir.display().to_string(),
                lock: Arc::new(lock),
                note: OnceLock::new(),
            }),
            Err(fs::TryLockError::WouldBlock) => Err(Fault::new(format!(
                "the data directory {} is in use by another node; stop that one, or choose another with --data-dir",
                dir.display()
            ))),
            Err(fs::TryLockError::Error(error)) => Err(Fault::because(say("lock"), error)),
        }
    }

    /// Copies the log and the state of a stopped member here. It only reads `from`.
    ///
    /// # Errors
    /// A node uses `from`, or a copy failed.
    #[doc(hidden)]
    pub fn copy_member(&mut self, from: &Path) -> io::Result<()> {
        let lock = File::open(from.join(LOCK));
        if lock.as_ref().is_ok_and(|lock| matches!(lock_when_free(lock), Err(fs::TryLockError::WouldBlock))) {
            return Err(io::Error::other("a node is using it; stop that node, or run `cairn snapshot save`"));
        }
        self.label = format!("the copy of {}", from.display());
        let mut is_empty = true;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name().into_string().unwrap_or_default();
            if [LOG_FILE, LOG_END_FILE, NOTE].contains(&&*name) || name.starts_with("state-") {
                let (source, copy) = (from.join(&name), self.path(&name));
                copy_readable(&File::open(&source).map_err(at(&source))?, &writable().open(&copy)?)
                    .map_err(at(&copy))?;
                is_empty = false;
            }
        }
        if is_empty {
            return Err(io::Error::other("it has neither a log nor a state file; name a server's data directory"));
        }
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        assert!(!name.contains('/') && !name.starts_with('.'), "{name:?} is not a plain file name");
        self.dir.join(name)
    }
}

/// Copies a file. A page that cannot be read becomes zeros, which the checks of the copy find as damage.
fn copy_readable(mut source: &File, mut copy: &File) -> io::Result<()> {
    const PAGE_BYTES: u64 = 4096;
    if io::copy(&mut source, &mut copy).is_ok() {
        return Ok(());
    }
    let len = source.metadata()?.len();
    for offset in (0..len).step_by(PAGE_BYTES as usize) {
        let mut page = vec![0; PAGE_BYTES.min(len - offset) as usize];
        match source.read_exact_at(&mut page, offset).map_err(|error| unreadable(error, offset)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => page.fill(0),
            read => read?,
        }
        copy.write_all_at(&page, offset)?;
    }
    Ok(())
}

/// Whether any process, including this one, has locked the directory.
pub fn is_in_use(dir: &Path) -> bool {
    let lock = File::options().write(true).open(dir.join(LOCK));
    lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)))
}

/// Like [`is_in_use`], but waits for the lock of a node that has just ended.
pub fn stays_in_use(dir: &Path) -> bool {
    let lock = File::options().write(true).open(dir.join(LOCK));
    lock.is_ok_and(|lock| matches!(lock_when_free(&lock), Err(fs::TryLockError::WouldBlock)))
}

fn lock_when_free(lock: &File) -> Result<(), fs::TryLockError> {
    let began = Instant::now();
    loop {
        match lock.try_lock() {
            Err(fs::TryLockError::WouldBlock) if began.elapsed() < UNLOCK_WAIT => std::thread::sleep(UNLOCK_POLL),
            result => return result,
        }
    }
}

/// Creates a directory and its parents, and syncs them so that they survive a power failure.
fn make_durably(dir: &Path) -> io::Result<()> {
    let missing = dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists());
    let above: Vec<PathBuf> = missing.filter_map(Path::parent).map(Path::to_owned).collect();
    DirBuilder::new().recursive(true).mode(OWNERS_DIR).create(dir)?;
    above.iter().try_for_each(|dir| {
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        File::open(dir)?.sync_all()
    })
}

/// Options that open a file for reading and writing, creating it if needed.
fn writable() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).read(true).write(true).mode(OWNERS_FILE);
    options
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl Disk for DataDir {
    fn open(&self, name: &str) -> io::Result<Backend> {
        let path = self.path(name);
        let file = writable().open(&path).map_err(at(&path))?;
        // After an earlier process's failed write, the page cache may hold data that never reached the device, and no
        // later sync reports that. Drop the cache so that reads come from the device.
        file.sync_all().map_err(at(&path))?;
        platform::drop_cache(&file, 0, 0).map_err(at(&path))?;
        let backend = FileBackend::new(file).map_err(|error| at(&path)(io::Error::other(error)))?;
        Ok(Backend(Box::new(backend), self.lock.clone()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(at(&self.dir))? {
            if let Ok(name) = entry?.file_name().into_string()
                && ![LOCK, NOTE].contains(&&*name)
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        let path = self.path(name);
        fs::metadata(&path).map(|metadata| metadata.len()).map_err(at(&path))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        fs::remove_file(&path).map_err(at(&path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let path = self.path(from);
        fs::rename(&path, self.path(to)).map_err(at(&path))
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(at(&self.dir))
    }

    fn reserve(&self, name: &str, bytes: u64) -> io::Result<()> {
        let path = self.path(name);
        let file = writable().truncate(true).open(&path).map_err(at(&path))?;
        platform::allocate(&file, bytes).and_then(|()| file.sync_all()).map_err(|error| {
            let _ = fs::remove_file(&path);
            at(&path)(error)
        })?;
        self.sync_dir()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = nix::sys::statvfs::statvfs(&self.dir).map_err(io::Error::from).map_err(at(&self.dir))?;
        #[allow(clippy::unnecessary_cast)] // the fields are narrower on other targets
        Ok(stat.blocks_available() as u64 * stat.fragment_size() as u64)
    }

    fn set_note(&self, note: [u8; 16]) {
        if let Some(file) = self.note.get_or_init(|| writable().open(self.path(NOTE)).ok()) {
            let _ = file.write_all_at(&note, 0);
        }
    }

    fn note(&self) -> [u8; 16] {
        fs::read(self.path(NOTE)).ok().and_then(|note| note.try_into().ok()).unwrap_or_default()
    }

    fn read_uncached(&self, name: &str, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let path = self.path(name);
        let found = uncached::read(&path, offset, out.len()).map_err(at(&path))?;
        io::Read::read_exact(&mut &*found, out).map_err(at(&path))
    }

    fn read_during(&self, read: &mut (dyn FnMut() + Send), work: &mut dyn FnMut()) {
        let has_read = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, &mut *read);
            work();
            thread.is_ok()
        });
        // Tasks may have exhausted the thread limit.
        if !has_read {
            read();
        }
    }

    fn describe(&self) -> String {
        self.label.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_lock_that_only_a_child_of_the_ended_node_holds_stops_no_start() {
        let dir = tempfile::tempdir().unwrap();
        let node = DataDir::open(dir.path()).unwrap();
        let mut child = Command::new("sleep").arg("0.1").stdin(node.lock.try_clone().unwrap()).spawn().unwrap();
        drop(node);
        DataDir::open(dir.path()).unwrap();
        child.wait().unwrap();
    }
}
