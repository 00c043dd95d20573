//! Reads and writes single rows by their key type and their value type.
//!
//! ```text
//!   const TASKS: TableOf<TaskId, Proto<Task>> = TableOf::new(Table::Tasks);
//!
//!   TASKS.put(&mut apply.rows, id, &task)?;
//!   let task = TASKS.get(&apply.rows, id)?;
//! ```

use std::marker::PhantomData;

use cairn_model::error::Fault;
use cairn_model::table::{Read, Table};

use super::key::{Decode, Encode, Key, KeyBytes, decode_whole};
use super::rows::Rows;
use super::value::{Codec, Malformed};

/// The rows of one kind, with keys of type `K` and values that `V` encodes.
///
/// Its methods fail if the database does, or if stored bytes do not have the declared type.
pub struct TableOf<K, V> {
    pub(crate) table: Table,
    /// The first byte of each key, if several kinds share the table.
    pub(super) tag: Option<u8>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Clone for TableOf<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for TableOf<K, V> {}

impl<K: Key, V: Codec> TableOf<K, V> {
    /// Declares a kind whose keys are stored as they are.
    pub(crate) const fn new(table: Table) -> Self {
        Self { table, tag: None, types: PhantomData }
    }

    /// Declares a kind that shares a table, in which its keys start with `tag`.
    pub(crate) const fn tagged(table: Table, tag: u8) -> Self {
        Self { table, tag: Some(tag), types: PhantomData }
    }

    /// A row's value, if the row exists.
    pub(crate) fn get(self, rows: &dyn Read, key: K::Of<'_>) -> Result<Option<V::Value>, Fault> {
        self.at(key).get(rows)
    }

    /// Whether a row exists. Its value is not decoded.
    pub(crate) fn contains(self, rows: &dyn Read, key: K::Of<'_>) -> Result<bool, Fault> {
        Ok(self.at(key).value_len(rows)?.is_some())
    }

    /// Sets a row.
    pub(crate) fn put(self, rows: &mut Rows<'_>, key: K::Of<'_>, value: &V::Borrowed) -> Result<(), Fault> {
        self.at(key).put(rows, value)
    }

    /// Removes a row, and returns whether it existed.
    pub(crate) fn remove(self, rows: &mut Rows<'_>, key: K::Of<'_>) -> Result<bool, Fault> {
        self.at(key).remove(rows)
    }

    /// The slot of the row with this key.
    pub(crate) fn at(self, key: K::Of<'_>) -> Slot<V> {
        Slot::new(self.table, self.encode(&key, true))
    }

    /// Decodes a key as it is stored, with its tag.
    pub(crate) fn decode_key<'a>(self, stored: &'a [u8]) -> Result<K::Of<'a>, Fault>
    where
        K::Of<'a>: Decode<'a>,
    {
        let key = stored.strip_prefix(self.tag.as_slice()).and_then(decode_whole);
        key.ok_or_else(|| undecodable(self.table, stored, "its key is malformed".into()))
    }

    /// Whether stored bytes are a row of this kind.
    pub(crate) fn decodes<'a>(self, key: &'a [u8], value: &[u8]) -> bool
    where
        K::Of<'a>: Decode<'a>,
    {
        self.decode_key(key).is_ok() && V::decode(value).is_ok()
    }

    pub(super) fn encode(self, fields: &impl Encode, is_whole_key: bool) -> KeyBytes {
        let mut bytes = KeyBytes::new();
        if let Some(tag) = self.tag {
            bytes.push(tag);
        }
        fields.encode(&mut bytes, is_whole_key);
        bytes
    }
}

/// Where a row is or would be: its table and its encoded key. Rows of several kinds with one value type, such as all
/// index rows of a run, can share a list in this form.
pub(crate) struct Slot<V> {
    pub(crate) table: Table,
    key: KeyBytes,
    value: PhantomData<fn() -> V>,
}

impl<V> PartialEq for Slot<V> {
    fn eq(&self, other: &Self) -> bool {
        self.table == other.table && self.key == other.key
    }
}

impl<V: Codec> Slot<V> {
    pub(super) fn new(table: Table, key: KeyBytes) -> Self {
        Self { table, key, value: PhantomData }
    }

    /// The key as it is stored.
    pub(crate) fn key_bytes(&self) -> &[u8] {
        &self.key
    }

    /// The row's value, if the row exists.
    pub(crate) fn get(&self, rows: &dyn Read) -> Result<Option<V::Value>, Fault> {
        let Some(bytes) = rows.get(self.table, &self.key)? else { return Ok(None) };
        match V::decode_owned(bytes) {
            Ok(value) => Ok(Some(value)),
            Err(why) => Err(undecodable(self.table, &self.key, why)),
        }
    }

    /// The size of the stored value in bytes, if the row exists.
    pub(crate) fn value_len(&self, rows: &dyn Read) -> Result<Option<usize>, Fault> {
        Ok(rows.get(self.table, &self.key)?.map(|bytes| bytes.len()))
    }

    /// Sets the row.
    pub(crate) fn put(&self, rows: &mut Rows<'_>, value: &V::Borrowed) -> Result<(), Fault> {
        self.put_encoded(rows, &Encoded::new(value))
    }

    /// Sets the row to a value whose size the caller has needed before.
    pub(crate) fn put_encoded(&self, rows: &mut Rows<'_>, value: &Encoded<'_, V>) -> Result<(), Fault> {
        rows.put(self.table, &self.key, &value.0)
    }

    /// Sets the row, or removes it for `None`.
    pub(crate) fn set(&self, rows: &mut Rows<'_>, value: Option<&V::Borrowed>) -> Result<(), Fault> {
        match value {
            Some(value) => self.put(rows, value),
            None => self.remove(rows).map(drop),
        }
    }

    /// Removes the row, and returns whether it existed.
    pub(crate) fn remove(&self, rows: &mut Rows<'_>) -> Result<bool, Fault> {
        rows.remove(self.table, &self.key)
    }

    /// Removes the row, and returns the size of its value in bytes if it existed.
    pub(crate) fn take(&self, rows: &mut Rows<'_>) -> Result<Option<usize>, Fault> {
        rows.take(self.table, &self.key)
    }
}

/// A value in its stored form.
pub(crate) struct Encoded<'a, V>(std::borrow::Cow<'a, [u8]>, PhantomData<fn() -> V>);

impl<'a, V: Codec> Encoded<'a, V> {
    pub(crate) fn new(value: &'a V::Borrowed) -> Self {
        Self(V::encode(value), PhantomData)
    }

    /// Its size in bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn into_owned(self) -> Encoded<'static, V> {
        Encoded(self.0.into_owned().into(), PhantomData)
    }
}

/// Names a row in a message for operators.
pub(crate) fn row_name(table: Table, key: &[u8]) -> String {
    format!("the row \"{}\" of the table {:?}", key[..key.len().min(100)].escape_ascii(), table.name())
}

#[cold]
pub(super) fn undecodable(table: Table, key: &[u8], why: Malformed) -> Fault {
    Fault::because(format!("decode {}", row_name(table, key)), why)
}
