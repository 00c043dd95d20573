//! Commands of the key-value store: keys, transactions, watches, leases and locks.

pub(super) mod bench;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod tuple;
mod txn;
mod watch;
