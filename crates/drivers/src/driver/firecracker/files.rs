//! The files that Firecracker boots from: kernel, disk and cloud-init's seed.

use std::fs::{self, File};
use std::io::{self, Cursor, Write};
use std::path::Path;

use cairn_model::proto::v1::{Manifest, Revert};
use cairn_model::rules::volume::manifest::SNAPSHOT_PREFIX;
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions, format_volume};

use super::Settings;
use crate::driver::vm::volume::DiskFormat;
use crate::driver::vm::{self, boot};
use crate::storage::image::SECTOR_BYTES;
use crate::storage::microvm::check_image;
use crate::storage::raw::{RAW_DISK, RawVolume, copy_sparse};

/// In the volume. Its size is fixed, because saved memory depends on that.
pub(super) const SEED: &str = "seed.img";
const SEED_BYTES: usize = 512 * 1024;

pub(super) fn write_seed(vm: &vm::Settings) -> io::Result<()> {
    let mut image = vec![0; SEED_BYTES];
    format_volume(Cursor::new(&mut image[..]), FormatVolumeOptions::new().volume_label(*b"CIDATA     "))?;
    let seed = FileSystem::new(Cursor::new(&mut image[..]), FsOptions::new())?;
    for (name, text) in boot::seed(vm) {
        seed.root_dir().create_file(name)?.write_all(text.as_bytes())?;
    }
    seed.unmount()?;
    let path = vm.volume_dir().join(SEED);
    if fs::read(&path).is_ok_and(|old| old == image) { Ok(()) } else { fs::write(path, image) }
}

impl DiskFormat for Settings {
    const FILE: &str = RAW_DISK;

    /// A VM without a disk gets an empty file.
    fn create(&self, vm: &vm::Settings, dir: &Path, _: &File) -> Result<(), String> {
        let created = match vm.image.as_ref().map(|hash| vm.files.join(hash)).or_else(|| self.rootfs.clone()) {
            Some(image) => check_image(&image, vm.disk_bytes).map(|()| copy_sparse(&image, &dir.join(RAW_DISK)))?,
            None => fs::write(dir.join(RAW_DISK), ""),
        };
        created.map_err(|error| format!("create the volume: {error}"))
    }

    fn prepare(&self, vm: &vm::Settings, manifest: &Manifest, _: &File) -> Result<(), String> {
        let volume = RawVolume(vm.volume_dir());
        let prepare = || {
            volume.remove_unfinished()?;
            if let Some(Revert { snapshot: Some(snapshot), disk_only: true }) = &manifest.revert {
                volume.revert(&snapshot.tag, snapshot.tag.starts_with(SNAPSHOT_PREFIX))?;
            }
            let disk = File::options().write(true).open(volume.disk())?;
            let grows = manifest.saved_memory().is_none() && disk.metadata()?.len() < vm.disk_bytes;
            if grows { disk.set_len(vm.disk_bytes.next_multiple_of(SECTOR_BYTES)) } else { Ok(()) }
        };
        prepare().map_err(|error| format!("prepare the disk: {error}"))
    }
}
