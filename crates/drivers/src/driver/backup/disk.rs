//! A VM in a backup's archive:
//!
//! ```text
//!   vm/disk.raw       the disk as the guest sees it, without snapshots or saved memory
//!   vm/machine.json   its `Description`
//!   vm/<sha-256>      its kernel and initial ramdisk, if it has them
//! ```
//!
//! The disk is raw for both drivers. Its blocks then keep their offsets from one backup to the next, and a restore parses no
//! header that could name a file of the worker.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;
use std::time::Duration;

use cairn_model::limits::{CAPTURE_PAUSE, CAPTURE_TRIES_MAX};
use cairn_model::proto::v1::{BackupMachine, Manifest};
use cairn_model::rules::vm::FIRECRACKER;
use serde::{Deserialize, Serialize};

use super::report;
use crate::attempt::capture::Request;
use crate::shim::capture::Source;
use crate::storage::image::Disk;
use crate::storage::raw::RAW_DISK;
use crate::storage::removal::remove_all;
use crate::storage::space::make_room;
use crate::storage::tree::mirror::copy_file;
use crate::storage::tree::{Layout, source};
use crate::storage::volumes::{DATA, DISK, is_blob, optional};

const FOLDER: &str = "vm";
const DESCRIPTION: &str = "machine.json";
const DESCRIPTION_BYTES_MAX: u64 = 64 * 1024;

#[derive(Serialize, Deserialize)]
struct Description {
    #[serde(flatten)]
    machine: BackupMachine,
    /// See [`Manifest::first_name`].
    first_name: String,
}

/// Captures a VM's volume into [`DATA`] in the staging directory. Returns that, and how long the guest was frozen.
pub(super) fn capture(
    from: &Source<'_>,
    machine: &BackupMachine,
    manifest: &Manifest,
) -> io::Result<(Layout, Duration)> {
    if manifest.revert.is_some() {
        return Err(io::Error::other("the VM returns to a snapshot at its next start; start it first"));
    }
    let volume = &from.staging.volume;
    let data = from.staging.dir.join(DATA);
    let folder = data.join(FOLDER);
    fs::create_dir_all(&folder)?;
    let mut frozen = Duration::ZERO;
    if let Some(disk) = optional(File::open(volume.join(RAW_DISK)))? {
        frozen = from.capture(&mut |deadline| match deadline {
            Some(_) => copy_file(&disk, &folder.join(RAW_DISK), deadline),
            None => disk.sync_data(),
        })?;
    } else {
        make_room(volume, manifest.used_bytes.min(manifest.disk_bytes))?;
        capture_qcow2(from, &folder.join(RAW_DISK))?;
    }
    for name in fs::read_dir(volume)?.flatten().map(|entry| entry.file_name()) {
        if name.to_str().is_some_and(is_blob) {
            copy_file(&File::open(volume.join(&name))?, &folder.join(&name), None)?;
        }
    }
    let own_name = volume.file_name().unwrap_or_default().display().to_string();
    let first_name = if manifest.first_name.is_empty() { own_name } else { manifest.first_name.clone() };
    fs::write(
        folder.join(DESCRIPTION),
        serde_json::to_vec_pretty(&Description { machine: machine.clone(), first_name })?,
    )?;
    Ok((source::list(&data, &mut || {})?, frozen))
}

/// A running QEMU copies its disk itself, without a pause. Otherwise the volume's lock keeps the VM from starting.
fn capture_qcow2(from: &Source<'_>, to: &Path) -> io::Result<()> {
    let volume = &from.staging.volume;
    for _ in 0..CAPTURE_TRIES_MAX {
        let lock = File::open(volume)?;
        if lock.try_lock().is_ok() {
            return Disk { path: volume.join(DISK), lock: &lock }.export_raw(to).map_err(io::Error::other);
        }
        for token in from.writers()?.running {
            if from.request(token, &Request::CopyDisk { to: to.into() })?.is_some() {
                return Ok(());
            }
        }
        std::thread::sleep(CAPTURE_PAUSE);
    }
    Err(io::Error::other(format!("the VM was starting or stopping in each of {CAPTURE_TRIES_MAX} tries")))
}

/// Turns the unpacked archive in `dir` into a volume for the VM `wanted`, or else for one like that of the backup.
/// Returns [`Manifest::first_name`].
pub(super) fn restore(dir: &Path, wanted: Option<&BackupMachine>) -> io::Result<String> {
    let regular = |name: &str| {
        let path = dir.join(DATA).join(FOLDER).join(name);
        if !fs::symlink_metadata(&path).is_ok_and(|found| found.is_file()) {
            return Err(io::Error::other(format!("the backup has no file {FOLDER}/{name}")));
        }
        Ok(path)
    };
    let Description { machine, first_name } =
        serde_json::from_reader(File::open(regular(DESCRIPTION)?)?.take(DESCRIPTION_BYTES_MAX))?;
    cairn_model::rules::volume::check_name(&first_name).map_err(io::Error::other)?;
    if wanted.is_none() {
        report(format!("the VM of this backup was: {}", serde_json::to_string(&machine)?));
    }
    let disk = regular(RAW_DISK)?;
    if wanted.unwrap_or(&machine).driver == FIRECRACKER {
        let own = fs::metadata(dir)?;
        lchown(&disk, Some(own.uid()), Some(own.gid()))?;
        fs::set_permissions(&disk, fs::Permissions::from_mode(0o600))?;
        fs::rename(&disk, dir.join(RAW_DISK))?;
    } else {
        make_room(dir, fs::metadata(&disk)?.blocks() * 512)?;
        Disk { path: dir.join(DISK), lock: &File::open(dir)? }.import_raw(&disk).map_err(io::Error::other)?;
    }
    for hash in [&machine.kernel, &machine.initrd].into_iter().filter(|hash| is_blob(hash)) {
        if let Ok(path) = regular(hash) {
            copy_file(&File::open(path)?, &dir.join(hash), None)?;
        }
    }
    remove_all(&dir.join(DATA))?;
    Ok(first_name)
}
