//! A state file whose pages are verified whenever they are read.
//!
//! redb stores checksums, but uses them only in its recovery. Between two starts it would serve a flipped bit, or copy
//! it into a new page under a valid checksum. So this file keeps a checksum of each page in memory, which takes 1 MiB for
//! each GiB. It learns a checksum when the page is written, or when it is first read. The first read of every page in
//! use is that of the start's check, which compares it with redb's stored checksum.
//!
//! After a mismatch or a failed read the file is *corrupt* for good. It then takes no writes, so it stays as it was for a salvage.

use std::io;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use cairn_model::io::{Backend, Disk};
use redb::{BackendError, StorageBackend};
use xxhash_rust::xxh3::xxh3_64;

use super::pages::{HEADER_BYTES, PAGE_BYTES};

/// Stands for the checksum of a page that was neither read nor written.
const UNKNOWN: u32 = 0;

/// What is known about the bytes of one file. It can outlive the open file, and serve it again.
#[derive(Debug, Default)]
pub(crate) struct Integrity {
    checksums: Mutex<Checksums>,
    /// Held during each write, so that a scrub can exclude one. redb never reads a page while it writes it, so readers
    /// do not wait for this lock.
    writing: Mutex<()>,
    corruption: OnceLock<String>,
}

#[derive(Debug, Default)]
struct Checksums {
    by_page: Vec<u32>,
    /// A wrong page that only a scrub has read. It may be a free one, which the next write mends.
    scrub_finding: Option<usize>,
}

impl Checksums {
    fn slot(&mut self, page: usize) -> &mut u32 {
        if self.by_page.len() <= page {
            self.by_page.resize(page + 1, UNKNOWN);
        }
        &mut self.by_page[page]
    }

    fn forget(&mut self, pages: Range<usize>) {
        self.scrub_finding.take_if(|page| pages.contains(page));
        let known = self.by_page.len();
        self.by_page[pages.start.min(known)..pages.end.min(known)].fill(UNKNOWN);
    }
}

/// The number and the checksum of each page that `bytes` at `offset` cover whole. Of the first page only the header
/// counts, because redb writes no more of it.
fn checksums_of(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (usize, u32)> {
    let offset = offset as usize;
    (offset.div_ceil(PAGE_BYTES)..).map_while(move |page| {
        let start = page * PAGE_BYTES - offset;
        let len = if page == 0 { HEADER_BYTES } else { PAGE_BYTES };
        Some((page, (xxh3_64(bytes.get(start..start + len)?) as u32).max(UNKNOWN + 1)))
    })
}

fn describe(page: usize) -> String {
    format!("the page at byte {} has changed on the disk, or is unreadable", page * PAGE_BYTES)
}

impl Integrity {
    /// Why the file is corrupt, if it is.
    pub(crate) fn corruption(&self) -> Option<&str> {
        self.corruption.get().map(String::as_str)
    }

    /// Marks the file as corrupt. The first reason is kept.
    pub(crate) fn condemn(&self, why: String) {
        self.corruption.get_or_init(|| {
            tracing::error!("a state file is damaged: {why}");
            why
        });
    }

    /// Describes a wrong page that a scrub has found, and that has not been overwritten since.
    pub(crate) fn scrub_finding(&self) -> Option<String> {
        self.checksums().scrub_finding.map(describe)
    }

    /// Compares about `bytes` of the file `name` with the disk, from `offset` on. Returns where to go on, or `None` at
    /// the end of the file.
    pub(crate) fn scrub(&self, disk: &dyn Disk, name: &str, offset: u64, bytes: usize) -> io::Result<Option<u64>> {
        let first = offset as usize / PAGE_BYTES;
        let known = self.checksums().by_page.len();
        let end = known.min(first + bytes.div_ceil(PAGE_BYTES));
        for page in self.wrong_pages(disk, name, first..end)? {
            // The page may have been written during the first read.
            let _writing = self.exclude_writes();
            if !self.wrong_pages(disk, name, page..page + 1)?.is_empty() {
                sometimes!("a scrub found a damaged page");
                tracing::error!("a scrub has found damage in {name}: {}; check the disk", describe(page));
                self.checksums().scrub_finding = Some(page);
                break;
            }
        }
        Ok((end < known).then_some((end * PAGE_BYTES) as u64))
    }

    fn wrong_pages(&self, disk: &dyn Disk, name: &str, pages: Range<usize>) -> io::Result<Vec<usize>> {
        let offset = (pages.start * PAGE_BYTES) as u64;
        let mut bytes = vec![0; pages.len() * PAGE_BYTES];
        match disk.read_uncached(name, offset, &mut bytes) {
            // The file has shrunk meanwhile, or a snapshot has replaced it.
            Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound) => {
                return Ok(Vec::new());
            }
            // The error does not say which of the pages is unreadable.
            Err(error) if error.kind() == io::ErrorKind::InvalidData && pages.len() > 1 => {
                let each = pages.map(|page| self.wrong_pages(disk, name, page..page + 1));
                return Ok(each.collect::<io::Result<Vec<_>>>()?.concat());
            }
            // A page without a checksum was neither read nor written since the start, so it is free.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let known = &self.checksums().by_page;
                return Ok(pages.filter(|page| known.get(*page).is_some_and(|sum| *sum != UNKNOWN)).collect());
            }
            read => read?,
        }
        let mut wrong = Vec::new();
        for (page, found) in checksums_of(offset, &bytes) {
            if self.checksums().by_page.get(page).is_some_and(|known| ![UNKNOWN, found].contains(known)) {
                wrong.push(page);
            }
        }
        Ok(wrong)
    }

    fn check_usable(&self) -> io::Result<()> {
        match self.corruption() {
            Some(why) => Err(io::Error::new(io::ErrorKind::InvalidData, why)),
            None => Ok(()),
        }
    }

    fn checksums(&self) -> MutexGuard<'_, Checksums> {
        self.checksums.lock().expect("no code panics while it holds the checksums")
    }

    fn exclude_writes(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().expect("no write panics")
    }
}

/// An open file for redb.
#[derive(Debug)]
pub(super) struct VerifiedFile {
    pub(super) file: Backend,
    pub(super) integrity: Arc<Integrity>,
}

impl StorageBackend for VerifiedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        match self.file.read(offset, out) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.integrity.condemn(error.to_string());
                return Err(error);
            }
            read => read?,
        }
        for (page, found) in checksums_of(offset, out) {
            let mut checksums = self.integrity.checksums();
            let known = checksums.slot(page);
            if *known == UNKNOWN {
                *known = found;
            } else if *known != found {
                self.integrity.condemn(describe(page));
            }
        }
        self.integrity.check_usable()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.integrity.check_usable()?;
        let _writing = self.integrity.exclude_writes();
        let pages = len as usize / PAGE_BYTES;
        let mut checksums = self.integrity.checksums();
        checksums.forget(pages..usize::MAX);
        checksums.by_page.truncate(pages);
        drop(checksums);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.integrity.check_usable()?;
        let _writing = self.integrity.exclude_writes();
        // After a failed write, the pages may hold anything.
        let start = offset as usize;
        self.integrity.checksums().forget(start / PAGE_BYTES..(start + data.len()).div_ceil(PAGE_BYTES));
        self.file.write(offset, data)?;
        for (page, checksum) in checksums_of(offset, data) {
            *self.integrity.checksums().slot(page) = checksum;
        }
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
