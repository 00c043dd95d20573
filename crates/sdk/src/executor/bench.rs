//! Runs an executor on rows in memory.

use std::collections::BTreeMap;

use cairn_model::error::{Fault, Reject};
use cairn_model::executor::attempt::{Attempt, Difference, difference};
use cairn_model::executor::rows::{Changes, Context, Start};
use cairn_model::executor::{Causes, CommandExecutor, Rows, refusal, untyped};
use cairn_model::limits::{EXECUTOR_WORK_BYTES_MAX, READ_BYTES_MAX};
use cairn_model::proto::v1::ExecutorRow;
use cairn_model::rules::format;
use cairn_model::table::{EachRow, KeyRange, Read, Table};
use cairn_model::time::WallTime;
use serde::de::DeserializeOwned;

use crate::client::ClientError;
use crate::client::executors::{ExecutorError, decode, encode};
use crate::workflow::mocks::BEGINS_MS;

/// Tests an executor without a node, a runtime or a file, so it suits property tests and fuzzers.
///
/// ```
/// use cairn_sdk::executor::{Abort, Bench, CommandExecutor, Rows};
///
/// struct Counter;
///
/// impl CommandExecutor for Counter {
///     const NAME: &'static str = "counter";
///     const VERSION: u32 = 1;
///     type Command = u64;
///     type Reply = ();
///     type Query = ();
///     type Answer = u64;
///     type Error = ();
///
///     fn apply(&self, rows: &mut Rows, step: u64) -> Result<(), Abort<()>> {
///         let count = self.query(rows, ())? + step;
///         rows.emit(&count)?;
///         Ok(rows.put("count", &count)?)
///     }
///
///     fn query(&self, rows: &Rows, (): ()) -> Result<u64, Abort<()>> {
///         Ok(rows.get("count")?.unwrap_or(0))
///     }
/// }
///
/// let mut bench = Bench::new(Counter);
/// bench.apply(2).unwrap();
/// bench.apply(3).unwrap();
/// assert_eq!(bench.query(()), Ok(5));
/// assert_eq!(bench.events::<u64>(), [2, 5]);
/// ```
///
/// Requests and results pass through JSON, and each request has the limits that it has in a cluster. Unlike a member,
/// the bench passes a panic on, and applies each command twice to see that it is deterministic.
pub struct Bench<E> {
    executor: E,
    rows: MemoryRows,
    totals: ExecutorRow,
    events: Vec<Vec<u8>>,
    starts: Vec<Start>,
    now_ms: u64,
    user: String,
}

const READABLE: &str = "rows in memory can be read";

impl<E: CommandExecutor> Bench<E> {
    /// Starts without rows, at 2026-01-01 00:00 UTC, and with a caller that has no login.
    pub fn new(executor: E) -> Self {
        let totals = ExecutorRow { name: E::NAME.into(), ..ExecutorRow::default() };
        let (rows, events, starts, user) = Default::default();
        Self { executor, rows, totals, events, starts, now_ms: BEGINS_MS, user }
    }

    /// Applies a command. An error changes nothing.
    ///
    /// # Errors
    /// Those of [`ExecutorClient::propose`](super::ExecutorClient::propose).
    ///
    /// # Panics
    /// If the executor panics, or if its two tries of the command differ.
    pub fn apply(&mut self, command: E::Command) -> Result<E::Reply, ExecutorError<E::Error>> {
        let request = encode::<E, _>(command)?;
        let first = self.attempt(&request.body);
        if let Some(Difference { what, values: [one, other] }) = difference([&first, &self.attempt(&request.body)]) {
            let command = String::from_utf8_lossy(&request.body);
            panic!(
                "executor {} is not deterministic: after the command {command}, {what} is {one}, and in a second try {other}",
                E::NAME
            );
        }
        let (reply, changes) = first.map_err(ClientError::Rejected)?;
        if !reply.is_error {
            self.commit(changes).map_err(ClientError::Rejected)?;
        }
        decode::<E, _>(&reply, ClientError::Unknown)
    }

    /// Answers a query.
    ///
    /// # Errors
    /// Those of [`ExecutorClient::query`](super::ExecutorClient::query).
    ///
    /// # Panics
    /// If the executor panics.
    pub fn query(&self, query: E::Query) -> Result<E::Answer, ExecutorError<E::Error>> {
        let rows = self.open(READ_BYTES_MAX);
        let answer = untyped::query(&self.executor, &rows, &encode::<E, _>(query)?.body);
        let (answer, _) = rows.attempt(answer).expect(READABLE).map_err(ClientError::Rejected)?;
        decode::<E, _>(&answer, ClientError::Invalid)
    }

    /// All events that the commands have emitted, in order.
    ///
    /// # Panics
    /// If one is not a `T`.
    pub fn events<T: DeserializeOwned>(&self) -> Vec<T> {
        self.events.iter().map(|json| expect("an event", json)).collect()
    }

    /// The id and the input of each run of a workflow that the commands have started, in order. No run executes.
    ///
    /// # Panics
    /// If an input is not a `T`.
    pub fn started<T: DeserializeOwned>(&self, workflow: &str) -> Vec<(String, T)> {
        let starts = self.starts.iter().filter(|start| start.workflow == workflow);
        starts.map(|start| (start.id.clone(), expect("an input", &start.input))).collect()
    }

    /// Sets what [`Rows::now_ms`] returns.
    pub fn set_now_ms(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Sets what [`Rows::user`] returns.
    pub fn set_user(&mut self, user: &str) {
        self.user = user.into();
    }

    /// Continues with another version of the executor, on the same rows.
    ///
    /// # Panics
    /// Unless `next` has the same name and a higher version.
    pub fn upgrade<Next: CommandExecutor>(self, next: Next) -> Bench<Next> {
        let (from, to) = ((E::NAME, E::VERSION), (Next::NAME, Next::VERSION));
        assert!(to.0 == from.0 && to > from, "{to:?} needs the name of {from:?}, and a higher version");
        let Self { rows, totals, events, starts, now_ms, user, .. } = self;
        Bench { executor: next, rows, totals, events, starts, now_ms, user }
    }

    fn open(&self, work_max: u64) -> Rows<'_> {
        let now = WallTime(self.now_ms);
        let context =
            Context { now, user: &self.user, work_max, entry: 0, format: format::NEWEST, causes: Causes::Shown };
        Rows::new(&self.rows, self.totals.clone(), context)
    }

    fn attempt(&self, command: &[u8]) -> Attempt {
        let mut rows = self.open(EXECUTOR_WORK_BYTES_MAX);
        let reply = untyped::apply(&self.executor, &mut rows, command);
        rows.attempt(reply).expect(READABLE)
    }

    fn commit(&mut self, changes: Changes) -> Result<(), Reject> {
        let mut new_starts = Vec::new();
        for start in changes.starts {
            let Start { workflow, id, input } = &start;
            match self.starts.iter().find(|earlier| earlier.id == *id && earlier.workflow == *workflow) {
                None => new_starts.push(start),
                Some(earlier) if earlier.input == *input => {}
                Some(_) => return Err(refusal(E::NAME, format!("the run {workflow}/{id} exists with another input"))),
            }
        }
        self.starts.extend(new_starts);
        for (key, value) in changes.writes {
            match value {
                Some(value) => self.rows.0.insert(key, value),
                None => self.rows.0.remove(&key),
            };
        }
        self.events.extend(changes.events);
        self.totals = changes.totals;
        Ok(())
    }
}

fn expect<T: DeserializeOwned>(what: &str, json: &[u8]) -> T {
    serde_json::from_slice(json)
        .unwrap_or_else(|error| panic!("{what} has another type: {}: {error}", String::from_utf8_lossy(json)))
}

#[derive(Default)]
struct MemoryRows(BTreeMap<Vec<u8>, Vec<u8>>);

impl Read for MemoryRows {
    fn get(&self, _: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, _: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        for (key, value) in self.0.range(range) {
            if each(key, value)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}
