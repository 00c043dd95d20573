//! `cairn tuple`.

use std::time::Duration;

use cairn_sdk::client::{Receipt, Tuple};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;

use crate::units::{bytes_text, span, span_or_off};
use crate::{Connection, Failure, Output, output};

/// The commands for tuples.
#[derive(Subcommand)]
pub enum TupleCommand {
    /// Add a tuple, and print its id
    #[command(after_help = "Example:\n  cairn tuple write jobs '[\"resize\", 7]' --ttl 1h")]
    Write {
        /// Name of the space
        space: String,
        /// JSON array of 1 to 32 scalars
        #[arg(value_parser = array)]
        tuple: Value,
        /// Remove it after this time
        #[arg(long, value_parser = span)]
        ttl: Option<Duration>,
    },
    /// Print the oldest match; exit with 1 if there is none
    #[command(after_help = "Example:\n  cairn tuple read jobs '[\"resize\", null]'")]
    Read {
        #[command(flatten)]
        matching: Matching,
        /// Wait this long for a match
        #[arg(long, value_parser = span_or_off, default_value = "0")]
        wait: Duration,
    },
    /// Remove and print the oldest match; exit with 1 if there is none
    #[command(after_help = "Example:\n  cairn tuple take jobs '[\"resize\", null]' --wait 30s --hold 1m")]
    Take {
        #[command(flatten)]
        matching: Matching,
        /// Wait this long for a match
        #[arg(long, value_parser = span_or_off, default_value = "0")]
        wait: Duration,
        /// Only hide it for this long, and print a receipt before it; it returns unless `ack` follows in time
        #[arg(long, value_parser = span)]
        hold: Option<Duration>,
        /// Move matches that were delivered this often to the dead-letter space, instead of taking them
        #[arg(long, value_name = "COUNT", requires = "dead_letters")]
        max_deliveries: Option<u64>,
        /// The dead-letter space
        #[arg(long, value_name = "SPACE", requires = "max_deliveries")]
        dead_letters: Option<String>,
    },
    /// Remove a held tuple
    #[command(after_help = "Example:\n  cairn tuple ack jobs 12.1")]
    Ack {
        #[command(flatten)]
        held: Held,
        /// Add this tuple in the same step, and print its id
        #[arg(long, value_name = "TUPLE", value_parser = array)]
        write: Option<Value>,
        /// The space of the added tuple [default: the same]
        #[arg(long, value_name = "SPACE", requires = "write")]
        to: Option<String>,
    },
    /// Make a held tuple available again
    #[command(after_help = "Example:\n  cairn tuple release jobs 12.1 --delay 30s")]
    Release {
        #[command(flatten)]
        held: Held,
        /// Only after this time
        #[arg(long, value_parser = span_or_off)]
        delay: Option<Duration>,
    },
    /// Keep a tuple held
    #[command(after_help = "Example:\n  cairn tuple extend jobs 12.1 1m")]
    Extend {
        #[command(flatten)]
        held: Held,
        /// For this long from now
        #[arg(value_parser = span)]
        hold: Duration,
    },
    /// Count the matches that are available
    #[command(after_help = "Example:\n  cairn tuple count jobs '[\"resize\", null]'")]
    Count(Matching),
    /// Print each match that is written from now on
    #[command(after_help = "Example:\n  cairn tuple subscribe jobs '[\"resize\", null]'")]
    Subscribe(Matching),
    /// List the spaces that have tuples
    #[command(name = "list", visible_alias = "spaces")]
    Spaces,
}

#[derive(Args)]
pub struct Matching {
    /// Name of the space
    space: String,
    /// JSON array; null matches anything
    #[arg(value_parser = array)]
    pattern: Value,
}

#[derive(Args)]
pub struct Held {
    /// Name of the space
    space: String,
    /// What `take --hold` has printed, such as 12.1
    receipt: Receipt,
}

fn array(text: &str) -> Result<Value, String> {
    let example = r#"write a JSON array, such as '["resize", 7]'"#;
    match serde_json::from_str(text) {
        Ok(array @ Value::Array(_)) => Ok(array),
        Ok(_) => Err(example.into()),
        Err(error) => Err(format!("{error}; {example}")),
    }
}

#[derive(Serialize)]
struct Written {
    id: u64,
}

#[derive(Serialize)]
struct AcknowledgedAndWritten {
    done: bool,
    id: u64,
}

#[derive(Serialize)]
struct CountView {
    count: u64,
    held: u64,
}

#[derive(Serialize)]
struct SpaceView {
    name: String,
    tuples: u64,
    bytes: u64,
}

impl TupleCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let (client, output) = (connection.client()?, connection.output);
        let found = |tuple: Option<Tuple>, Matching { space, pattern }: &Matching, is_held| {
            let tuple = tuple.ok_or_else(|| Failure::Refused(format!("no tuple in {space} matches {pattern}")))?;
            print(output, &tuple, is_held);
            Ok::<_, Failure>(())
        };
        let done = |what: &str, held: &Held| {
            output::told(output, &output::DONE, &["done"], format_args!("{} is {what}", held.receipt));
        };
        match self {
            Self::Write { space, tuple, ttl } => {
                let id = match ttl {
                    Some(ttl) => client.tuples(space).write_expiring(tuple, *ttl).await?,
                    None => client.tuples(space).write(tuple).await?,
                };
                output::told(output, &Written { id }, &[id.to_string()], format_args!("{id}"));
            }
            Self::Read { matching, wait } => {
                found(client.tuples(&matching.space).read(&matching.pattern, *wait).await?, matching, false)?;
            }
            Self::Take { matching, wait, hold, max_deliveries, dead_letters } => {
                let (mut space, pattern) = (client.tuples(&matching.space), &matching.pattern);
                if let (Some(other), Some(most)) = (dead_letters, max_deliveries) {
                    space = space.with_dead_letters(other, *most);
                }
                match hold {
                    Some(hold) => found(space.take_held(pattern, *wait, *hold).await?, matching, true)?,
                    None => found(space.take(pattern, *wait).await?, matching, false)?,
                }
            }
            Self::Ack { held: Held { space, receipt }, write: Some(tuple), to } => {
                let id =
                    client.tuples(space).acknowledge_and_write(*receipt, to.as_ref().unwrap_or(space), tuple).await?;
                output::told(
                    output,
                    &AcknowledgedAndWritten { done: true, id },
                    &[id.to_string()],
                    format_args!("{id}"),
                );
            }
            Self::Ack { held: it, .. } => {
                client.tuples(&it.space).acknowledge(it.receipt).await.map(|()| done("acknowledged", it))?
            }
            Self::Release { held: it, delay: Some(delay) } => {
                client.tuples(&it.space).release_after(it.receipt, *delay).await.map(|()| done("released", it))?
            }
            Self::Release { held: it, delay: None } => {
                client.tuples(&it.space).release(it.receipt).await.map(|()| done("released", it))?
            }
            Self::Extend { held, hold } => {
                client.tuples(&held.space).extend(held.receipt, *hold).await.map(|()| done("extended", held))?;
            }
            Self::Count(Matching { space, pattern }) => {
                let (count, held) = client.tuples(space).counts(pattern).await?;
                output::told(output, &CountView { count, held }, &[count.to_string()], format_args!("{count}"));
            }
            Self::Subscribe(Matching { space, pattern }) => {
                let mut subscription = client.tuples(space).subscribe(pattern).await?;
                while output::unprinted().is_none() {
                    print(output, &subscription.next().await?, false);
                }
            }
            Self::Spaces if output == Output::Json => {
                let spaces = client.tuple_spaces().await?.into_iter();
                output::json_list(spaces.map(|it| SpaceView { name: it.name, tuples: it.count, bytes: it.bytes }));
            }
            Self::Spaces => {
                let bytes = |bytes: u64| if output == Output::Table { bytes_text(bytes) } else { bytes.to_string() };
                let spaces = client.tuple_spaces().await?.into_iter();
                let rows: Vec<_> = spaces.map(|it| vec![it.name, it.count.to_string(), bytes(it.bytes)]).collect();
                output::table(output, &["SPACE", "TUPLES", "SIZE"], &rows);
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct TupleView<'a> {
    id: u64,
    fields: &'a Value,
    deliveries: u64,
    receipt: Option<String>,
}

/// One line. JSON has no raw tabs or newlines, so nothing is escaped again.
fn print(output: Output, tuple: &Tuple, is_held: bool) {
    let (fields, receipt) = (Value::Array(tuple.fields.clone()), is_held.then(|| tuple.receipt().to_string()));
    match (output, receipt) {
        (Output::Json, receipt) => {
            output::json_line(&TupleView { id: tuple.id, fields: &fields, deliveries: tuple.deliveries, receipt });
        }
        (_, Some(receipt)) => say!("{receipt}\t{fields}"),
        (_, None) => say!("{fields}"),
    }
}
