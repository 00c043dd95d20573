//! Archives that users hand us: artifacts, and the layers of images. They are untrusted.
//!
//! | file | owns |
//! |---|---|
//! | this one | reading tar and zip within bounds |
//! | `tree` | writing entries below a directory, whatever links they contain |
//! | `artifact` | the stricter rules of artifacts, and packing a directory |

pub mod artifact;
pub(crate) mod tree;

use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use cairn_model::limits::{ARCHIVE_ENTRIES_MAX, ARTIFACT_BYTES_MAX};
use tar::EntryType;

/// The headers of one tar entry, which the library reads into memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// Linux's limit on a path.
const PATH_BYTES_MAX: u64 = 4_096;

pub(crate) enum Kind {
    Directory,
    File,
    Symlink(PathBuf),
    /// To an earlier entry.
    Hardlink(PathBuf),
    Fifo,
    /// A device.
    Special,
}

pub(crate) struct Entry<'a> {
    /// Without `.` and `..`. It is empty for the archive's own directory, and may be absolute.
    pub(crate) path: PathBuf,
    pub(crate) kind: Kind,
    pub(crate) mode: u32,
    /// The user and the group.
    pub(crate) owner: (u64, u64),
    /// In Unix seconds.
    pub(crate) modified: Option<u64>,
    /// Extended attributes, by name.
    pub(crate) attributes: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) data: &'a mut dyn Read,
}

pub(crate) fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Calls `visit` for each entry of a zip archive, or of a tar archive that is plain or compressed with gzip or zstd.
pub(crate) fn walk(path: &Path, mut visit: impl FnMut(Entry<'_>) -> io::Result<()>) -> io::Result<()> {
    let (bytes_left, mut entries) = (Cell::new(ARTIFACT_BYTES_MAX), 0);
    let mut bounded = |entry: Entry<'_>| {
        entries += 1;
        if entries > ARCHIVE_ENTRIES_MAX {
            return Err(invalid(format!("it has more than {ARCHIVE_ENTRIES_MAX} entries")));
        }
        let name = entry.path.clone();
        let at = |error: io::Error| io::Error::new(error.kind(), format!("its entry {name:?}: {error}"));
        let mut data = Budget { inner: entry.data, left: &bytes_left, what: ("the contents", ARTIFACT_BYTES_MAX) };
        let visited = clean(&entry.path).and_then(|path| visit(Entry { path, data: &mut data, ..entry }));
        visited.and_then(|()| io::copy(&mut data, &mut io::sink())).map(drop).map_err(at)
    };
    let mut file = BufReader::with_capacity(1 << 16, File::open(path)?);
    match file.fill_buf()? {
        [] => Err(invalid("it is empty".into())),
        [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => walk_zip(file, &mut bounded),
        [0x1F, 0x8B, ..] => walk_tar(flate2::bufread::MultiGzDecoder::new(file), &mut bounded),
        [0x28, 0xB5, 0x2F, 0xFD, ..] => walk_tar(zstd::Decoder::with_buffer(file)?, &mut bounded),
        _ => walk_tar(file, &mut bounded),
    }
}

type Visit<'a> = &'a mut dyn FnMut(Entry<'_>) -> io::Result<()>;

fn walk_tar(reader: impl Read, visit: Visit<'_>) -> io::Result<()> {
    let left = Cell::new(HEADER_BYTES_MAX);
    let mut archive = tar::Archive::new(Budget { inner: reader, left: &left, what: ("a header", HEADER_BYTES_MAX) });
    for (number, entry) in archive.entries()?.enumerate() {
        // umoci ends a layer right after the last file's data, without padding, and other readers accept that.
        if number > 0
            && left.get() == HEADER_BYTES_MAX
            && entry.as_ref().is_err_and(|it| it.kind() == io::ErrorKind::Other)
        {
            break;
        }
        // The library's errors quote the file's bytes.
        let mut entry = entry.map_err(|error| match number {
            _ if error.kind() == io::ErrorKind::FileTooLarge => error,
            0 => invalid("it is not a tar, tar.gz, tar.zst or zip archive".into()),
            _ => invalid(format!("it is truncated or damaged after {number} entries")),
        })?;
        let is_sparse = |it: tar::PaxExtension<'_>| it.key_bytes().starts_with(b"GNU.sparse.");
        if entry.pax_extensions()?.is_some_and(|all| all.flatten().any(is_sparse)) {
            let name = as_path(&entry.path_bytes());
            return Err(invalid(format!(
                "its entry {name:?} is a sparse file in the pax format; pack it without --sparse"
            )));
        }
        let attribute = |it: tar::PaxExtension<'_>| {
            Some((it.key_bytes().strip_prefix(b"SCHILY.xattr.")?.to_vec(), it.value_bytes().to_vec()))
        };
        let attributes = entry.pax_extensions()?.into_iter().flatten().flatten().filter_map(attribute).collect();
        let (header, size) = (entry.header().clone(), entry.size());
        let target = || as_path(&entry.link_name_bytes().unwrap_or_default());
        let kind = match header.entry_type() {
            EntryType::XGlobalHeader => continue,
            EntryType::Directory => Kind::Directory,
            // The oldest format has no type for directories.
            EntryType::Regular if entry.path_bytes().ends_with(b"/") => Kind::Directory,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File,
            EntryType::Symlink => Kind::Symlink(target()),
            EntryType::Link => Kind::Hardlink(target()),
            EntryType::Fifo => Kind::Fifo,
            _ => Kind::Special,
        };
        let (path, mode) = (as_path(&entry.path_bytes()), header.mode().unwrap_or(0o644));
        let owner = (header.uid().unwrap_or(0), header.gid().unwrap_or(0));
        left.set(u64::MAX);
        // The library takes a file that is cut short for a complete one.
        let mut data = (&mut entry).take(size);
        visit(Entry { path, kind, mode, owner, modified: header.mtime().ok(), attributes, data: &mut data })?;
        if data.limit() > 0 {
            return Err(invalid(format!("it is truncated after {number} entries")));
        }
        left.set(HEADER_BYTES_MAX);
    }
    // The checksum of a compressed stream is at its end.
    let rest = io::copy(&mut archive.into_inner().inner.take(ARTIFACT_BYTES_MAX), &mut io::sink());
    rest.map(drop).map_err(|error| invalid(format!("it is damaged: {error}")))
}

fn walk_zip(file: BufReader<File>, visit: Visit<'_>) -> io::Result<()> {
    let mut archive = zip::ZipArchive::new(file)?;
    for index in 0..archive.len() {
        let mut entry = archive.by_index(index)?;
        // Some programs on Windows write backslashes.
        let name = entry.name()?.replace('\\', "/");
        let kind = if entry.is_symlink() {
            let mut target = Vec::new();
            (&mut entry).take(PATH_BYTES_MAX).read_to_end(&mut target)?;
            Kind::Symlink(as_path(&target))
        } else if name.ends_with('/') {
            Kind::Directory
        } else {
            Kind::File
        };
        let mode = entry.unix_mode().unwrap_or(0o644);
        visit(Entry {
            path: name.into(),
            kind,
            mode,
            owner: (0, 0),
            modified: None,
            attributes: Vec::new(),
            data: &mut entry,
        })?;
    }
    Ok(())
}

fn as_path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

fn clean(path: &Path) -> io::Result<PathBuf> {
    if path.as_os_str().len() as u64 > PATH_BYTES_MAX {
        return Err(invalid(format!("its name is longer than {PATH_BYTES_MAX} bytes")));
    }
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(invalid("it leads out of the archive's directory".into()));
    }
    Ok(path.components().filter(|part| *part != Component::CurDir).collect())
}

/// A reader that fails when its allowance is used up.
struct Budget<'a, R> {
    inner: R,
    left: &'a Cell<u64>,
    /// What is limited, and to how many bytes.
    what: (&'static str, u64),
}

impl<R: Read> Read for Budget<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        let (what, max) = self.what;
        let exceeded = || io::Error::new(io::ErrorKind::FileTooLarge, format!("{what} may have {} MiB", max >> 20));
        self.left.set(self.left.get().checked_sub(len as u64).ok_or_else(exceeded)?);
        Ok(len)
    }
}
