//! The command line: all commands, and what they share: options, units, output and exit statuses.
//!
//! A command parses, reads the user's files and prints. What takes several steps is a procedure of `cairn-operate`.
//!
//! Only the modules `node` and `snapshot` run a node or read its state. The other commands call a cluster.
//!
//! To add a command, write a file in its subject's folder with its arguments and its `run`, a variant of
//! `Command` with an example, a test in `tests/process`, and a line in its page under `docs/`.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

/// Prints a line to standard output, with a terminal's commands escaped.
macro_rules! say {
    ($($arguments:tt)*) => {
        $crate::output::print(cairn_model::terminal::escape(&format!("{}\n", format_args!($($arguments)*))).as_bytes())
    };
}

/// Prints a line to standard error.
macro_rules! tell {
    ($($arguments:tt)*) => { cairn_sys::terminal::stderr::tell(format_args!($($arguments)*)) };
}

mod access;
mod actor;
mod admin;
mod command;
mod compose;
mod connection;
mod context;
mod failure;
mod generate;
mod help;
#[cfg(test)]
mod help_tests;
mod job;
mod log;
mod node;
mod output;
mod package;
mod parse;
mod program;
mod progress;
mod route;
mod shim;
mod snapshot;
mod store;
mod task;
mod units;
mod upload;
mod vm;
mod worker_names;
mod workflow;
mod workstation;

use cairn_operate::Failure;

use self::connection::Connection;
pub use self::log::start_logging;
use self::output::Output;
pub use self::program::main;
