//! Reads the pages of a redb file without redb, and without trusting any byte.
//!
//! redb cannot do that: it parses some pages before it verifies them, and panics on wrong ones. It also writes to a file
//! when it opens it. The layout is that of redb's file format 3, as its design document describes it:
//!
//! ```text
//!   header ──► two commits ──► a directory of tables ──► a B-tree for each table
//! ```
//!
//! Each link to a page carries that page's checksum, so a commit's own checksum covers all that it reaches.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairn_model::io::Disk;
use redb::StorageBackend;
use xxhash_rust::xxh3::xxh3_128;

/// The smallest page. Larger ones are a power of two times as large.
pub(super) const PAGE_BYTES: usize = 4096;
/// The part of the first page that is used.
pub(super) const HEADER_BYTES: usize = 320;
/// The size of a commit in the header. Its checksum comes last.
pub(super) const COMMIT_BYTES: usize = 128;
/// The pages in a region. Cairn creates all files with redb's default.
const REGION_PAGES: u64 = 1 << 20;
/// No row is large enough for a longer leaf.
const LEAF_BYTES_MAX: usize = 8 << 20;
/// Where the header has its flags.
const FLAGS_AT: usize = 9;
const SECOND_IS_PRIMARY: u8 = 1;
const IS_OPEN: u8 = 2;
const HAS_TWO_PHASES: u8 = 4;
const LEAF: u8 = 1;
const BRANCH: u8 = 2;

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn number(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(array(bytes, at)?) as usize)
}

pub(super) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(super) struct Header([u8; HEADER_BYTES]);

impl Header {
    pub(super) fn read(file: &dyn StorageBackend) -> io::Result<Self> {
        let mut bytes = [0; HEADER_BYTES];
        if file.len()? < HEADER_BYTES as u64 {
            return Err(invalid("it has no header"));
        }
        file.read(0, &mut bytes)?;
        Ok(Self(bytes))
    }

    /// Whether the sizes of pages and regions are right. No checksum covers them.
    pub(super) fn has_known_layout(&self) -> bool {
        [12, 16, 20].map(|at| number(&self.0, at)) == [PAGE_BYTES, 0, REGION_PAGES as usize].map(Some)
    }

    /// Whether the last process that had the file has closed it.
    pub(super) fn is_closed(&self) -> bool {
        !self.has(IS_OPEN)
    }

    fn has(&self, flag: u8) -> bool {
        self.0[FLAGS_AT] & flag != 0
    }

    /// The bytes of both commits, with the one that is marked as primary first.
    pub(super) fn slots(&self) -> [[u8; COMMIT_BYTES]; 2] {
        let primary = usize::from(self.has(SECOND_IS_PRIMARY));
        [primary, 1 - primary].map(|slot| array(&self.0, 64 + slot * COMMIT_BYTES).expect("the header has two slots"))
    }

    /// The commits to try, in order. After a crash there are two, because the log still has what the older one lacks.
    pub(super) fn candidates(&self) -> Vec<Commit> {
        let count = if self.has(HAS_TWO_PHASES) && self.is_closed() { 1 } else { 2 };
        let mut commits: Vec<Commit> = self.slots()[..count].iter().filter_map(|slot| Commit::parse(slot)).collect();
        if !self.has(HAS_TWO_PHASES) {
            // The crash may have kept the flag from changing with the commit.
            commits.sort_by_key(|commit| std::cmp::Reverse(commit.number));
        }
        commits
    }

    /// Makes redb open the first candidate that is whole, which is `commit`. redb trusts a primary commit that was written
    /// in two phases. Without that flag it verifies both, and rebuilds its allocator.
    pub(super) fn select(mut self, commit: &Commit, file: &dyn StorageBackend) -> io::Result<()> {
        let is_primary = Commit::parse(&self.slots()[0]).is_some_and(|primary| primary.number == commit.number);
        if is_primary || !self.has(HAS_TWO_PHASES) {
            return Ok(());
        }
        self.0[FLAGS_AT] &= !HAS_TWO_PHASES;
        file.write(0, &self.0)
    }
}

#[derive(Clone, Copy)]
pub(super) struct Commit {
    pub(super) number: u64,
    /// The directory of Cairn's tables.
    pub(super) tables: Option<Link>,
    /// The directory of redb's own tables, which track free pages.
    system: Option<Link>,
}

impl Commit {
    /// `None` if its checksum is wrong.
    pub(super) fn parse(slot: &[u8]) -> Option<Self> {
        let (fields, checksum) = slot.split_last_chunk()?;
        if xxh3_128(fields) != u128::from_le_bytes(*checksum) {
            return None;
        }
        let directory = |flag: usize, at| Link::parse(slot, at, at + 8, Widths::default()).filter(|_| slot[flag] != 0);
        Some(Self { number: u64::from_le_bytes(array(slot, 104)?), tables: directory(1, 8), system: directory(2, 40) })
    }

    /// Reads every page of this commit. A wrong one is an error of the kind `InvalidData`.
    pub(super) fn verify(&self, disk: &dyn Disk, file: &Pages<'_>) -> io::Result<()> {
        let mut trees = Vec::new();
        for directory in [self.tables, self.system] {
            file.leaves(directory, &mut |leaf| {
                trees.extend(leaf.rows().filter_map(|(_, definition)| Link::of_table(definition)));
                Ok(())
            })?;
        }
        // A device serves two readers faster than one. One table may fill most of the file, so they share its subtrees.
        let subtrees = file.subtrees(&file.subtrees(&trees)?)?;
        let taken = AtomicUsize::new(0);
        let verify_rest = || {
            while let Some(subtree) = subtrees.get(taken.fetch_add(1, Ordering::Relaxed)) {
                if let Err(error) = file.leaves(Some(*subtree), &mut |_| Ok(())) {
                    taken.store(subtrees.len(), Ordering::Relaxed);
                    return Err(error);
                }
            }
            Ok(())
        };
        let (mut one, mut other) = (Ok(()), Ok(()));
        disk.read_during(&mut || other = verify_rest(), &mut || one = verify_rest());
        one.and(other)
    }
}

/// The sizes of a tree's keys and values, where they are fixed.
#[derive(Clone, Copy, Default)]
struct Widths {
    key: Option<usize>,
    value: Option<usize>,
}

/// Where a page is, and what it must hold.
#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) offset: u64,
    len: u64,
    checksum: u128,
    widths: Widths,
}

impl Link {
    fn parse(bytes: &[u8], number_at: usize, checksum_at: usize, widths: Widths) -> Option<Self> {
        let number = u64::from_le_bytes(array(bytes, number_at)?);
        let order = number >> 59;
        let index = number & ((REGION_PAGES - 1) >> order);
        let region = (number >> 20) & 0xf_ffff;
        let offset = (1 + region * REGION_PAGES + (index << order)) * PAGE_BYTES as u64;
        let checksum = u128::from_le_bytes(array(bytes, checksum_at)?);
        Some(Self { offset, len: (PAGE_BYTES as u64) << order, checksum, widths })
    }

    /// The root of a table, from its row in a directory. `None` if the table is empty.
    pub(super) fn of_table(definition: &[u8]) -> Option<Self> {
        let is_set = |at: usize| definition.get(at).is_some_and(|flag| *flag != 0);
        let width = |at: usize| number(definition, at + 1).filter(|_| is_set(at));
        Self::parse(definition, 10, 18, Widths { key: width(42), value: width(47) }).filter(|_| is_set(9))
    }

    /// Whether these bytes are the page that the link was made for. The checksum leaves out the page's unused end.
    pub(super) fn matches(&self, bytes: &[u8]) -> bool {
        let used = Layout::of(bytes, self.widths).and_then(|layout| layout.used(bytes));
        used.is_some_and(|used| xxh3_128(used) == self.checksum)
    }
}

/// A file from which pages are read.
pub(super) struct Pages<'a> {
    file: &'a dyn StorageBackend,
    len: u64,
}

impl<'a> Pages<'a> {
    pub(super) fn of(file: &'a dyn StorageBackend) -> io::Result<Self> {
        Ok(Self { file, len: file.len()? })
    }

    /// Reads a page as it is. One beyond the end of the file is empty.
    pub(super) fn read(&self, link: Link) -> io::Result<Page> {
        let mut bytes = Vec::new();
        if link.offset + link.len <= self.len {
            bytes = vec![0; link.len as usize];
            self.file.read(link.offset, &mut bytes)?;
        }
        Ok(Page { bytes, widths: link.widths })
    }

    /// Like [`Self::read`], and an unreadable page is empty too.
    pub(super) fn read_remains(&self, link: Link) -> io::Result<Page> {
        match self.read(link) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Ok(Page { bytes: Vec::new(), widths: link.widths })
            }
            page => page,
        }
    }

    /// The values of a small table. Only the pages on the way to them must be right.
    pub(super) fn values(&self, directory: Option<Link>, table: &str) -> io::Result<Vec<Vec<u8>>> {
        let mut link = directory;
        let mut root = None;
        while let Some(next) = link.take() {
            let page = self.verified(next)?;
            let is_above = |child: &Child<'_>| child.last_key.is_none_or(|last| last >= table.as_bytes());
            link = page.children().find(is_above).map(|child| child.link);
            root = page.rows().find(|(name, _)| *name == table.as_bytes()).and_then(|(_, it)| Link::of_table(it));
        }
        let mut values = Vec::new();
        self.leaves(root, &mut |leaf| {
            values.extend(leaf.rows().map(|(_, value)| value.to_vec()));
            Ok(())
        })?;
        Ok(values)
    }

    /// Links to all small pages that parse as branches. A state has too many tables for one leaf, so the root of its
    /// directory is among them.
    pub(super) fn branches(&self) -> io::Result<Vec<Link>> {
        let mut links = Vec::new();
        for offset in (PAGE_BYTES as u64..self.len).step_by(PAGE_BYTES) {
            let link = Link { offset, len: PAGE_BYTES as u64, checksum: 0, widths: Widths::default() };
            let bytes = self.read_remains(link)?.bytes;
            let branch = Layout::of(&bytes, link.widths).filter(|layout| layout.values.is_none());
            if let Some(used) = branch.and_then(|layout| layout.used(&bytes)) {
                links.push(Link { checksum: xxh3_128(used), ..link });
            }
        }
        Ok(links)
    }

    /// Visits everything in the file that parses as a leaf, including free pages.
    pub(super) fn stray_leaves(&self, visit: &mut dyn FnMut(&Page) -> io::Result<()>) -> io::Result<()> {
        for offset in (PAGE_BYTES as u64..self.len).step_by(PAGE_BYTES) {
            let link = Link { offset, len: PAGE_BYTES as u64, checksum: 0, widths: Widths::default() };
            let start = self.read_remains(link)?.bytes;
            let len = Layout::of(&start, link.widths).and_then(|layout| layout.values?.end(&start, layout.count - 1));
            if let Some(len) = len.filter(|len| *len <= LEAF_BYTES_MAX) {
                visit(&self.read_remains(Link { len: len as u64, ..link })?)?;
            }
        }
        Ok(())
    }

    fn verified(&self, link: Link) -> io::Result<Page> {
        let page = self.read(link)?;
        if !link.matches(&page.bytes) {
            return Err(invalid(format!("the page at byte {} does not match its checksum", link.offset)));
        }
        Ok(page)
    }

    /// Verifies the roots of these trees, and returns the trees below them.
    fn subtrees(&self, trees: &[Link]) -> io::Result<Vec<Link>> {
        let mut subtrees = Vec::new();
        for root in trees {
            subtrees.extend(self.verified(*root)?.children().map(|child| child.link));
        }
        Ok(subtrees)
    }

    /// Verifies a tree, and visits its leaves in order.
    fn leaves(&self, root: Option<Link>, visit: &mut dyn FnMut(&Page) -> io::Result<()>) -> io::Result<()> {
        let Some(root) = root else { return Ok(()) };
        let page = self.verified(root)?;
        if page.bytes[0] == LEAF {
            return visit(&page);
        }
        page.children().try_for_each(|child| self.leaves(Some(child.link), visit))
    }
}

/// A leaf or a branch of a B-tree. Its methods leave out what damage has made unreadable.
pub(super) struct Page {
    pub(super) bytes: Vec<u8>,
    widths: Widths,
}

/// A subtree of a branch.
pub(super) struct Child<'a> {
    pub(super) link: Link,
    /// No key in the subtree is greater. The last subtree has no such bound.
    pub(super) last_key: Option<&'a [u8]>,
}

impl Page {
    /// The keys and values of a leaf. A branch has none.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let bytes = &self.bytes;
        Layout::of(bytes, self.widths).into_iter().flat_map(move |Layout { count, keys, values }| {
            (0..count).filter_map(move |at| Some((keys.item(bytes, at)?, values?.item(bytes, at)?)))
        })
    }

    /// The subtrees of a branch, in order. A leaf has none.
    pub(super) fn children(&self) -> impl Iterator<Item = Child<'_>> {
        let bytes = &self.bytes;
        let branch = Layout::of(bytes, self.widths).filter(|layout| layout.values.is_none());
        branch.into_iter().flat_map(move |Layout { count, keys, .. }| {
            (0..=count).filter_map(move |at| {
                let link = Link::parse(bytes, 8 + 16 * (count + 1) + 8 * at, 8 + 16 * at, self.widths)?;
                Some(Child { link, last_key: if at < count { keys.item(bytes, at) } else { None } })
            })
        })
    }
}

/// Where the items of a page are.
struct Layout {
    /// The number of keys, at least 1.
    count: usize,
    keys: Column,
    /// `None` in a branch.
    values: Option<Column>,
}

impl Layout {
    fn of(page: &[u8], widths: Widths) -> Option<Self> {
        let count = usize::from(u16::from_le_bytes(array(page, 2)?));
        let last = count.checked_sub(1)?;
        let ends_bytes = |width: Option<usize>| if width.is_some() { 0 } else { 4 * count };
        match page[0] {
            LEAF => {
                let value_ends_at = 4 + ends_bytes(widths.key);
                let keys = Column { width: widths.key, ends_at: 4, start: value_ends_at + ends_bytes(widths.value) };
                let values = Column { width: widths.value, ends_at: value_ends_at, start: keys.end(page, last)? };
                Some(Self { count, keys, values: Some(values) })
            }
            BRANCH => {
                // The checksums and the numbers of the children come first.
                let ends_at = 8 + 24 * (count + 1);
                let keys = Column { width: widths.key, ends_at, start: ends_at + ends_bytes(widths.key) };
                Some(Self { count, keys, values: None })
            }
            _ => None,
        }
    }

    fn used<'a>(&self, page: &'a [u8]) -> Option<&'a [u8]> {
        page.get(..self.values.unwrap_or(self.keys).end(page, self.count - 1)?)
    }
}

/// The keys or the values of a page, which lie back to back from `start` on.
#[derive(Clone, Copy)]
struct Column {
    width: Option<usize>,
    /// Without a fixed width: where the list of the items' ends is.
    ends_at: usize,
    start: usize,
}

impl Column {
    fn end(self, page: &[u8], at: usize) -> Option<usize> {
        match self.width {
            Some(width) => Some(self.start + width * (at + 1)),
            None => number(page, self.ends_at + 4 * at),
        }
    }

    fn item(self, page: &[u8], at: usize) -> Option<&[u8]> {
        let start = if at == 0 { self.start } else { self.end(page, at - 1)? };
        page.get(start..self.end(page, at)?)
    }
}
