//! Verifies an open journal against the disk, a step at a time. It finds the damage at which the next open would fail.

use std::io;

use super::{
    BLOCK, Block, FRAME, Frame, HEADER, Header, Journal, Position, STRETCH, Slot, block_of, corrupt, half, offset_of,
};

/// Fills a buffer from an offset of the journal's file.
pub(crate) type ReadFile<'a> = &'a dyn Fn(u64, &mut [u8]) -> io::Result<()>;

/// How far a pass is. It reads the headers of the slots without a live block first, and then the frames.
#[derive(Default)]
pub(super) struct Cursor {
    slot: Slot,
    frame: Position,
    /// Where the stream ended when the pass reached the frames. A pass would never catch up with a busy log.
    end: Option<Position>,
}

impl Journal {
    /// Verifies about `bytes` more, and returns whether that has ended a pass. Damage is an error of the kind
    /// `InvalidData`.
    pub(crate) fn scrub(&mut self, read: ReadFile<'_>, bytes: u64) -> io::Result<bool> {
        let mut done = 0;
        while self.scrub.slot < self.blocks.count && done < bytes {
            let slot = self.scrub.slot;
            if self.blocks.free.contains(&slot) || self.blocks.released.contains(&slot) {
                self.read_slot(read, slot)?;
                done += BLOCK;
            }
            self.scrub.slot += 1;
        }
        if done >= bytes {
            return Ok(false);
        }
        let end = *self.scrub.end.get_or_insert(self.end);
        let mut at = self.scrub.frame;
        let first = self.blocks.begin;
        if !self.is_empty() && at <= first * STRETCH {
            at = first * STRETCH + u64::from(self.read_block(read, first)?.0.first);
        }
        let stop = end.min(at + bytes - done);
        let mut window = Window { first: block_of(at), bytes: Vec::new() };
        while at < stop {
            let len = FRAME + u64::from(half(window.get(self, read, at, 4)?));
            if at + len > self.end || Frame::at(window.get(self, read, at, len)?).is_none() {
                return Err(corrupt(format!("a frame in block {} has changed on the disk", block_of(at))));
            }
            at += len;
        }
        self.scrub.frame = at;
        if at >= end {
            self.scrub = Cursor::default();
        }
        Ok(at >= end)
    }

    /// A slot's verified header, and its part of the stream.
    fn read_slot(&self, read: ReadFile<'_>, slot: Slot) -> io::Result<(Option<Header>, Vec<u8>)> {
        let mut bytes = vec![0; BLOCK as usize];
        let stored = BLOCK.min(self.blocks.len - offset_of(slot));
        read(offset_of(slot), &mut bytes[..stored as usize])?;
        let stretch = bytes.split_off(HEADER as usize);
        Ok((Header::of(bytes.first_chunk().expect("the header is left"), slot)?, stretch))
    }

    fn read_block(&self, read: ReadFile<'_>, block: Block) -> io::Result<(Header, Vec<u8>)> {
        match self.read_slot(read, self.blocks.slots[&block])? {
            (Some(header), stretch) if header.block == block => Ok((header, stretch)),
            _ => Err(corrupt(format!("block {block} is not in its slot"))),
        }
    }
}

/// The blocks that a step has read, without their headers.
struct Window {
    first: Block,
    bytes: Vec<u8>,
}

impl Window {
    fn get(&mut self, journal: &Journal, read: ReadFile<'_>, at: Position, len: u64) -> io::Result<&[u8]> {
        let start = (at - self.first * STRETCH) as usize;
        let end = start + len as usize;
        while self.bytes.len() < end {
            let next = self.first + self.bytes.len() as u64 / STRETCH;
            self.bytes.extend(journal.read_block(read, next)?.1);
        }
        Ok(&self.bytes[start..end])
    }
}
