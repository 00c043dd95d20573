//! The pass over all rows at a start, which recomputes their digest and builds the key index.
//!
//! Versions come in chunks, so that one is read and hashed while the previous one is indexed.

use std::ops::{Bound, ControlFlow};

use cairn_model::error::Fault;
use cairn_model::io::Disk;
use cairn_model::table::{Read, TABLES, Table};

use crate::rows::kv::{KeyIndex, Stored};
use crate::storage::{Layers, digest_of, row_digest};

/// The memory of a chunk. The first is small, because nothing is indexed meanwhile, and each is twice the previous one.
const CHUNK_BYTES_MIN: usize = 1 << 10;
const CHUNK_BYTES_MAX: usize = 8 << 20;

pub(crate) struct Scanned {
    pub(crate) digest: u64,
    /// It fails separately, because a wrong digest is the better explanation.
    pub(crate) index: Result<KeyIndex, Fault>,
}

/// Scans rows on `disk` that are compacted up to the revision `compacted`.
pub(crate) fn scan(disk: &dyn Disk, rows: &Layers, compacted: u64) -> Result<Scanned, Fault> {
    let digest = digest_of(rows, TABLES.into_iter().filter(|table| *table != Table::Versions))?;
    let mut chunks = Chunks { rows, start: Some(Bound::Unbounded), bytes: CHUNK_BYTES_MIN, digest, undecoded: None };
    let mut index = KeyIndex::compacted_upto(compacted);
    let mut chunk = chunks.read()?;
    while !chunk.is_empty() {
        let mut next = Ok(Vec::new());
        disk.read_during(&mut || next = chunks.read(), &mut || {
            // Neighbours share their path in the index. The sort is stable, so a key's versions keep their order.
            chunk.sort_by(|one, other| one.key.cmp(&other.key));
            for stored in &chunk {
                index.add_stored(stored);
            }
        });
        chunk = next?;
    }
    Ok(Scanned { digest: chunks.digest, index: chunks.undecoded.map_or(Ok(index), Err) })
}

struct Chunks<'a> {
    rows: &'a Layers,
    /// Of the next chunk; `None` at the end.
    start: Option<Bound<Vec<u8>>>,
    bytes: usize,
    digest: u64,
    undecoded: Option<Fault>,
}

impl Chunks<'_> {
    /// The next chunk, which is empty only at the end.
    fn read(&mut self) -> Result<Vec<Stored>, Fault> {
        let mut chunk = Vec::new();
        let Some(start) = self.start.take() else { return Ok(chunk) };
        let mut bytes = 0;
        self.rows.scan(Table::Versions, (start.clone(), Bound::Unbounded), &mut |key, row| {
            // A damaged key that is out of order must not lead back to an earlier chunk.
            if bytes >= self.bytes && !matches!(&start, Bound::Included(first) if *key <= **first) {
                self.start = Some(Bound::Included(key.to_vec()));
                return Ok(ControlFlow::Break(()));
            }
            self.digest = self.digest.wrapping_add(row_digest(Table::Versions, key, row));
            match Stored::decode(key, row) {
                Ok(stored) => {
                    bytes += size_of::<Stored>() + stored.key.len();
                    chunk.push(stored);
                }
                Err(fault) => _ = self.undecoded.get_or_insert(fault),
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.bytes = CHUNK_BYTES_MAX.min(2 * self.bytes);
        Ok(chunk)
    }
}
