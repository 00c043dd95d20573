//! `cairn kv`.

use std::io::Read as _;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::{AuthReject, Context as _};
use cairn_model::ids::{LeaseId, Revision};
use cairn_model::limits::{RANGE_PAGE_KEYS, REQUEST_BYTES_MAX};
use cairn_model::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use cairn_model::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest,
};
use cairn_model::proto::mvccpb::event::EventType;
use cairn_model::proto::mvccpb::{Event, KeyValue};
use cairn_sdk::client::{ClientError, revision, with_prefix};
use cairn_sys::terminal::stdout;
use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::rows::{KeyView, print};
use super::txn::Txn;
use super::watch::Watch;
use crate::output::{BytesView, printable};
use crate::{Connection, Failure, Output, output, units};

/// An argument as bytes, which need not be UTF-8.
fn typed() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().map(|given| Bytes::from(given.into_vec()))
}

/// The commands for keys.
#[derive(Subcommand)]
pub enum Kv {
    /// Put a key
    #[command(after_help = "Examples:\n  cairn kv put greeting hello\n  cairn kv put config < config.json\n  \
        cairn kv put lock me --if-revision 0\n  cairn kv put --lease 4a1c leader n1")]
    Put {
        /// Key
        #[arg(value_parser = typed())]
        key: Bytes,
        /// Value; if omitted, all of standard input
        #[arg(value_parser = typed())]
        value: Option<Bytes>,
        /// Put only if this is the key's revision; 0 means that the key does not exist
        #[arg(long, conflicts_with_all = ["prev", "lease"], value_parser = units::revision)]
        if_revision: Option<i64>,
        /// Also print the previous value
        #[arg(long)]
        prev: bool,
        /// Lease to attach the key to
        #[arg(long)]
        lease: Option<LeaseId>,
    },
    /// Print the value of a key, followed by a newline
    #[command(after_help = "Examples:\n  cairn kv get greeting\n  cairn kv get greeting --revision 2 -o json")]
    Get {
        /// Key
        #[arg(value_parser = typed())]
        key: Bytes,
        /// Read the key as of this revision of the store
        #[arg(long, value_parser = units::revision)]
        revision: Option<i64>,
        #[command(flatten)]
        reading: Reading,
    },
    /// Delete a key, or all keys with a prefix
    #[command(visible_alias = "del")]
    #[command(after_help = "Examples:\n  cairn kv delete greeting\n  cairn kv delete gre --prefix --prev")]
    Delete {
        /// Key, or with --prefix the common prefix of the keys
        #[arg(value_parser = typed())]
        key: Bytes,
        /// Delete only if this is the key's revision
        #[arg(long, conflicts_with_all = ["prefix", "prev"], value_parser = units::revision)]
        if_revision: Option<i64>,
        /// Delete all keys with this prefix
        #[arg(long)]
        prefix: bool,
        /// Also print the deleted keys
        #[arg(long)]
        prev: bool,
    },
    /// List keys with their revisions and values
    #[command(
        after_help = "Examples:\n  cairn kv list --prefix gre\n  cairn kv list --sort revision --descend --limit 10\n  \
        cairn kv list --prefix queue/ -o simple | cut -f 1"
    )]
    List {
        /// List only keys with this prefix
        #[arg(long, default_value = "", value_parser = typed())]
        prefix: Bytes,
        /// Largest number of keys, 0 for all [default: all; 1000 with --sort or --descend]
        #[arg(long, value_parser = units::whole::<i64>("number of keys", 0..=i64::MAX.cast_unsigned()))]
        limit: Option<i64>,
        /// List the keys as of this revision of the store
        #[arg(long, value_parser = units::revision)]
        revision: Option<i64>,
        /// Sort order
        #[arg(long, value_enum, default_value = "key")]
        sort: Sort,
        /// Sort in descending order
        #[arg(long)]
        descend: bool,
        /// Print only the number of keys
        #[arg(long)]
        count: bool,
        #[command(flatten)]
        reading: Reading,
    },
    /// Run a transaction: compare keys, then run one of two lists of operations
    Txn(Txn),
    /// Print changes of keys until interrupted
    #[command(
        after_help = "Examples:\n  cairn kv watch gre --prefix\n  cairn kv watch greeting --revision 2 -o json\n\n\
        Exit status: 3 if no member answers at the start. If the connection is lost later, the watch reports that and resumes."
    )]
    Watch {
        /// Key, or with --prefix the common prefix of the keys
        #[arg(value_parser = typed())]
        key: Bytes,
        /// Watch all keys with this prefix
        #[arg(long)]
        prefix: bool,
        /// First revision to print [default: the next change]
        #[arg(long, value_parser = units::revision)]
        revision: Option<i64>,
        /// Also print the previous value
        #[arg(long)]
        prev: bool,
    },
    /// Discard key versions that were superseded before a revision
    #[command(after_help = "Example:\n  cairn kv compact 1000 --physical")]
    Compact {
        /// Oldest revision that can still be read
        #[arg(value_parser = units::revision)]
        revision: i64,
        /// Wait until the versions are deleted from the database, for up to ten minutes
        #[arg(long)]
        physical: bool,
    },
}

const SWEEP_PATIENCE: Duration = Duration::from_secs(600);

/// Options for reads.
#[derive(Args)]
pub struct Reading {
    /// Read the replica of the member that answers, without asking the leader; the result may be stale
    #[arg(long)]
    serializable: bool,
}

/// The sort order of keys.
#[derive(Clone, Copy, ValueEnum)]
pub enum Sort {
    /// By key
    Key,
    /// By number of puts since the key was created
    Version,
    /// By revision of creation
    Created,
    /// By revision of the last put
    Revision,
    /// By value
    Value,
}

impl From<Sort> for SortTarget {
    fn from(sort: Sort) -> Self {
        match sort {
            Sort::Key => Self::Key,
            Sort::Version => Self::Version,
            Sort::Created => Self::Create,
            Sort::Revision => Self::Mod,
            Sort::Value => Self::Value,
        }
    }
}

#[derive(Serialize)]
struct PutView<'a> {
    revision: u64,
    /// Absent without `--prev`, and `null` if the key is new.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Option<KeyView<'a>>>,
}

#[derive(Serialize)]
struct CountView {
    count: i64,
}

#[derive(Serialize)]
struct Compacted {
    compacted: i64,
}

impl Kv {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let denied = ClientError::Rejected(AuthReject::Denied.into());
        match (self.carry_out(connection).await, self.what()) {
            (Err(Failure::Client(error)), Some((verb, key))) if error == denied => {
                let user = connection.user_name().unwrap_or("this client");
                Err(Failure::Refused(format!("{error}: {user} may not {verb} {:?}", printable(key))))
            }
            (result, _) => result,
        }
    }

    /// The operation and its key or prefix, for a permission error.
    fn what(&self) -> Option<(&'static str, &Bytes)> {
        match self {
            Self::Put { key, .. } | Self::Delete { key, prefix: false, .. } => Some(("write", key)),
            Self::Delete { key, .. } => Some(("write all keys that begin with", key)),
            Self::Get { key, .. } | Self::Watch { key, prefix: false, .. } => Some(("read", key)),
            Self::List { prefix: key, .. } | Self::Watch { key, .. } => Some(("read all keys that begin with", key)),
            Self::Txn(_) | Self::Compact { .. } => None,
        }
    }

    async fn carry_out(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let as_json = connection.output == Output::Json;
        match self {
            Self::Put { key, value, if_revision, prev, lease } => {
                let value = match value {
                    Some(value) => value.clone(),
                    None => given()?,
                };
                let (now, before) = match if_revision {
                    Some(expected) => (client.put(key, &value, Some(Revision(expected.cast_unsigned()))).await?, None),
                    None => {
                        let key = key.clone();
                        let lease = lease.unwrap_or_default().0;
                        let put = PutRequest { key, value, lease, prev_kv: *prev, ..PutRequest::default() };
                        let reply = client.put_request(put).await?;
                        (revision(reply.header.as_ref()), reply.prev_kv)
                    }
                };
                let value_before = before.as_ref().map(|row| row.value.to_vec());
                match connection.output {
                    Output::Json => {
                        let previous = prev.then(|| before.as_ref().map(KeyView::new));
                        output::json(&PutView { revision: now.0, previous });
                    }
                    Output::Simple => {
                        let cells = [Some(now.to_string().into_bytes()), value_before].into_iter().flatten();
                        output::simple(&cells.collect::<Vec<_>>());
                    }
                    Output::Table => {
                        say!("revision {now}");
                        value_before.iter().for_each(|before| say!("before: {}", printable(before)));
                    }
                }
            }
            Self::Get { key, revision, reading } => {
                let range = RangeRequest {
                    key: key.clone(),
                    revision: revision.unwrap_or_default(),
                    serializable: reading.serializable,
                    ..RangeRequest::default()
                };
                match (client.range(range).await?.kvs.first(), connection.output) {
                    (Some(row), Output::Json) => output::json(&KeyView::new(row)),
                    (Some(row), Output::Simple) => output::simple(&[&row.value]),
                    (Some(row), Output::Table) => output::value(&row.value),
                    (None, _) => return Err(missing(key)),
                }
            }
            Self::Delete { key, if_revision: Some(expected), .. } => {
                let existed = client.delete(key, Some(Revision(expected.cast_unsigned()))).await?;
                deleted(key, u64::from(existed), None, connection.output)?;
            }
            Self::Delete { key, prefix, prev, .. } => {
                let (key_bytes, range_end) = match prefix {
                    true => with_prefix(key),
                    false => (key.clone(), Bytes::new()),
                };
                let delete = DeleteRangeRequest { key: key_bytes, range_end, prev_kv: *prev };
                let reply = client.delete_range(delete).await?;
                deleted(key, reply.deleted.cast_unsigned(), prev.then_some(&reply.prev_kvs[..]), connection.output)?;
            }
            Self::List { prefix, limit, revision, sort, descend, count, reading } => {
                let (key, range_end) = with_prefix(prefix);
                let order = if *descend { SortOrder::Descend } else { SortOrder::Ascend };
                let plain = matches!(sort, Sort::Key) && !descend;
                let mut range = RangeRequest {
                    key,
                    range_end,
                    revision: revision.unwrap_or_default(),
                    serializable: reading.serializable,
                    count_only: *count,
                    ..RangeRequest::default()
                };
                if *count {
                    let found = client.range(range).await?.count;
                    match as_json {
                        true => output::json(&CountView { count: found }),
                        false => say!("{found}"),
                    }
                    return Ok(());
                }
                if !plain {
                    range.set_sort_order(order);
                    range.set_sort_target((*sort).into());
                }
                let reply = if plain {
                    range.limit = limit.unwrap_or(0);
                    client.range_in_pages(range, RANGE_PAGE_KEYS).await?
                } else {
                    // Sorted keys come in one response, without paging.
                    range.limit = limit.unwrap_or(RANGE_PAGE_KEYS);
                    client.range(range).await?
                };
                let rows = &reply.kvs;
                if reply.more {
                    tell!("there are more keys than these {}; see --limit", rows.len());
                }
                if as_json {
                    output::json_list(rows.iter().map(KeyView::new));
                } else {
                    print(connection.output, rows);
                }
            }
            Self::Txn(txn) => txn.run(connection).await?,
            Self::Watch { key, prefix, revision, prev } => {
                let (key, range_end) = if *prefix { with_prefix(key) } else { (key.clone(), Bytes::new()) };
                let watch = client.watch(WatchCreateRequest {
                    key,
                    range_end,
                    start_revision: revision.unwrap_or_default(),
                    prev_kv: *prev,
                    ..WatchCreateRequest::default()
                });
                let mut watch = Watch::new(watch, connection);
                while output::unprinted().is_none() {
                    watch.next().await?.iter().for_each(|event| print_event(event, connection.output));
                }
            }
            Self::Compact { revision, physical } => {
                let mut timeout = client.timeout();
                if *physical {
                    // The command's timeout is for reaching a quorum. Deleting a long history takes longer.
                    client.get([0]).await?;
                    timeout = timeout.max(SWEEP_PATIENCE);
                }
                client
                    .with_timeout(timeout)
                    .compact(CompactionRequest { revision: *revision, physical: *physical })
                    .await?;
                output::told(
                    connection.output,
                    &Compacted { compacted: *revision },
                    &[revision.to_string()],
                    format_args!("compacted up to revision {revision}"),
                );
            }
        }
        Ok(())
    }
}

/// Reads a value from standard input. An empty file is a valid value; an empty pipe means that an earlier command has failed.
fn given() -> Result<Bytes, Failure> {
    let mut value = Vec::new();
    let read = std::io::stdin().lock().take(REQUEST_BYTES_MAX as u64 + 1).read_to_end(&mut value);
    read.context(|| "read the value from standard input".into())?;
    if value.len() > REQUEST_BYTES_MAX {
        return Err(Failure::Refused(format!(
            "standard input has more than {REQUEST_BYTES_MAX} bytes, and a request has at most that; split the value, or store it elsewhere"
        )));
    }
    if value.is_empty() && stdout::input_is_pipe() {
        let text = "no value is given, and nothing came on standard input; write '' for an empty value";
        return Err(Failure::Refused(text.into()));
    }
    Ok(value.into())
}

fn missing(key: &[u8]) -> Failure {
    Failure::Refused(format!("the key {:?} does not exist", printable(key)))
}

#[derive(Serialize)]
struct Deleted<'a> {
    deleted: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Vec<KeyView<'a>>>,
}

fn deleted(key: &[u8], count: u64, before: Option<&[KeyValue]>, output: Output) -> Result<(), Failure> {
    match (output, count) {
        (Output::Json, _) => {
            let previous = before.map(|rows| rows.iter().map(KeyView::new).collect());
            output::json(&Deleted { deleted: count, previous });
        }
        (_, 0) => {}
        (Output::Simple, _) => say!("{count}"),
        (Output::Table, 1) => say!("deleted"),
        (Output::Table, _) => say!("deleted {count} keys"),
    }
    if count == 0 {
        return Err(missing(key));
    }
    if let Some(rows) = before.filter(|_| output != Output::Json) {
        print(output, rows);
    }
    Ok(())
}

#[derive(Serialize)]
struct EventView<'a> {
    #[serde(flatten)]
    change: ChangeView<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<KeyView<'a>>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum ChangeView<'a> {
    Put(KeyView<'a>),
    Delete { key: BytesView<'a>, revision: i64 },
}

/// Prints one watch event on its own line.
fn print_event(event: &Event, output: Output) {
    let Some(row) = &event.kv else { return };
    let gone = event.r#type() == EventType::Delete;
    let before = event.prev_kv.as_ref();
    match output {
        Output::Json => {
            let change = match gone {
                true => ChangeView::Delete { key: BytesView::new(&row.key), revision: row.mod_revision },
                false => ChangeView::Put(KeyView::new(row)),
            };
            output::json_line(&EventView { change, previous: before.map(KeyView::new) });
        }
        Output::Simple => {
            let kind = if gone { "delete" } else { "put" };
            let revision = row.mod_revision.to_string();
            let mut cells = vec![revision.as_bytes(), kind.as_bytes(), &row.key, &row.value];
            cells.extend(before.map(|before| &before.value[..]));
            output::simple(&cells);
        }
        Output::Table => {
            let before = before.map(|before| format!(" (before: {})", printable(&before.value)));
            let what = if gone { "deleted".to_owned() } else { format!("= {}", printable(&row.value)) };
            say!("{} {} {what}{}", row.mod_revision, printable(&row.key), before.unwrap_or_default());
        }
    }
}
