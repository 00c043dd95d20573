//! The internal commands with which the binary re-executes itself for an attempt. They have a separate parser: each
//! attempt runs at least two of them, and building the full parser would dominate their startup time.

#[cfg(target_os = "linux")]
use std::path::PathBuf;

#[cfg(target_os = "linux")]
use cairn_drivers::{driver::container::stages::Stage, shim};
use clap::{Parser, Subcommand as _};

#[derive(Parser)]
#[command(name = "cairn")]
enum Command {
    /// Supervise one attempt of a task; started by a node
    #[cfg(target_os = "linux")]
    Shim {
        /// Directory of the attempt
        dir: PathBuf,
    },
    /// Execute the command of an attempt; started by a shim
    #[cfg(target_os = "linux")]
    ShimExec {
        /// Directory of the attempt
        dir: PathBuf,
        /// Process id of the shim
        shim: i32,
        /// Command and arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Run a step between a shim and runc; started by a shim
    #[command(subcommand)]
    #[cfg(target_os = "linux")]
    ShimContainer(Stage),
    /// Render the templates on standard input
    ShimRender,
}

/// Runs the command line if it is one of these commands, and returns the exit status.
pub fn run() -> Option<i32> {
    std::env::args_os().nth(1)?.to_str().filter(|name| Command::has_subcommand(name))?;
    Some(match Command::try_parse() {
        #[cfg(target_os = "linux")]
        Ok(Command::Shim { dir }) => shim::run(&dir),
        #[cfg(target_os = "linux")]
        Ok(Command::ShimExec { dir, shim, command }) => shim::become_program(&dir, shim, &command),
        Ok(Command::ShimRender) => cairn_drivers::render::serve().is_err().into(),
        #[cfg(target_os = "linux")]
        Ok(Command::ShimContainer(stage)) => stage.run(),
        Err(error) => {
            let _ = error.print();
            error.exit_code()
        }
    })
}
