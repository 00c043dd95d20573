//! Builds an image with the user's own builder.

use std::io;
use std::process::{Command, Stdio};

/// Whether a builder is in `PATH`.
pub fn is_installed(program: &str) -> bool {
    crate::find_program(program).is_some()
}

/// Runs a builder, whose output goes to standard error.
pub fn run(program: &str, arguments: &[&str]) -> io::Result<()> {
    match Command::new(program).args(arguments).stdin(Stdio::null()).stdout(io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(io::Error::other(format!("{program} ended with {status}; --builder chooses another"))),
        Err(error) => Err(io::Error::other(format!("{program}: {error}; this needs docker, podman or buildah"))),
    }
}
