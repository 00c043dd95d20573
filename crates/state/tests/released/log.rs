//! The file format of recorded logs, and the state that they run on. The recorder in `crates/harness` shares this file.
//!
//! A file is one [`Logs`] message, compressed with zstd. Released files are never rewritten, so these messages may only
//! gain fields, and the executor must not change.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cairn_model::entry::{Body, Entry};
use cairn_model::error::Fault;
use cairn_model::executor::{Abort, CommandExecutor, Rows};
use cairn_model::ids::{Index, Term};
use cairn_model::io::MemoryDisk;
use cairn_model::proto::v1::{Rejection, Reply, rejection, reply};
use cairn_model::table::{Read as _, TABLES, prefix_range};
use cairn_model::time::ClusterTime;
use cairn_state::executor::Registry;
use cairn_state::machine::State;
use prost::{Message, Oneof};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

#[derive(Clone, PartialEq, Message)]
pub struct Logs {
    #[prost(message, repeated, tag = "1")]
    pub logs: Vec<Log>,
}

/// The history of one state, which begins empty.
#[derive(Clone, PartialEq, Message)]
pub struct Log {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub steps: Vec<Step>,
    /// The read budget of one entry in bytes, unless it is the default.
    #[prost(uint64, optional, tag = "3")]
    pub entry_reads: Option<u64>,
}

/// An input, and what the release computed from it.
#[derive(Clone, PartialEq, Message)]
pub struct Step {
    #[prost(oneof = "Input", tags = "1, 2, 3, 4, 5")]
    pub input: Option<Input>,
    #[prost(bytes = "bytes", repeated, tag = "6")]
    pub replies: Vec<Bytes>,
    #[prost(fixed64, tag = "7")]
    pub digest: u64,
    /// Two bytes for each table whose [checksum](checksums) has changed: its number, and the new checksum.
    #[prost(bytes = "vec", tag = "8")]
    pub tables: Vec<u8>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Input {
    /// An entry with commands.
    #[prost(message, tag = "1")]
    Commands(Commands),
    /// An empty entry of this term. Other entries have the term of their predecessor.
    #[prost(uint64, tag = "2")]
    Term(u64),
    /// An entry that changes the membership.
    #[prost(message, tag = "3")]
    Members(Members),
    /// A row disappears, as through a bug.
    #[prost(message, tag = "4")]
    LostRow(LostRow),
    /// These encoded fields are merged into the head, to reach a limit without the rows that it would take.
    #[prost(bytes = "bytes", tag = "5")]
    Head(Bytes),
}

#[derive(Clone, PartialEq, Message)]
pub struct Commands {
    /// The entry's stamp, relative to the cluster time.
    #[prost(sint64, tag = "1")]
    pub after_ms: i64,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub commands: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Members {
    #[prost(bytes = "bytes", tag = "1")]
    pub conf_state: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub change: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub struct LostRow {
    #[prost(uint32, tag = "1")]
    pub table: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
}

/// The file of the logs that end in `format`.
pub fn path(format: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../state/tests/released/logs/format-{format}.zst"))
}

pub fn read(path: &Path) -> Vec<Log> {
    let compressed = std::fs::read(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
    let encoded = zstd::decode_all(&*compressed).unwrap();
    Logs::decode(Bytes::from(encoded)).unwrap().logs
}

impl Log {
    /// Opens a state with the settings of this log.
    pub fn open(&self, disk: Arc<MemoryDisk>) -> State {
        let mut executors = Registry::default();
        executors.add(Numbers::<1>);
        executors.add(Numbers::<2>);
        let state = State::open(disk, Index(0)).unwrap().with_executors(executors).unwrap();
        if let Some(bytes) = self.entry_reads { state.entry_reads(bytes) } else { state }
    }
}

impl Input {
    /// Changes the state, and returns the replies.
    pub fn apply(&self, state: &mut State) -> Result<Vec<Bytes>, Fault> {
        let (applied, mut term) = state.applied();
        let body = match self.clone() {
            Self::Commands(Commands { after_ms, commands }) => {
                let stamp = ClusterTime(state.cluster_time().0.saturating_add_signed(after_ms));
                Body::Commands { stamp, commands }
            }
            Self::Term(next) => {
                term = Term(next);
                Body::Empty
            }
            Self::Members(Members { conf_state, change }) => Body::Members { conf_state, change },
            Self::LostRow(LostRow { table, key }) => {
                state.lose_row(TABLES[table as usize], &key)?;
                return Ok(Vec::new());
            }
            Self::Head(fields) => {
                state.head_mut().merge(fields).unwrap();
                return Ok(Vec::new());
            }
        };
        let entry = Entry { index: Index(applied.0 + 1), term, body };
        let mut replies = state.apply(&[entry])?.remove(0).replies;
        for encoded in &mut replies {
            let mut reply = Reply::decode(encoded.clone()).unwrap();
            if remove_wording(&mut reply) {
                *encoded = reply.encode_to_vec().into();
            }
        }
        Ok(replies)
    }
}

/// Removes the texts of coded refusals, which any version may change. Returns whether there was one.
fn remove_wording(reply: &mut Reply) -> bool {
    match &mut reply.kind {
        Some(reply::Kind::Rejection(Rejection { kind: Some(kind), detail: Some(_) })) => {
            if let rejection::Kind::NotFound(text) | rejection::Kind::Conflict(text) = kind {
                text.clear();
            }
            true
        }
        _ => false,
    }
}

/// The keys and values of the table with this number.
pub fn rows(state: &State, table: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let (_, view) = state.reader().view().unwrap();
    let mut rows = BTreeMap::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        rows.insert(key.to_vec(), value.to_vec());
        Ok(ControlFlow::Continue(()))
    };
    view.scan(TABLES[table], prefix_range(b""), &mut collect).unwrap();
    rows
}

/// A checksum of each table; 0 for an empty one. One byte is enough, because it only locates what the digest detects.
pub fn checksums(state: &State) -> [u8; TABLES.len()] {
    let (_, view) = state.reader().view().unwrap();
    TABLES.map(|table| {
        let mut checksum = 0;
        let mut add = |key: &[u8], value: &[u8]| {
            checksum ^= xxh3_64_with_seed(value, xxh3_64(key)) as u8;
            Ok(ControlFlow::Continue(()))
        };
        view.scan(table, prefix_range(b""), &mut add).unwrap();
        checksum
    })
}

/// An executor whose command, a number, chooses between a write, a deletion and an error.
struct Numbers<const VERSION: u32>;

impl<const VERSION: u32> CommandExecutor for Numbers<VERSION> {
    const NAME: &'static str = "numbers";
    const VERSION: u32 = VERSION;
    type Command = u64;
    type Reply = Option<String>;
    type Query = ();
    type Answer = ();
    type Error = u64;

    fn apply(&self, rows: &mut Rows<'_>, number: u64) -> Result<Option<String>, Abort<u64>> {
        let key = (number % 2).to_string();
        let before = rows.get(&key)?;
        let value = format!("{number} from {} at {}", rows.user(), rows.now_ms());
        rows.put(&key, &value)?;
        if number % 5 == 3 {
            rows.delete(&key)?;
        }
        if number % 5 == 4 {
            return Err(Abort::Reject(number));
        }
        Ok(before)
    }

    fn query(&self, _: &Rows<'_>, (): ()) -> Result<(), Abort<u64>> {
        Ok(())
    }
}
