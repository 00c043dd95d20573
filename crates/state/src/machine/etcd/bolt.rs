//! Reads the top-level buckets of a bbolt file, the database of etcd. All numbers are little-endian.
//!
//! ```text
//!   page           = id (8) ‖ flags (2) ‖ count (2) ‖ further pages (4) ‖ count elements ‖ their keys and values
//!   pages 0 and 1  = header ‖ magic (4) ‖ version (4) ‖ page size (4) ‖ flags (4) ‖ bucket of buckets (16)
//!                    ‖ free list (8) ‖ pages in use (8) ‖ transaction (8) ‖ FNV-1a of all after the header (8)
//!   branch element = offset from the element (4) ‖ key length (4) ‖ child page (8)
//!   leaf element   = flags (4) ‖ offset from the element (4) ‖ key length (4) ‖ value length (4)
//!   bucket         = root page (8) ‖ sequence (8) ‖ if the root page is 0, its only leaf
//! ```
//!
//! The file is untrusted. A walk reads no more bytes than the file has, whatever its pages point to.

use std::io::{Read, Seek, SeekFrom};

use bytes::Bytes;
use cairn_model::error::ImportError;
use cairn_model::limits::ETCD_NODE_BYTES_MAX;

use super::{invalid, unread};

const MAGIC: u64 = 0xED0C_DAED;
const VERSION: u64 = 2;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
const META_BYTES: usize = 80;
const BRANCH: u64 = 1;
const LEAF: u64 = 2;
/// How many bytes [`is_bolt`] needs.
pub const SIGNATURE_BYTES: usize = HEADER_BYTES + 4;

/// Receives each key of a bucket with its value, in order.
type Visit<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> Result<(), ImportError>;

/// Whether a file that begins with these bytes is a bbolt database.
pub fn is_bolt(start: &[u8]) -> bool {
    number(start, HEADER_BYTES, 4) == Some(MAGIC)
}

fn number(bytes: &[u8], at: usize, len: usize) -> Option<u64> {
    Some(bytes.get(at..at + len)?.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

pub(super) fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn parse(page: &[u8]) -> Option<Self> {
        let field = |at: usize, len: usize| number(page, HEADER_BYTES + at, len);
        let is_valid =
            is_bolt(page) && field(4, 4)? == VERSION && field(56, 8)? == fnv(&page[HEADER_BYTES..META_BYTES - 8]);
        let meta =
            Self { page_bytes: field(8, 4)?, root: field(16, 8)?, pages: field(40, 8)?, transaction: field(48, 8)? };
        (is_valid && meta.page_bytes >= META_BYTES as u64).then_some(meta)
    }
}

/// A database, as of its last transaction.
pub(crate) struct Bolt<R> {
    file: R,
    meta: Meta,
}

impl<R: Read + Seek> Bolt<R> {
    /// Opens the database in the first `bytes` of a file.
    pub(super) fn open(mut file: R, bytes: u64) -> Result<Self, ImportError> {
        let mut meta_at = |at: u64| {
            if at + META_BYTES as u64 <= bytes {
                Meta::parse(&read(&mut file, at, META_BYTES)?)
                    .ok_or_else(|| invalid(format!("its meta page at byte {at} is damaged")))
            } else {
                Err(invalid(format!("it is truncated after byte {bytes}")))
            }
        };
        // bbolt would fall back to the other page, which silently loses a transaction.
        let first = meta_at(0)?;
        let second = meta_at(first.page_bytes)?;
        let meta = if second.transaction > first.transaction { second } else { first };
        match meta.pages.saturating_mul(meta.page_bytes) {
            needed if needed > bytes => Err(invalid(format!("it is truncated: it has {bytes} bytes of {needed}"))),
            _ => Ok(Self { file, meta }),
        }
    }

    /// Visits the entries of a bucket, and returns whether that exists.
    pub(super) fn each(&mut self, name: &str, visit: Visit<'_>) -> Result<bool, ImportError> {
        let mut found = None;
        self.walk(Node::Page(self.meta.root), &mut |key, value| {
            if key == name {
                found = Some(value);
            }
            Ok(())
        })?;
        let Some(bucket) = found else { return Ok(false) };
        let root = match number(&bucket, 0, 8).filter(|_| bucket.len() >= BUCKET_BYTES) {
            Some(0) => Node::Inline(bucket.slice(BUCKET_BYTES..)),
            Some(page) => Node::Page(page),
            None => return Err(invalid(format!("its bucket {name} is damaged"))),
        };
        self.walk(root, visit).map(|()| true)
    }

    fn walk(&mut self, root: Node, visit: Visit<'_>) -> Result<(), ImportError> {
        let mut pages_left = self.meta.pages;
        let mut pending = vec![root];
        let mut last = Bytes::new();
        while let Some(node) = pending.pop() {
            let (id, page) = match node {
                Node::Inline(page) => (self.meta.root, page),
                Node::Page(id) => (id, self.page(id, &mut pages_left)?),
            };
            match elements(&page).ok_or_else(|| invalid(format!("its page {id} is damaged")))? {
                Elements::Children(ids) => pending.extend(ids.into_iter().rev().map(Node::Page)),
                Elements::Entries(entries) => {
                    for (key, value) in entries {
                        // bbolt has no empty keys.
                        if key <= last {
                            return Err(invalid(format!("its page {id} has keys that are out of order")));
                        }
                        last = key.clone();
                        visit(key, value)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn page(&mut self, id: u64, pages_left: &mut u64) -> Result<Bytes, ImportError> {
        let Meta { page_bytes, pages, .. } = self.meta;
        let damaged = |why: &str| invalid(format!("its page {id} {why}"));
        if !(2..pages).contains(&id) {
            return Err(damaged("does not exist"));
        }
        let header = read(&mut self.file, id * page_bytes, HEADER_BYTES)?;
        let count = number(&header, 12, 4).unwrap_or_default() + 1;
        if number(&header, 0, 8) != Some(id) || count > pages - id {
            return Err(damaged("is damaged"));
        }
        if count * page_bytes > ETCD_NODE_BYTES_MAX {
            return Err(damaged(&format!("has {} bytes; at most {ETCD_NODE_BYTES_MAX}", count * page_bytes)));
        }
        *pages_left = pages_left.checked_sub(count).ok_or_else(|| damaged("is part of a cycle"))?;
        read(&mut self.file, id * page_bytes, (count * page_bytes) as usize)
    }
}

enum Node {
    Page(u64),
    Inline(Bytes),
}

enum Elements {
    Children(Vec<u64>),
    Entries(Vec<(Bytes, Bytes)>),
}

fn elements(page: &Bytes) -> Option<Elements> {
    let starts = (0..number(page, 10, 2)? as usize).map(|index| HEADER_BYTES + index * ELEMENT_BYTES);
    // Entries that overlap could make far more data than the file has.
    let mut used = 0;
    let entry = |at: usize| {
        let [offset, key_bytes, value_bytes] = [4, 8, 12].map(|field| number(page, at + field, 4));
        let key = at as u64 + offset?;
        let value = key + key_bytes?;
        let end = key + key_bytes? + value_bytes?;
        let is_within = key >= std::mem::replace(&mut used, end) && end <= page.len() as u64;
        is_within.then(|| (page.slice(key as usize..value as usize), page.slice(value as usize..end as usize)))
    };
    match number(page, 8, 2)? {
        BRANCH => starts.map(|at| number(page, at + 8, 8)).collect::<Option<_>>().map(Elements::Children),
        LEAF => starts.map(entry).collect::<Option<_>>().map(Elements::Entries),
        _ => None,
    }
}

pub(super) fn read(file: &mut (impl Read + Seek), at: u64, len: usize) -> Result<Bytes, ImportError> {
    let mut bytes = vec![0; len];
    file.seek(SeekFrom::Start(at)).and_then(|_| file.read_exact(&mut bytes)).map_err(unread)?;
    Ok(bytes.into())
}
