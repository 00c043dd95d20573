//! The owners and first contents of a container's volumes. As under Docker, a new one gets what the image has at its
//! path, and afterwards belongs to the container.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::Settings;
use super::ids::{SHIFT, SHIFTED_IDS};
use crate::attempt::{DirectoryVolume, WORK};
use crate::driver::{Attempt, Mount};
use crate::storage::archive::tree::{Files, copy, remove, resolve};
use crate::storage::volumes::{ARRIVED, DATA, read_manifest, sync_dir};

/// A directory in the volume that is being filled.
const FILLING: &str = "filling";

/// Creates the directories that the attempt's volume lacks. Each is complete or absent after a power cut.
pub(super) fn create_missing(attempt: &Attempt, settings: &Settings) -> io::Result<()> {
    let Some(DirectoryVolume { dir, names, is_borrowed, more, .. }) = &attempt.launch.volume else { return Ok(()) };
    create_in(attempt, settings, dir, names, *is_borrowed)?;
    more.iter().try_for_each(|(name, dir)| create_in(attempt, settings, dir, std::slice::from_ref(name), true))
}

fn create_in(
    attempt: &Attempt,
    settings: &Settings,
    dir: &Path,
    names: &[String],
    is_borrowed: bool,
) -> io::Result<()> {
    let (image, new) = (attempt.launch.program.clone().unwrap_or_default(), dir.join(FILLING));
    // The attempts that share a volume may start at once.
    let lock = File::open(dir.join(DATA))?;
    lock.lock()?;
    for name in names {
        let mounts = settings.mounts.iter().filter(|Mount(mounted, ..)| mounted == name);
        let mut paths = mounts.map(|Mount(_, path, _)| path).peekable();
        // Another user than the image's needs the mode of a mount point. PostgreSQL refuses that of any other directory.
        let mode = if paths.peek().is_some() { 0o755 } else { 0o700 };
        let contents = paths.filter_map(|path| resolve(&image, Path::new(path)).ok()).find(|path| path.is_dir());
        let target = dir.join(DATA).join(name);
        if target.exists() {
            if is_borrowed {
                adopt_borrowed(attempt, settings, dir, &target)?;
            }
            if let Some(contents) = contents.filter(|it| is_borrowed && is_empty(&target) && !is_empty(it)) {
                remove(&new)?;
                copy(&contents, &new, Files::Copied)?;
                move_entries(&new, &target)?;
            }
            continue;
        }
        remove(&new)?;
        match contents {
            Some(contents) => copy(&contents, &new, Files::Copied)?,
            None => {
                let work = fs::metadata(attempt.dir.join(WORK))?;
                DirBuilder::new().mode(mode).create(&new)?;
                lchown(&new, Some(work.uid()), Some(work.gid()))?;
            }
        }
        match is_empty(&new) {
            false => nix::unistd::syncfs(File::open(&new)?)?,
            true => sync_dir(&new)?,
        }
        fs::rename(&new, target)?;
        sync_dir(&dir.join(DATA))?;
    }
    Ok(())
}

/// Gives a directory that has come from elsewhere this worker's ids. The volume's owner does that only for the
/// directories that it mounts itself, and may start later or never.
fn adopt_borrowed(attempt: &Attempt, settings: &Settings, volume: &Path, dir: &Path) -> io::Result<()> {
    let root = root_of(fs::metadata(attempt.dir.join(WORK))?.uid());
    let last_user = read_manifest(volume)?.owner.split(':').next().and_then(|user| user.parse().ok());
    // Outside a project the owner may be a process, whose ids are not shifted.
    if settings.has_project && volume.join(ARRIVED).exists() || last_user.map(root_of) == Some(root) {
        move_owners(dir, root_of(fs::metadata(dir)?.uid()), root)?;
    }
    Ok(())
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}

/// Fills a directory that another container has mounted, and that therefore cannot be replaced.
fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    nix::unistd::syncfs(File::open(from)?)?;
    for name in fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()? {
        match renameat_with(CWD, from.join(&name), CWD, to.join(&name), RenameFlags::NOREPLACE) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    sync_dir(to).and_then(|()| remove(from))
}

/// The worker's id of root in the container that has this id.
fn root_of(id: u32) -> u32 {
    if (SHIFT..SHIFT + SHIFTED_IDS).contains(&id) { SHIFT } else { 0 }
}

/// Gives a volume's directory to the next container, whose user and group on the worker are `owner`. It changes hands
/// only if it is still that of the previous attempt's user, `before`; released versions have not recorded that.
pub(super) fn hand_over(dir: &Path, before: Option<u32>, owner: (u32, u32)) -> io::Result<()> {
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
