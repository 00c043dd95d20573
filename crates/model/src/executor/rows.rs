//! The rows of one executor during one request. Writes wait in memory, above the stored rows, until the command succeeds.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::refusal;
use crate::error::Fault;
use crate::limits::{EXECUTOR_ACCESS_BYTES, EXECUTOR_KEY_BYTES_MAX, EXECUTOR_VALUE_BYTES_MAX};
use crate::proto::v1::ExecutorRow;
use crate::rules::kv::NoAnswer;
use crate::table::{Read, Table, prefix_range};
use crate::time::WallTime;

/// The nesting of arrays and objects that serde_json reads back.
const DEPTH_MAX: usize = 127;

/// An executor's rows: an ordered map from strings to values. A command reads its own writes.
pub struct Rows<'a> {
    stored: &'a dyn Read,
    changes: Changes,
    context: Context<'a>,
    work: Cell<u64>,
    /// The first failure. It decides the request even if the executor ignores it.
    failure: OnceCell<NoAnswer>,
}

/// The time, the user and the work limit of one request to an executor.
pub struct Context<'a> {
    #[doc(hidden)]
    pub now: WallTime,
    #[doc(hidden)]
    pub user: &'a str,
    /// The bytes that the request may read and write.
    #[doc(hidden)]
    pub work_max: u64,
}

/// The buffered writes of a command, and the executor's totals after them.
pub struct Changes {
    /// By the key in the table; `None` deletes.
    #[doc(hidden)]
    pub writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// With those writes.
    #[doc(hidden)]
    pub totals: ExecutorRow,
}

/// A failed access: a limit is exceeded, a value has another type, or the member's database has failed. The request
/// fails whatever the executor does next, so pass it on with `?`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RowError(String);

/// Encodes a value with the keys of its maps in order, so that a `HashMap` has the same bytes on every member.
pub fn to_json(value: &(impl Serialize + ?Sized)) -> serde_json::Result<Vec<u8>> {
    let mut value = serde_json::to_value(value)?;
    if is_deeper(&value, DEPTH_MAX) {
        return Err(serde::ser::Error::custom(format!("it is nested more than {DEPTH_MAX} deep")));
    }
    value.sort_all_objects();
    serde_json::to_vec(&value)
}

fn is_deeper(value: &Value, depth: usize) -> bool {
    match value {
        Value::Array(items) => depth == 0 || items.iter().any(|item| is_deeper(item, depth - 1)),
        Value::Object(fields) => depth == 0 || fields.values().any(|field| is_deeper(field, depth - 1)),
        _ => false,
    }
}

impl<'a> Rows<'a> {
    #[doc(hidden)]
    pub fn new(stored: &'a dyn Read, totals: ExecutorRow, context: Context<'a>) -> Self {
        let changes = Changes { writes: BTreeMap::new(), totals };
        Self { stored, changes, context, work: Cell::new(0), failure: OnceCell::new() }
    }

    /// The cluster's calendar time in milliseconds since the Unix epoch, equal on all members. A query gets its member's
    /// estimate, which may be behind for a moment after an outage.
    pub fn now_ms(&self) -> u64 {
        self.context.now.0
    }

    /// The name of the calling user; `root` with the cluster's token, and empty without a login.
    pub fn user(&self) -> &str {
        self.context.user
    }

    /// Reads a row as JSON.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, RowError> {
        self.get_bytes(key)?.map(|value| self.decode(key, &value)).transpose()
    }

    /// Reads a row's bytes.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn get_bytes(&self, key: &str) -> Result<Option<Vec<u8>>, RowError> {
        let stored_key = self.stored_key(key)?;
        let value = match self.changes.writes.get(&stored_key) {
            Some(written) => written.clone(),
            None => self.stored.get(Table::ExecutorRows, &stored_key).map_err(|fault| self.fail_with(fault))?,
        };
        self.charge(key.len() + value.as_ref().map_or(0, Vec::len))?;
        Ok(value)
    }

    /// Reads the rows whose keys start with `prefix` as JSON, lazily and in the order of their keys' bytes.
    pub fn scan<T: DeserializeOwned>(&self, prefix: &str) -> impl Iterator<Item = Result<(String, T), RowError>> {
        self.scan_from(prefix, "")
    }

    /// Like [`Self::scan`], but skips the keys before `first`, which includes the prefix.
    pub fn scan_from<T: DeserializeOwned>(
        &self,
        prefix: &str,
        first: &str,
    ) -> impl Iterator<Item = Result<(String, T), RowError>> {
        self.scan_bytes(prefix, first).map(|row| {
            let (key, value) = row?;
            self.decode(&key, &value).map(|value| (key, value))
        })
    }

    /// Like [`Self::scan_from`], but returns the rows' bytes.
    pub fn scan_bytes(&self, prefix: &str, first: &str) -> impl Iterator<Item = Result<(String, Vec<u8>), RowError>> {
        let mut cursor = Some(self.stored_key(first.max(prefix)));
        std::iter::from_fn(move || {
            let step = |mut from| {
                let row = self.seek(prefix, &mut from)?;
                Ok(row.map(|row| (row, from)))
            };
            let found = cursor.take()?.and_then(step).transpose()?;
            Some(found.map(|(row, next)| {
                cursor = Some(Ok(next));
                row
            }))
        })
    }

    /// Sets a row to a value as JSON.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn put(&mut self, key: &str, value: &(impl Serialize + ?Sized)) -> Result<(), RowError> {
        self.stored_key(key)?;
        let value = to_json(value).map_err(|error| self.fail_in_json(key, "cannot be encoded as JSON", &error))?;
        self.put_bytes(key, value)
    }

    /// Sets a row to bytes.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn put_bytes(&mut self, key: &str, value: impl Into<Vec<u8>>) -> Result<(), RowError> {
        self.write(key, Some(value.into())).map(drop)
    }

    /// Deletes a row, and returns whether it existed.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn delete(&mut self, key: &str) -> Result<bool, RowError> {
        self.write(key, None)
    }

    #[doc(hidden)]
    pub fn work(&self) -> u64 {
        self.work.get()
    }

    #[doc(hidden)]
    pub fn finish(self) -> Result<Changes, NoAnswer> {
        self.failure.into_inner().map_or(Ok(self.changes), Err)
    }

    fn write(&mut self, key: &str, value: Option<Vec<u8>>) -> Result<bool, RowError> {
        let before = self.get_bytes(key)?;
        match value.as_ref().map_or(0, Vec::len) {
            bytes @ 0..=EXECUTOR_VALUE_BYTES_MAX => self.charge(key.len() + bytes)?,
            bytes => {
                return Err(self.fail(format!("the row `{key}` has {bytes} bytes; at most {EXECUTOR_VALUE_BYTES_MAX}")));
            }
        }
        let size = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, |value| (key.len() + value.len()) as u64);
        let totals = &mut self.changes.totals;
        totals.bytes = totals.bytes + size(&value) - size(&before);
        totals.rows = totals.rows + u64::from(value.is_some()) - u64::from(before.is_some());
        self.changes.writes.insert(self.stored_key(key)?, value);
        Ok(before.is_some())
    }

    /// Finds the first row with a prefix at or after the cursor, and moves the cursor past it.
    fn seek(&self, prefix: &str, cursor: &mut Vec<u8>) -> Result<Option<(String, Vec<u8>)>, RowError> {
        let stored_prefix = self.stored_key(prefix)?;
        while cursor.starts_with(&stored_prefix) {
            let mut range = (Bound::Included(cursor.clone()), prefix_range(&stored_prefix).1);
            let written = self.changes.writes.range(range.clone()).next();
            if let Some((key, _)) = written {
                range.1 = Bound::Excluded(key.clone());
            }
            let mut stored = None;
            let scanned = self.stored.scan(Table::ExecutorRows, range, &mut |key, value| {
                stored = Some((key.to_vec(), Some(value.to_vec())));
                Ok(ControlFlow::Break(()))
            });
            scanned.map_err(|fault| self.fail_with(fault))?;
            let Some((key, value)) = stored.or_else(|| written.map(|(key, value)| (key.clone(), value.clone()))) else {
                break;
            };
            *cursor = [&key[..], &[0]].concat();
            let key = String::from_utf8_lossy(&key[stored_prefix.len() - prefix.len()..]);
            self.charge(key.len() + value.as_ref().map_or(0, Vec::len))?;
            if let Some(value) = value {
                return Ok(Some((key.into_owned(), value)));
            }
        }
        self.charge(0).map(|()| None)
    }

    fn stored_key(&self, key: &str) -> Result<Vec<u8>, RowError> {
        match key.len() {
            0..=EXECUTOR_KEY_BYTES_MAX => Ok([self.changes.totals.name.as_bytes(), &[0], key.as_bytes()].concat()),
            bytes => Err(self.fail(format!("a key has {bytes} bytes; at most {EXECUTOR_KEY_BYTES_MAX}"))),
        }
    }

    fn charge(&self, bytes: usize) -> Result<(), RowError> {
        // Nothing counts after a failure, so a later fault of one member's disk cannot change the entry's budget.
        if self.failure.get().is_some() {
            return Err(RowError("an earlier access has failed".into()));
        }
        self.work.set(self.work() + bytes as u64 + EXECUTOR_ACCESS_BYTES);
        match self.context.work_max {
            most if self.work() > most => {
                Err(self.fail(format!("the request reads and writes more than {most} bytes")))
            }
            _ => Ok(()),
        }
    }

    fn decode<T: DeserializeOwned>(&self, key: &str, value: &[u8]) -> Result<T, RowError> {
        serde_json::from_slice(value)
            .map_err(|error| self.fail_in_json(key, "does not have the requested type", &error))
    }

    fn fail_in_json(&self, key: &str, what: &str, error: &serde_json::Error) -> RowError {
        tracing::warn!(executor = self.changes.totals.name, key, %error, "a row {what}");
        self.fail(format!("the row `{key}` {what}; the members log the cause"))
    }

    fn fail(&self, why: String) -> RowError {
        let _ = self.failure.set(refusal(&self.changes.totals.name, &why).into());
        RowError(why)
    }

    fn fail_with(&self, fault: Fault) -> RowError {
        let error = RowError(fault.to_string());
        let _ = self.failure.set(fault.into());
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_can_be_decoded() {
        let nested = |depth| (0..depth).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
        assert!(serde_json::from_slice::<Value>(&to_json(&nested(DEPTH_MAX)).unwrap()).is_ok());
        assert!(to_json(&nested(DEPTH_MAX + 1)).is_err());
    }
}
