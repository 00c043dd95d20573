//! The items of internal crates that earlier releases have exported, in one file for each crate.
//!
//! The lists name every item, and never a glob or a whole module, so that a new `pub` item of an internal crate is not
//! promised by accident. When an item moves, change its `pub use` and keep the module around it. Our own code imports
//! from the internal crates, so nothing needs to be added here.
//!
//! `.ci/long api` checks that no item is missing, and `tests/library/exports.rs` that the lists stay lists.

#![allow(missing_docs)] // the modules are only paths, and their items are documented where they are defined

pub(crate) mod control;
pub(crate) mod drivers;
pub mod metrics;
pub(crate) mod model;
pub(crate) mod node;
pub mod raft;
pub(crate) mod sdk;
pub(crate) mod server;
#[cfg(feature = "sim")]
pub mod sim;
pub mod state;
pub(crate) mod sys;
pub mod worker;
