//! The program that the benchmarks measure, and the processes that they start.

use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Runs the file that `BENCH_PROGRAM` names, or else this build's.
pub fn cairn() -> Command {
    Command::new(std::env::var_os("BENCH_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_node").into()))
}

/// A process that is ended when dropped.
pub struct Process {
    command: Command,
    pub child: Child,
}

impl Process {
    /// Starts a command without its output.
    pub fn start(mut command: Command) -> Self {
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Self::start_as_is(command)
    }

    pub fn start_as_is(mut command: Command) -> Self {
        let child = command.spawn().unwrap_or_else(|error| panic!("start {command:?}: {error}"));
        Self { command, child }
    }

    /// Ends the process, and waits for it. A build that records a profile for `packaging/optimize` is stopped in order,
    /// because it writes that profile when it exits.
    pub fn end(&mut self) {
        let signal = if std::env::var_os("LLVM_PROFILE_FILE").is_some() { Signal::SIGTERM } else { Signal::SIGKILL };
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill(Pid::from_raw(self.child.id().cast_signed()), signal);
        }
        let _ = self.child.wait();
    }

    pub fn restart(&mut self) {
        self.child = self.command.spawn().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end();
    }
}
