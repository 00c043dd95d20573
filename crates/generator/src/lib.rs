//! Drives the state alone with every kind of command, without Raft or a network. A string of bytes makes all choices,
//! so seeded tests and the fuzz target `apply` share this code.
//!
//! Commands use few names, so that they collide, and mostly refer to existing rows. The leader's commands come from the
//! real controllers. Any command may be repeated much later, and time jumps past every retention.
//!
//! | file | owns |
//! |---|---|
//! | `world` | the state, its log and its time; what a member does before it proposes |
//! | `kinds` | the table of all commands |
//! | `store`, `work`, `runs` | plausible commands of each area |
//! | `edges` | replacing one field of a command by an extreme value |
//! | `draw` | choices |
//!
//! `examples/record` records the logs that pin a released format.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![allow(clippy::unwrap_used)] // a panic is a finding

mod draw;
mod edges;
mod kinds;
mod runs;
mod store;
mod work;
mod world;

pub use self::edges::distort_command;
pub use self::kinds::{Area, KINDS, draw_command};
pub use self::world::{World, needed_format};
