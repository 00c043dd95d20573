//! The volume of a service's instance, and how another user gets to it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use cairn_model::limits::VOLUMES_MAX;
use cairn_model::proto::v1::{Manifest, Shape};
use cairn_model::rules::volume::manifest::check_create;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::attempt::user::ACCOUNT_FILES;
use crate::attempt::{DirectoryVolume, MOUNT_POINT, MOUNTED_PROGRAM, MOUNTED_VOLUMES, WORK};
use crate::driver::{Attempt, Owners};
use crate::storage::volumes::{
    ARRIVED, DATA, NEW, create_parent, optional, publish, read_manifest, store_manifest, sync_dir,
};

/// Creates the volume if it is new, and claims it for the attempt. Returns its directory, locked unless the attempt
/// only borrows it.
///
/// # Errors
/// `InvalidInput` if this copy must not be used.
pub(super) fn open(attempt: &Attempt, volume: &DirectoryVolume) -> io::Result<File> {
    let DirectoryVolume { dir, names, placement, is_borrowed, more } = volume;
    let refused = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
    let first = names.iter().filter(|_| *is_borrowed).map(|name| (name, dir));
    for (name, dir) in first.chain(more.iter().map(|(name, dir)| (name, dir))) {
        if !dir.join(DATA).join(name).is_dir() && !attempt.driver.creates_volume(attempt, name) {
            return Err(refused(format!("the volume that it uses has no directory {name:?}")));
        }
    }
    if *is_borrowed {
        return File::open(dir);
    }
    if !dir.try_exists()? {
        check_create(placement.as_ref()).map_err(refused)?;
        // A worker reports no more than these, and would never delete the others.
        let others = fs::read_dir(dir.parent().unwrap_or(dir)).into_iter().flatten().flatten();
        if others.filter(|other| other.path().is_dir()).count() >= VOLUMES_MAX {
            return Err(refused(format!("this worker has {VOLUMES_MAX} volumes, which is the limit")));
        }
        create(dir)?;
    }
    let lock = File::open(dir)?;
    lock.try_lock()?;
    if !dir.join(DATA).is_dir() {
        return Err(refused(format!("its volume is damaged: {} is missing", dir.join(DATA).display())));
    }
    let mut manifest = read_manifest(dir).map_err(|error| refused(format!("read its volume: {error}")))?;
    if dir.join(ARRIVED).exists()
        && !names.iter().any(|name| dir.join(DATA).join(name).is_dir())
        && let Some(other) = fs::read_dir(dir.join(DATA))?.next()
    {
        let other = other?.file_name();
        return Err(refused(format!(
            "its volume has {other:?}, but none of {names:?}; import an archive with these directories"
        )));
    }
    manifest.open(attempt.token().parse().unwrap_or(0), placement.as_ref(), Shape::default()).map_err(refused)?;
    let owner = fs::metadata(attempt.dir.join(WORK))?;
    let before = manifest.owner.split_once(':').and_then(|(user, group)| user.parse().ok().zip(group.parse().ok()));
    let owner = (owner.uid(), owner.gid());
    let owners = Owners { before, next: owner, has_moved: dir.join(ARRIVED).exists() };
    attempt.driver.adopt_volume(&dir.join(DATA), names, owners)?;
    sync_dir(&dir.join(DATA))?;
    manifest.owner = format!("{}:{}", owner.0, owner.1);
    store_manifest(dir, &manifest)?;
    optional(fs::remove_file(dir.join(ARRIVED))).map(|_| lock)
}

/// Creates the directory of a capture or a download, and returns it locked.
pub(super) fn open_staging(dir: &Path) -> io::Result<File> {
    create_parent(dir.parent().unwrap_or(dir))?;
    fs::create_dir_all(dir)?;
    let lock = File::open(dir)?;
    lock.lock()?;
    Ok(lock)
}

fn create(dir: &Path) -> io::Result<()> {
    create_parent(dir.parent().unwrap_or(dir))?;
    let new = dir.with_extension(NEW);
    fs::create_dir_all(new.join(DATA))?;
    // The node removes a new directory that is not locked.
    let lock = File::open(&new)?;
    lock.lock()?;
    fs::set_permissions(new.join(DATA), fs::Permissions::from_mode(0o755))?;
    publish(&new, &Manifest::first(None))
}

/// Moves this process into a mount namespace in which the attempt's directories are under [`MOUNT_POINT`].
pub(super) fn mount_for_user(attempt: &Attempt) -> io::Result<()> {
    const NONE: Option<&str> = None;
    let point = Path::new(MOUNT_POINT);
    fs::create_dir_all(point)?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    // The machine's later mounts arrive here, and these stay private.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
    mount(Some("tmpfs"), point, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=755,size=64k"))?;
    let volumes = attempt.launch.volume.as_ref().map(|volume| (volume.dir.join(DATA), MOUNTED_VOLUMES));
    let program = attempt.launch.program.clone().map(|program| (program, MOUNTED_PROGRAM));
    for (from, name) in volumes.into_iter().chain(program).chain([(attempt.dir.join(WORK), WORK)]) {
        fs::create_dir(point.join(name))?;
        mount(Some(&from), &point.join(name), NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    }
    for name in ACCOUNT_FILES.into_iter().filter(|name| attempt.dir.join(name).exists()) {
        mount(Some(&attempt.dir.join(name)), &Path::new("/etc").join(name), NONE, MsFlags::MS_BIND, NONE)?;
    }
    Ok(())
}
