//! Rows in named, ordered tables. The layers above do not know that redb is below.
//!
//! | file | owns |
//! |---|---|
//! | `typed`, `range` | reading and writing rows by their declared types |
//! | `key`, `value` | how those types are encoded |
//! | `rows`, `buffer`, `layers` | the bytes: changes, the write buffer, and immutable versions |
//! | `database` | naming, opening and verifying database files |
//! | `verified` | the checksums of an open file's pages, and their scrub |
//! | `pages`, `remains` | reading a file that may be damaged, without redb |
//!
//! Every change of a row also changes the running digest: the sum of the hashes of all rows. A sum does not depend on
//! the order of changes, so a state rebuilt from a snapshot has the digest of the one that was replayed.

mod buffer;
pub(crate) mod changes;
pub(crate) mod database;
mod key;
mod layers;
mod pages;
mod range;
pub(crate) mod remains;
mod rows;
#[cfg(test)]
mod tests;
mod typed;
pub(crate) mod untyped;
mod value;
pub(crate) mod verified;

use std::ops::{Bound, ControlFlow};

use cairn_model::error::{Context, Fault};
use cairn_model::table::TABLES as EVERY_TABLE;
use cairn_model::table::{EachRow, KeyRange, Read, Table};
use redb::ReadableTable;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

pub use self::key::Key;
pub(crate) use self::key::{Compound, Decode, Encode, KeyBytes, key};
pub(crate) use self::layers::Layers;
pub use self::range::Range;
pub(crate) use self::range::{OwnedRow, Row};
pub use self::rows::Rows;
pub(crate) use self::rows::make_tables;
pub use self::typed::TableOf;
pub(crate) use self::typed::{Encoded, Slot, row_name};
pub use self::value::Proto;
pub(crate) use self::value::{Codec, Malformed, Plain};

/// All keys.
pub const ALL: KeyRange = (Bound::Unbounded, Bound::Unbounded);

fn failed(verb: &str, table: Table) -> String {
    format!("{verb} the table {} of the state", table.name())
}

fn borrow(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) => Bound::Included(key),
        Bound::Excluded(key) => Bound::Excluded(key),
        Bound::Unbounded => Bound::Unbounded,
    }
}

fn scan_rows(
    rows: &impl ReadableTable<&'static [u8], &'static [u8]>,
    table: Table,
    range: &KeyRange,
    each: EachRow<'_>,
) -> Result<ControlFlow<()>, Fault> {
    let range: (Bound<&[u8]>, Bound<&[u8]>) = (borrow(&range.0), borrow(&range.1));
    for row in rows.range::<&[u8]>(range).context(|| failed("scan", table))? {
        let (key, value) = row.context(|| failed("scan", table))?;
        if each(key.value(), value.value())?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// The hash of one row. It includes the key's length, so that different rows never hash the same bytes.
pub fn row_digest(table: Table, key: &[u8], value: &[u8]) -> u64 {
    let parts = [&[table as u8][..], &(key.len() as u64).to_le_bytes(), key, value];
    // Both ways give the same hash. Copying a small row costs less than setting up the streaming hasher.
    let mut small = [0; 512];
    if parts.iter().map(|part| part.len()).sum::<usize>() <= small.len() {
        let mut filled = 0;
        for part in parts {
            small[filled..filled + part.len()].copy_from_slice(part);
            filled += part.len();
        }
        return xxh3_64(&small[..filled]);
    }
    let mut hash = Xxh3::new();
    for part in parts {
        hash.update(part);
    }
    hash.digest()
}

/// Recomputes the digest by scanning all rows.
///
/// # Errors
/// The database failed.
pub fn full_digest(rows: &impl Read) -> Result<u64, Fault> {
    digest_of(rows, EVERY_TABLE)
}

/// The part of the digest that these tables make.
pub(crate) fn digest_of(rows: &impl Read, tables: impl IntoIterator<Item = Table>) -> Result<u64, Fault> {
    let mut sum = 0u64;
    for table in tables {
        rows.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
            sum = sum.wrapping_add(row_digest(table, key, value));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(sum)
}
