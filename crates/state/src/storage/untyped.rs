//! Access to rows without their declared types. Programs of earlier releases import it, and so do oracles, which must
//! not share the product's declarations. The product does not use it.

use std::ops::ControlFlow;

use cairn_model::error::{Context, Fault};
use cairn_model::table::{KeyRange, Read, TABLES as EVERY_TABLE, Table};
use prost::Message;

use super::failed;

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
