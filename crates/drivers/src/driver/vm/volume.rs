//! Makes a VM's volume ready for an attempt. It runs in the shim's child, which may be killed at any point.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use cairn_model::proto::v1::{Manifest, Shape};
use cairn_model::rules::volume::manifest::check_create;
use nix::unistd::User;

use super::Settings;
use crate::driver::Attempt;
use crate::storage::blobs::verify;
use crate::storage::raw::RAW_DISK;
use crate::storage::removal::remove_all;
use crate::storage::volumes::{DISK, NEW, is_blob, publish, read_manifest, store_manifest};

/// How a driver keeps its disk in a directory, which is locked by `lock`.
pub(in crate::driver) trait DiskFormat {
    /// The disk's file.
    const FILE: &str;

    /// Creates the disk from its image.
    fn create(&self, vm: &Settings, dir: &Path, lock: &File) -> Result<(), String>;

    /// Reverts and enlarges the disk, as far as the manifest and the job say so.
    fn prepare(&self, vm: &Settings, manifest: &Manifest, lock: &File) -> Result<(), String>;
}

fn at(what: &'static str) -> impl Fn(io::Error) -> String {
    move |error| format!("{what}: {error}")
}

/// Creates the volume if it is new, and claims it for an attempt. `shape` gets the machine type that the volume
/// already has. Returns the volume's directory, locked, and the attempt's shape.
pub(in crate::driver) fn open<F: DiskFormat>(
    attempt: &Attempt,
    vm: &Settings,
    format: &F,
    shape: impl FnOnce(&str) -> Shape,
) -> Result<(File, Shape), String> {
    let (dir, placement) = (vm.volume_dir(), vm.placement.as_ref());
    if !dir.try_exists().map_err(at("find the volume"))? {
        check_create(placement)?;
        create(vm, format)?;
    }
    if let Some(other) = [DISK, RAW_DISK].into_iter().find(|file| *file != F::FILE && dir.join(file).exists()) {
        return Err(format!("its volume has a {other}, which belongs to another driver"));
    }
    let lock = File::open(&dir).and_then(|lock| lock.lock().map(|()| lock)).map_err(at("lock the volume"))?;
    let mut manifest = read_manifest(&dir).map_err(at("read the volume's manifest"))?;
    let shape = shape(manifest.shape.as_ref().map_or("", |shape| &shape.machine));
    manifest.open(attempt.token().parse().unwrap_or(0), placement, shape.clone())?;
    store_manifest(&dir, &manifest).map_err(at("write the volume's manifest"))?;
    link_boot_files(vm)?;
    format.prepare(vm, &manifest, &lock)?;
    Ok((lock, shape))
}

fn create(vm: &Settings, format: &impl DiskFormat) -> Result<(), String> {
    let (new, failed) = (vm.volume_dir().with_extension(NEW), at("create the volume"));
    if let Some(hash) = vm.imported_disk.as_ref().or(vm.image.as_ref()) {
        verify(&vm.files.join(hash)).map_err(at("read the image"))?;
    }
    let _ = remove_all(&new);
    // The node removes a new directory that is not locked.
    let lock = fs::create_dir(&new).and_then(|()| File::open(&new)).map_err(&failed)?;
    lock.lock().map_err(&failed)?;
    let made = format.create(vm, &new, &lock);
    let made = made.and_then(|()| publish(&new, &Manifest::first(vm.imported.as_ref())).map_err(&failed));
    made.inspect_err(|_| drop(remove_all(&new)))
}

/// Links the kernel and the initial ramdisk into the volume, and removes those of the job's earlier versions.
fn link_boot_files(vm: &Settings) -> Result<(), String> {
    let dir = vm.volume_dir();
    let linked = [&vm.kernel, &vm.initrd].into_iter().flatten().map(String::as_str).collect::<Vec<_>>();
    for hash in linked.iter().filter(|hash| !dir.join(hash).exists()) {
        let (from, to) = (vm.files.join(hash), dir.join(hash));
        verify(&from).map_err(at("find the kernel"))?;
        let new = to.with_extension(NEW);
        let copy =
            |_| fs::copy(&from, &new).and_then(|_| File::open(&new)?.sync_all()).and_then(|()| fs::rename(&new, &to));
        fs::hard_link(&from, &to).or_else(copy).map_err(at("find the kernel"))?;
    }
    for entry in fs::read_dir(&dir).map_err(at("list the volume"))?.flatten() {
        if entry.file_name().to_str().is_some_and(|name| is_blob(name) && !linked.contains(&name)) {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Lets a user write the disk in `dir`, and read its other files. The directories above stay closed, so only a process
/// that has inherited `dir` gets there.
pub(in crate::driver) fn share(dir: &Path, user: &User) -> io::Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        match path.ends_with(DISK) || path.ends_with(RAW_DISK) {
            true => chown(&path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?,
            false => fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?,
        }
    }
    Ok(())
}
