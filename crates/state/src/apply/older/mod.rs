//! The rules of older [formats](upgrade), and the migrations from them, in one module for each kind.
//!
//! A member must compute what released members compute for as long as its cluster is in their format. [`fields`]
//! removes a command's newer fields before its rule sees them. Outside this folder, a rule asks for the format only to
//! skip a step that has not begun, to choose between two values, or to call a rule in here. Never improve one of these
//! rules: `tests/released` replays what each format has done.

pub(crate) mod fields;
pub(super) mod job;
pub(super) mod namespace;
pub(super) mod store;
pub(super) mod task;
pub(crate) mod upgrade;
pub(super) mod volume;
pub(super) mod worker;
pub(super) mod workflow;
