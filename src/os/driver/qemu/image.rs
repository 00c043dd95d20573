//! Disk images while no VM runs on them: their headers, and `qemu-img`.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::proto::v1::VolumeSnapshot;

/// The program that works on images.
pub(super) const TOOL: &str = "qemu-img";
const SECTOR_BYTES: u64 = 512;
/// The first bytes of files that would be mistaken for raw disks, and what to do with each.
const NOT_RAW: [(&[u8], &str); 8] = [
    (b"KDMV", "a VMDK disk; convert it: qemu-img convert -O qcow2 OLD NEW"),
    (b"vhdxfile", "a VHDX disk; convert it: qemu-img convert -O qcow2 OLD NEW"),
    (b"conectix", "a VHD disk; convert it: qemu-img convert -O qcow2 OLD NEW"),
    (b"<<< ", "a VDI disk; convert it: qemu-img convert -O qcow2 OLD NEW"),
    (b"\x1f\x8b\x08", "compressed with gzip; unpack it"),
    (b"\xfd7zXZ\0", "compressed with xz; unpack it"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd; unpack it"),
    (b"vm.json\0", "an exported VM; use: cairn vm import"),
];

/// What the header of an image says.
#[derive(Debug, PartialEq)]
pub(crate) struct Header {
    /// As `qemu-img` names it.
    pub(crate) format: &'static str,
    /// The size that a guest sees.
    pub(crate) bytes: u64,
    /// False for a raw disk without a boot sector, which only a separate kernel can use.
    pub(crate) may_boot: bool,
}

/// Reads the header of an image. One that names another file is refused: it would let the guest read the worker's files.
pub(crate) fn inspect(path: &Path) -> Result<Header, String> {
    let file = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (len, file) = file.map_err(|error| format!("{}: {error}", path.display()))?;
    inspect_reader(file, len)
}

/// Like [`inspect`], for an image of `len` bytes inside another file.
pub(crate) fn inspect_reader(mut image: impl Read, len: u64) -> Result<Header, String> {
    let mut start = [0; SECTOR_BYTES as usize];
    image.read_exact(&mut start).map_err(|error| format!("cannot read the first 512 bytes of the image: {error}"))?;
    let number = |at: usize| u64::from_be_bytes(start[at..at + 8].try_into().expect("eight bytes"));
    /// The bit for an external data file among the incompatible features of qcow2.
    const EXTERNAL_DATA: u64 = 4;
    let is_v3 = start[7] >= 3;
    let may_boot = start[510..] == [0x55, 0xAA];
    match &start[..4] {
        b"QFI\xfb" if number(8) != 0 => {
            Err("the image has a backing file; flatten it: qemu-img convert -O qcow2 OLD NEW".into())
        }
        b"QFI\xfb" if is_v3 && number(72) & EXTERNAL_DATA != 0 => {
            Err("the image's data is in another file; flatten it: qemu-img convert -O qcow2 OLD NEW".into())
        }
        b"QFI\xfb" => Ok(Header { format: "qcow2", bytes: number(24), may_boot: true }),
        _ if let Some((_, what)) = NOT_RAW.iter().find(|(magic, _)| start.starts_with(magic)) => {
            Err(format!("the image is {what}"))
        }
        _ if !may_boot && !len.is_multiple_of(SECTOR_BYTES) => {
            Err(format!("the image is neither qcow2 nor a raw disk: its {len} bytes are no multiple of {SECTOR_BYTES}"))
        }
        _ => Ok(Header { format: "raw", bytes: len, may_boot }),
    }
}

fn run(arguments: &[&str], files: &[&Path], last: &[&str]) -> Result<Vec<u8>, String> {
    let ended = Command::new(TOOL).args(arguments).args(files).args(last).stdin(Stdio::null()).output();
    let ended = ended.map_err(|error| format!("{TOOL}: {error}; install it on this worker"))?;
    match ended.status.success() {
        true => Ok(ended.stdout),
        false => Err(format!("{TOOL} {}: {}", arguments[0], String::from_utf8_lossy(&ended.stderr).trim())),
    }
}

/// Copies an image to a new disk, without its snapshots.
pub(super) fn convert(image: &Path, disk: &Path) -> Result<(), String> {
    run(&["convert", "-f", inspect(image)?.format, "-O", "qcow2"], &[image, disk], &[]).map(drop)
}

/// Creates a disk that only holds snapshots.
pub(super) fn create_empty(disk: &Path) -> Result<(), String> {
    run(&["create", "-q", "-f", "qcow2"], &[disk], &["1M"]).map(drop)
}

/// Enlarges a disk to at least `bytes`.
pub(super) fn grow(disk: &Path, bytes: u64) -> Result<(), String> {
    if inspect(disk)?.bytes < bytes {
        run(&["resize", "-f", "qcow2"], &[disk], &[&bytes.next_multiple_of(SECTOR_BYTES).to_string()])?;
    }
    Ok(())
}

/// Reverts a disk to the snapshot with an id, or else with that tag.
pub(super) fn revert(disk: &Path, id_or_tag: &str) -> Result<(), String> {
    run(&["snapshot", "-a", id_or_tag], &[disk], &[]).map(drop)
}

pub(in crate::os) fn delete(disk: &Path, tag: &str) -> Result<(), String> {
    run(&["snapshot", "-d", tag], &[disk], &[]).map(drop)
}

/// The snapshots of a disk, on which a VM may be running.
pub(in crate::os) fn snapshots(disk: &Path) -> Result<Vec<VolumeSnapshot>, String> {
    let info = run(&["info", "--force-share", "--output=json", "-f", "qcow2"], &[disk], &[])?;
    Ok(parse_snapshots(&serde_json::from_slice(&info).map_err(|error| format!("{TOOL} info: {error}"))?))
}

/// The snapshots in QEMU's `ImageInfo`.
pub(super) fn parse_snapshots(info: &Value) -> Vec<VolumeSnapshot> {
    let number = |value: &Value| value.as_u64().unwrap_or(0);
    let parse = |entry: &Value| {
        Some(VolumeSnapshot {
            tag: entry["name"].as_str()?.into(),
            id: entry["id"].as_str()?.into(),
            at_ms: number(&entry["date-sec"]) * 1_000,
            bytes: number(&entry["vm-state-size"]),
            ..VolumeSnapshot::default()
        })
    };
    info["snapshots"].as_array().into_iter().flatten().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_stands_alone() {
        let mut image = [0; 512];
        let mut found = |len, change: &dyn Fn(&mut [u8; 512])| {
            change(&mut image);
            inspect_reader(&image[..], len)
        };
        assert!(found(513, &|_| {}).unwrap_err().contains("no multiple of 512"));
        assert_eq!(found(512, &|_| {}), Ok(Header { format: "raw", bytes: 512, may_boot: false }));
        assert!(found(512, &|image| image[510..].copy_from_slice(&[0x55, 0xAA])).unwrap().may_boot);
        assert!(found(512, &|image| image[..4].copy_from_slice(b"KDMV")).unwrap_err().contains("VMDK"));
        assert_eq!(found(512, &|image| image[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03")).unwrap().format, "qcow2");
        assert!(found(512, &|image| image[79] = 4).unwrap_err().contains("data is in another file"));
        assert!(found(512, &|image| image[15] = 200).unwrap_err().contains("backing file"));
        assert!(inspect_reader(&b"short"[..], 5).unwrap_err().contains("first 512 bytes"));
    }
}
