//! The replicated state: what every member computes from the log, the same everywhere.
//!
//! [`machine::State`] owns the database, and [`machine::State::apply`] is the one way to change it. It is a pure function
//! of the state and the entry: no clock, no randomness, no float, no hash order.
//!
//! Each layer uses only those above it in this table, which `tests/library/tidy.rs` checks:
//!
//! | layer | owns |
//! |---|---|
//! | `storage` | the database, the write buffer, the digest, and the encodings of keys and values |
//! | [`schema`] | the key type and the value type of each kind of row |
//! | [`command`] | validated commands, and refusals as replies |
//! | `wording` | the codes of events and refusals, their texts, and the sentences that released formats store |
//! | [`error`] | the one error type of commands and of their checks |
//! | `rows` | the queries of each domain, which this crate exports as [`job`], [`task`] and so on |
//! | [`check`] | the invariants between tables |
//! | `apply` | the commands of each domain |
//! | [`machine`] | dispatch, batches, checkpoints, snapshots and backups |
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#[macro_use(limit, sometimes)]
extern crate cairn_model;

mod apply;
pub mod check;
pub mod command;
pub mod error;
pub mod machine;
mod rows;
pub mod schema;
mod storage;
mod wording;

pub use cairn_model::rules::{format, kind, schedule};

pub use self::machine::{backup, defragment, digests, etcd, meter, progress, rescue, snapshot};
pub use self::rows::*;

/// Views of the state, and access to their rows.
pub mod table {
    pub use cairn_model::table::{EachRow, KeyRange, Read, Table, prefix_range};

    pub use crate::rows::view::View;
    pub use crate::storage::untyped::{TABLES, each, find, key_number, number_key};
    pub use crate::storage::{ALL, Key, Proto, Range, Rows, TableOf, full_digest, row_digest};
}
