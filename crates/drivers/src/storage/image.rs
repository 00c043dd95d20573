//! Disk images while no VM runs on them: their headers, and `qemu-img`.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use cairn_model::proto::v1::VolumeSnapshot;
use serde_json::Value;

/// The program that works on images.
pub(crate) const TOOL: &str = "qemu-img";
pub(crate) const SECTOR_BYTES: u64 = 512;
/// The size of a disk that only holds snapshots.
pub(crate) const EMPTY_BYTES: u64 = 1 << 20;
/// The exit statuses of `qemu-img check` for an image with errors, and for one that only has leaked clusters.
const CHECK_CORRUPT: i32 = 2;
const CHECK_LEAKS: i32 = 3;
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
pub struct Header {
    /// As `qemu-img` names it.
    pub format: &'static str,
    /// The size that a guest sees.
    pub(crate) bytes: u64,
    /// False for a raw disk without a boot sector, which only a separate kernel can use.
    pub may_boot: bool,
}

impl Header {
    /// Checks that the image fits a disk of this size; 0 stands for the image's own.
    pub fn check_size(&self, disk_bytes: u64) -> Result<(), String> {
        match (1..self.bytes).contains(&disk_bytes) {
            true => Err(format!("the image has {} bytes, so the disk cannot have {disk_bytes}", self.bytes)),
            false => Ok(()),
        }
    }
}

/// Reads the header of an image. One that names another file is refused: it would let the guest read the worker's files.
pub fn inspect(path: &Path) -> Result<Header, String> {
    let file = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (len, file) = file.map_err(|error| format!("{}: {error}", path.display()))?;
    inspect_reader(file, len)
}

/// Like [`inspect`], for an image of `len` bytes inside another file.
pub fn inspect_reader(mut image: impl Read, len: u64) -> Result<Header, String> {
    if len < SECTOR_BYTES {
        return Err(format!("the image has {len} bytes; at least {SECTOR_BYTES}"));
    }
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

/// A disk in a directory that is locked. `qemu-img` inherits the lock, because it may outlive its caller.
pub(crate) struct Disk<'a> {
    pub(crate) path: PathBuf,
    pub(crate) lock: &'a File,
}

fn spawn(arguments: &[&str], path: &Path, last: &[&str], stdin: Stdio) -> Result<Output, String> {
    let ended = Command::new(TOOL).args(arguments).arg(path).args(last).stdin(stdin).output();
    ended.map_err(|error| format!("{TOOL}: {error}; install it on this worker"))
}

fn stdout_of(verb: &str, ended: Output) -> Result<Vec<u8>, String> {
    match ended.status.success() {
        true => Ok(ended.stdout),
        false => Err(format!("{TOOL} {verb}: {}", String::from_utf8_lossy(&ended.stderr).trim())),
    }
}

fn check(path: &Path) -> Result<Option<i32>, String> {
    Ok(spawn(&["check", "-q", "-f", "qcow2"], path, &[], Stdio::null())?.status.code())
}

/// Like [`inspect`], but also refuses a damaged qcow2 image. QEMU would read the missing end of one as zeros.
pub(crate) fn verify(image: &Path) -> Result<Header, String> {
    let header = inspect(image)?;
    match header.format == "qcow2" && check(image)? == Some(CHECK_CORRUPT) {
        true => Err("the image is truncated or damaged; see: qemu-img check".into()),
        false => Ok(header),
    }
}

impl Disk<'_> {
    fn run(&self, arguments: &[&str], last: &[&str]) -> Result<(), String> {
        let lock = self.lock.try_clone().map_err(|error| format!("pass the lock to {TOOL}: {error}"))?;
        stdout_of(arguments[0], spawn(arguments, &self.path, last, lock.into())?).map(drop)
    }

    /// Creates the disk as a copy of an image, without its snapshots.
    pub(crate) fn convert(&self, image: &Path) -> Result<(), String> {
        self.run(&["convert", "-f", verify(image)?.format, "-O", "qcow2", &image.to_string_lossy()], &[])
    }

    /// Creates the disk from a raw file, whatever its first bytes look like.
    pub(crate) fn import_raw(&self, from: &Path) -> Result<(), String> {
        self.run(&["convert", "-f", "raw", "-O", "qcow2", &from.to_string_lossy()], &[])
    }

    /// Writes what the guest sees to a sparse file.
    pub(crate) fn export_raw(&self, to: &Path) -> Result<(), String> {
        self.run(&["convert", "-f", "qcow2", "-O", "raw"], &[&to.to_string_lossy()])
    }

    /// Creates a disk that only holds snapshots.
    pub(crate) fn create_empty(&self) -> Result<(), String> {
        self.run(&["create", "-q", "-f", "qcow2"], &[&EMPTY_BYTES.to_string()])
    }

    /// Enlarges the disk to at least `bytes`.
    pub(crate) fn grow(&self, bytes: u64) -> Result<(), String> {
        if inspect(&self.path)?.bytes < bytes {
            self.run(&["resize", "-f", "qcow2"], &[&bytes.next_multiple_of(SECTOR_BYTES).to_string()])?;
        }
        Ok(())
    }

    /// Reverts the disk to the snapshot with an id, or else with that tag.
    pub(crate) fn revert(&self, id_or_tag: &str) -> Result<(), String> {
        self.run(&["snapshot", "-a", id_or_tag], &[])
    }

    pub(crate) fn delete(&self, tag: &str) -> Result<(), String> {
        self.run(&["snapshot", "-d", tag], &[])
    }

    /// Frees the clusters that nothing uses: those of loaded memory, and those that a kill or a resize has leaked.
    pub(crate) fn reclaim(&self) -> Result<(), String> {
        let file = File::options().read(true).write(true).open(&self.path);
        file.and_then(|file| unmap_memory(&file)).map_err(|error| format!("unmap loaded memory: {error}"))?;
        match check(&self.path)? {
            Some(CHECK_LEAKS) => self.run(&["check", "-q", "-f", "qcow2", "-r", "leaks"], &[]),
            _ => Ok(()),
        }
    }
}

/// Clears the entries of the active L1 table that lie beyond the end of the disk.
///
/// qcow2 stores a snapshot's memory there. Loading the snapshot maps it into the active table, where it outlives the
/// snapshot, and where a disk that grows would show it to the guest. QEMU has no command against that. The snapshot has a
/// table of its own, so clearing these entries only leaks clusters, also if it is cut short.
fn unmap_memory(disk: &File) -> io::Result<()> {
    /// The incompatible feature that doubles the size of L2 entries.
    const EXTENDED_L2: u64 = 16;
    const ENTRY_BYTES: u64 = 8;
    /// QEMU's bound on an L1 table.
    const TABLE_BYTES_MAX: u64 = 32 << 20;
    let mut header = [0; 80];
    disk.read_exact_at(&mut header, 0)?;
    let field = |at: usize, bytes| header[at..][..bytes].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let (version, cluster_bits, size) = (field(4, 4), field(20, 4), field(24, 8));
    let (table_bytes, table) = (field(36, 4) * ENTRY_BYTES, field(40, 8));
    let is_in_file = table.saturating_add(table_bytes) <= disk.metadata()?.len();
    if !header.starts_with(b"QFI\xfb")
        || !(9..=21).contains(&cluster_bits)
        || table_bytes > TABLE_BYTES_MAX
        || !is_in_file
    {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the qcow2 header is damaged"));
    }
    let l2_bits = cluster_bits - if version >= 3 && field(72, 8) & EXTENDED_L2 != 0 { 4 } else { 3 };
    let used_bytes = size.div_ceil(1 << (cluster_bits + l2_bits)) * ENTRY_BYTES;
    let mut beyond = vec![0; table_bytes.saturating_sub(used_bytes) as usize];
    disk.read_exact_at(&mut beyond, table + used_bytes.min(table_bytes))?;
    if beyond.iter().any(|byte| *byte != 0) {
        beyond.fill(0);
        disk.write_all_at(&beyond, table + used_bytes)?;
        // No entry may point to a cluster after that is freed.
        disk.sync_data()?;
    }
    Ok(())
}

/// The snapshots of a disk, on which a VM may be running.
pub(crate) fn snapshots(disk: &Path) -> Result<Vec<VolumeSnapshot>, String> {
    let info = spawn(&["info", "--force-share", "--output=json", "-f", "qcow2"], disk, &[], Stdio::null())?;
    let info = stdout_of("info", info)?;
    Ok(parse_snapshots(&serde_json::from_slice(&info).map_err(|error| format!("{TOOL} info: {error}"))?))
}

/// The snapshots in QEMU's `ImageInfo`.
pub(crate) fn parse_snapshots(info: &Value) -> Vec<VolumeSnapshot> {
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
    fn only_entries_beyond_the_end_of_the_disk_are_unmapped() {
        // With clusters of 64 KiB an entry maps 512 MiB, or 256 MiB if L2 entries are extended.
        for (size, features, kept) in
            [(512u64 << 20, 0, 1), ((512 << 20) + 512, 0, 2), (768 << 20, 16, 3), (4 << 30, 0, 4)]
        {
            let mut image = [&b"QFI\xfb\0\0\0\x03"[..], &[0; 120], &[1; 40]].concat();
            image[24..32].copy_from_slice(&size.to_be_bytes());
            (image[23], image[39], image[47], image[79]) = (16, 4, 128, features);
            let disk = tempfile::tempfile().unwrap();
            disk.write_all_at(&image, 0).unwrap();
            unmap_memory(&disk).unwrap();
            image[128 + 8 * kept..160].fill(0);
            let mut after = Vec::new();
            (&disk).read_to_end(&mut after).unwrap();
            assert_eq!(after, image, "{size} bytes");
        }
    }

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
        assert!(inspect_reader(&b"short"[..], 5).unwrap_err().contains("5 bytes; at least 512"));
    }
}
