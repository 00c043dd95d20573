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
//! | [`model`] | the consensus core alone, on models of all else |
//! | `control` | the control plane alone, under the oracles of whole nodes |
//! | [`search`] | which run to make next, given what the earlier ones have reached |
//! | [`bugs`] | planted bugs, which the oracles must notice |
//! | [`kit`] | the test kit for users' actors and executors |
//!
//! The program `sim` is in `src/bin/sim`.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![cfg(feature = "sim")]
#![allow(clippy::expect_used, clippy::unwrap_used)]

#[macro_use(sometimes)]
extern crate cairn_model;

pub mod bugs;
pub mod cluster;
mod control;
pub mod host;
pub mod kit;
pub mod load;
pub mod model;
pub mod oracle;
pub mod plan;
pub mod record;
pub mod released;
pub mod run;
pub mod search;

#[cfg(not(madsim))]
compile_error!(
    "the feature `sim` needs `--cfg madsim`, which `.cargo/config.toml` sets; the environment variable RUSTFLAGS \
     replaces it: unset RUSTFLAGS, or add `--cfg madsim` to it"
);
