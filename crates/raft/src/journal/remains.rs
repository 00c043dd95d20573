//! Reads the frames that are intact in a damaged journal. It never writes to the file.

use std::collections::BTreeMap;
use std::io;

use cairn_model::io::Backend;
use redb::StorageBackend as _;

use super::{ALIGN, BLOCK, Block, FRAME, Frame, HEADER, Header, Records, Slot, half, offset_of};

/// A disk fails to read whole pages of this size.
const PAGE: usize = 4096;

/// What consecutive intact frames have stored. It lacks the records of earlier frames.
pub(crate) struct Run {
    pub(crate) named: BTreeMap<String, Vec<u8>>,
    pub(crate) numbered: BTreeMap<u64, Vec<u8>>,
    /// The number of its last frame.
    pub(crate) last_frame: u64,
}

/// The runs of the frames with this salt, the oldest first.
pub(crate) fn runs(file: &Backend, salt: u32) -> io::Result<Vec<Run>> {
    let mut runs = Vec::new();
    for stream in streams(file)? {
        let mut at = 0;
        while at < stream.len() {
            match read_run(&stream, &mut at, salt) {
                Some(run) => runs.push(run),
                None => at += ALIGN as usize,
            }
        }
    }
    // A reused slot may still have frames of its earlier block behind the end of the stream.
    runs.sort_by_key(|run| run.last_frame);
    Ok(runs)
}

/// Reads the run that begins at `at`, if one does, and advances `at` to its end.
fn read_run(stream: &[u8], at: &mut usize, salt: u32) -> Option<Run> {
    let mut records = Records::default();
    let mut previous: Option<(u64, u32)> = None;
    // The salt is compared first, because that is much cheaper than the checksum.
    while stream.get(*at + 12..*at + 16).map(half) == Some(salt)
        && let Some(frame) = Frame::at(&stream[*at..])
        && previous.is_none_or(|(number, sum)| (frame.number, frame.before) == (number + 1, sum))
    {
        records.apply(*at as u64, frame.body)?;
        previous = Some((frame.number, frame.sum));
        *at += FRAME as usize + frame.body.len();
    }
    let (last_frame, _) = previous?;
    let mut numbered = BTreeMap::new();
    for (number, place) in records.numbered {
        numbered.insert(number, stream[place.at as usize..][..place.len as usize].to_vec());
    }
    Some(Run { named: records.named, numbered, last_frame })
}

/// The parts of the stream whose blocks have valid headers and follow each other.
fn streams(file: &Backend) -> io::Result<Vec<Vec<u8>>> {
    let len = file.len()?;
    let mut blocks: BTreeMap<Block, Vec<u8>> = BTreeMap::new();
    for slot in 0..Slot::try_from(len.div_ceil(BLOCK)).unwrap_or(0) {
        let mut bytes = vec![0; BLOCK as usize];
        let stored = BLOCK.min(len - offset_of(slot)) as usize;
        for (page, offset) in bytes[..stored].chunks_mut(PAGE).zip((offset_of(slot)..).step_by(PAGE)) {
            match file.read(offset, page) {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => page.fill(0),
                read => read?,
            }
        }
        let stretch = bytes.split_off(HEADER as usize);
        if let Ok(Some(header)) = Header::of(bytes.first_chunk().expect("the header is left"), slot) {
            blocks.insert(header.block, stretch);
        }
    }
    let mut streams: Vec<Vec<u8>> = Vec::new();
    let mut next = None;
    for (block, stretch) in blocks {
        match streams.last_mut() {
            Some(stream) if next == Some(block) => stream.extend(stretch),
            _ => streams.push(stretch),
        }
        next = Some(block + 1);
    }
    Ok(streams)
}
