//! The qcow2 disk of a volume, before an attempt starts on it.

use std::fs::File;
use std::path::Path;

use cairn_model::proto::v1::{Manifest, Revert};
use cairn_model::rules::volume::manifest::INTERNAL_PREFIX;

use crate::driver::vm::Settings;
use crate::driver::vm::volume::DiskFormat;
use crate::storage::image;
use crate::storage::raw::copy_sparse;
use crate::storage::volumes::DISK;

pub(super) struct Qcow2;

impl DiskFormat for Qcow2 {
    const FILE: &str = DISK;

    fn create(&self, vm: &Settings, dir: &Path, lock: &File) -> Result<(), String> {
        let disk = image::Disk { path: dir.join(DISK), lock };
        // A namespace's quota has counted this much.
        let stated = vm.disk_bytes.max(vm.imported.as_ref().map_or(0, |manifest| manifest.disk_bytes));
        match vm.imported_disk.as_ref().or(vm.image.as_ref()).map(|hash| vm.files.join(hash)) {
            Some(image) if let Ok(Err(why)) = image::inspect(&image).map(|header| header.check_size(stated)) => {
                Err(why)
            }
            Some(image) if vm.imported_disk.is_some() => image::verify(&image).and_then(|header| match header.format {
                "qcow2" => copy_sparse(&image, &disk.path).map_err(|error| format!("create the volume: {error}")),
                other => Err(format!("the imported disk is {other}, not qcow2")),
            }),
            Some(image) => disk.convert(&image),
            None => disk.create_empty(),
        }
    }

    fn prepare(&self, vm: &Settings, manifest: &Manifest, lock: &File) -> Result<(), String> {
        let disk = image::Disk { path: vm.volume_dir().join(DISK), lock };
        if let Some(Revert { snapshot: Some(snapshot), disk_only: true }) = &manifest.revert {
            disk.revert(if snapshot.tag.starts_with(INTERNAL_PREFIX) { &snapshot.tag } else { &snapshot.id })?;
        }
        // A failure only costs space, and QEMU says what is wrong with the disk.
        let _ = disk.reclaim();
        // Loading memory reverts the disk's size, too.
        if manifest.saved_memory().is_none() {
            disk.grow(vm.disk_bytes)?;
        }
        Ok(())
    }
}
