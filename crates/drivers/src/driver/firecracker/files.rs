//! The files that Firecracker boots from: kernel, disk and cloud-init's seed.

use std::fs::{self, File};
use std::io::{self, Cursor, Read, Write};
use std::path::Path;

use cairn_model::proto::v1::{Manifest, Revert};
use cairn_model::rules::volume::manifest::SNAPSHOT_PREFIX;
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions, format_volume};

use super::Settings;
use crate::driver::qemu::image::{self, SECTOR_BYTES};
use crate::driver::vm::volume::DiskFormat;
use crate::driver::vm::{self, boot};
use crate::storage::raw::{RAW_DISK, RawVolume, copy_sparse};

/// In the volume. Its size is fixed, because saved memory depends on that.
pub(super) const SEED: &str = "seed.img";
const SEED_BYTES: usize = 512 * 1024;

/// Checks that a file is a whole ELF executable for x86-64. The offsets are those of `Elf64_Ehdr` in elf(5).
pub fn check_kernel(path: &Path) -> Result<(), String> {
    const EXECUTABLE: u64 = 2;
    const X86_64: u64 = 62;
    let mut header = Vec::new();
    let read = File::open(path).and_then(|file| (&file).take(64).read_to_end(&mut header).and(file.metadata()));
    let bytes = read.map_err(|error| format!("{}: {error}", path.display()))?.len();
    let field =
        |at: usize, len: usize| header[at..at + len].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    if header.len() < 64 || !header.starts_with(b"\x7fELF") {
        return Err(
            "Firecracker needs an uncompressed ELF kernel (vmlinux); Linux's scripts/extract-vmlinux unpacks one"
                .into(),
        );
    }
    // Linkers put the table of sections last.
    let end = field(40, 8).saturating_add(field(58, 2) * field(60, 2));
    match (field(16, 2), field(18, 2)) {
        (EXECUTABLE, X86_64) if bytes >= end => Ok(()),
        (EXECUTABLE, X86_64) => Err(format!("it is truncated: it has {bytes} bytes of at least {end}")),
        (_, X86_64) => Err("it is a program or a library, and no kernel".into()),
        (_, machine) => Err(format!("it is for the ELF machine {machine}, and Firecracker needs x86-64 ({X86_64})")),
    }
}

/// Checks that an image can become a disk of `disk_bytes`; 0 stands for its own size.
pub fn check_image(path: &Path, disk_bytes: u64) -> Result<(), String> {
    let header = image::inspect(path).map_err(|why| why.replace("-O qcow2", "-O raw"))?;
    match header.format {
        "raw" => header.check_size(disk_bytes),
        other => Err(format!("the image is {other}, and Firecracker needs a raw one: qemu-img convert -O raw OLD NEW")),
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_kernel_for_this_machine_is_accepted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let check = |edits: &[(usize, u8)], len: usize| {
            let mut elf = [b"\x7fELF", &[0; 124][..]].concat();
            [(16, 2), (18, 62), (40, 64), (58, 64), (60, 1)]
                .iter()
                .chain(edits)
                .for_each(|(at, byte)| elf[*at] = *byte);
            fs::write(&file, &elf[..len]).unwrap();
            check_kernel(file.path()).err().unwrap_or_default()
        };
        assert_eq!(check(&[], 128), "");
        assert_eq!(check(&[], 127), "it is truncated: it has 127 bytes of at least 128");
        assert!(check(&[], 20).contains("uncompressed") && check(&[(0, b'M')], 128).contains("uncompressed"));
        assert!(check(&[(16, 3)], 128).contains("no kernel") && check(&[(18, 183)], 128).contains("machine 183"));
    }
}
