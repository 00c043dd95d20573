//! Commands of the key-value store: keys, transactions, watches, leases and locks.

pub(crate) mod bench;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
mod rows;
pub(crate) mod tuple;
mod txn;
mod watch;
