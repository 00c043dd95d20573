//! What all other crates share: ids, limits and errors, the messages of `proto/`, the I/O traits, and the rules that
//! need no state.
//!
//! It does not touch the operating system, and keeps no state. An edit here rebuilds the whole workspace, so code that
//! only one crate needs belongs in that crate.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#[macro_use]
pub mod mark;

pub mod backoff;
pub mod batcher;
pub mod consensus;
pub mod entry;
pub mod error;
pub mod error_text;
pub mod executor;
pub mod features;
pub mod headers;
pub mod history;
pub mod ids;
pub mod io;
pub mod limits;
pub mod lines;
pub mod natural;
pub mod problems;
pub mod proto;
pub mod rules;
pub mod spans;
pub mod table;
pub mod terminal;
pub mod time;
pub mod transfer;
#[doc(hidden)]
pub mod wire;
