//! The process driver: executes the task's command as it is.

use std::fs::File;
use std::io;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::{Attempt, Driver, Hypervisor};
use crate::io::LaunchRequest;
use crate::os::attempt::INPUT;
use crate::os::storage::blobs::BlobDir;

pub(super) struct Process;

impl Driver for Process {
    fn name(&self) -> &'static str {
        "process"
    }

    fn features(&self) -> Vec<&'static str> {
        Vec::new()
    }

    fn configure(&self, _: &LaunchRequest, _: &BlobDir) -> Option<serde_json::Result<Value>> {
        Some(Ok(Value::Null))
    }

    fn attach(&self, attempt: &Attempt, child: &mut Command) -> io::Result<Option<Box<dyn Hypervisor>>> {
        match File::open(attempt.dir.join(INPUT)) {
            Ok(input) => child.stdin(input),
            Err(error) if error.kind() == io::ErrorKind::NotFound => child.stdin(Stdio::null()),
            Err(error) => return Err(error),
        };
        Ok(None)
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
