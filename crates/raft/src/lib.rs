//! Raft consensus: one replicated log, whose entries are durable on a quorum before they are acknowledged.
//!
//! [`core`] is Raft without I/O, and [`manager`] drives it. [`reads`] implements linearizable reads, a [`handle`] gives
//! other tasks access, and [`snapshot`] catches up members that need compacted entries. Effects flow out, and their
//! results flow back:
//!
//! ```text
//!   clients ──► manager ──► core ──► effects ─┬─► messages ──► transport ──► peers
//!   peers ────►    ▲                          ├─► write ─────► log's owner ──┐
//!   ticks ────►    │                          ├─► apply ─────► machine ──────┤
//!                  │                          ├─► fetch ─────► log's owner ──┤
//!                  │                          └─► stage, take ► snapshots ───┤
//!                  └──── persisted, applied, fetched, staged, taken ◄────────┘
//! ```
//!
//! Invariants, each kept in one place:
//! - no message leaves before what it promises is durable ([`core`], duties 2 and 3);
//! - the log and the state never wait for each other (two files, two owners);
//! - a proposal ends as done, not done, or unknown, and never hangs ([`manager`]);
//! - nothing a peer sends can stop this member ([`validate`], [`codec`]).
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#[macro_use(limit, sometimes)]
extern crate cairn_model;

mod allowances;
mod apply_lag;
pub mod codec;
pub mod core;
pub mod effects;
pub mod handle;
pub mod journal;
mod leader_clock;
pub mod log;
mod logger;
pub mod manager;
pub mod owner;
mod pacing;
pub mod reads;
pub mod snapshot;
mod stalls;
mod succession;
pub mod tail;
pub mod transport;
pub mod validate;
