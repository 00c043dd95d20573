//! The multi-version key-value store, compatible with etcd (etcd's documentation, "Data model").
//!
//! The store has one revision, which every transaction that changes anything increments. The changes within a
//! transaction are numbered. Each change is an immutable row keyed by revision and number, so writes only append. An
//! in-memory index maps keys to their rows, and is rebuilt when the state is opened. A past revision can be read until
//! it is compacted.
//!
//! ```text
//!   compact(R): revisions before R become unreadable; the leader then proposes sweeps, each of which deletes a
//!               bounded number of the rows that only those revisions needed
//! ```

mod check;
mod index;
mod range;
mod read;
mod write;

pub use check::{check_delete_range, check_put, check_range, check_txn, check_txn_within, only_reads, puts};
pub use index::KeyIndex;
pub(super) use index::Position;
pub use read::{Change, NoAnswer, Store};
pub use write::is_sweeping;
pub(super) use write::{compact, current, delete_range, drop_leased, first_key, put, set_keys, set_leased, sweep, txn};

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;

use super::table::prefix_range;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Converts etcd's `key` and `range_end` to bounds. An empty end selects the single key, one zero byte means unbounded,
/// and any other end is exclusive. Returns `None` for an empty range.
pub(super) fn bounds<'a>(key: &'a [u8], range_end: &'a [u8]) -> Option<Bounds<'a>> {
    match range_end {
        [] => Some((Bound::Included(key), Bound::Included(key))),
        [0] => Some((Bound::Included(key), Bound::Unbounded)),
        end if end > key => Some((Bound::Included(key), Bound::Excluded(end))),
        _ => None,
    }
}

/// The end of the range of all keys that begin with a prefix.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix_range(prefix).1 {
        Bound::Excluded(end) => end.into(),
        _ => Bytes::from_static(&[0]),
    }
}

/// Whether `key` is in a request's range.
pub fn is_within(key: &[u8], start: &[u8], range_end: &[u8]) -> bool {
    bounds(start, range_end).is_some_and(|range| RangeBounds::<[u8]>::contains(&range, key))
}

/// Converts a counter to the signed type of etcd's API.
pub fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("counters of the state stay far below 2^63")
}

/// A response header with only the revision. The member that answers the client adds its identity.
pub(crate) fn header(revision: u64) -> Option<crate::proto::etcdserverpb::ResponseHeader> {
    Some(crate::proto::etcdserverpb::ResponseHeader { revision: signed(revision), ..Default::default() })
}
