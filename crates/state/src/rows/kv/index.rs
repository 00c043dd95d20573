//! The in-memory key index: maps each key to its versions and the positions of their rows.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, ControlFlow};
use std::sync::Mutex;

use bytes::Bytes;
use cairn_model::error::{Context, Fault};
use cairn_model::history::Superseded;
use cairn_model::ids::LeaseId;
use cairn_model::limits::{PAGED_RANGES_KEPT, SELECT_KEYS_MAX};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::rules::kv::bounds;
use cairn_model::rules::{actor, publish};
use cairn_model::table::Read;
use prost::Message;

use crate::schema::{POSITION_BYTES, Position, VERSIONS};

/// One version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// Where its row is.
    pub at: Position,
    /// The revision at which the key was created.
    pub created: u64,
    /// The number of puts since the key was created; 0 marks a tombstone.
    pub count: u64,
    /// Length of its row, in bytes.
    pub bytes: u32,
}

const _: () = assert!(size_of::<Version>() == 32);

impl Version {
    /// The version in a row of `len` bytes.
    pub(crate) fn of(at: Position, row: &KeyValue, len: usize) -> Self {
        let bytes = u32::try_from(len).expect("a row is no longer than an entry");
        Self { at, created: row.create_revision.cast_unsigned(), count: row.version.cast_unsigned(), bytes }
    }
}

/// What the index needs of a row of `Versions`.
pub(crate) struct Stored {
    pub(crate) key: Vec<u8>,
    lease: LeaseId,
    version: Version,
}

/// Fields of a [`KeyValue`]. Decoding skips the value instead of copying it.
#[derive(Message)]
struct WithoutValue {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(int64, tag = "2")]
    create_revision: i64,
    #[prost(int64, tag = "4")]
    version: i64,
    #[prost(int64, tag = "6")]
    lease: i64,
}

impl Stored {
    pub(crate) fn decode(key: &[u8], row: &[u8]) -> Result<Self, Fault> {
        let at = Position::of(key)?;
        let what = || format!("decode the version at {at:?}");
        let found = WithoutValue::decode(row).context(what)?;
        let version = Version {
            at,
            created: found.create_revision.try_into().context(what)?,
            count: found.version.try_into().context(what)?,
            bytes: row.len().try_into().context(what)?,
        };
        Ok(Self { key: found.key, lease: LeaseId(found.lease), version })
    }
}

/// Identifies the unread remainder of a paginated range.
#[derive(PartialEq, Eq)]
pub(crate) struct Rest {
    pub(crate) revision: u64,
    /// Where the row of its first key is.
    pub(crate) first: Position,
    /// The hash of the range's end, which may be long.
    pub(crate) end: u128,
}

/// The result of one sweep step.
pub struct Swept {
    /// The rows to delete.
    pub rows: Vec<Position>,
    /// The key to resume at; `None` if the sweep is complete.
    pub next: Option<Bytes>,
}

/// A key's history.
#[derive(Default)]
struct Versions {
    /// Oldest first.
    all: Vec<Version>,
    /// The key's current lease; 0 if it has none.
    lease: LeaseId,
}

/// All keys with their versions, and the keys attached to each lease. It is built from the rows and updated with them.
/// A reader with an older view ignores versions after its revision.
#[derive(Default)]
pub struct KeyIndex {
    keys: BTreeMap<Bytes, Versions>,
    /// The keys currently attached to each lease.
    leased: BTreeMap<LeaseId, BTreeSet<Bytes>>,
    /// Versions superseded up to this revision may be gone. A reader whose view predates that compaction needs a new
    /// view.
    swept: u64,
    /// Total bytes of all rows' keys and values.
    bytes: u64,
    superseded: Superseded,
    /// Cached counts of the remaining keys of recent paginated ranges, oldest first.
    rests: Mutex<VecDeque<(Rest, usize)>>,
}

/// The size of a row with a value of `len` bytes.
fn row_bytes(len: usize) -> u64 {
    (POSITION_BYTES + len) as u64
}

/// The counter of a key's superseded versions.
fn share<'a>(superseded: &'a mut Superseded, key: &[u8]) -> &'a mut u64 {
    let is_own = [actor::STATES, actor::DIRECTORY, publish::SERVICES].iter().any(|it| key.starts_with(it.as_bytes()));
    if is_own { &mut superseded.own } else { &mut superseded.others }
}

/// The newest version at a revision, unless the key does not exist there.
fn live(versions: &[Version], revision: u64) -> Option<Version> {
    let is_seen = |version: &Version| version.at.revision <= revision;
    let after = if versions.last().is_some_and(is_seen) { versions.len() } else { versions.partition_point(is_seen) };
    versions[..after].last().copied().filter(|version| version.count > 0)
}

impl KeyIndex {
    /// Builds the index from rows that are compacted up to revision `compacted`.
    ///
    /// # Errors
    /// The database failed, or a row cannot be decoded.
    pub fn load(rows: &impl Read, compacted: u64) -> Result<Self, Fault> {
        let mut index = Self::compacted_upto(compacted);
        VERSIONS.all().for_each(rows, |row| {
            index.add_stored(&Stored::decode(row.key_bytes(), row.value_bytes())?);
            Ok(())
        })?;
        Ok(index)
    }

    /// An empty index, for rows that are compacted up to this revision.
    pub(crate) fn compacted_upto(revision: u64) -> Self {
        Self { swept: revision, ..Self::default() }
    }

    /// Adds the next version of its key.
    pub(crate) fn add_stored(&mut self, stored: &Stored) {
        self.add(&stored.key, stored.lease, |_| stored.version);
        self.note_written(stored.version.bytes as usize);
    }

    /// The revision up to which superseded versions may be gone.
    pub fn swept(&self) -> u64 {
        self.swept
    }

    /// The total size of the rows, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The part of [`Self::bytes`] that is history.
    pub fn superseded(&self) -> Superseded {
        self.superseded
    }

    /// Accounts for a new row with a value of `len` bytes.
    pub fn note_written(&mut self, len: usize) {
        self.bytes += row_bytes(len);
    }

    /// Accounts for a removed row with a value of `len` bytes.
    pub fn note_removed(&mut self, len: usize) {
        self.bytes -= row_bytes(len);
    }

    /// The number of keys remaining in a paginated range, if the previous page cached it.
    pub(crate) fn count_of(&self, rest: &Rest) -> Option<usize> {
        let rests = self.rests.lock().expect("no code panics while it holds the counts");
        rests.iter().rev().find(|(known, _)| known == rest).map(|(_, count)| *count)
    }

    /// Caches the number of keys remaining in a paginated range. Its revision must be committed.
    pub(crate) fn note_count(&self, rest: Rest, count: usize) {
        let mut rests = self.rests.lock().expect("no code panics while it holds the counts");
        if rests.len() == limit!(PAGED_RANGES_KEPT) {
            rests.pop_front();
        }
        rests.push_back((rest, count));
    }

    /// The lease of a key's version, if that is its newest.
    pub(crate) fn lease_of(&self, key: &[u8], at: Position) -> Option<LeaseId> {
        let versions = self.keys.get(key)?;
        (versions.all.last()?.at == at).then_some(versions.lease)
    }

    /// Records a put that attaches the key to `lease` (0 for none). Returns the new version, whose row length is 0.
    pub fn set(&mut self, key: &[u8], at: Position, lease: LeaseId) -> Version {
        self.add(key, lease, |before| match before {
            Some(before) => Version { at, count: before.count + 1, bytes: 0, ..before },
            None => Version { at, created: at.revision, count: 1, bytes: 0 },
        })
    }

    /// Records a tombstone for a key.
    pub fn remove(&mut self, key: &[u8], at: Position) {
        self.add(key, LeaseId(0), |_| Version { at, created: 0, count: 0, bytes: 0 });
    }

    /// Appends the version that `next` derives from the key's current one, and attaches the key to `lease`.
    pub(crate) fn add(&mut self, key: &[u8], lease: LeaseId, next: impl FnOnce(Option<Version>) -> Version) -> Version {
        let (version, before) = match self.keys.get_mut(key) {
            Some(versions) => {
                let current = live(&versions.all, u64::MAX);
                *share(&mut self.superseded, key) += current.map_or(0, |it| row_bytes(it.bytes as usize));
                let version = next(current);
                versions.all.push(version);
                (version, std::mem::replace(&mut versions.lease, lease))
            }
            None => {
                let version = next(None);
                // Copy the key: a slice could keep a whole batch's buffer alive.
                self.keys.insert(Bytes::copy_from_slice(key), Versions { all: vec![version], lease });
                (version, LeaseId(0))
            }
        };
        if version.count == 0 {
            *share(&mut self.superseded, key) += row_bytes(version.bytes as usize);
        }
        if before != lease {
            self.note_lease(key, before, lease);
        }
        version
    }

    fn note_lease(&mut self, key: &[u8], before: LeaseId, lease: LeaseId) {
        if let Some(keys) = self.leased.get_mut(&before) {
            keys.remove(key);
            if keys.is_empty() {
                self.leased.remove(&before);
            }
        }
        if lease != LeaseId(0) {
            let (key, _) = self.keys.get_key_value(key).expect("it was added above");
            self.leased.entry(lease).or_default().insert(key.clone());
        }
    }

    /// The keys currently attached to a lease, in order.
    pub fn leased(&self, lease: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.leased.get(&lease).into_iter().flatten()
    }

    /// The number of keys currently attached to a lease.
    pub(crate) fn count_leased(&self, lease: LeaseId) -> usize {
        self.leased.get(&lease).map_or(0, BTreeSet::len)
    }

    /// All keys currently attached to a lease, ordered by lease.
    pub fn all_leased(&self) -> impl Iterator<Item = &Bytes> {
        self.leased.values().flatten()
    }

    /// The newest version of a key, if the key exists.
    pub fn newest(&self, key: &[u8]) -> Option<Version> {
        self.at(key, u64::MAX)
    }

    /// A key's version at `revision`, if the key exists then.
    pub fn at(&self, key: &[u8], revision: u64) -> Option<Version> {
        live(&self.keys.get(key)?.all, revision)
    }

    /// Calls `each` for the keys of a range that exist at `revision`, in order, until it breaks. Returns the number of
    /// keys visited, and the key to resume at if it stopped at `SELECT_KEYS_MAX`.
    pub fn walk(
        &self,
        (key, range_end): (&[u8], &[u8]),
        revision: u64,
        mut each: impl FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> (usize, Option<Bytes>) {
        if range_end.is_empty() {
            let found = self.keys.get_key_value(key);
            let _ = found.and_then(|(key, versions)| Some(each(key, live(&versions.all, revision)?)));
            return (found.is_some().into(), None);
        }
        let mut looked = 0;
        for (key, versions) in bounds(key, range_end).into_iter().flat_map(|range| self.keys.range::<[u8], _>(range)) {
            if looked == limit!(SELECT_KEYS_MAX) {
                return (looked, Some(key.clone()));
            }
            looked += 1;
            let exists = live(&versions.all, revision);
            if exists.is_some_and(|version| each(key, version).is_break()) {
                break;
            }
        }
        (looked, None)
    }

    /// Drops versions that are visible only before revision `compacted`, starting at key `from`. Drops at most
    /// `rows_max` versions, and visits at most `keys_max` keys.
    pub fn sweep(&mut self, from: &[u8], compacted: u64, rows_max: usize, keys_max: usize) -> Swept {
        self.sweep_within(from, compacted, rows_max, keys_max, u64::MAX)
    }

    /// Like `sweep`, but also stops after the version that reaches `bytes_max`.
    pub(crate) fn sweep_within(
        &mut self,
        from: &[u8],
        compacted: u64,
        rows_max: usize,
        keys_max: usize,
        bytes_max: u64,
    ) -> Swept {
        let mut bytes = 0;
        let mut swept = Swept { rows: Vec::new(), next: None };
        let mut empty = Vec::new();
        self.swept = compacted;
        let keys = self.keys.range_mut::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        for (number, (key, Versions { all: versions, .. })) in keys.enumerate() {
            if number == keys_max || swept.rows.len() == rows_max {
                swept.next = Some(key.clone());
                break;
            }
            // Changes at the compacted revision itself stay, for watches that start there.
            let before = versions.partition_point(|version| version.at.revision < compacted);
            let changed = versions.get(before).is_some_and(|version| version.at.revision == compacted);
            // The last earlier version stays too, unless it is a tombstone or the compacted revision superseded it.
            let seen = live(versions, compacted).is_some() && !changed;
            let gone = before - usize::from(seen);
            let mut now = 0;
            while now < gone.min(rows_max - swept.rows.len()) && bytes < bytes_max {
                bytes += u64::from(versions[now].bytes);
                *share(&mut self.superseded, key) -= row_bytes(versions[now].bytes as usize);
                now += 1;
            }
            swept.rows.extend(versions.drain(..now).map(|version| version.at));
            if versions.len() < versions.capacity() / 4 {
                versions.shrink_to_fit();
            }
            if versions.is_empty() {
                empty.push(key.clone());
            }
            if now < gone {
                swept.next = Some(key.clone());
                break;
            }
        }
        for key in empty {
            self.keys.remove(&key);
        }
        swept
    }
}
