//! Jobs as users see them. The command line and the HTTP API share these rules, none of which does I/O.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

pub mod change;
pub mod deploy;
pub mod file;
pub mod logs;
pub mod progress;
pub mod rollout;
pub mod status;
pub mod units;
pub mod volume;
pub mod worker;
