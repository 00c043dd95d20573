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

pub(crate) mod index;
pub(crate) mod range;
pub(crate) mod read;

use std::ops::RangeBounds;

use cairn_model::proto::etcdserverpb::ResponseHeader;
use cairn_model::proto::v1;
pub(crate) use cairn_model::rules::kv::bounds;
pub use cairn_model::rules::kv::check::{
    check_delete_range, check_put, check_range, check_txn, check_txn_within, only_reads, puts,
};
pub use cairn_model::rules::kv::{NoAnswer, prefix_end};

pub use self::index::KeyIndex;
pub(crate) use self::index::Stored;
pub use self::read::{Change, Store};

/// Whether `key` is in a request's range.
pub fn is_within(key: &[u8], start: &[u8], range_end: &[u8]) -> bool {
    bounds(start, range_end).is_some_and(|range| RangeBounds::<[u8]>::contains(&range, key))
}

/// Converts a counter to the signed type of etcd's API.
pub fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("counters of the state stay far below 2^63")
}

/// A response header with only the revision. The member that answers the client adds its identity.
pub fn header(revision: u64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: signed(revision), ..Default::default() })
}

/// Whether a compaction's sweep is still in progress.
pub fn is_sweeping(head: &v1::Head) -> bool {
    head.sweep_from.is_some()
}
