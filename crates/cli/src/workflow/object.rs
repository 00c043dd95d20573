//! `cairn object`.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::time::Duration;

use cairn_model::limits::RUN_VALUE_BYTES_MAX;
use cairn_model::proto::v1::{Browse, CallOutcome, GetObjectReply, InvocationRow, RunState, browse};
use cairn_model::rules::workflow::check_value;
use cairn_sdk::client::{Client, ClientError, HandlerCall};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;

use crate::output::BytesView;
use crate::units::span;
use crate::{Connection, Failure, Output, output};

/// How long a command waits for a result before it says so.
const QUIET: Duration = Duration::from_secs(3);

/// The commands for durable objects.
#[derive(Subcommand)]
pub enum ObjectCommand {
    /// Show an object's state and its queue
    #[command(name = "status", visible_alias = "get")]
    #[command(after_help = "Example:\n  cairn object status Counter/ann")]
    Get {
        /// NAME/KEY
        #[arg(value_parser = object)]
        object: (String, String),
    },
    /// List the objects that have state or calls
    #[command(after_help = "Example:\n  cairn object list Counter")]
    List {
        /// Only objects of this name
        name: Option<String>,
    },
    /// Set one value of an object's state, unless it has a call under way
    #[command(after_help = "Example:\n  cairn object set Counter/ann total 7")]
    Set {
        /// NAME/KEY
        #[arg(value_parser = object)]
        object: (String, String),
        /// Name of the value
        name: String,
        /// The value as JSON; with -, standard input
        #[arg(allow_negative_numbers = true, required_unless_present = "clear")]
        value: Option<String>,
        /// Store the value as it is, for handlers that do not read JSON
        #[arg(long)]
        raw: bool,
        /// Remove the value
        #[arg(long, conflicts_with_all = ["value", "raw"])]
        clear: bool,
    },
    /// Call a handler, and print its result; exit with 1 if it fails
    #[command(after_help = "Example:\n  cairn object call Counter/ann/add 5")]
    Call(Call),
    /// Call a handler without waiting, and print the invocation id
    #[command(after_help = "Example:\n  cairn object send Counter/ann/add 5 --delay 1h")]
    Send {
        #[command(flatten)]
        call: Call,
        /// Start it after this time
        #[arg(long, value_parser = span)]
        delay: Option<Duration>,
    },
    /// Wait for the result of an invocation, and print it; exit with 1 if it fails
    #[command(after_help = "Example:\n  cairn object attach $INVOCATION_ID")]
    Attach {
        /// The invocation id
        id: String,
    },
    /// Delete an object's state and promises, unless it has a call under way
    #[command(after_help = "Examples:\n  cairn object delete Counter/ann\n  cairn object delete --all Counter")]
    Delete {
        /// NAME/KEY
        #[arg(value_parser = object, required_unless_present = "all", conflicts_with = "all")]
        object: Option<(String, String)>,
        /// Delete all objects of this name
        #[arg(long, value_name = "NAME")]
        all: Option<String>,
    },
}

#[derive(Args)]
pub struct Call {
    /// NAME/KEY/HANDLER, or SERVICE/HANDLER
    #[arg(value_parser = handler)]
    handler: (String, Option<String>, String),
    /// The input, usually JSON
    #[arg(allow_negative_numbers = true)]
    input: Option<String>,
    /// Idempotency key: a second call with it gets the first one's result
    #[arg(long)]
    key: Option<String>,
}

fn object(text: &str) -> Result<(String, String), String> {
    text.split_once('/')
        .map(|(name, key)| (name.into(), key.into()))
        .ok_or("write NAME/KEY, such as Counter/ann".into())
}

fn handler(text: &str) -> Result<(String, Option<String>, String), String> {
    let (name, rest) = text.split_once('/').ok_or("write NAME/KEY/HANDLER, such as Counter/ann/add")?;
    let (key, handler) = rest.rsplit_once('/').map_or((None, rest), |(key, handler)| (Some(key.into()), handler));
    Ok((name.into(), key, handler.into()))
}

impl Call {
    fn prepare(&self, client: &Client) -> HandlerCall {
        let (service, key, handler) = &self.handler;
        let call = client.handler(service, key.as_deref().unwrap_or_default(), handler).without_key(key.is_none());
        call.idempotency_key(self.key.as_deref().unwrap_or_default())
    }

    fn input(&self) -> bytes::Bytes {
        self.input.clone().unwrap_or_default().into()
    }
}

/// A value as JSON if it is that; SDKs may store any bytes.
#[derive(Serialize)]
#[serde(untagged)]
enum ValueView<'a> {
    Json(Value),
    Empty,
    Bytes(BytesView<'a>),
}

impl<'a> ValueView<'a> {
    fn new(value: &'a [u8]) -> Self {
        match serde_json::from_slice(value) {
            Ok(json) => Self::Json(json),
            Err(_) if value.is_empty() => Self::Empty,
            Err(_) => Self::Bytes(BytesView::new(value)),
        }
    }
}

#[derive(Serialize)]
struct ObjectView<'a> {
    state: BTreeMap<&'a str, ValueView<'a>>,
    promises: &'a [String],
    queue: &'a [String],
    queued: u64,
}

fn show(output: Output, service: &str, found: &GetObjectReply) {
    let state = found.state.iter().map(|it| (&it.name, it.value.as_deref().unwrap_or_default()));
    let runs: Vec<_> = found.queue.iter().map(|id| format!("{service}/{id}")).collect();
    if output == Output::Json {
        let state = state.map(|(name, value)| (name.as_str(), ValueView::new(value))).collect();
        return output::json(&ObjectView { state, promises: &found.promises, queue: &runs, queued: found.queued });
    }
    output::table(
        output,
        &["NAME", "VALUE"],
        &state.map(|(name, value)| vec![name.as_bytes(), value]).collect::<Vec<_>>(),
    );
    if output == Output::Table && !found.promises.is_empty() {
        say!("\ncompleted promises: {}", output::printable(found.promises.join(", ").as_bytes()));
    }
    if output == Output::Table && !runs.is_empty() {
        say!("\nqueue of {}; the first has the object (see: cairn workflow status RUN)", found.queued);
        runs.iter().for_each(|run| say!("  {}", output::printable(run.as_bytes())));
    }
}

fn read_value() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    match std::io::stdin().lock().take(RUN_VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value) {
        Ok(0..=RUN_VALUE_BYTES_MAX) => Ok(value),
        Ok(_) => Err(Failure::usage(format!("the value has more than {RUN_VALUE_BYTES_MAX} bytes"))),
        Err(error) => Err(Failure::usage(format!("read standard input: {error}"))),
    }
}

#[derive(Serialize)]
struct ListedView<'a> {
    service: &'a str,
    key: &'a str,
    values: u64,
    bytes: u64,
}

async fn list(output: Output, client: &Client, name: String) -> Result<(), ClientError> {
    let mut asked = Browse { table: Some(browse::Table::Objects(name.clone())), rows: u32::MAX, ..Browse::default() };
    let mut all = Vec::new();
    loop {
        let page = client.browse(asked.clone()).await?;
        all.extend(page.objects);
        asked.after = page.next;
        if asked.after.is_empty() {
            break;
        }
    }
    if all.is_empty() && !name.is_empty() {
        tell!("warning: no object that you may read has the name {name:?}");
    }
    if output == Output::Json {
        let documents =
            all.iter().map(|it| ListedView { service: &it.service, key: &it.key, values: it.entries, bytes: it.bytes });
        output::json_list(documents);
    } else {
        let rows = all
            .iter()
            .map(|it| vec![format!("{}/{}", it.service, it.key), it.entries.to_string(), it.bytes.to_string()]);
        output::table(output, &["OBJECT", "VALUES", "BYTES"], &rows.collect::<Vec<_>>());
    }
    Ok(())
}

/// Says where to look at a call that has not ended.
async fn point_to(client: &Client, id: &str) {
    if let Ok(InvocationRow { workflow, id, outcome: None, .. }) = client.invocation(id, Duration::ZERO).await {
        let run = client.get_run(&workflow, &id, 0).await.ok().and_then(|found| found.run).unwrap_or_default();
        if !run.trouble.is_empty() {
            let what = if run.state() == RunState::Stuck { "it is stuck" } else { "its last error" };
            tell!("{what}: {}", output::printable(run.trouble.as_bytes()));
        }
        tell!("see: cairn workflow status {}", output::printable(format!("{workflow}/{id}").as_bytes()));
    }
}

async fn outcome(client: &Client, id: &str) -> Result<CallOutcome, ClientError> {
    if let Some(outcome) = client.within(QUIET, client.outcome(id)).await {
        return outcome;
    }
    tell!("{id} has not ended yet; it goes on if this command is interrupted");
    point_to(client, id).await;
    client.outcome(id).await
}

fn result(output: Output, id: &str, outcome: CallOutcome) -> Result<(), Failure> {
    if outcome.code != 0 {
        let why = output::printable(outcome.message.as_bytes());
        return Err(Failure::Refused(format!("{id} has failed with {}: {why}", outcome.code)));
    }
    match outcome.value.unwrap_or_default() {
        value if output == Output::Json => output::json(&ValueView::new(&value)),
        value if value.is_empty() => {}
        value => output::value(output::printable(&value).as_bytes()),
    }
    Ok(())
}

#[derive(Serialize)]
struct ValueSet<'a> {
    service: &'a str,
    key: &'a str,
    name: &'a str,
}

#[derive(Serialize)]
struct Sent<'a> {
    id: &'a str,
    new: bool,
}

#[derive(Serialize)]
struct Deleted {
    deleted: u64,
}

impl ObjectCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let (client, output) = (connection.client()?, connection.output);
        match self {
            Self::Get { object: (service, key) } => show(output, service, &client.get_object(service, key).await?),
            Self::List { name } => list(output, &client, name.clone().unwrap_or_default()).await?,
            Self::Set { object: (service, key), name, value, raw, clear } => {
                let value = match value.as_deref() {
                    Some("-") => Some(read_value()?),
                    text => text.map(Vec::from),
                };
                if let Some(json) = value.as_ref().filter(|_| !raw) {
                    check_value("value", json, RUN_VALUE_BYTES_MAX).map_err(ClientError::Rejected)?;
                }
                client.set_object_state(service, key, name, value.map(Into::into)).await?;
                let document = ValueSet { service, key, name };
                output::told(
                    output,
                    &document,
                    &[name],
                    format_args!("{name:?} of {service}/{key} is {}", if *clear { "cleared" } else { "set" }),
                );
            }
            Self::Call(call) => {
                let id = call.prepare(&client).start(call.input()).await?.id;
                result(output, &id, outcome(&client, &id).await?)?;
            }
            Self::Send { call, delay } => {
                let sent = call.prepare(&client).delay(delay.unwrap_or_default()).start(call.input()).await?;
                output::told(
                    output,
                    &Sent { id: &sent.id, new: sent.is_new },
                    &[&sent.id],
                    format_args!("{}", sent.id),
                );
                if output == Output::Table {
                    point_to(&client, &sent.id).await;
                }
            }
            Self::Delete { object, all } => {
                let deleted = match object {
                    Some((service, key)) => client.delete_objects(service, Some(key)).await?,
                    None => client.delete_objects(all.as_deref().unwrap_or_default(), None).await?,
                };
                let words =
                    format_args!("{deleted} {} deleted", if deleted == 1 { "object is" } else { "objects are" });
                output::told(output, &Deleted { deleted }, &[deleted.to_string()], words);
            }
            Self::Attach { id } => result(output, id, outcome(&client, id).await?)?,
        }
        Ok(())
    }
}
