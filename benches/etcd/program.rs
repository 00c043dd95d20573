//! The program that the benchmarks measure.

use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Runs the file that `BENCH_PROGRAM` names, or else this build's.
pub fn cairn() -> Command {
    Command::new(std::env::var_os("BENCH_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_node").into()))
}

/// Ends a process, and waits for it. A build that records a profile for `packaging/optimize` is stopped in order, because
/// it writes that profile when it exits.
pub fn end(child: &mut Child) {
    let signal = if std::env::var_os("LLVM_PROFILE_FILE").is_some() { Signal::SIGTERM } else { Signal::SIGKILL };
    if matches!(child.try_wait(), Ok(None)) {
        let _ = kill(Pid::from_raw(child.id().cast_signed()), signal);
    }
    let _ = child.wait();
}
