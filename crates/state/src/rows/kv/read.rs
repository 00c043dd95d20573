//! Reading the store as of one revision.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::{RwLock, RwLockReadGuard};

use bytes::Bytes;
use cairn_model::error::{Fault, KvReject};
use cairn_model::limits::{LOOK_BYTES, TXN_OPERATIONS_CEILING};
use cairn_model::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::response_op::Response;
use cairn_model::proto::etcdserverpb::{Compare, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1;
use cairn_model::rules::kv::{NoAnswer, check};
use cairn_model::table::Read;
use xxhash_rust::xxh3::Xxh3;

use super::index::{KeyIndex, Version};
use super::{header, signed};
use crate::rows::view::View;
use crate::schema::{Position, VERSIONS};

/// One change of a key.
#[derive(Clone, Debug)]
pub struct Change {
    at: Position,
    /// The key after the change; version 0 means that it was deleted.
    pub now: KeyValue,
}

/// The keys found in a range.
pub(crate) struct Selection {
    /// The keys and their rows' positions, in order, up to the limit.
    pub(crate) found: Vec<(Bytes, Position)>,
    /// The number of existing keys, ignoring the limit.
    pub(crate) count: usize,
    /// The number of index entries visited, including keys that do not exist at the revision.
    pub(crate) looked: usize,
}

/// The cost of reading a range.
pub(crate) struct Weight {
    /// The bytes of the rows, plus [`LOOK_BYTES`] for each key visited. Counting stops once it exceeds the caller's
    /// bound.
    pub(crate) bytes: u64,
    /// The number of existing keys.
    pub(crate) count: usize,
}

/// The store as of one revision.
pub struct Store<'a, R> {
    rows: &'a R,
    index: &'a RwLock<KeyIndex>,
    /// The newest revision that it shows.
    revision: u64,
    compacted: u64,
    /// Whether its newest revision is complete: within a transaction it is not.
    pub(crate) is_committed: bool,
}

impl<'a> Store<'a, View> {
    /// About the bytes that a key's newest version takes; 0 if that cannot be read.
    pub fn bytes_of(&self, key: &[u8]) -> u64 {
        self.weigh((key, &[]), self.revision(), 1, u64::MAX).map_or(0, |weight| weight.bytes)
    }

    /// Opens the store on a view. `head` must belong to that view.
    pub fn of(head: &v1::Head, view: &'a View) -> Self {
        Self { is_committed: true, ..Self::new(view, view.index(), head.revision, head.compacted) }
    }
}

impl<'a, R: Read> Store<'a, R> {
    pub(crate) fn new(rows: &'a R, index: &'a RwLock<KeyIndex>, revision: u64, compacted: u64) -> Self {
        Self { rows, index, revision, compacted, is_committed: false }
    }

    /// Calls `each` for the keys of a range that exist at `revision`, in order, until it breaks. Returns the number of
    /// keys visited, including those that do not exist then. Releases the index lock periodically, so that writers can
    /// proceed.
    pub(crate) fn walk(
        &self,
        (key, range_end): (&[u8], &[u8]),
        revision: u64,
        mut each: impl FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> Result<usize, NoAnswer> {
        let (mut looked, mut next) = self.index()?.walk((key, range_end), revision, &mut each);
        while let Some(from) = next {
            self.rows.check_wanted()?;
            let more;
            (more, next) = self.index()?.walk((&from, range_end), revision, &mut each);
            looked += more;
        }
        Ok(looked)
    }

    /// The keys of a range that exist at a revision, the first `limit` of them (all: `usize::MAX`).
    pub(crate) fn select(&self, range: (&[u8], &[u8]), revision: u64, limit: usize) -> Result<Selection, NoAnswer> {
        let mut found = Vec::new();
        let mut count = 0;
        let looked = self.walk(range, revision, |key, version| {
            count += 1;
            if found.len() < limit {
                found.push((key.clone(), version.at));
            }
            ControlFlow::Continue(())
        })?;
        Ok(Selection { found, count, looked })
    }

    /// Locks the index for reading. Fails if a sweep may have dropped versions that this view needs.
    pub(crate) fn index(&self) -> Result<RwLockReadGuard<'_, KeyIndex>, NoAnswer> {
        let index = self.index.read().expect("no code panics while it holds the index");
        if index.swept() > self.compacted { Err(NoAnswer::Overtaken) } else { Ok(index) }
    }

    pub(crate) fn row(&self, at: Position) -> Result<KeyValue, Fault> {
        let row = VERSIONS.get(self.rows, at)?;
        row.ok_or_else(|| Fault::new(format!("the index knows a version at {at:?}, and there is no such row")))
    }

    /// The newest revision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The oldest revision that can be read.
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    /// A key's creation revision, if the key exists.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    pub fn created(&self, key: &[u8]) -> Result<Option<u64>, NoAnswer> {
        Ok(self.index()?.at(key, self.revision).map(|version| version.created))
    }

    /// The key in a range that was created last before revision `before`, with its creation revision.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    pub fn created_before(&self, range: (&[u8], &[u8]), before: u64) -> Result<Option<(Bytes, u64)>, NoAnswer> {
        let mut last: Option<(Bytes, u64)> = None;
        self.walk(range, self.revision, |key, version| {
            let is_later = last.as_ref().is_none_or(|(_, created)| version.created >= *created);
            if version.created < before && is_later {
                last = Some((key.clone(), version.created));
            }
            ControlFlow::Continue(())
        })?;
        Ok(last)
    }

    /// The key in a range that was created first; `None` if there is none, or if it was last modified at revision
    /// `known`.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    pub fn created_first(&self, range: (&[u8], &[u8]), known: u64) -> Result<Option<KeyValue>, NoAnswer> {
        let mut first: Option<Version> = None;
        self.walk(range, self.revision, |_, version| {
            let order = |version: &Version| (version.created, version.at);
            if first.as_ref().is_none_or(|first| order(&version) < order(first)) {
                first = Some(version);
            }
            ControlFlow::Continue(())
        })?;
        let news = first.filter(|version| version.at.revision != known);
        Ok(news.map(|version| self.row(version.at)).transpose()?)
    }

    /// Returns the changes from revision `from` on, in order, and the last revision covered. It stops after the
    /// revision that reaches `changes_max` or `bytes_max`, so a revision is never split.
    ///
    /// # Errors
    /// The database failed.
    pub fn changes(&self, from: u64, changes_max: usize, bytes_max: usize) -> Result<(Vec<Change>, u64), Fault> {
        let mut changes = Vec::<Change>::new();
        let mut bytes = 0;
        let mut last = self.revision;
        VERSIONS.all().from(Position { revision: from, number: 0 }).scan(self.rows, |row| {
            let at = row.key()?;
            let before = changes.last().map_or(at.revision, |change| change.at.revision);
            if at.revision > before && (changes.len() >= changes_max || bytes >= bytes_max) {
                last = before;
                return Ok(ControlFlow::Break(()));
            }
            bytes += row.value_bytes().len();
            changes.push(Change { at, now: row.value()? });
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((changes, last))
    }

    /// Hashes the readable history up to revision `asked` (0 for the newest). The hash is the same on all members,
    /// regardless of their sweep progress.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    pub fn hash(&self, asked: i64) -> Result<u32, NoAnswer> {
        let revision = self.check_revision(asked)?;
        let seen = self.select((&[0], &[0]), self.compacted, usize::MAX)?.found;
        let seen: BTreeSet<Position> = seen.into_iter().map(|(_, at)| at).collect();
        let mut hash = Xxh3::new();
        VERSIONS.all().before(Position { revision: revision + 1, number: 0 }).for_each(self.rows, |row| {
            let at = row.key()?;
            if at.revision > self.compacted || seen.contains(&at) {
                hash.update(row.key_bytes());
                hash.update(&(row.value_bytes().len() as u64).to_le_bytes());
                hash.update(row.value_bytes());
            }
            Ok(())
        })?;
        Ok((hash.digest() >> 32) as u32)
    }

    /// The key's version before the revision of `change`, unless it was compacted.
    ///
    /// # Errors
    /// The database failed.
    pub fn before(&self, change: &Change) -> Result<Option<KeyValue>, Fault> {
        // As in etcd, a newly created key has no previous version, even if the same revision deleted it first.
        if change.at.revision <= self.compacted || change.now.version == 1 {
            return Ok(None);
        }
        let before = {
            let index = self.index.read().expect("no code panics while it holds the index");
            index.at(&change.now.key, change.at.revision - 1)
        };
        // A version swept since this view was opened is missing from the index, and is not reported.
        before.map(|version| self.row(version.at)).transpose()
    }

    /// The revision that a range asks for, where 0 means the newest.
    ///
    /// # Errors
    /// The revision is compacted, or in the future.
    pub(crate) fn check_revision(&self, asked: i64) -> Result<u64, KvReject> {
        match u64::try_from(asked) {
            Err(_) | Ok(0) => Ok(self.revision),
            Ok(asked) if asked > self.revision => Err(KvReject::Future { asked, newest: self.revision }),
            Ok(asked) if asked < self.compacted => Err(KvReject::Compacted { asked, compacted: self.compacted }),
            Ok(asked) => Ok(asked),
        }
    }

    /// Measures the cost of reading the first `limit` keys of a range.
    pub(crate) fn weigh(
        &self,
        range: (&[u8], &[u8]),
        revision: u64,
        limit: usize,
        enough: u64,
    ) -> Result<Weight, NoAnswer> {
        let selection = self.select(range, revision, limit)?;
        let mut bytes = selection.looked as u64 * LOOK_BYTES;
        for (_, at) in &selection.found {
            if bytes > enough {
                break;
            }
            bytes += VERSIONS.at(*at).value_len(self.rows)?.unwrap_or(0) as u64;
        }
        Ok(Weight { bytes, count: selection.count })
    }

    /// Whether a comparison holds for every key in its range. A range without keys is compared as one key with all
    /// fields zero, except that a value comparison then always fails.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    pub(crate) fn compare(&self, compare: &Compare) -> Result<bool, NoAnswer> {
        let range = (&*compare.key, &*compare.range_end);
        let mut is_there = false;
        let mut all = true;
        if looks_into(compare) {
            let found = self.select(range, self.revision, usize::MAX)?.found;
            is_there = !found.is_empty();
            for (_, at) in &found {
                if !holds(compare, &self.row(*at)?) {
                    return Ok(false);
                }
            }
        } else {
            self.walk(range, self.revision, |_, version| {
                (is_there, all) = (true, holds(compare, &numbers(version)));
                if all { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }
        Ok(if is_there {
            all
        } else {
            compare.target() != CompareTarget::Value && holds(compare, &KeyValue::default())
        })
    }

    /// Whether all comparisons of a transaction hold.
    pub(crate) fn succeeds(&self, txn: &TxnRequest) -> Result<bool, NoAnswer> {
        for compare in &txn.compare {
            if !self.compare(compare)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Executes a read-only transaction; see [`cairn_model::rules::kv::only_reads`].
    ///
    /// # Errors
    /// See [`NoAnswer`]. A write operation is rejected like an empty one.
    pub fn read_txn(&self, txn: &TxnRequest) -> Result<TxnResponse, NoAnswer> {
        check::check_txn_within(txn, TXN_OPERATIONS_CEILING)?;
        self.reads(txn)
    }

    fn reads(&self, txn: &TxnRequest) -> Result<TxnResponse, NoAnswer> {
        let succeeded = self.succeeds(txn)?;
        let mut responses = Vec::new();
        for operation in branch(txn, succeeded) {
            let response = match &operation.request {
                Some(Request::RequestRange(range)) => Response::ResponseRange(self.range(range)?),
                Some(Request::RequestTxn(txn)) => Response::ResponseTxn(inner(self.reads(txn)?)),
                _ => return Err(KvReject::KeyNotFound.into()),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(self.revision), succeeded, responses })
    }
}

/// Clears the header of a nested transaction's response. As in etcd, only the outer header has the revision.
pub(crate) fn inner(reply: TxnResponse) -> TxnResponse {
    TxnResponse { header: Some(ResponseHeader::default()), ..reply }
}

/// The operations of the success or failure branch.
pub(crate) fn branch(txn: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Whether a comparison needs the row, not only the index.
pub(crate) fn looks_into(compare: &Compare) -> bool {
    matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease)
}

/// A `KeyValue` with only the fields that the index has for each version: the revisions and the version number.
pub(super) fn numbers(version: Version) -> KeyValue {
    KeyValue {
        create_revision: signed(version.created),
        mod_revision: signed(version.at.revision),
        version: signed(version.count),
        ..KeyValue::default()
    }
}

fn holds(compare: &Compare, row: &KeyValue) -> bool {
    // A missing operand counts as 0 or empty.
    let number = |has: i64, given: Option<i64>| has.cmp(&given.unwrap_or_default());
    let given = &compare.target_union;
    let ordering = match (compare.target(), given) {
        (CompareTarget::Version, Some(TargetUnion::Version(given))) => number(row.version, Some(*given)),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(given))) => number(row.create_revision, Some(*given)),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(given))) => number(row.mod_revision, Some(*given)),
        (CompareTarget::Lease, Some(TargetUnion::Lease(given))) => number(row.lease, Some(*given)),
        (CompareTarget::Value, Some(TargetUnion::Value(given))) => row.value.cmp(given),
        (CompareTarget::Version, _) => number(row.version, None),
        (CompareTarget::Create, _) => number(row.create_revision, None),
        (CompareTarget::Mod, _) => number(row.mod_revision, None),
        (CompareTarget::Lease, _) => number(row.lease, None),
        (CompareTarget::Value, _) => row.value.as_ref().cmp(&[]),
    };
    match compare.result() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
        CompareResult::NotEqual => ordering != Ordering::Equal,
    }
}
