//! Reads what is left in a damaged state file. It never writes to the file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{Bound, RangeBounds};

use cairn_model::io::Backend;

use super::pages::{Commit, Header, Link, Pages};

/// The largest page in which a flipped bit is searched for. The search hashes the page once for each of its bits, which
/// makes 2 GiB at this size.
const CORRECTED_BYTES_MAX: usize = 16 * 1024;
/// The searches in one tree. A tree with more damaged pages has hardly been hit by single bits.
const SEARCHES_MAX: usize = 32;
/// The directories that a search returns. The newest ones may belong to commits that were never written whole.
const DIRECTORIES_MAX: usize = 16;
/// No real tree is this deep.
const DEPTH_MAX: usize = 32;

/// The keys that a subtree can hold.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// What a walk over a table finds.
pub(crate) enum Found<'a> {
    /// A row. If it is suspect, no checksum vouches for it.
    Row { key: &'a [u8], value: &'a [u8], is_suspect: bool },
    /// A damaged page, which held the rows within these bounds.
    Gap(Bounds<'a>),
}

type Visit<'a> = &'a mut dyn FnMut(Found<'_>) -> io::Result<()>;

/// One commit of a damaged file.
pub(crate) struct Remains<'a> {
    file: Pages<'a>,
    /// The root of each table that the directory still names, and whether that row of the directory is suspect.
    tables: BTreeMap<Vec<u8>, (Option<Link>, bool)>,
    has_all_tables: bool,
}

impl<'a> Remains<'a> {
    /// The commits that the file's header names, with the newest first.
    pub(crate) fn all(file: &'a Backend) -> io::Result<Vec<Self>> {
        let mut commits = Vec::new();
        for mut slot in Header::read(file)?.slots() {
            if Commit::parse(&slot).is_none() {
                correct_one_bit(&mut slot, |slot| Commit::parse(slot).is_some());
            }
            commits.extend(Commit::parse(&slot));
        }
        commits.sort_by_key(|commit| std::cmp::Reverse(commit.number));
        commits.into_iter().map(|commit| Self::of(Pages::of(file)?, commit.tables)).collect()
    }

    /// Searches the whole file for directories of tables, for when its header is lost. `rank` gets the first value of
    /// `table` in each, and the result has those with the highest ranks first.
    pub(crate) fn search(file: &'a Backend, table: &str, rank: fn(&[u8]) -> u64) -> io::Result<Vec<Self>> {
        let pages = Pages::of(file)?;
        let mut found = Vec::new();
        for directory in pages.branches()? {
            if let Some(value) = pages.values(Some(directory), table).unwrap_or_default().first() {
                found.push((rank(value), directory));
            }
        }
        found.sort_by_key(|(rank, _)| std::cmp::Reverse(*rank));
        found.truncate(DIRECTORIES_MAX);
        found.into_iter().map(|(_, directory)| Self::of(Pages::of(file)?, Some(directory))).collect()
    }

    fn of(file: Pages<'a>, directory: Option<Link>) -> io::Result<Self> {
        let mut tables = BTreeMap::new();
        let mut has_all_tables = true;
        Walk::tree(&file, directory, false, &mut |found| {
            match found {
                Found::Row { key, value, is_suspect } => {
                    tables.insert(key.to_vec(), (Link::of_table(value), is_suspect));
                }
                Found::Gap(_) => has_all_tables = false,
            }
            Ok(())
        })?;
        Ok(Self { file, tables, has_all_tables })
    }

    /// Visits the rows of all leaves in the file, of any table and any age. It finds those below a destroyed branch.
    pub(crate) fn strays(&self, mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>) -> io::Result<()> {
        self.file.stray_leaves(&mut |leaf| leaf.rows().try_for_each(|(key, value)| visit(key, value)))
    }

    /// Visits what is left of a table. Suspect rows may come out of order, or twice.
    pub(crate) fn walk(&self, table: &str, visit: Visit<'_>) -> io::Result<()> {
        match self.tables.get(table.as_bytes()) {
            Some((root, is_suspect)) => Walk::tree(&self.file, *root, *is_suspect, visit),
            // An older version has written the file.
            None if self.has_all_tables => Ok(()),
            None => visit(Found::Gap((Bound::Unbounded, Bound::Unbounded))),
        }
    }
}

struct Walk<'a> {
    file: &'a Pages<'a>,
    visit: Visit<'a>,
    /// The offsets of the suspect pages so far. Damaged links may form a cycle.
    suspects: BTreeSet<u64>,
    searches: usize,
}

impl<'a> Walk<'a> {
    fn tree(file: &'a Pages<'a>, root: Option<Link>, is_suspect: bool, visit: Visit<'a>) -> io::Result<()> {
        let Some(root) = root else { return Ok(()) };
        let mut walk = Self { file, visit, suspects: BTreeSet::new(), searches: 0 };
        walk.page(root, (Bound::Unbounded, Bound::Unbounded), is_suspect, 0)
    }

    fn page(&mut self, link: Link, bounds: Bounds<'_>, is_link_suspect: bool, depth: usize) -> io::Result<()> {
        let mut page = self.file.read_remains(link)?;
        let mut is_right = link.matches(&page.bytes);
        if !is_right && page.bytes.len() <= CORRECTED_BYTES_MAX && self.searches < SEARCHES_MAX {
            self.searches += 1;
            is_right = correct_one_bit(&mut page.bytes, |bytes| link.matches(bytes));
        }
        if !is_right && (!is_link_suspect || depth == 0) {
            (self.visit)(Found::Gap(bounds))?;
        }
        let is_suspect = is_link_suspect || !is_right;
        if is_suspect && (depth == DEPTH_MAX || !self.suspects.insert(link.offset)) {
            return Ok(());
        }
        // A misdirected write leaves rows that belong elsewhere.
        for (key, value) in page.rows().filter(|(key, _)| RangeBounds::<[u8]>::contains(&bounds, *key)) {
            (self.visit)(Found::Row { key, value, is_suspect })?;
        }
        let mut start = bounds.0;
        for child in page.children() {
            let last_key = if is_suspect { None } else { child.last_key };
            self.page(child.link, (start, last_key.map_or(bounds.1, Bound::Included)), is_suspect, depth + 1)?;
            start = last_key.map_or(start, Bound::Excluded);
        }
        Ok(())
    }
}

/// Flips the one bit that makes `bytes` right, and returns whether there is one. The checksums have 128 bits, so a
/// match is no accident.
fn correct_one_bit(bytes: &mut [u8], is_right: impl Fn(&[u8]) -> bool) -> bool {
    for bit in 0..8 * bytes.len() {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if is_right(bytes) {
            return true;
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    false
}
