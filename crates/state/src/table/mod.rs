//! The small table interface that the kinds use: byte rows in named, ordered tables. The kinds do not know that
//! redb is below.
//!
//! Every change of a row also changes the running digest: the sum of the hashes of all rows. A sum does not depend on
//! the order of changes, so a state rebuilt from a snapshot has the digest of the one that was replayed.

mod buffer;
mod rows;
#[cfg(test)]
mod tests;
mod view;

use std::ops::{Bound, ControlFlow};

use cairn_model::error::{Context, Fault};
use cairn_model::table::TABLES as EVERY_TABLE;
pub use cairn_model::table::{EachRow, KeyRange, Read, Table, prefix_range};
use prost::Message;
use redb::ReadableTable;
use xxhash_rust::xxh3::Xxh3;

pub use self::rows::Rows;
pub(crate) use self::rows::make_tables;
pub(crate) use self::view::Layers;
pub use self::view::View;

/// The tables of format 7, in the order of their numbers. Its length is part of the released type.
pub const TABLES: [Table; 52] = *EVERY_TABLE.first_chunk().expect("tables are only added");

/// The message in a row, if the row exists.
///
/// # Errors
/// The database failed, or the row cannot be decoded.
pub fn find<M: Message + Default>(rows: &impl Read, table: Table, key: &[u8]) -> Result<Option<M>, Fault> {
    let row = rows.get(table, key)?;
    row.map(|row| M::decode(&*row).context(|| failed("decode a row of", table))).transpose()
}

/// Calls `each` for the messages in a range of rows, in the order of their keys, until it breaks.
///
/// # Errors
/// The database failed, a row cannot be decoded, or `each` failed.
pub fn each<M: Message + Default>(
    rows: &impl Read,
    table: Table,
    range: KeyRange,
    mut each: impl FnMut(M) -> Result<ControlFlow<()>, Fault>,
) -> Result<(), Fault> {
    rows.scan(table, range, &mut |_, row| each(M::decode(row).context(|| failed("decode a row of", table))?))
}

/// All rows of a range, for tables with a small bound.
pub(crate) fn collect<M: Message + Default>(rows: &impl Read, table: Table, range: KeyRange) -> Result<Vec<M>, Fault> {
    let mut all = Vec::new();
    each(rows, table, range, |row| {
        all.push(row);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// Encodes a number as a key, big-endian so that keys sort numerically.
pub fn number_key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Decodes a key made by [`number_key`].
///
/// # Errors
/// The key is not 8 bytes long.
pub fn key_number(key: &[u8]) -> Result<u64, Fault> {
    Ok(u64::from_be_bytes(key.try_into().context(|| "read a key that is a number".to_string())?))
}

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
    let mut hash = Xxh3::new();
    hash.update(&[table as u8]);
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    hash.update(value);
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
