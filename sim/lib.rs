//! The simulator: whole clusters of the real node on simulated hosts, under faults, reproducible from one number.
//!
//! madsim is the executor only: tasks in random order, virtual time, one madsim node for each host. Randomness comes from
//! labelled streams of the seed, so one kind of fault never shifts another.
//!
//! | folder | owns |
//! |---|---|
//! | [`host`] | simulated hosts: the implementations of the seams in [`cairn_model::io`] that a fault can touch |
//! | [`cluster`] | the nodes on those hosts, the faults that hit them, and what operators do |
//! | [`plan`] | what a seed does, as data: the cluster, the load, each fault with its time |
//! | [`load`] | clients: what they ask for, and what they note of the answers |
//! | [`oracle`] | what must be true, one property a file |
//! | [`run`] | the life of a seed, from forming the cluster to the verdict; shrinking a plan that fails |
//! | [`record`] | what a run leaves: its trace, histories, marks, diagrams |
//! | [`consensus`] | the consensus core alone, on models of all else |
//! | `control` | the control plane alone, under the oracles of whole nodes |
//! | [`search`] | which run to make next, given what the earlier ones have reached |
//! | [`bugs`] | planted bugs, which the oracles must notice |
//! | [`testing`] | the test kit, which runs a user's whole program under these faults |
//! | [`kit`] | the released test kit for actors and executors |
//!
//! The program `sim` is in `src/bin/sim`.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![cfg(feature = "sim")]
#![allow(clippy::expect_used, clippy::unwrap_used)]

#[cfg(madsim)]
#[macro_use(sometimes)]
extern crate cairn_model;

// Without the flag these would have hundreds of errors, which would hide the one below.
#[cfg(madsim)]
pub mod bugs;
#[cfg(madsim)]
pub mod cluster;
#[cfg(madsim)]
pub mod compat;
#[cfg(madsim)]
pub mod consensus;
#[cfg(madsim)]
mod control;
#[cfg(madsim)]
pub mod host;
#[cfg(madsim)]
pub mod kit;
#[cfg(madsim)]
pub mod load;
#[cfg(madsim)]
pub mod oracle;
#[cfg(madsim)]
pub mod plan;
#[cfg(madsim)]
pub mod record;
#[cfg(madsim)]
pub mod run;
#[cfg(madsim)]
pub mod search;
#[cfg(madsim)]
pub mod testing;

#[cfg(not(madsim))]
compile_error!(
    "the feature `sim` of cairn needs the compiler flag `--cfg madsim`. Put these lines into .cargo/config.toml:

    [target.'cfg(all())']
    rustflags = [\"--cfg\", \"madsim\"]

Cargo ignores `[build] rustflags` beside any `[target]` flags. The variable RUSTFLAGS replaces both: unset it, or add the flag to it."
);
