//! The internal commands of an attempt, which both `cairn` and `cairn-shim` run. They have a parser of their own, so
//! that `cairn-shim` contains none of the other commands.

use std::path::PathBuf;

use clap::{Parser, Subcommand as _};

use crate::driver::container::stages::Stage;

/// Identifies the sources of the shim in this program; see `build.rs`.
pub(crate) const SOURCE_HASH: &str = env!("SOURCE_HASH");

#[derive(Parser)]
#[command(name = "cairn")]
enum Command {
    /// Supervise one attempt of a task; started by a node
    Shim {
        /// Directory of the attempt
        dir: PathBuf,
    },
    /// Execute the command of an attempt; started by a shim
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
    ShimContainer(Stage),
    /// Execute a command under a random host name; started for restic
    ShimRenameHost {
        /// Command and arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Print the hash of the shim's sources
    ShimSourceHash,
}

/// Runs this process's command line if it is one of these commands, and returns the exit status.
pub fn run() -> Option<i32> {
    let name = std::env::args_os().nth(1)?;
    if !name.to_str().is_some_and(Command::has_subcommand) {
        return None;
    }
    Some(match Command::try_parse() {
        Ok(Command::Shim { dir }) => super::run(&dir),
        Ok(Command::ShimExec { dir, shim, command }) => super::become_program(&dir, shim, &command),
        Ok(Command::ShimContainer(stage)) => stage.run(),
        Ok(Command::ShimRenameHost { command }) => crate::storage::restic::host::become_renamed(&command),
        Ok(Command::ShimSourceHash) => nix::unistd::write(std::io::stdout(), SOURCE_HASH.as_bytes()).is_err().into(),
        Err(error) => {
            let _ = error.print();
            error.exit_code()
        }
    })
}
