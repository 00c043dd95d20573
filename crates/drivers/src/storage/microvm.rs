//! The files that Firecracker boots. The command line checks them before an upload, and a worker at its start.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::image;

/// A worker's files for Firecracker: the table `[firecracker]` of its configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with binary_path, kernel_path or rootfs_path")]
#[non_exhaustive]
pub struct FirecrackerConfig {
    /// The program; by default `firecracker` in `PATH`.
    pub binary_path: Option<PathBuf>,
    /// The uncompressed kernel of VMs that name none.
    pub kernel_path: Option<PathBuf>,
    /// The raw image that is copied for VMs that name no image, volume or initial ramdisk.
    pub rootfs_path: Option<PathBuf>,
}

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
            std::fs::write(&file, &elf[..len]).unwrap();
            check_kernel(file.path()).err().unwrap_or_default()
        };
        assert_eq!(check(&[], 128), "");
        assert_eq!(check(&[], 127), "it is truncated: it has 127 bytes of at least 128");
        assert!(check(&[], 20).contains("uncompressed") && check(&[(0, b'M')], 128).contains("uncompressed"));
        assert!(check(&[(16, 3)], 128).contains("no kernel") && check(&[(18, 183)], 128).contains("machine 183"));
    }
}
