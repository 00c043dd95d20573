//! File contents, in copy-on-write pages.

use std::io;
use std::sync::Arc;

/// The page size in bytes.
pub const PAGE: usize = 4096;

/// A page; `None` if it was never written.
pub type Page = Option<Arc<[u8; PAGE]>>;

/// Pages per copy-on-write group. Groups make syncs cheap: each copies an image, and few of a log's many pages change.
const GROUP: usize = 32;

/// A file's bytes in copy-on-write pages, so that an image is cheap to copy.
#[derive(Clone, Default)]
pub struct Image {
    groups: Vec<Arc<[Page; GROUP]>>,
    len: u64,
}

impl Image {
    /// The length in bytes.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// How many pages it has.
    pub fn pages(&self) -> usize {
        (self.len as usize).div_ceil(PAGE)
    }

    /// The page with this number.
    pub fn page(&self, number: usize) -> &Page {
        &self.groups[number / GROUP][number % GROUP]
    }

    /// The page with this number, for writing.
    pub fn page_mut(&mut self, number: usize) -> &mut Page {
        &mut Arc::make_mut(&mut self.groups[number / GROUP])[number % GROUP]
    }

    /// Truncates the image, or extends it with zeros.
    pub fn set_len(&mut self, len: u64) {
        if len < self.len {
            let kept = (len as usize).div_ceil(PAGE);
            (kept..self.pages()).for_each(|gone| *self.page_mut(gone) = None);
            let within = len as usize % PAGE;
            if within > 0
                && let Some(page) = self.page_mut(kept - 1)
            {
                Arc::make_mut(page)[within..].fill(0);
            }
        }
        self.len = len;
        self.groups.resize_with(self.pages().div_ceil(GROUP), Arc::default);
    }

    /// Fills `out` with the bytes at `offset`.
    ///
    /// # Errors
    /// The range extends past the end of the image.
    pub fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset + out.len() as u64 > self.len {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "read past the end of the file"));
        }
        for_pages(offset, out.len(), |page, within, range| match self.page(page) {
            Some(bytes) => out[range.clone()].copy_from_slice(&bytes[within..within + range.len()]),
            None => out[range].fill(0),
        });
        Ok(())
    }

    /// Writes `data` at `offset`, extending the image if needed.
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        let end = offset + data.len() as u64;
        if end > self.len {
            self.set_len(end);
        }
        for_pages(offset, data.len(), |page, within, range| {
            let bytes = self.page_mut(page).get_or_insert_with(|| Arc::new([0; PAGE]));
            Arc::make_mut(bytes)[within..within + range.len()].copy_from_slice(&data[range]);
        });
    }
}

fn for_pages(offset: u64, len: usize, mut each: impl FnMut(usize, usize, std::ops::Range<usize>)) {
    let mut done = 0;
    while done < len {
        let at = offset as usize + done;
        let take = (PAGE - at % PAGE).min(len - done);
        each(at / PAGE, at % PAGE, done..done + take);
        done += take;
    }
}
