//! The commands that call a cluster, and what all commands share: options, units, output and exit statuses.
//!
//! A command parses, reads the user's files and prints. What takes several steps is a procedure of `cairn-operate`.
//!
//! It does not depend on the node, so `start` and `snapshot` are in the crate `cairn`.
//!
//! To add a command, write a file in its subject's folder with its arguments and its `run`, a variant of
//! [`ClientCommand`] with an example, a test in `tests/process`, and a line in its page under `docs/`.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

/// Prints a line to standard output.
#[macro_export]
macro_rules! say {
    ($($arguments:tt)*) => {
        $crate::output::print(format!("{}\n", format_args!($($arguments)*)).as_bytes())
    };
}

/// Prints a line to standard error.
#[macro_export]
macro_rules! tell {
    ($($arguments:tt)*) => { cairn_sys::terminal::stderr::tell(format_args!($($arguments)*)) };
}

pub mod access;
mod actor;
mod admin;
mod command;
mod compose;
mod connection;
pub mod context;
pub mod failure;
pub mod generate;
pub mod help;
mod job;
pub mod log;
pub mod output;
mod package;
pub mod parse;
mod progress;
mod route;
pub mod shim;
mod store;
pub mod task;
pub mod units;
mod upload;
mod vm;
mod worker_names;
mod workflow;
mod workstation;

pub use cairn_operate::Failure;

pub use self::admin::maintenance::MaintainServers;
pub use self::command::ClientCommand;
pub use self::connection::Connection;
pub use self::log::start_logging;
pub use self::output::Output;
