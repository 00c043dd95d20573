//! Copies an attempt's artifacts into its working directory. Each attempt may change its copy.
//!
//! A copy is made in a private directory and then renamed: a probe may already run as the working directory's owner, and
//! could lead this process, which may be root, through a link.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::Path;

use crate::attempt::{ArtifactSource, SCRATCH, WORK, crash};
use crate::driver::Attempt;
use crate::storage::blobs::verify;

pub(super) fn place_all(attempt: &Attempt) -> Result<(), String> {
    // A restarted program finds its working directory as it has left it.
    if crash::restarts(&attempt.dir) > 0 {
        return Ok(());
    }
    attempt.launch.artifacts.iter().try_for_each(|artifact| {
        place(&attempt.dir, artifact).map_err(|error| format!("copy the artifact {}: {error}", artifact.name))
    })
}

fn place(dir: &Path, artifact: &ArtifactSource) -> io::Result<()> {
    let (work, copy) = (fs::metadata(dir.join(WORK))?, dir.join(SCRATCH).join("artifact"));
    if !artifact.is_directory {
        verify(&artifact.from)?;
    }
    let mut rest = vec![(artifact.from.clone(), copy.clone())];
    while let Some((from, to)) = rest.pop() {
        let found = fs::symlink_metadata(&from)?;
        if found.is_dir() {
            fs::create_dir(&to)?;
            fs::set_permissions(&to, found.permissions())?;
            for name in fs::read_dir(&from)?.map(|entry| entry.map(|entry| entry.file_name())) {
                rest.push(name.map(|name| (from.join(&name), to.join(&name)))?);
            }
        } else if found.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
        } else {
            fs::copy(&from, &to)?;
        }
        if found.uid() != work.uid() {
            lchown(&to, Some(work.uid()), Some(work.gid()))?;
        }
    }
    if !artifact.is_directory {
        fs::set_permissions(&copy, Permissions::from_mode(if artifact.is_executable { 0o755 } else { 0o644 }))?;
    }
    fs::rename(copy, dir.join(WORK).join(&artifact.name))
}
