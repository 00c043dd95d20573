//! The volume of a VM: its disk, its kernel, and the marker of a suspend.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use super::{IMAGE_TOOL, Settings};
use crate::os::storage::atomic::replace;
use crate::os::storage::blobs::DISK;

/// Holds the name of the snapshot that the VM resumes from.
const MARKER: &str = "suspended";

/// Creates the volume if it is missing, and links the kernel and the initial ramdisk into it.
pub(super) fn prepare(vm: &Settings) -> Result<(), String> {
    let at = |what: &'static str| move |error: io::Error| format!("{what}: {error}");
    fs::create_dir_all(&vm.volumes).map_err(at("create the directory for disks"))?;
    if !vm.volume_dir().exists() {
        create(vm)?;
    }
    let linked = [&vm.kernel, &vm.initrd].into_iter().flatten().map(String::as_str).collect::<Vec<_>>();
    for hash in &linked {
        let (from, to) = (vm.files.join(hash), vm.volume_dir().join(hash));
        if !to.exists() {
            fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop)).map_err(at("find the kernel"))?;
        }
    }
    // Remove the kernels of the job's earlier versions.
    for entry in fs::read_dir(vm.volume_dir()).map_err(at("list the volume"))?.flatten() {
        let is_old = |name: &str| name.len() == 64 && !linked.contains(&name);
        if entry.file_name().to_str().is_some_and(is_old) {
            let _ = fs::remove_file(entry.path());
        }
    }
    // The last attempt may have died between removing the marker and syncing. A power cut must not bring it back.
    File::open(vm.volume_dir()).and_then(|dir| dir.sync_all()).map_err(at("sync the volume"))
}

/// Creates the disk from its image. The volume appears atomically.
fn create(vm: &Settings) -> Result<(), String> {
    let new = vm.volumes.join(format!("{}.new", vm.volume));
    let at = |error: io::Error| format!("create the disk {}: {error}", vm.volume_dir().display());
    let _ = fs::remove_dir_all(&new);
    fs::create_dir(&new).map_err(at)?;
    let disk = new.join(DISK).display().to_string();
    if let Some(hash) = &vm.image {
        let image = vm.files.join(hash);
        let format = image_format(&image)?;
        run_tool(&["convert", "-f", format, "-O", "qcow2", &image.display().to_string(), &disk])?;
        if vm.disk_bytes > 0 {
            run_tool(&["resize", "-f", "qcow2", &disk, &vm.disk_bytes.to_string()])?;
        }
    } else {
        // A VM without an image still needs a place for its snapshots.
        run_tool(&["create", "-q", "-f", "qcow2", &disk, "1M"])?;
    }
    File::open(&disk).and_then(|disk| disk.sync_all()).map_err(at)?;
    fs::rename(&new, vm.volume_dir()).map_err(at)
}

/// The format of an image. One that names another file is refused: it would let the guest read the worker's files.
pub(crate) fn image_format(path: &Path) -> Result<&'static str, String> {
    let mut start = [0; 512];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.map_err(|error| format!("cannot read the first 512 bytes of the image: {error}"))?;
    let number = |at: usize| u64::from_be_bytes(start[at..at + 8].try_into().expect("eight bytes"));
    /// The bit for an external data file among the incompatible features of qcow2.
    const EXTERNAL_DATA: u64 = 4;
    let is_v3 = start[7] >= 3;
    match &start[..4] {
        b"QFI\xfb" if number(8) != 0 => {
            Err("the image has a backing file; flatten it: qemu-img convert -O qcow2 OLD NEW".into())
        }
        b"QFI\xfb" if is_v3 && number(72) & EXTERNAL_DATA != 0 => {
            Err("the image's data is in another file; flatten it: qemu-img convert -O qcow2 OLD NEW".into())
        }
        b"QFI\xfb" => Ok("qcow2"),
        _ if start[510..] == [0x55, 0xAA] => Ok("raw"),
        _ => Err("the image is neither qcow2 nor a raw disk with a boot sector".into()),
    }
}

fn run_tool(arguments: &[&str]) -> Result<(), String> {
    let ended = Command::new(IMAGE_TOOL).args(arguments).stdin(Stdio::null()).output();
    let ended =
        ended.map_err(|error| format!("{IMAGE_TOOL}, which creates disks: {error}; install it on this worker"))?;
    match ended.status.success() {
        true => Ok(()),
        false => Err(format!("{IMAGE_TOOL} {}: {}", arguments[0], String::from_utf8_lossy(&ended.stderr).trim())),
    }
}

pub(super) fn read_marker(volume: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(volume.join(MARKER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

pub(super) fn set_marker(volume: &Path, tag: &str) -> io::Result<()> {
    replace(volume, MARKER, tag.as_bytes(), true)
}

pub(super) fn clear_marker(volume: &Path) -> io::Result<()> {
    match fs::remove_file(volume.join(MARKER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(volume)?.sync_all()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_stands_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        let mut image = [0; 512];
        let mut found = |change: &dyn Fn(&mut [u8; 512])| {
            change(&mut image);
            fs::write(&path, image).unwrap();
            image_format(&path)
        };
        assert!(found(&|_| {}).unwrap_err().contains("neither"));
        assert_eq!(found(&|image| image[510..].copy_from_slice(&[0x55, 0xAA])), Ok("raw"));
        assert_eq!(found(&|image| image[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03")), Ok("qcow2"));
        assert!(found(&|image| image[79] = 4).unwrap_err().contains("data is in another file"));
        assert!(found(&|image| image[15] = 200).unwrap_err().contains("backing file"));
        fs::write(&path, b"short").unwrap();
        assert!(image_format(&path).unwrap_err().contains("first 512 bytes"));
    }
}
