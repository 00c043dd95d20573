//! The owners and first contents of a container's volumes. As under Docker, a new one gets what the image has at its
//! path, and afterwards belongs to the container.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::Path;

use super::Settings;
use super::ids::{SHIFT, SHIFTED_IDS};
use crate::attempt::{DirectoryVolume, WORK};
use crate::driver::Attempt;
use crate::storage::archive::tree::{Files, copy, remove, resolve};
use crate::storage::volumes::{DATA, sync_dir};

/// A directory in the volume that is being filled.
const FILLING: &str = "filling";

/// Creates the directories that the attempt's volume lacks. Each is complete or absent after a power cut.
pub(super) fn create_missing(attempt: &Attempt, settings: &Settings) -> io::Result<()> {
    let Some(DirectoryVolume { dir, names, .. }) = &attempt.launch.volume else { return Ok(()) };
    let (image, new) = (attempt.launch.program.clone().unwrap_or_default(), dir.join(FILLING));
    for name in names.iter().filter(|name| !dir.join(DATA).join(name).exists()) {
        let mut paths = settings.mounts.iter().filter(|(mounted, _)| mounted == name).map(|(_, path)| path).peekable();
        // Another user than the image's needs the mode of a mount point. PostgreSQL refuses that of any other directory.
        let mode = if paths.peek().is_some() { 0o755 } else { 0o700 };
        remove(&new)?;
        match paths.filter_map(|path| resolve(&image, Path::new(path)).ok()).find(|path| path.is_dir()) {
            Some(contents) => copy(&contents, &new, Files::Copied)?,
            None => {
                let work = fs::metadata(attempt.dir.join(WORK))?;
                DirBuilder::new().mode(mode).create(&new)?;
                lchown(&new, Some(work.uid()), Some(work.gid()))?;
            }
        }
        match fs::read_dir(&new)?.next() {
            Some(_) => nix::unistd::syncfs(File::open(&new)?)?,
            None => sync_dir(&new)?,
        }
        fs::rename(&new, dir.join(DATA).join(name))?;
        sync_dir(&dir.join(DATA))?;
    }
    Ok(())
}

/// The worker's id of root in the container that has this id.
fn root_of(id: u32) -> u32 {
    if (SHIFT..SHIFT + SHIFTED_IDS).contains(&id) { SHIFT } else { 0 }
}

/// Gives a volume's directory to the next container, whose user and group on the worker are `owner`. It changes hands
/// only if it is still that of the previous attempt's user, `before`; released versions have not recorded that.
pub(crate) fn hand_over(dir: &Path, before: Option<u32>, owner: (u32, u32)) -> io::Result<()> {
    let found = fs::metadata(dir)?.uid();
    let is_unclaimed = before.map_or(owner.0 != root_of(owner.0), |before| before == found);
    move_owners(dir, root_of(found), root_of(owner.0))?;
    match is_unclaimed && found != owner.0 {
        true => lchown(dir, Some(owner.0), Some(owner.1)),
        false => Ok(()),
    }
}

/// Keeps the owners that a container sees when the worker gains or loses `--task-user`. `top` comes last, so an
/// interrupted move is repeated.
fn move_owners(top: &Path, from: u32, to: u32) -> io::Result<()> {
    let moved = |id: u32| id.checked_sub(from).filter(|id| *id < SHIFTED_IDS).map(|id| to + id);
    let change = |path: &Path| {
        let found = fs::symlink_metadata(path)?;
        lchown(path, moved(found.uid()), moved(found.gid())).map(|()| found.is_dir())
    };
    if from == to {
        return Ok(());
    }
    let mut rest = vec![top.to_owned()];
    while let Some(dir) = rest.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            rest.extend(change(&path)?.then_some(path));
        }
    }
    change(top).map(drop)
}
