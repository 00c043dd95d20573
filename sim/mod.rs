//! The simulator: whole clusters of the real node on simulated hosts, under faults, reproducible from one number.
//!
//! madsim is the executor only: tasks in random order, virtual time, one madsim node for each host. Randomness comes from
//! labelled streams of the seed, so one kind of fault never shifts another.
//!
//! | folder | owns |
//! |---|---|
//! | [`host`] | simulated hosts: the implementations of the seams in [`crate::io`] that a fault can touch |
//! | [`cluster`] | the nodes on those hosts, the faults that hit them, and what operators do |
//! | [`plan`] | what a seed does, as data: the cluster, the load, each fault with its time |
//! | [`load`] | clients: what they ask for, and what they note of the answers |
//! | [`oracle`] | what must be true, one property a file |
//! | [`run`] | the life of a seed, from forming the cluster to the verdict; shrinking a plan that fails |
//! | [`record`] | what a run leaves: its trace, histories, marks, diagrams |
//! | [`model`] | the consensus core alone, on models of all else |
//! | [`bugs`] | planted bugs, which the oracles must notice |
//! | [`kit`] | the test kit for users' actors and executors |
//! | `cli`, `real` | the program `sim`: its command line, and runs against real processes |

#![allow(clippy::expect_used, clippy::unwrap_used)]

pub mod bugs;
pub mod cluster;
pub mod host;
pub mod kit;
pub mod load;
pub mod model;
pub mod oracle;
pub mod plan;
pub mod record;
pub mod run;
