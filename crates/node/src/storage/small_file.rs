//! Durable, atomic replacement of a small file in the data directory.

use std::io;

use cairn_model::io::Disk;
use redb::StorageBackend as _;

/// After a power cut, the file has its old content or the new.
pub(crate) fn replace(disk: &dyn Disk, name: &str, content: &[u8]) -> io::Result<()> {
    let new = format!("{name}.new");
    let file = disk.open(&new)?;
    file.set_len(content.len() as u64)?;
    file.write(0, content)?;
    file.sync_data()?;
    disk.rename(&new, name)?;
    disk.sync_dir()
}
