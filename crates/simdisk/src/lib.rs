//! A host's disk below redb: what was written, what was synced, and what a power cut leaves of the difference.
//!
//! Each file has a *live* image, which reads see, and a *durable* one. A sync makes them equal. A power cut decides
//! for each write since the last sync whether it is kept, dropped, or torn at 512-byte sectors; dropping an early
//! write and keeping a later one is what reordering looks like. The kernel's file system keeps sizes and names apart
//! from contents, so a length may lag, and a file whose directory entry was not synced may be gone.
//!
//! A disk may also fail one operation, suffer bit rot, lose or misdirect writes, hold a clone of another host's disk,
//! or be wiped. Recently written pages are never corrupted: damage to the last commit is indistinguishable from a power
//! cut (`docs/reference/limits.md`).
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![allow(clippy::unwrap_used)]

#[macro_use(sometimes)]
extern crate cairn_model;

mod directory;
mod image;
mod mounted;
mod rot;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use cairn_model::consensus::LOG_FILE;
use cairn_model::io::{Disk, RngStream};
use serde::{Deserialize, Serialize};

use self::directory::{Directory, Names, Naming};
use self::image::{Image, PAGE, Page};
use self::mounted::Mounted;

const SECTOR: usize = 512;

enum Change {
    Write { offset: u64, data: Vec<u8> },
    SetLen(u64),
}

/// A file's inode number, which survives renames.
type Number = u64;

#[derive(Default)]
struct File {
    /// Held by every open handle: a file without a name lives as long as it is open.
    open: Arc<()>,
    live: Image,
    durable: Image,
    unsynced: Vec<Change>,
    /// The pages written since the last sync, and in each of the two sync intervals before it.
    fresh: [BTreeSet<usize>; 3],
    /// The previous contents of durable pages.
    before: BTreeMap<usize, Page>,
    /// The pages that cannot be read until they are written.
    unreadable: BTreeSet<usize>,
}

impl File {
    /// A file whose durable image is this one.
    fn of(image: Image) -> Self {
        Self { live: image.clone(), durable: image, ..Self::default() }
    }

    fn sync(&mut self) {
        let in_both = self.live.pages().min(self.durable.pages());
        for number in self.fresh[0].range(..in_both) {
            let (now, then) = (self.live.page(*number), self.durable.page(*number));
            if let Some(now) = now
                && then.as_ref().is_none_or(|then| !Arc::ptr_eq(now, then))
            {
                self.before.insert(*number, then.clone());
            }
        }
        // A sync without writes does not age the fresh pages.
        if !self.unsynced.is_empty() {
            self.durable = self.live.clone();
            self.unsynced.clear();
            self.fresh.rotate_right(1);
            self.fresh[0].clear();
        }
    }

    /// Discards the unsynced writes, as a failed sync does.
    fn lose(&mut self) {
        self.unsynced.clear();
        self.live = self.durable.clone();
    }

    fn touch(&mut self, offset: u64, len: usize) {
        let pages = pages(offset, len);
        self.unreadable.retain(|page| !pages.contains(page));
        self.fresh[0].extend(pages);
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.unreadable.range(pages(offset, out.len())).next().is_some() {
            sometimes!("a block could not be read");
            return Err(io::Error::other(UNREADABLE));
        }
        self.live.read(offset, out)
    }
}

/// The pages that hold these bytes.
fn pages(offset: u64, len: usize) -> std::ops::Range<usize> {
    offset as usize / PAGE..(offset as usize + len).div_ceil(PAGE)
}

#[derive(Default)]
struct State {
    files: BTreeMap<Number, File>,
    /// The number of files created so far.
    made: Number,
    directory: Directory,
    /// Operations until the disk stops answering; `None` while it works.
    cut_after: Option<u64>,
    /// Counts boots. Handles from an earlier boot fail.
    boot: u64,
    /// The limit on the total size of all files, in bytes.
    capacity: u64,
    /// The next operation of this kind fails.
    failing: Option<DiskOp>,
    has_failed_read: bool,
    bytes_written: u64,
    /// `counts.failed` at the last mount.
    failed_before: u64,
    /// `counts.rotten` when the disk was last wiped, or the node last verified its whole state.
    rotten_before: u64,
    /// The log is corrupted. A node reads parts of its log only on demand, so it may notice late.
    rotten_log: bool,
    /// Damaged pages fail to read, instead of having wrong contents.
    has_checksums: bool,
    /// Its capacity was limited at some time.
    limited: bool,
    /// Overrides the size of the state's cache.
    cache_bytes: Option<usize>,
    counts: DiskCounts,
}

/// The disk faults that can explain a node's fail-stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Suffered {
    /// An injected I/O error has occurred since the last mount.
    pub failed: bool,
    /// The disk is off: every operation fails.
    pub off: bool,
    /// Its capacity was limited at some time.
    pub full: bool,
    /// Pages were corrupted since the disk was last wiped or verified.
    pub rotten: bool,
}

/// Everything on a disk.
pub struct Contents {
    files: BTreeMap<Number, File>,
    names: Names,
}

/// A kind of corruption of a durable page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    /// One bit is flipped.
    Flipped,
    /// A lost write: the page has its previous contents.
    Lost,
    /// A misdirected write: the page has another page's contents.
    Misdirected,
    /// A row of the state was corrupted before its page was written, so the page and its checksum are valid.
    Row,
}

/// The files that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Files {
    /// All files.
    All,
    /// The state files.
    State,
    /// The log file.
    Log,
}

impl Files {
    fn has(self, name: &str) -> bool {
        self == Self::All || (name == LOG_FILE) == (self == Self::Log)
    }
}

/// A kind of operation that can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskOp {
    /// Reading.
    Read,
    /// Writing, also of lengths and names.
    Write,
    /// Syncing. A failure discards the writes since the last sync, although the next sync succeeds.
    Sync,
}

/// The message of an injected I/O error.
pub const DISK_ERROR: &str = "simulated disk error";

/// The message of a read that meets a damaged page on a disk [with checksums](SimDisk::add_checksums).
pub const UNREADABLE: &str = "simulated unreadable block";

/// A disk's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounts {
    /// Mounts.
    pub boots: u64,
    /// File syncs.
    pub syncs: u64,
    /// Writes.
    pub writes: u64,
    /// Injected I/O errors.
    pub failed: u64,
    /// Pages that were damaged.
    pub rotten: u64,
    /// Writes torn by a power cut.
    pub torn: u64,
    /// Writes dropped by a power cut.
    pub dropped: u64,
}

/// The probabilities, in thousandths, that a power cut drops or tears an unsynced write. Other writes are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerCut {
    /// Lost whole.
    pub drop_permille: u64,
    /// Kept in some sectors only.
    pub tear_permille: u64,
}

/// One host's disk. It outlives the host's boots.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    name: String,
}

impl SimDisk {
    /// An empty disk.
    pub fn new(name: String) -> Self {
        let state = State { capacity: u64::MAX, ..State::default() };
        Self { state: Arc::new(Mutex::new(state)), name }
    }

    /// The disk as the host's next boot sees it. Handles of earlier boots fail from here on.
    pub fn boot(&self) -> Arc<dyn Disk> {
        let mut state = self.state.lock().unwrap();
        state.boot += 1;
        state.counts.boots = state.boot;
        state.cut_after = None;
        state.failed_before = state.counts.failed;
        Arc::new(Mounted { disk: self.clone(), boot: state.boot })
    }

    /// Lets `operations` more through, then fails everything: the host is going down in the middle of something.
    pub fn cut_after(&self, operations: u64) {
        self.state.lock().unwrap().cut_after = Some(operations);
    }

    /// Whether the disk is off, so that every operation fails.
    pub fn is_cut(&self) -> bool {
        self.state.lock().unwrap().cut_after == Some(0)
    }

    /// Like `cut_after`, for callers that may be inside a disk operation. Does nothing if the disk is locked.
    pub fn try_cut_after(&self, operations: u64) {
        if let Ok(mut state) = self.state.try_lock() {
            state.cut_after = Some(operations);
        }
    }

    /// Limits the total size of all files.
    pub fn set_capacity(&self, bytes: u64) {
        let mut state = self.state.lock().unwrap();
        state.limited |= bytes < u64::MAX;
        state.capacity = bytes;
    }

    /// Sets the capacity so that `bytes` are free.
    pub fn set_free(&self, bytes: u64) {
        let used = self.state.lock().unwrap().used();
        self.set_capacity(used + bytes);
    }

    /// Whether a file exists.
    pub fn has(&self, name: &str) -> bool {
        self.state.lock().unwrap().directory.live().contains_key(name)
    }

    /// The free space, in bytes.
    pub fn free(&self) -> u64 {
        let state = self.state.lock().unwrap();
        state.capacity.saturating_sub(state.used())
    }

    /// Simulates a power cut: `rng` decides which unsynced writes are kept, dropped or torn. The disk is off until the
    /// next boot.
    pub fn power_cut(&self, fate: PowerCut, rng: &mut RngStream) {
        let mut state = self.state.lock().unwrap();
        state.cut_after = Some(0);
        let State { files, directory, counts, .. } = &mut *state;
        directory.power_cut(fate.drop_permille, rng);
        for number in directory.live().values() {
            let file = files.get_mut(number).expect("a file with a name is there");
            let mut image = file.durable.clone();
            for change in file.unsynced.drain(..) {
                let dropped = rng.chance(fate.drop_permille);
                let torn = rng.chance(fate.tear_permille);
                let is_write = matches!(change, Change::Write { .. });
                counts.dropped += u64::from(is_write && dropped);
                counts.torn += u64::from(is_write && torn && !dropped);
                sometimes!(is_write && torn && !dropped, "a write was torn");
                match change {
                    _ if dropped => {}
                    Change::SetLen(len) => image.set_len(len),
                    Change::Write { offset, data } if torn => {
                        // Each sector is written atomically, even if the write is unaligned.
                        let (mut at, mut rest) = (offset, &*data);
                        while !rest.is_empty() {
                            let (part, after) = rest.split_at(rest.len().min(SECTOR - at as usize % SECTOR));
                            if rng.chance(500) {
                                image.write(at, part);
                            }
                            (at, rest) = (at + part.len() as u64, after);
                        }
                    }
                    Change::Write { offset, data } => image.write(offset, &data),
                }
            }
            file.live = image.clone();
            file.durable = image;
        }
    }

    /// The durable image of a file on a second disk: what a host would find after a power cut at this instant that
    /// loses everything unsynced.
    pub fn durable(&self, name: &str) -> Self {
        let copy = Self::new(format!("{} (durable image)", self.name));
        self.copy_durable(name, &copy);
        copy
    }

    /// Refreshes a copy made by `durable`. Open handles on the copy see the new image.
    pub fn copy_durable(&self, name: &str, copy: &Self) {
        let state = self.state.lock().unwrap();
        if let Some(number) = state.directory.durable().get(name) {
            let mut there = copy.state.lock().unwrap();
            there.files.insert(*number, File::of(state.files[number].durable.clone()));
            there.directory.change(Naming::Made(name.to_owned(), *number));
            there.directory.sync();
        }
    }

    /// The disk's counters.
    pub fn counts(&self) -> DiskCounts {
        self.state.lock().unwrap().counts
    }

    /// Whether an injected error has ever hit a read.
    #[doc(hidden)]
    pub fn has_failed_read(&self) -> bool {
        self.state.lock().unwrap().has_failed_read
    }

    /// The bytes of all writes so far.
    pub fn bytes_written(&self) -> u64 {
        self.state.lock().unwrap().bytes_written
    }

    /// The faults that have hit the disk.
    pub fn suffered(&self) -> Suffered {
        let state = self.state.lock().unwrap();
        Suffered {
            failed: state.counts.failed > state.failed_before,
            off: state.cut_after == Some(0),
            full: state.limited,
            rotten: state.counts.rotten > state.rotten_before,
        }
    }

    /// Called when the node has started, and so has verified its whole state. Earlier corruption of the state excuses
    /// no later fail-stop.
    pub fn vouch(&self) {
        let state = &mut *self.state.lock().unwrap();
        if !state.rotten_log {
            state.rotten_before = state.counts.rotten;
        }
    }

    /// Makes the next operation of this kind fail, even after a reboot. `None` cancels that.
    pub fn fail_next(&self, op: Option<DiskOp>) {
        self.state.lock().unwrap().failing = op;
    }

    /// A copy of the durable contents.
    pub fn copy(&self) -> Contents {
        let state = self.state.lock().unwrap();
        let named = |number: &Number| (*number, File::of(state.files[number].durable.clone()));
        let names = state.directory.durable().clone();
        Contents { files: names.values().map(named).collect(), names }
    }

    /// Turns the disk off and replaces its contents. Returns the previous contents.
    pub fn swap(&self, contents: Contents) -> Contents {
        let state = &mut *self.state.lock().unwrap();
        state.cut_after = Some(0);
        // New files must not reuse a number from either the old or the new contents.
        state.made = state.made.max(contents.files.keys().next_back().copied().unwrap_or_default());
        let directory = std::mem::replace(&mut state.directory, Directory::of(contents.names));
        Contents { files: std::mem::replace(&mut state.files, contents.files), names: directory.live().clone() }
    }

    /// Empties the disk, as if it had been replaced.
    pub fn wipe(&self) {
        let mut state = self.state.lock().unwrap();
        state.files.clear();
        state.directory = Directory::default();
        (state.rotten_before, state.rotten_log) = (state.counts.rotten, false);
        state.cut_after = Some(0);
    }
}

impl State {
    /// Every operation of a mounted disk passes here first.
    fn admit(&mut self, boot: u64) -> io::Result<()> {
        let off = || Err(io::Error::other("the disk is off"));
        if boot != self.boot {
            return off();
        }
        match &mut self.cut_after {
            Some(0) => {
                sometimes!("the disk went in the middle of something");
                off()
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn find(&self, name: &str) -> io::Result<&File> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{name} does not exist"));
        self.directory.live().get(name).map(|number| &self.files[number]).ok_or_else(missing)
    }

    /// A file that has a name or is open.
    fn file(&mut self, number: Number) -> &mut File {
        self.files.get_mut(&number).expect("a file is there while it has a name or is open")
    }

    /// Returns a file's number, creating the file if needed.
    fn make(&mut self, name: &str) -> Number {
        self.forget_orphans();
        if let Some(number) = self.directory.live().get(name) {
            return *number;
        }
        self.made += 1;
        self.files.insert(self.made, File::default());
        self.directory.change(Naming::Made(name.to_owned(), self.made));
        self.made
    }

    /// Frees the files that are not open and have no name, unless a power cut could restore the name.
    fn forget_orphans(&mut self) {
        let Self { files, directory, .. } = self;
        files.retain(|number, file| Arc::strong_count(&file.open) > 1 || directory.may_name(*number));
    }

    /// Returns the injected error, if one is pending for this kind of operation. `lose` applies the resulting data
    /// loss.
    fn fail(&mut self, op: DiskOp, name: &str, lose: impl FnOnce(&mut Self)) -> io::Result<()> {
        if self.failing != Some(op) {
            return Ok(());
        }
        self.failing = None;
        self.counts.failed += 1;
        self.has_failed_read |= op == DiskOp::Read;
        lose(self);
        Err(io::Error::other(format!("{DISK_ERROR}: {op:?} of {name}")))
    }

    fn used(&self) -> u64 {
        self.directory.live().values().map(|number| self.files[number].live.len()).sum()
    }

    fn admit_growth(&self, now: u64, to: u64) -> io::Result<()> {
        if to > now && self.used() + (to - now) > self.capacity {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on the simulated disk"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::io::Rng;
    use redb::StorageBackend;

    use super::*;

    fn written(fate: PowerCut) -> Vec<u8> {
        let disk = SimDisk::new("disk".into());
        let mounted = disk.boot();
        let file = mounted.open("f").unwrap();
        file.write(0, &[1; 4096]).unwrap();
        file.sync_data().unwrap();
        mounted.sync_dir().unwrap();
        file.write(0, &[2; 4096]).unwrap();
        disk.power_cut(fate, &mut Rng::from_seed([1; 32]).stream("t"));
        assert!(file.write(0, &[3]).is_err(), "a dead handle wrote");
        let mut out = vec![0; 4096];
        disk.boot().open("f").unwrap().read(0, &mut out).unwrap();
        assert!(file.read(0, &mut [0]).is_err(), "a handle of an earlier boot reads");
        out
    }

    #[test]
    fn unsynced_writes_are_kept_dropped_or_torn() {
        assert_eq!(written(PowerCut { drop_permille: 0, tear_permille: 0 }), vec![2; 4096]);
        assert_eq!(written(PowerCut { drop_permille: 1000, tear_permille: 0 }), vec![1; 4096]);
        let torn = written(PowerCut { drop_permille: 0, tear_permille: 1000 });
        assert!(torn.contains(&1) && torn.contains(&2), "the write did not tear");
        assert!(torn.chunks(SECTOR).all(|s| s.iter().all(|b| *b == s[0])), "it tore inside a sector");
    }

    #[test]
    fn with_checksums_a_damaged_page_cannot_be_read_until_it_is_written() {
        let disk = SimDisk::new("disk".into());
        let file = disk.boot().open("f").unwrap();
        // Recently written pages are spared.
        for page in 0..4 {
            file.write(page * PAGE as u64, &[1; PAGE]).unwrap();
            file.sync_data().unwrap();
        }
        disk.add_checksums();
        disk.rot(Damage::Flipped, Files::All, 1000, &mut Rng::from_seed([1; 32]).stream("t"));
        assert!(file.read(7, &mut [0]).unwrap_err().to_string().ends_with(UNREADABLE));
        file.read(3 * PAGE as u64, &mut [0]).unwrap();
        file.write(0, &[2; PAGE]).unwrap();
        file.read(7, &mut [0]).unwrap();
    }

    #[test]
    fn a_file_that_was_never_named_may_be_gone() {
        let disk = SimDisk::new("disk".into());
        let file = disk.boot().open("f").unwrap();
        file.write(0, &[1]).unwrap();
        file.sync_data().unwrap();
        let lost = PowerCut { drop_permille: 1000, tear_permille: 0 };
        disk.power_cut(lost, &mut Rng::from_seed([1; 32]).stream("t"));
        assert!(disk.boot().list().unwrap().is_empty());
    }

    #[test]
    fn a_removal_or_a_new_name_may_be_undone_until_the_directory_is_durable() {
        let names_after = |synced: bool, drop_permille: u64| {
            let disk = SimDisk::new("disk".into());
            let mounted = disk.boot();
            for name in ["gone", "new", "old"] {
                mounted.open(name).unwrap().sync_data().unwrap();
            }
            mounted.sync_dir().unwrap();
            mounted.remove("gone").unwrap();
            mounted.rename("new", "old").unwrap();
            if synced {
                mounted.sync_dir().unwrap();
            }
            disk.power_cut(PowerCut { drop_permille, tear_permille: 0 }, &mut Rng::from_seed([1; 32]).stream("t"));
            disk.boot().list().unwrap()
        };
        assert_eq!(names_after(true, 1000), ["old"]);
        assert_eq!(names_after(false, 1000), ["gone", "new", "old"]);
        assert_eq!(names_after(false, 0), ["old"]);
    }

    #[test]
    fn a_full_disk_says_so_and_changes_nothing() {
        let disk = SimDisk::new("disk".into());
        disk.set_capacity(100);
        let file = disk.boot().open("f").unwrap();
        file.write(0, &[1; 100]).unwrap();
        assert_eq!(file.write(50, &[2; 51]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.len().unwrap(), 100);
    }

    #[test]
    fn a_cut_in_the_middle_lets_some_operations_through() {
        let disk = SimDisk::new("disk".into());
        let file = disk.boot().open("f").unwrap();
        disk.cut_after(2);
        file.write(0, &[1]).unwrap();
        file.sync_data().unwrap();
        assert!(file.write(0, &[2]).is_err());
        assert!(file.len().is_err());
    }

    #[test]
    fn an_operation_fails_once_and_a_failed_sync_loses_what_was_written() {
        let disk = SimDisk::new("disk".into());
        let file = disk.boot().open("f").unwrap();
        file.write(0, &[1; 8]).unwrap();
        file.sync_data().unwrap();
        let mut out = [0; 8];
        disk.fail_next(Some(DiskOp::Read));
        assert!(file.read(0, &mut out).unwrap_err().to_string().contains(DISK_ERROR));
        file.read(0, &mut out).unwrap();
        disk.fail_next(Some(DiskOp::Write));
        file.write(0, &[2; 8]).unwrap_err();
        file.write(0, &[3; 8]).unwrap();
        disk.fail_next(Some(DiskOp::Sync));
        file.sync_data().unwrap_err();
        file.sync_data().unwrap();
        file.read(0, &mut out).unwrap();
        assert_eq!(out, [1; 8], "what a failed sync lost came back");
    }

    #[test]
    fn only_old_pages_rot() {
        let disk = SimDisk::new("disk".into());
        let mounted = disk.boot();
        let file = mounted.open("f").unwrap();
        let epochs = [0, 1, 2, 3];
        for epoch in epochs {
            file.write(epoch * PAGE as u64, &[7; PAGE]).unwrap();
            file.sync_data().unwrap();
        }
        mounted.sync_dir().unwrap();
        let mut rng = Rng::from_seed([1; 32]).stream("t");
        disk.power_cut(PowerCut { drop_permille: 0, tear_permille: 0 }, &mut rng);
        disk.rot(Damage::Flipped, Files::All, 1000, &mut rng);
        let file = disk.boot().open("f").unwrap();
        let rotten = epochs.map(|epoch| {
            let mut page = [0; PAGE];
            file.read(epoch * PAGE as u64, &mut page).unwrap();
            page.iter().map(|byte| (byte ^ 7).count_ones()).sum::<u32>()
        });
        assert_eq!(rotten, [1, 1, 0, 0], "bits that differ, by page, the last one written last");
        assert!(disk.suffered().rotten);
        disk.wipe();
        assert!(!disk.suffered().rotten, "what is on an empty disk has not rotted");
    }

    /// Corrupts a file of four overwritten pages, of which the last was written recently.
    fn damaged(damage: Damage) -> [u8; 4] {
        let disk = SimDisk::new("disk".into());
        let mounted = disk.boot();
        let file = mounted.open("f").unwrap();
        for byte in [10, 20] {
            for page in 0..3 {
                file.write(page * PAGE as u64, &[byte + page as u8; PAGE]).unwrap();
                file.sync_data().unwrap();
            }
        }
        for byte in [13, 23] {
            file.write(3 * PAGE as u64, &[byte; PAGE]).unwrap();
            file.sync_data().unwrap();
        }
        file.sync_data().unwrap();
        file.write(3 * PAGE as u64, &[33; PAGE]).unwrap();
        file.sync_data().unwrap();
        mounted.sync_dir().unwrap();
        let mut rng = Rng::from_seed([1; 32]).stream("t");
        disk.power_cut(PowerCut { drop_permille: 0, tear_permille: 0 }, &mut rng);
        disk.rot(damage, Files::State, 1000, &mut rng);
        let file = disk.boot().open("f").unwrap();
        [0, 1, 2, 3].map(|page| {
            let mut byte = [0];
            file.read(page * PAGE as u64, &mut byte).unwrap();
            byte[0]
        })
    }

    #[test]
    fn a_change_of_names_or_lengths_fails_once_and_changes_nothing() {
        let disk = SimDisk::new("disk".into());
        let mounted = disk.boot();
        let file = mounted.open("f").unwrap();
        mounted.sync_dir().unwrap();
        let fails = |op, change: &dyn Fn() -> io::Result<()>| {
            disk.fail_next(Some(op));
            assert!(change().unwrap_err().to_string().contains(DISK_ERROR));
            assert_eq!((mounted.list().unwrap(), file.len().unwrap()), (vec!["f".to_owned()], 0));
        };
        fails(DiskOp::Write, &|| mounted.remove("f"));
        fails(DiskOp::Write, &|| mounted.rename("f", "g"));
        fails(DiskOp::Write, &|| file.set_len(8));
        mounted.remove("f").unwrap();
        disk.fail_next(Some(DiskOp::Sync));
        mounted.sync_dir().unwrap_err();
        disk.power_cut(PowerCut { drop_permille: 1000, tear_permille: 0 }, &mut Rng::from_seed([1; 32]).stream("t"));
        assert_eq!(disk.boot().list().unwrap(), ["f"], "what was not made durable was");
    }

    #[test]
    fn writes_are_lost_or_go_elsewhere() {
        assert_eq!(damaged(Damage::Lost), [10, 11, 12, 33], "each old page holds what it held before");
        let misdirected = damaged(Damage::Misdirected);
        assert_ne!(misdirected, [20, 21, 22, 33]);
        assert_eq!(misdirected[3], 33);
        assert!(misdirected.iter().all(|byte| [20, 21, 22, 33].contains(byte)), "{misdirected:?}");
    }

    #[test]
    fn a_disk_may_hold_what_is_durable_on_another_and_get_its_own_back() {
        let (one, other) = (SimDisk::new("one".into()), SimDisk::new("other".into()));
        let handles = [&one, &other].map(|disk| {
            let mounted = disk.boot();
            let file = mounted.open("f").unwrap();
            mounted.sync_dir().unwrap();
            file
        });
        for (byte, file) in handles.iter().enumerate() {
            file.write(0, &[byte as u8 + 1]).unwrap();
            file.sync_data().unwrap();
        }
        handles[1].write(0, &[9]).unwrap();
        one.power_cut(PowerCut { drop_permille: 0, tear_permille: 0 }, &mut Rng::from_seed([1; 32]).stream("t"));
        let read = |disk: &SimDisk| {
            let mut byte = [0];
            disk.boot().open("f").unwrap().read(0, &mut byte).unwrap();
            byte[0]
        };
        let own = one.swap(other.copy());
        assert_eq!(read(&one), 2, "what is not synced is not copied");
        one.swap(own);
        assert_eq!((read(&one), read(&other)), (1, 9));
    }

    #[test]
    fn a_wiped_disk_is_empty() {
        let disk = SimDisk::new("disk".into());
        let mounted = disk.boot();
        mounted.open("f").unwrap().write(0, &[1]).unwrap();
        mounted.sync_dir().unwrap();
        disk.wipe();
        assert!(mounted.list().is_err(), "what was mounted before still answers");
        assert!(disk.boot().list().unwrap().is_empty());
    }

    #[test]
    fn shrinking_zeroes_what_it_cuts_off() {
        let mut image = Image::default();
        image.write(0, &[7; 5000]);
        image.set_len(4100);
        image.set_len(5000);
        let mut out = vec![1; 900];
        image.read(4100, &mut out).unwrap();
        assert!(out.iter().all(|b| *b == 0));
    }
}
