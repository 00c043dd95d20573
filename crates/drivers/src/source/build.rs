//! Builds an image with the user's own builder.

use std::io;
use std::process::{Command, Stdio};

use crate::find_program;

/// The builders in the order of preference, each with skopeo's transport to its images.
pub const BUILDERS: [Builder; 3] = [
    Builder { program: "docker", transport: "docker-daemon:", options: &[] },
    // The OCI's format, which is their default, has no HEALTHCHECK. Without cached layers, each build is a new image.
    Builder { program: "podman", transport: "containers-storage:", options: &["--format=docker", "--layers"] },
    Builder { program: "buildah", transport: "containers-storage:", options: &["--format=docker", "--layers"] },
];

/// A program with the command `build`.
#[derive(Clone, Copy)]
pub struct Builder {
    /// Its name in `PATH`.
    pub program: &'static str,
    /// What precedes a tag in the name of one of its images.
    pub transport: &'static str,
    options: &'static [&'static str],
}

impl Builder {
    /// The first that is installed, or else Docker.
    pub fn find() -> Self {
        BUILDERS.into_iter().find(|it| find_program(it.program).is_some()).unwrap_or(BUILDERS[0])
    }

    /// The whole command line for these arguments of `build`.
    pub fn command<'a>(&self, arguments: &'a [String]) -> Vec<&'a str> {
        [&[self.program, "build"], self.options]
            .concat()
            .into_iter()
            .chain(arguments.iter().map(String::as_str))
            .collect()
    }

    /// Runs a build, whose output goes to standard error.
    pub fn build(&self, arguments: &[String]) -> io::Result<()> {
        let mut command = Command::new(self.program);
        match command.args(&self.command(arguments)[1..]).stdin(Stdio::null()).stdout(io::stderr()).status() {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => {
                Err(io::Error::other(format!("{} ended with {status}; --builder chooses another", self.program)))
            }
            Err(error) => {
                Err(io::Error::other(format!("{}: {error}; this needs docker, podman or buildah", self.program)))
            }
        }
    }
}
