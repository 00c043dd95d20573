//! `cairn generate`: completions, manual pages and the schema of job files.

use std::path::PathBuf;

use cairn_model::error::Context;
use clap::Subcommand;

use crate::parse::build_all;
use crate::{Failure, output};

/// The files that can be generated from the definition of the command line.
#[derive(Subcommand)]
pub enum Generate {
    /// Print the completions for a shell
    #[command(after_help = "Example:\n  \
        cairn generate completions bash > ~/.local/share/bash-completion/completions/cairn")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the JSON Schema of job files, for editors
    Schema,
    /// Write a manual page for each command
    #[command(after_help = "Example:\n  cairn generate man ~/.local/share/man/man1")]
    Man {
        /// Directory for the pages
        dir: PathBuf,
    },
}

impl Generate {
    /// Prints the completions or writes the manual pages for `command`, the root of the command line.
    pub fn run(&self, command: clap::Command) -> Result<(), Failure> {
        let command = command.display_name("cairn");
        match self {
            Self::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut build_all(without_hidden(&command)), "cairn", &mut script);
                output::print(&script);
            }
            Self::Schema => output::json(&cairn_jobs::file::schema()),
            Self::Man { dir } => {
                let command = build_all(command.mut_subcommands(|command| command.disable_help_subcommand(true)));
                let written = cairn_sys::make_dir(dir).and_then(|()| clap_mangen::generate_to(command, dir));
                written.context(|| format!("write manual pages to {}", dir.display()))?;
            }
        }
        Ok(())
    }
}

/// The root without its internal commands, which clap would complete although they are hidden.
fn without_hidden(root: &clap::Command) -> clap::Command {
    let visible = root.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    clap::Command::new("cairn").version(env!("CARGO_PKG_VERSION")).args(root.get_arguments()).subcommands(visible)
}
