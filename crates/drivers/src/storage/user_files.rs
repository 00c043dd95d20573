//! Files outside the data directory, for the command line.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_model::transfer;
use nix::fcntl::OFlag;

/// Prefixes an error with the path.
fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Opens a file for buffered reading.
///
/// # Errors
/// An I/O error that names the path.
pub fn open(path: &Path) -> io::Result<impl Read + use<>> {
    File::open(path).map(|file| BufReader::with_capacity(1 << 20, file)).map_err(at(path))
}

/// Opens a file for reads in any order.
pub fn open_seekable(path: &Path) -> io::Result<impl Read + Seek + use<>> {
    File::open(path).map_err(at(path))
}

/// All of a file, however long.
pub const WHOLE: Range<u64> = 0..u64::MAX;

/// Opens a range of a file's bytes.
pub fn open_part(path: &Path, range: Range<u64>) -> io::Result<impl Read + Send + use<>> {
    let mut file = File::open(path)?;
    // A pipe cannot seek.
    if range.start > 0 {
        file.seek(SeekFrom::Start(range.start))?;
    }
    Ok(file.take(range.end - range.start))
}

/// The byte ranges of a tar archive's first members, by name. Fails with `InvalidData` if the file is not a tar
/// archive.
pub fn tar_members(path: &Path) -> io::Result<BTreeMap<String, Range<u64>>> {
    const MEMBERS_MAX: usize = 64;
    let mut archive = tar::Archive::new(File::open(path).map_err(at(path))?);
    let member = |entry: io::Result<tar::Entry<'_, File>>| {
        let entry = entry?;
        let start = entry.raw_file_position();
        let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
        Ok((name, start..start.saturating_add(entry.size())))
    };
    // Raw entries keep the library from reading long names into memory. Its errors quote the file's bytes.
    let members = archive.entries_with_seek().and_then(|all| all.raw(true).take(MEMBERS_MAX).map(member).collect());
    members.map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidData, "it is not a tar archive; if it is compressed, unpack it")
    })
}

/// The SHA-256 of a file, in hexadecimal, and its length.
///
/// # Errors
/// An I/O error that names the path.
pub fn digest(path: &Path) -> io::Result<(String, u64)> {
    digest_part(path, WHOLE)
}

/// The SHA-256 of bytes, in hexadecimal.
pub fn digest_of(bytes: &[u8]) -> String {
    transfer::hex(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

/// The SHA-256 of a range of a file, in hexadecimal, and how much of the range the file has.
pub fn digest_part(path: &Path, range: Range<u64>) -> io::Result<(String, u64)> {
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    let mut len = 0;
    for piece in pieces_of_part(path, range, 1 << 20) {
        let piece = piece?;
        digest.update(&piece);
        len += piece.len() as u64;
    }
    Ok((transfer::hex(digest.finish().as_ref()), len))
}

/// Reads a file in chunks of `bytes` bytes. An error names the path and ends the iteration.
pub fn pieces(path: &Path, bytes: usize) -> impl Iterator<Item = io::Result<Bytes>> + Send + use<> {
    pieces_of_part(path, WHOLE, bytes)
}

/// Reads a range of a file in chunks of `bytes` bytes.
pub fn pieces_of_part(
    path: &Path,
    range: Range<u64>,
    bytes: usize,
) -> impl Iterator<Item = io::Result<Bytes>> + Send + use<> {
    let path = path.to_owned();
    let mut file = Some(open_part(&path, range));
    std::iter::from_fn(move || {
        let mut piece = vec![0; bytes];
        let read = match file.as_mut()? {
            Ok(file) => {
                let mut len = 0;
                loop {
                    match file.read(&mut piece[len..]) {
                        Ok(0) => break Ok(len),
                        Ok(read) => len += read,
                        Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                        Err(error) => break Err(error),
                    }
                }
            }
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        match read {
            Ok(0) => None,
            Ok(len) => {
                piece.truncate(len);
                Some(Ok(piece.into()))
            }
            Err(error) => {
                file = None;
                Some(Err(at(&path)(error)))
            }
        }
    })
}

/// The names in a directory that begin with `prefix`. It removes what a crash has left of a [`NewFile`].
pub fn finished(dir: &Path, prefix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(at(dir))? {
        match entry.map_err(at(dir))?.file_name().into_string().ok().filter(|name| name.starts_with(prefix)) {
            Some(name) if name.ends_with(".part") => drop(remove_stale(&dir.join(name))),
            name => names.extend(name),
        }
    }
    Ok(names)
}

/// Renames a file, and replaces one that has the new name.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to).map_err(at(to))
}

/// Deletes a file.
pub fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).map_err(at(path))
}

/// The free bytes of the file system that holds both directories, if one does.
pub fn free_if_shared(one: &Path, other: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(one).ok()?;
    (one.metadata().ok()?.dev() == other.metadata().ok()?.dev()).then(|| stat.f_bavail * stat.f_frsize)
}

/// A file that is created atomically: written as `PATH.part`, then renamed.
pub struct NewFile {
    path: PathBuf,
    part: PathBuf,
    file: Option<BufWriter<File>>,
}

impl NewFile {
    /// Starts writing a new file.
    ///
    /// # Errors
    /// The file already exists, or another I/O error. The message names the path.
    pub fn create(path: &Path) -> io::Result<Self> {
        if path.exists() {
            return Err(at(path)(io::Error::new(io::ErrorKind::AlreadyExists, "is there already")));
        }
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = PathBuf::from(part);
        let create = || {
            // Owner-only: a backup contains every key.
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&part)
        };
        let made = match create() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => remove_stale(&part).and_then(|()| create()),
            made => made,
        };
        // The lock keeps other processes from removing the file as stale.
        let file = made.and_then(|file| lock(&file).map(|()| file)).map_err(at(&part))?;
        Ok(Self { path: path.to_owned(), part, file: Some(BufWriter::new(file)) })
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// An I/O error that names the path.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = self.file.as_mut().expect("it is finished once");
        file.write_all(bytes).map_err(at(&self.part))
    }

    /// Leaves a hole, which becomes part of the file with the next write.
    pub fn skip(&mut self, bytes: u64) -> io::Result<()> {
        let file = self.file.as_mut().expect("it is finished once");
        file.seek_relative(i64::try_from(bytes).map_err(io::Error::other)?).map_err(at(&self.part))
    }

    /// Syncs the contents, and returns a reader to verify them before [`Self::finish`].
    ///
    /// # Errors
    /// An I/O error that names the path.
    pub fn sync(&mut self) -> io::Result<impl Read + use<>> {
        let file = self.file.as_mut().expect("it is finished once");
        file.flush().and_then(|()| file.get_ref().sync_all()).map_err(at(&self.part))?;
        open(&self.part)
    }

    /// Durably renames the file to its final path.
    ///
    /// # Errors
    /// An I/O error that names the path.
    pub fn finish(mut self) -> io::Result<()> {
        fs::rename(&self.part, &self.path).map_err(at(&self.path))?;
        drop(self.file.take());
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Self::write(self, bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.iter_mut().try_for_each(Write::flush)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // Remove the incomplete file before closing it, while it is still locked.
        if let Some(file) = self.file.take() {
            let _ = fs::remove_file(&self.part);
            drop(file);
        }
    }
}

fn lock(file: &File) -> io::Result<()> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::new(io::ErrorKind::ResourceBusy, "is being written"),
        TryLockError::Error(error) => error,
    })
}

/// Removes a stale partial file, unless another process is still writing it.
fn remove_stale(part: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).custom_flags(OFlag::O_NOFOLLOW.bits()).open(part)?;
    lock(&file)?;
    let (there, found) = (fs::symlink_metadata(part)?, file.metadata()?);
    if (there.dev(), there.ino()) != (found.dev(), found.ino()) {
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, "is being written"));
    }
    fs::remove_file(part)
}
