//! Makes a VM's volume ready for an attempt. It runs in the process that becomes QEMU, which may be killed at any point.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt, chown};
use std::path::Path;

use nix::unistd::User;

use super::{Settings, image};
use crate::os::storage::user_files::pieces;
use crate::os::storage::volumes::{DISK, NEW, is_blob, publish, read_manifest, store_manifest};
use crate::proto::v1::{Manifest, Revert, Shape};
use crate::state::volume::manifest::{INTERNAL_PREFIX, check_create};

/// The unit in which a copy keeps holes: a cluster of qcow2.
const HOLE_BYTES: usize = 64 * 1024;

fn at(what: &'static str) -> impl Fn(io::Error) -> String {
    move |error| format!("{what}: {error}")
}

/// Creates the volume if it is new, and claims it for the attempt `token`. `shape` gets the machine type that the volume
/// already has. Returns the volume's directory, locked, and the attempt's shape.
pub(super) fn open(vm: &Settings, token: u64, shape: impl FnOnce(&str) -> Shape) -> Result<(File, Shape), String> {
    let (dir, placement) = (vm.volume_dir(), vm.placement.as_ref());
    if !dir.try_exists().map_err(at("find the volume"))? {
        check_create(placement)?;
        create(vm)?;
    }
    let lock = File::open(&dir).and_then(|lock| lock.lock().map(|()| lock)).map_err(at("lock the volume"))?;
    let mut manifest = read_manifest(&dir).map_err(at("read the volume's manifest"))?;
    let shape = shape(manifest.shape.as_ref().map_or("", |shape| &shape.machine));
    manifest.open(token, placement, shape.clone())?;
    store_manifest(&dir, &manifest).map_err(at("write the volume's manifest"))?;
    link_boot_files(vm)?;
    let disk = image::Disk { path: dir.join(DISK), lock: &lock };
    if let Some(Revert { snapshot: Some(snapshot), disk_only: true }) = &manifest.revert {
        disk.revert(if snapshot.tag.starts_with(INTERNAL_PREFIX) { &snapshot.tag } else { &snapshot.id })?;
    }
    // A failure only costs space, and QEMU says what is wrong with the disk.
    let _ = disk.reclaim();
    // Loading memory reverts the disk's size, too.
    if manifest.saved_memory().is_none() {
        disk.grow(vm.disk_bytes)?;
    }
    Ok((lock, shape))
}

/// Creates the disk from its image.
fn create(vm: &Settings) -> Result<(), String> {
    let (new, failed) = (vm.volume_dir().with_extension(NEW), at("create the volume"));
    let _ = fs::remove_dir_all(&new);
    // The node removes a new directory that is not locked.
    let lock = fs::create_dir(&new).and_then(|()| File::open(&new)).map_err(&failed)?;
    lock.lock().map_err(&failed)?;
    let disk = image::Disk { path: new.join(DISK), lock: &lock };
    // A namespace's quota has counted this much.
    let stated = vm.disk_bytes.max(vm.imported.as_ref().map_or(0, |manifest| manifest.disk_bytes));
    let made = match vm.imported_disk.as_ref().or(vm.image.as_ref()).map(|hash| vm.files.join(hash)) {
        Some(image)
            if let Ok(header) = image::inspect(&image)
                && (1..header.bytes).contains(&stated) =>
        {
            Err(format!("the image has {} bytes, so the disk cannot have {stated}", header.bytes))
        }
        Some(image) if vm.imported_disk.is_some() => image::verify(&image).and_then(|header| match header.format {
            "qcow2" => copy_sparse(&image, &disk.path).map_err(&failed),
            other => Err(format!("the imported disk is {other}, not qcow2")),
        }),
        Some(image) => disk.convert(&image),
        None => disk.create_empty(),
    };
    let made = made.and_then(|()| publish(&new, &Manifest::first(vm.imported.as_ref())).map_err(&failed));
    made.inspect_err(|_| drop(fs::remove_dir_all(&new)))
}

fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let (file, mut offset) = (File::create(to)?, 0);
    for piece in pieces(from, HOLE_BYTES) {
        let piece = piece?;
        if piece.iter().any(|byte| *byte != 0) {
            file.write_all_at(&piece, offset)?;
        }
        offset += piece.len() as u64;
    }
    file.set_len(offset)
}

/// Links the kernel and the initial ramdisk into the volume, and removes those of the job's earlier versions.
fn link_boot_files(vm: &Settings) -> Result<(), String> {
    let dir = vm.volume_dir();
    let linked = [&vm.kernel, &vm.initrd].into_iter().flatten().map(String::as_str).collect::<Vec<_>>();
    for hash in linked.iter().filter(|hash| !dir.join(hash).exists()) {
        let (from, to) = (vm.files.join(hash), dir.join(hash));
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
pub(super) fn share(dir: &Path, user: &User) -> io::Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        match path.ends_with(DISK) {
            true => chown(&path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?,
            false => fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?,
        }
    }
    Ok(())
}
