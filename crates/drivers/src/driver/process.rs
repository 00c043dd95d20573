//! The process driver: executes the task's command as it is.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::Path;
use std::process::{Command, Stdio};

use cairn_model::features::TRAEFIK;
use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::TaskOptions;

use super::{Attempt, Configured, Driver, Machine, Owners};
use crate::attempt::INPUT;

pub(super) struct Process;

impl Driver for Process {
    fn name(&self) -> &'static str {
        "process"
    }

    fn features(&self, _: &Machine) -> Vec<&'static str> {
        Vec::from_iter(super::find_program(TRAEFIK).map(|_| TRAEFIK))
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

/// Creates a volume's directories, and gives them to the attempt's user.
pub(super) fn adopt_volume(
    data: &Path,
    names: &[String],
    Owners { before, next, has_moved }: Owners,
) -> io::Result<()> {
    before.filter(|_| has_moved).map_or(Ok(()), |before| change_owner(data, before, next))?;
    for path in names.iter().map(|name| data.join(name)) {
        // PostgreSQL refuses a directory that others can read.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        if fs::metadata(&path)?.uid() != next.0 {
            lchown(&path, Some(next.0), Some(next.1))?;
        }
    }
    Ok(())
}

/// Gives the files of the instance's user on another machine to its user on this one. Other owners stay.
fn change_owner(data: &Path, from: (u32, u32), to: (u32, u32)) -> io::Result<()> {
    let mut rest = Vec::from_iter((from != to).then(|| data.to_owned()));
    while let Some(dir) = rest.pop() {
        for entry in fs::read_dir(dir)? {
            let (found, path) = entry.and_then(|entry| Ok((entry.metadata()?, entry.path())))?;
            if found.uid() == from.0 {
                lchown(&path, Some(to.0), (found.gid() == from.1).then_some(to.1))?;
            }
            rest.extend(found.is_dir().then_some(path));
        }
    }
    Ok(())
}
