//! Range requests. Keys are selected, sorted and counted in the index, and only the rows of the response are read.

use std::ops::ControlFlow;

use bytes::Bytes;
use cairn_model::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::rules::kv::{NoAnswer, check};
use cairn_model::table::Read;
use xxhash_rust::xxh3::xxh3_128;

use super::index::{Rest, Version};
use super::read::{Store, branch, numbers};
use super::{header, signed};

/// The keys whose rows a range reads.
struct Chosen {
    /// Sorted and limited as in the response, unless the request sorts by value.
    keys: Vec<(Bytes, Version)>,
    /// Whether the limit leaves some out.
    more: bool,
    /// The total number of keys in the range, if they were counted.
    count: usize,
}

impl<R: Read> Store<'_, R> {
    /// Executes a range request.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    pub fn range(&self, range: &RangeRequest) -> Result<RangeResponse, NoAnswer> {
        let Chosen { keys, more, count } = self.choose(range, true)?;
        let mut kvs = Vec::with_capacity(keys.len());
        for (key, version) in keys {
            kvs.push(if needs_values(range) { self.row(version.at)? } else { self.without_value(key, version)? });
        }
        if range.sort_target() == SortTarget::Value {
            sort(&mut kvs, range, |row| row.value.clone());
            kvs.truncate(wanted(range).0);
            if range.keys_only {
                for row in &mut kvs {
                    row.value = Bytes::new();
                }
            }
        }
        Ok(RangeResponse { header: header(self.revision()), kvs, more, count: signed(count as u64) })
    }

    /// The memory that a range's response needs, in bytes. Computed from the index, without reading rows.
    pub fn range_bytes(&self, range: &RangeRequest) -> Result<u64, NoAnswer> {
        let bytes = |(key, version): &(Bytes, Version)| {
            size_of::<KeyValue>() + if needs_values(range) { version.bytes as usize } else { key.len() }
        };
        Ok(self.choose(range, false)?.keys.iter().map(bytes).sum::<usize>() as u64)
    }

    /// The memory that a read-only transaction's response needs, in bytes.
    pub fn txn_bytes(&self, txn: &TxnRequest) -> Result<u64, NoAnswer> {
        let operations = branch(txn, self.succeeds(txn)?).iter();
        let bytes = operations.map(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => self.range_bytes(range),
            Some(Request::RequestTxn(txn)) => self.txn_bytes(txn),
            _ => Ok(0),
        });
        bytes.sum()
    }

    fn choose(&self, range: &RangeRequest, counts: bool) -> Result<Chosen, NoAnswer> {
        check::check_range(range)?;
        let revision = self.check_revision(range.revision)?;
        let (limit, wanted) = wanted(range);
        let is_in_order = range.sort_target() == SortTarget::Key && range.sort_order() != SortOrder::Descend;
        let wanted = if is_in_order { wanted.min(limit.saturating_add(1)) } else { wanted };
        let mut keys = Vec::new();
        let mut count = 0;
        let mut first = None;
        let mut last = None;
        self.walk((&range.key, &range.range_end), revision, |key, version| {
            first.get_or_insert(version.at);
            if keys.len() < wanted && is_within_bounds(range, &numbers(version)) {
                keys.push((key.clone(), version));
            }
            if keys.len() == wanted {
                last = Some((key.clone(), version.at));
                return ControlFlow::Break(());
            }
            count += 1;
            ControlFlow::Continue(())
        })?;
        // The walk has stopped at the first key of the next page, which is not counted yet.
        if let (true, Some(first), Some((next, at))) = (counts, first, last) {
            let rest = |first| Rest { revision, first, end: xxh3_128(&range.range_end) };
            let known = self.index()?.count_of(&rest(first));
            let left = match known {
                Some(all) => all - count,
                None => self.select((&next, &range.range_end), revision, 0)?.count,
            };
            if self.is_committed && left > 1 {
                self.index()?.note_count(rest(at), left);
            }
            count += left;
        }
        let more = keys.len() > limit;
        match range.sort_target() {
            SortTarget::Value => return Ok(Chosen { keys, more, count }),
            SortTarget::Key if is_in_order => {}
            SortTarget::Key => keys.reverse(),
            SortTarget::Version => sort(&mut keys, range, |(_, version)| version.count),
            SortTarget::Create => sort(&mut keys, range, |(_, version)| version.created),
            SortTarget::Mod => sort(&mut keys, range, |(_, version)| version.at.revision),
        }
        keys.truncate(limit);
        Ok(Chosen { keys, more, count })
    }

    /// A version without its value. The index knows the lease of the newest version only: for an older one the row is read.
    fn without_value(&self, key: Bytes, version: Version) -> Result<KeyValue, NoAnswer> {
        let known = self.index()?.lease_of(&key, version.at);
        let lease = match known {
            Some(lease) => lease.0,
            None => self.row(version.at)?.lease,
        };
        Ok(KeyValue { key, lease, ..numbers(version) })
    }
}

fn needs_values(range: &RangeRequest) -> bool {
    !range.keys_only || range.sort_target() == SortTarget::Value
}

/// Returns the request's limit, and the number of candidate keys to select from.
pub(crate) fn wanted(range: &RangeRequest) -> (usize, usize) {
    let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let is_bounded =
        [range.min_mod_revision, range.max_mod_revision, range.min_create_revision, range.max_create_revision]
            != [0; 4];
    // Sorting or filtering needs all keys of the range.
    let read = match range.count_only {
        true => 0,
        false if is_bounded || range.sort_order() != SortOrder::None => usize::MAX,
        false => limit.saturating_add(1),
    };
    (limit, read)
}

/// Whether a key is within the bounds on revisions.
fn is_within_bounds(range: &RangeRequest, row: &KeyValue) -> bool {
    let between = |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    between(row.mod_revision, range.min_mod_revision, range.max_mod_revision)
        && between(row.create_revision, range.min_create_revision, range.max_create_revision)
}

/// Stably sorts rows that are in key order. A sort target without an order means ascending.
fn sort<T, K: Ord>(rows: &mut [T], range: &RangeRequest, target: impl Fn(&T) -> K) {
    match range.sort_order() {
        SortOrder::Descend => rows.sort_by_key(|row| std::cmp::Reverse(target(row))),
        SortOrder::None | SortOrder::Ascend => rows.sort_by_key(target),
    }
}
