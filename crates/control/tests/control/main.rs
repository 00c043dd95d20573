//! The state with its controllers and the scheduler, without a node.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests use the operating system

mod golden;
mod tasks;
mod vm_placement;
