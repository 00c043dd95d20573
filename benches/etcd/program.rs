//! The program that the benchmarks measure.

use std::process::Command;

/// Runs the file that `BENCH_PROGRAM` names, or else this build's.
pub fn cairn() -> Command {
    Command::new(std::env::var_os("BENCH_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_node").into()))
}
