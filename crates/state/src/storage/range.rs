//! Selects ranges of typed rows, and reads them in the order of their keys.
//!
//! ```text
//!   let versions = JOB_VERSIONS.under("web").values(rows)?;
//!   let next = TASKS.all().after(id).first(rows)?;
//! ```

use std::ops::{Bound, ControlFlow};

use cairn_model::error::Fault;
use cairn_model::table::{KeyRange, Read, prefix_range};

use super::key::{Compound, Decode, Encode, Key, KeyBytes};
use super::rows::Rows;
use super::typed::{Slot, TableOf, undecodable};
use super::value::Codec;

/// Some consecutive rows of one kind.
///
/// Its methods fail if the database or a callback does, or if stored bytes do not have the declared type.
#[must_use]
pub struct Range<K, V> {
    kind: TableOf<K, V>,
    bounds: KeyRange,
}

impl<K, V> Clone for Range<K, V> {
    fn clone(&self) -> Self {
        Self { kind: self.kind, bounds: self.bounds.clone() }
    }
}

impl<K: Key, V: Codec> TableOf<K, V> {
    /// All rows of this kind.
    pub fn all(self) -> Range<K, V> {
        let bounds = match self.tag {
            Some(tag) => prefix_range(&[tag]),
            None => (Bound::Unbounded, Bound::Unbounded),
        };
        Range { kind: self, bounds }
    }

    /// The rows whose keys have this first field.
    pub(crate) fn under(self, first: K::First<'_>) -> Range<K, V>
    where
        K: Compound,
    {
        // A caller may ask for any name. The bytes of "web\0" would select the rows of "web", whose numbers begin with zeros.
        if first.has_terminator() {
            return Range { kind: self, bounds: (Bound::Unbounded, Bound::Excluded(Vec::new())) };
        }
        Range { kind: self, bounds: prefix_range(&self.encode(&first, false)) }
    }

    /// The rows whose keys start with this key, which ends with a part of a name or lacks its optional field.
    pub(crate) fn starting_with(self, prefix: K::Of<'_>) -> Range<K, V> {
        Range { kind: self, bounds: prefix_range(&self.encode(&prefix, true)) }
    }

    /// The rows from `first` to `last`, both included.
    pub(crate) fn between(self, first: K::Of<'_>, last: K::Of<'_>) -> Range<K, V> {
        Range { kind: self, bounds: (Bound::Included(self.bound(first)), Bound::Included(self.bound(last))) }
    }

    fn bound(self, key: K::Of<'_>) -> Vec<u8> {
        self.encode(&key, true).to_vec()
    }
}

impl<K: Key, V: Codec> Range<K, V> {
    /// Moves the start to this key.
    pub(crate) fn from(mut self, key: K::Of<'_>) -> Self {
        self.bounds.0 = Bound::Included(self.kind.bound(key));
        self
    }

    /// Moves the start behind this key.
    pub(crate) fn after(mut self, key: K::Of<'_>) -> Self {
        self.bounds.0 = Bound::Excluded(self.kind.bound(key));
        self
    }

    /// Moves the end in front of this key.
    pub(crate) fn before(mut self, key: K::Of<'_>) -> Self {
        self.bounds.1 = Bound::Excluded(self.kind.bound(key));
        self
    }

    /// Visits the rows until `visit` breaks. Only what `visit` asks for is decoded.
    pub(crate) fn scan(
        self,
        rows: &dyn Read,
        mut visit: impl FnMut(Row<'_, K, V>) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(), Fault> {
        let Self { kind, bounds } = self;
        rows.scan(kind.table, bounds, &mut |key, value| visit(Row { kind, key, value }))
    }

    /// Visits the values until `visit` breaks.
    pub fn each(
        self,
        rows: &dyn Read,
        mut visit: impl FnMut(V::Value) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(), Fault> {
        self.scan(rows, |row| visit(row.value()?))
    }

    /// Visits all rows.
    pub(crate) fn for_each(
        self,
        rows: &dyn Read,
        mut visit: impl FnMut(Row<'_, K, V>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.scan(rows, |row| visit(row).map(ControlFlow::Continue))
    }

    /// Collects something of each row. The range must have a small bound.
    pub(crate) fn map<T>(
        self,
        rows: &dyn Read,
        mut convert: impl FnMut(Row<'_, K, V>) -> Result<T, Fault>,
    ) -> Result<Vec<T>, Fault> {
        let mut all = Vec::new();
        self.for_each(rows, |row| {
            all.push(convert(row)?);
            Ok(())
        })?;
        Ok(all)
    }

    /// All values. The range must have a small bound.
    pub(crate) fn values(self, rows: &dyn Read) -> Result<Vec<V::Value>, Fault> {
        self.map(rows, |row| row.value())
    }

    /// Copies up to `most` rows, so that the caller can change rows while it goes through them.
    pub(crate) fn take(self, rows: &dyn Read, most: usize) -> Result<Vec<OwnedRow<K, V>>, Fault> {
        let mut found = Vec::new();
        if most > 0 {
            self.scan(rows, |row| {
                found.push(row.to_owned_row()?);
                Ok(if found.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
        }
        Ok(found)
    }

    /// Copies the first row, if there is one.
    pub(crate) fn first(self, rows: &dyn Read) -> Result<Option<OwnedRow<K, V>>, Fault> {
        let mut first = None;
        self.scan(rows, |row| {
            first = Some(row.to_owned_row()?);
            Ok(ControlFlow::Break(()))
        })?;
        Ok(first)
    }

    /// Counts the rows, and stops at `most`, which must not be 0.
    pub(crate) fn count(self, rows: &dyn Read, most: usize) -> Result<usize, Fault> {
        let mut count = 0;
        self.scan(rows, |_| {
            count += 1;
            Ok(if count < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        Ok(count)
    }

    /// Whether the range has a row.
    pub(crate) fn has_rows(self, rows: &dyn Read) -> Result<bool, Fault> {
        Ok(self.count(rows, 1)? > 0)
    }

    /// Removes all rows, and returns the total size of their values in bytes.
    pub(crate) fn clear(self, rows: &mut Rows<'_>) -> Result<u64, Fault> {
        let mut bytes = 0;
        for slot in self.map(rows, |row| Ok(row.slot()))? {
            bytes += slot.take(rows)?.unwrap_or(0) as u64;
        }
        Ok(bytes)
    }
}

/// A row that a scan lends.
pub(crate) struct Row<'a, K, V> {
    kind: TableOf<K, V>,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a, K: Key, V: Codec> Row<'a, K, V> {
    pub(crate) fn key(&self) -> Result<K::Of<'a>, Fault>
    where
        K::Of<'a>: Decode<'a>,
    {
        self.kind.decode_key(self.key)
    }

    pub(crate) fn value(&self) -> Result<V::Value, Fault> {
        V::decode(self.value).map_err(|why| undecodable(self.kind.table, self.key, why))
    }

    pub(crate) fn slot(&self) -> Slot<V> {
        Slot::new(self.kind.table, KeyBytes::from(self.key))
    }

    /// The stored key, for its size or a hash.
    pub(crate) fn key_bytes(&self) -> &'a [u8] {
        self.key
    }

    /// The stored value, for its size or a hash.
    pub(crate) fn value_bytes(&self) -> &'a [u8] {
        self.value
    }

    fn to_owned_row(&self) -> Result<OwnedRow<K, V>, Fault> {
        Ok(OwnedRow { kind: self.kind, slot: self.slot(), value: self.value()? })
    }
}

/// A copy of a row.
pub(crate) struct OwnedRow<K, V: Codec> {
    kind: TableOf<K, V>,
    pub(crate) slot: Slot<V>,
    pub(crate) value: V::Value,
}

impl<K: Key, V: Codec> OwnedRow<K, V> {
    pub(crate) fn key<'a>(&'a self) -> Result<K::Of<'a>, Fault>
    where
        K::Of<'a>: Decode<'a>,
    {
        self.kind.decode_key(self.slot.key_bytes())
    }
}
