//! The control plane without Raft or a network: the state, the leader's controllers and scheduler, and models of workers.
//!
//! A [`Plan`] lists the steps of a run: an operator's verbs on one service, generated commands of every kind, and faults.
//! A [`World`] performs them. Tests, the fuzz target `apply` and the simulator share this code; the simulator adds the
//! oracles of whole nodes as an [`Observer`].
//!
//! | file | owns |
//! |---|---|
//! | `plan` | the steps as data, and how they are drawn |
//! | `world` | what each step does, and which oracles still apply after it |
//! | `cluster` | the state, its log, and a leader that proposes into it |
//! | `machines` | workers, the programs on them, and repositories of backups |
//! | `commands` | a plausible command of each kind, and extreme values |
//! | `incident` | the operator of one service, and what that operator expects |
//! | `models` | what secrets, deploys, names and permissions must be after each command |
//!
//! `examples/record` records the logs that pin a released format.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![allow(clippy::unwrap_used)] // a panic is a finding

mod cluster;
mod commands;
mod incident;
mod machines;
mod models;
mod observer;
mod plan;
mod world;

pub use self::cluster::{Cluster, needed_format, open_state};
pub use self::commands::{Area, KINDS, distort_command, draw_command, name_of};
pub use self::incident::{Action, Kind, Moment, Room};
pub use self::machines::{Machine, Machines};
pub use self::observer::{News, Observer, Panics};
pub use self::plan::{Choices, Generated, Mix, Plan, Setup, Step};
pub use self::world::{Trust, World};
