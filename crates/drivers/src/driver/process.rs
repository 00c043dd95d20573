//! The process driver: executes the task's command as it is.

use std::fs::File;
use std::io;
use std::process::{Command, Stdio};

use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::TaskOptions;

use super::{Attempt, Configured, Driver, Machine};
use crate::attempt::INPUT;

pub(super) struct Process;

impl Driver for Process {
    fn name(&self) -> &'static str {
        "process"
    }

    fn features(&self, _: &Machine) -> Vec<&'static str> {
        Vec::new()
    }

    fn accepts(&self, _: &TaskOptions) -> bool {
        true
    }

    fn configure(&self, _: &LaunchRequest, _: &Machine, _: bool) -> io::Result<Configured> {
        Ok(Configured::default())
    }

    fn prepare(&self, _: &Attempt, words: &[String]) -> Result<Command, String> {
        Ok(command(words))
    }
}

/// A program and its arguments.
pub(super) fn command(words: &[String]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    command
}

pub(super) fn attach_input(attempt: &Attempt, child: &mut Command) -> io::Result<()> {
    match File::open(attempt.dir.join(INPUT)) {
        Ok(input) => child.stdin(input),
        Err(error) if error.kind() == io::ErrorKind::NotFound => child.stdin(Stdio::null()),
        Err(error) => return Err(error),
    };
    Ok(())
}
