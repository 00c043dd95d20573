//! `cairn generate`: completions and manual pages, from the definition of the command line.

use std::path::PathBuf;

use clap::Subcommand;

use super::{Failure, output};
use crate::error::Context;
use crate::os;

#[derive(Subcommand)]
pub enum Generate {
    /// Print the completions for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command
    Man {
        /// Directory for the pages
        dir: PathBuf,
    },
}

impl Generate {
    pub(super) fn run(&self, command: clap::Command) -> Result<(), Failure> {
        let mut command = command.display_name("cairn");
        match self {
            Self::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut command, "cairn", &mut script);
                output::print(&script);
            }
            Self::Man { dir } => {
                let written = os::make_dir(dir).and_then(|()| clap_mangen::generate_to(command, dir));
                written.context(|| format!("write manual pages to {}", dir.display()))?;
            }
        }
        Ok(())
    }
}
