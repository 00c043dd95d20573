//! Ranges of keys, and the failures of a read.

pub mod check;

use std::ops::Bound;

use bytes::Bytes;

pub(crate) use self::check::{check_delete_range, check_put, puts};
pub use self::check::{check_txn_within, only_reads};
use crate::error::{AuthReject, Fault, KvReject, Reject};
use crate::table::prefix_range;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Converts etcd's `key` and `range_end` to bounds. An empty end selects the single key, one zero byte means unbounded,
/// and any other end is exclusive. Returns `None` for an empty range.
pub fn bounds<'a>(key: &'a [u8], range_end: &'a [u8]) -> Option<Bounds<'a>> {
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

/// Why a request produced no result.
#[derive(Debug)]
pub enum NoAnswer {
    /// The request was rejected; the reject is its reply.
    Rejected(Reject),
    /// The view predates a compaction whose sweep has begun. Retry with a new view.
    Overtaken,
    /// The database failed.
    Fault(Fault),
}

impl NoAnswer {
    /// Separates a command's rejection from a fault.
    pub fn in_apply<T>(result: Result<T, Self>) -> Result<Result<T, Reject>, Fault> {
        match result {
            Ok(answer) => Ok(Ok(answer)),
            Err(Self::Rejected(reject)) => Ok(Err(reject)),
            Err(Self::Fault(fault)) => Err(fault),
            Err(Self::Overtaken) => unreachable!("the newest revision can be read"),
        }
    }
}

impl From<Fault> for NoAnswer {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<Reject> for NoAnswer {
    fn from(reject: Reject) -> Self {
        Self::Rejected(reject)
    }
}

impl From<KvReject> for NoAnswer {
    fn from(reject: KvReject) -> Self {
        Self::Rejected(reject.into())
    }
}

impl From<AuthReject> for NoAnswer {
    fn from(reject: AuthReject) -> Self {
        Self::Rejected(reject.into())
    }
}
