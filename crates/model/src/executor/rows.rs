//! The rows of one executor during one request. Writes, events and new runs wait in memory until the command succeeds.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::ops::{Bound, ControlFlow};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::attempt::Attempt;
use super::{Causes, is_finite, refusal, to_json};
use crate::error::{Fault, Reject};
use crate::limits::{EXECUTOR_ACCESS_BYTES, EXECUTOR_KEY_BYTES_MAX, EXECUTOR_START_BYTES, EXECUTOR_VALUE_BYTES_MAX};
use crate::proto::v1::{ExecutorReply, ExecutorRow};
use crate::rules::kv::NoAnswer;
use crate::rules::{format, workflow};
use crate::table::{Read, Table, prefix_range};
use crate::time::WallTime;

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
    /// The index of the command's entry in the log; 0 for a query.
    #[doc(hidden)]
    pub entry: u64,
    /// The format of the state.
    #[doc(hidden)]
    pub format: u32,
    #[doc(hidden)]
    pub causes: Causes,
}

/// The buffered writes of a command, and the executor's totals after them.
#[derive(Clone)]
pub struct Changes {
    /// By the key in the table; `None` deletes.
    #[doc(hidden)]
    pub writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// As JSON. The last one has the number `totals.events`.
    #[doc(hidden)]
    pub events: Vec<Vec<u8>>,
    /// No two have the same workflow and id.
    #[doc(hidden)]
    pub starts: Vec<Start>,
    /// With those writes, and with the number of those events.
    #[doc(hidden)]
    pub totals: ExecutorRow,
}

/// A run that a command starts.
#[derive(Clone)]
pub struct Start {
    /// The workflow's name.
    pub workflow: String,
    /// The run's id.
    pub id: String,
    /// The input, as JSON.
    pub input: Vec<u8>,
}

/// A failed access: a limit is exceeded, a value has another type, or the member's database has failed. The request
/// fails whatever the executor does next, so pass it on with `?`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RowError(String);

impl<'a> Rows<'a> {
    #[doc(hidden)]
    pub fn new(stored: &'a dyn Read, totals: ExecutorRow, context: Context<'a>) -> Self {
        let changes = Changes { writes: BTreeMap::new(), events: Vec::new(), starts: Vec::new(), totals };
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
    /// See [`RowError`]. JSON has no NaN and no infinity, so a value with one is refused.
    pub fn put(&mut self, key: &str, value: &(impl Serialize + ?Sized)) -> Result<(), RowError> {
        self.stored_key(key)?;
        let value = self.encode(format_args!("the row `{key}`"), value)?;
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

    /// Appends an event to the executor's stream, in the same transaction as the rows. Returns its number, which
    /// counts from 1. Clients follow the stream with `ExecutorClient::events`.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn emit(&mut self, event: &(impl Serialize + ?Sized)) -> Result<u64, RowError> {
        let event = self.encode_effect(format_args!("an event"), event)?;
        self.changes.events.push(event);
        self.changes.totals.events += 1;
        Ok(self.last_event())
    }

    /// The number of the newest event; 0 before the first. A query can return it beside the rows, so that its caller
    /// follows exactly the events that come after them.
    pub fn last_event(&self) -> u64 {
        self.changes.totals.events
    }

    /// Starts a run of a workflow, in the same transaction as the rows. If a run with this id and input exists,
    /// nothing more is started.
    ///
    /// The caller of the command needs the permission to start the run. If the cluster refuses a run, it refuses the
    /// whole command, after `apply` has returned.
    ///
    /// # Errors
    /// See [`RowError`].
    pub fn start_workflow(
        &mut self,
        workflow: &str,
        id: &str,
        input: &(impl Serialize + ?Sized),
    ) -> Result<(), RowError> {
        if let Err(reject) = workflow::check_name(workflow, id) {
            return Err(self.fail(format!("a run cannot be started: {reject}")));
        }
        let input = self.encode_effect(format_args!("the input of the run {workflow}/{id}"), input)?;
        self.charge(EXECUTOR_START_BYTES)?;
        match self.changes.starts.iter().find(|earlier| earlier.id == id && earlier.workflow == workflow) {
            None => self.changes.starts.push(Start { workflow: workflow.into(), id: id.into(), input }),
            Some(earlier) if earlier.input == input => {}
            Some(_) => return Err(self.fail(format!("the command starts the run {workflow}/{id} with two inputs"))),
        }
        Ok(())
    }

    #[doc(hidden)]
    pub fn entry(&self) -> u64 {
        self.context.entry
    }

    /// What a command with this result would do. `None` if the member's database has failed.
    #[doc(hidden)]
    pub fn attempt(&self, result: Result<ExecutorReply, Reject>) -> Option<Attempt> {
        match self.failure.get() {
            None => Some(result.map(|reply| (reply, self.changes.clone()))),
            Some(NoAnswer::Rejected(reject)) => Some(Err(reject.clone())),
            Some(_) => None,
        }
    }

    pub(super) fn causes(&self) -> Causes {
        self.context.causes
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

    fn encode(&self, what: Arguments<'_>, value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, RowError> {
        let json =
            to_json(value).map_err(|error| self.fail_in_json(&format!("{what} cannot be encoded as JSON"), &error))?;
        if self.context.format >= format::FINITE_ROWS && !is_finite(value) {
            return Err(self.fail(format!("{what} has a NaN or an infinity, which JSON cannot store")));
        }
        Ok(json)
    }

    /// Encodes an event or the input of a run, and charges for it.
    fn encode_effect(&self, what: Arguments<'_>, value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, RowError> {
        let (found, needed) = (self.context.format, format::EXECUTOR_EFFECTS);
        if found < needed {
            let why = format!("{what} needs format {needed}, and the cluster is in {found}: upgrade all members");
            return Err(self.fail(why));
        }
        let json = self.encode(what, value)?;
        let bytes = json.len();
        if bytes > EXECUTOR_VALUE_BYTES_MAX {
            return Err(self.fail(format!("{what} has {bytes} bytes as JSON; at most {EXECUTOR_VALUE_BYTES_MAX}")));
        }
        self.charge(bytes)?;
        Ok(json)
    }

    fn decode<T: DeserializeOwned>(&self, key: &str, value: &[u8]) -> Result<T, RowError> {
        serde_json::from_slice(value)
            .map_err(|error| self.fail_in_json(&format!("the row `{key}` does not have the requested type"), &error))
    }

    fn fail_in_json(&self, what: &str, error: &serde_json::Error) -> RowError {
        self.fail(self.causes().explain(&self.changes.totals.name, what, error))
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
