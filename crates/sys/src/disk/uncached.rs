//! Reads from the device, past the page cache, for scrubs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use cairn_model::io::unreadable;

use super::platform;

/// Direct I/O needs its offset, length and buffer aligned to the device's blocks.
const ALIGNMENT: usize = 4096;

/// Reads up to `bytes` bytes at `offset`. The result is shorter only at the end of the file.
pub fn read(path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    match platform::open_direct(path).and_then(|file| read_aligned(&file, offset, bytes)) {
        // The file system has no direct I/O. Dropping the range from the cache does nearly as well.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            let file = File::open(path)?;
            let _ = platform::drop_cache(&file, offset, bytes as u64);
            read_aligned(&file, offset, bytes)
        }
        read => read,
    }
}

fn read_aligned(file: &File, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let skipped = offset as usize % ALIGNMENT;
    let len = (skipped + bytes).next_multiple_of(ALIGNMENT);
    let mut memory = vec![0_u8; len + ALIGNMENT];
    let start = memory.as_ptr().align_offset(ALIGNMENT);
    let buffer = &mut memory[start..start + len];
    let first = offset - skipped as u64;
    let wanted = (skipped + bytes).min(file.metadata()?.len().saturating_sub(first) as usize);
    let mut filled = 0;
    while filled < wanted {
        let at = first + filled as u64;
        match file.read_at(&mut buffer[filled..], at).map_err(|error| unreadable(error, at))? {
            0 => break,
            read => filled += read,
        }
    }
    Ok(buffer.get(skipped..filled.min(wanted)).unwrap_or_default().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_range_is_read_as_it_was_written() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let data: Vec<u8> = (0..10_000_u32).map(|at| (at % 251) as u8).collect();
        std::fs::write(&file, &data).unwrap();
        for (offset, bytes) in [(0, 4096), (1, 4096), (4096, 0), (8000, 5000), (10_000, 1), (20_000, 1)] {
            let expected = &data[offset.min(data.len())..(offset + bytes).min(data.len())];
            assert_eq!(read(file.path(), offset as u64, bytes).unwrap(), expected, "{bytes} bytes at {offset}");
        }
    }
}
