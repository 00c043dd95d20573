//! `cairn local-tasks`: what runs on this machine, without the cluster.

use std::path::PathBuf;

use cairn_drivers::inspect::{self, LocalAttempt, State};
use cairn_model::error::Context;
use clap::Args;

use super::config::Config;
use crate::{Failure, Output, output};

// Options of `cairn local-tasks`. With a doc comment, clap would take the command to have no long help.
#[derive(Args)]
pub struct LocalTasks {
    /// Data directory of a node on this machine
    #[arg(long, required_unless_present = "config", conflicts_with = "config")]
    data_dir: Option<PathBuf>,
    /// Configuration file that names it
    #[arg(long)]
    config: Option<PathBuf>,
    /// Print the output of an attempt instead: give its number, or its task's name for the newest
    #[arg(long, value_name = "ATTEMPT")]
    logs: Option<String>,
}

impl LocalTasks {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let configured = Config::read(self.config.as_deref()).map_err(Failure::usage)?.data_dir;
        let data_dir =
            self.data_dir.or(configured).ok_or_else(|| Failure::usage("the configuration has no data_dir"))?;
        let dir = data_dir.display();
        let what = || format!("read the tasks in {dir}; this needs root, or the node's user");
        if !data_dir.join("tasks").try_exists().context(what)? {
            return Err(Failure::Refused(format!("no worker has run in {dir}")));
        }
        // The node's user can write these files, so root must not follow what they say.
        cairn_sys::process::become_owner_of(&data_dir).context(|| format!("become the owner of {dir}"))?;
        let attempts = inspect::list(&data_dir).context(what)?;
        let Some(wanted) = self.logs else {
            let rows = Vec::from_iter(attempts.iter().map(row));
            output::table(Output::Table, &["ATTEMPT", "TASK", "PORTS", "STATE"], &rows);
            return Ok(());
        };
        let numbered = attempts.iter().find(|attempt| attempt.token.to_string() == wanted);
        let named = attempts.iter().filter(|attempt| attempt.name == wanted);
        let live_or_newest = named.max_by_key(|attempt| matches!(attempt.state, State::Running(_) | State::Restarting));
        let Some(attempt) = numbered.or(live_or_newest) else {
            return Err(Failure::Refused(format!("{dir} has no attempt {wanted:?}; without --logs they are listed")));
        };
        let mut offset = 0;
        loop {
            let piece = attempt.read_log(offset).context(what)?;
            if piece.next <= offset {
                return Ok(());
            }
            piece.records.iter().for_each(|(_, bytes)| output::print(bytes));
            offset = piece.next;
        }
    }
}

fn row(attempt: &LocalAttempt) -> Vec<String> {
    let state = match &attempt.state {
        State::Running(None) => "running".into(),
        State::Running(Some((true, _))) => "healthy".into(),
        State::Running(Some((false, why))) => format!("unhealthy: {why}"),
        State::Restarting => "exited, and waits for its restart".into(),
        State::Ended(exit) => match (exit.code, exit.signal) {
            (Some(code), _) => format!("ended with status {code}"),
            (None, Some(signal)) => format!("ended by signal {signal}"),
            (None, None) => format!("ended: {}", exit.message),
        },
        State::Lost => "lost".into(),
    };
    let ports = Vec::from_iter(attempt.ports.iter().map(|(name, number)| format!("{name}={number}")));
    vec![attempt.token.to_string(), attempt.name.clone(), ports.join(" "), state]
}
