//! `cairn actor`.

pub(crate) mod app;
mod wasm;

use std::collections::BTreeMap;

use cairn_model::proto::v1::tie_actor::Tie;
use cairn_model::proto::v1::{ActorFailure, ActorMessage, ActorStatus, NodeReport, TieActor};
use cairn_model::rules::actor::ActorAddress;
use cairn_sdk::actor::{Error, ErrorKind};
use cairn_sdk::client::{Client, ClientError};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::output::non_empty;
use crate::units::bytes_text;
use crate::{Connection, Failure, Output, output};

/// The commands for actors.
#[derive(Subcommand)]
pub enum ActorCommand {
    /// List the actors of one node, or of all
    #[command(after_help = "Example:\n  cairn actor list node1")]
    List {
        /// Name of an actor node
        node: Option<String>,
    },
    /// Show one actor, without activating it
    #[command(after_help = "Example:\n  cairn actor status counter@node1")]
    Status {
        /// NAME@NODE, NAME@global, or KIND/ID for a virtual actor
        #[arg(value_parser = parse_address)]
        address: String,
    },
    /// Show a node's actors under their supervisors
    #[command(after_help = "Example:\n  cairn actor tree node1")]
    Tree {
        /// Name of an actor node
        node: String,
    },
    /// Send a message and print the reply; --command-timeout limits the wait
    #[command(after_help = "Example:\n  cairn actor ask counter@node1 5")]
    Ask(Message),
    /// Send a message, and wait until it is in the mailbox; for a virtual actor, until a handler has it
    #[command(after_help = "Example:\n  cairn actor tell room/lobby '{\"Say\":\"hello\"}'")]
    Tell(Message),
    /// End an actor whose handler is stuck; its supervisor restarts it, and a virtual actor's next message activates it
    #[command(after_help = "Example:\n  cairn actor kill counter@node1")]
    Kill {
        /// NAME@NODE, NAME@global, or KIND/ID for a virtual actor
        #[arg(value_parser = parse_address)]
        address: String,
    },
    /// Link two actors: if one fails, the other is killed, unless it traps exits
    #[command(after_help = "Example:\n  cairn actor link counter@node1 audit@node2")]
    Link(Pair),
    /// Remove the link between two actors
    #[command(after_help = "Example:\n  cairn actor unlink counter@node1 audit@node2")]
    Unlink(Pair),
    /// Notify the first actor when the other exits
    #[command(after_help = "Example:\n  cairn actor monitor counter@node1 audit@node2")]
    Monitor(Pair),
    /// Add an actor to a group
    #[command(after_help = "Example:\n  cairn actor join counter@node1 counters")]
    Join(Member),
    /// Remove an actor from a group
    #[command(after_help = "Example:\n  cairn actor leave counter@node1 counters")]
    Leave(Member),
    /// List the actor nodes with their statistics; for one node, also its tracked operations
    #[command(after_help = "Example:\n  cairn actor nodes")]
    Nodes {
        /// Name of an actor node
        node: Option<String>,
    },
}

#[derive(Args)]
pub struct Message {
    /// NAME@NODE, NAME@global, or KIND/ID for a virtual actor
    #[arg(value_parser = parse_address)]
    address: String,
    /// The message as JSON
    #[arg(default_value = "null", value_parser = json_text)]
    message: String,
}

#[derive(Args)]
pub struct Pair {
    /// NAME@NODE or NAME@global
    #[arg(value_parser = parse_address)]
    address: String,
    /// NAME@NODE or NAME@global
    #[arg(value_parser = parse_address)]
    other: String,
}

#[derive(Args)]
pub struct Member {
    /// NAME@NODE or NAME@global
    #[arg(value_parser = parse_address)]
    address: String,
    /// Name of the group
    group: String,
}

fn parse_address(text: &str) -> Result<String, String> {
    ActorAddress::parse(text, None).map(|it| it.to_string())
}

fn json_text(text: &str) -> Result<String, String> {
    let checked = serde_json::from_str::<serde::de::IgnoredAny>(text);
    checked.map(|_| text.into()).map_err(|error| format!("it is not JSON ({error}); a string needs quotes: '\"text\"'"))
}

/// Prints a failure, and gives its exit status.
fn report(failure: ActorFailure) -> i32 {
    let error = Error::from(failure);
    tell!("error: {error}");
    match error.kind() {
        ErrorKind::Unavailable => 3,
        ErrorKind::Unknown => 4,
        _ => 1,
    }
}

/// Names the nodes that did not answer. The exit status is 3 if there are any.
fn report_silent(nodes: &[NodeReport]) -> i32 {
    let silent = nodes.iter().filter(|node| !node.unreachable.is_empty());
    if silent.inspect(|node| tell!("error: no answer from {}", node.unreachable)).count() > 0 { 3 } else { 0 }
}

impl ActorCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let (client, output) = (connection.client()?, connection.output);
        let tie = async |address: &str, tie: fn(String) -> Tie, words: &str, other: &str| {
            let asked = TieActor { address: address.into(), tie: Some(tie(other.into())) };
            if let Some(failure) = client.tie_actor(asked).await?.failure {
                return Ok(report(failure));
            }
            output::told(output, &output::DONE, &["done"], format_args!("{address} {words} {other}"));
            Ok(0)
        };
        match self {
            Self::List { node } => return list(&client, output, node.as_deref().unwrap_or_default()).await,
            Self::Status { address } => return status(&client, output, address).await,
            Self::Tree { node } => tree(output, node, &client.list_actors(node).await?),
            Self::Ask(Message { address, message }) | Self::Tell(Message { address, message }) => {
                let (message, asks) =
                    (ActorMessage { address: address.clone(), json: message.clone() }, matches!(self, Self::Ask(_)));
                let reply = client.message_actor(message, asks).await?;
                match reply.failure {
                    Some(failure) => return Ok(report(failure)),
                    None if asks => say!("{}", reply.json),
                    None => output::told(output, &output::DONE, &["done"], format_args!("delivered to {address}")),
                }
            }
            Self::Kill { address } => match client.kill_actor(address).await?.failure {
                Some(failure) => return Ok(report(failure)),
                None => output::told(output, &output::DONE, &["done"], format_args!("killed {address}")),
            },
            Self::Link(it) => return tie(&it.address, Tie::Link, "is linked to", &it.other).await,
            Self::Unlink(it) => return tie(&it.address, Tie::Unlink, "is not linked to", &it.other).await,
            Self::Monitor(it) => return tie(&it.address, Tie::Monitor, "monitors", &it.other).await,
            Self::Join(it) => return tie(&it.address, Tie::Join, "is in", &it.group).await,
            Self::Leave(it) => return tie(&it.address, Tie::Leave, "is not in", &it.group).await,
            Self::Nodes { node } => {
                let reports = client.actor_nodes(node.as_deref().unwrap_or_default()).await?;
                nodes(output, &reports, node.is_some());
            }
        }
        Ok(0)
    }
}

fn address(node: &str, actor: &ActorStatus) -> String {
    if actor.name.contains('/') { actor.name.clone() } else { format!("{}@{node}", actor.name) }
}

#[derive(Serialize)]
struct ActorView<'a> {
    address: String,
    node: &'a str,
    r#type: &'a str,
    supervisor: Option<&'a str>,
    running: bool,
    queued: u64,
    capacity: u64,
    handled: u64,
    busy_ms: u64,
    awaited_mailbox: Option<&'a str>,
    awaited_reply: Option<&'a str>,
    restarts: u64,
    last_exit: Option<&'a str>,
    global_names: &'a [String],
    groups: &'a [String],
    awaited_names: &'a [String],
}

impl<'a> ActorView<'a> {
    fn new(node: &'a str, actor: &'a ActorStatus) -> Self {
        Self {
            address: address(node, actor),
            node,
            r#type: &actor.r#type,
            supervisor: non_empty(&actor.supervisor),
            running: actor.is_running,
            queued: actor.queued,
            capacity: actor.capacity,
            handled: actor.handled,
            busy_ms: actor.busy_ms,
            awaited_mailbox: non_empty(&actor.awaited_mailbox),
            awaited_reply: non_empty(&actor.awaited_reply),
            restarts: actor.restarts,
            last_exit: non_empty(&actor.last_exit),
            global_names: &actor.global_names,
            groups: &actor.groups,
            awaited_names: &actor.awaited_names,
        }
    }
}

const COLUMNS: [&str; 7] = ["ACTOR", "NODE", "TYPE", "MAILBOX", "HANDLED", "RESTARTS", "NOTES"];

fn actor_row(label: String, node: &str, actor: &ActorStatus) -> Vec<String> {
    let kind = actor.r#type.split('<').next().and_then(|path| path.rsplit("::").next()).unwrap_or_default();
    let mut notes: Vec<String> = actor.awaited_names.iter().map(|name| format!("standby for {name}@global")).collect();
    notes.extend((!actor.is_running && notes.is_empty()).then(|| "not running".into()));
    notes.extend((actor.busy_ms >= 1_000).then(|| cairn_model::rules::actor::busy_text(actor)));
    notes.extend(actor.global_names.iter().map(|name| format!("{name}@global")));
    notes.extend(actor.groups.iter().map(|group| format!("in {group}")));
    notes.extend((!actor.last_exit.is_empty()).then(|| format!("last exit: {}", actor.last_exit)));
    let kind = if actor.r#type.ends_with("::actor::supervisor::running::Supervising") { "supervisor" } else { kind };
    let (mailbox, notes) = (format!("{}/{}", actor.queued, actor.capacity), notes.join(", "));
    vec![label, node.into(), kind.into(), mailbox, actor.handled.to_string(), actor.restarts.to_string(), notes]
}

/// The nodes, and their actors, each with its node's name.
async fn gather(client: &Client, node: &str) -> Result<(Vec<NodeReport>, Vec<(String, ActorStatus)>), Failure> {
    let (mut nodes, mut all) = (client.actor_nodes(node).await?, Vec::new());
    for node in nodes.iter_mut().filter(|node| node.unreachable.is_empty()) {
        match client.list_actors(&node.name).await {
            Ok(actors) => all.extend(actors.into_iter().map(|actor| (node.name.clone(), actor))),
            // It has gone since its report.
            Err(ClientError::Invalid(why)) => node.unreachable = why,
            Err(error) => return Err(error.into()),
        }
    }
    Ok((nodes, all))
}

async fn status(client: &Client, output: Output, wanted: &str) -> Result<i32, Failure> {
    let global = wanted.strip_suffix("@global");
    let node = match ActorAddress::parse(wanted, None) {
        Ok(ActorAddress::Named { node, .. }) => node,
        _ => String::new(),
    };
    let (nodes, all) = gather(client, &node).await?;
    let is_it = |(node, actor): &&(String, ActorStatus)| {
        address(node, actor) == wanted || actor.global_names.iter().any(|name| Some(&**name) == global)
    };
    let Some((node, actor)) = all.iter().find(is_it) else {
        return match report_silent(&nodes) {
            0 => Err(Failure::Refused(format!("{wanted} is not running"))),
            status => Ok(status),
        };
    };
    output::one(output, &ActorView::new(node, actor), &COLUMNS, &actor_row(address(node, actor), node, actor));
    Ok(0)
}

async fn list(client: &Client, output: Output, node: &str) -> Result<i32, Failure> {
    let (nodes, all) = gather(client, node).await?;
    match output {
        Output::Json => output::json_list(all.iter().map(|(node, actor)| ActorView::new(node, actor))),
        _ => {
            let rows: Vec<_> = all.iter().map(|(node, actor)| actor_row(address(node, actor), node, actor)).collect();
            output::table(output, &COLUMNS, &rows);
        }
    }
    Ok(report_silent(&nodes))
}

fn tree(output: Output, node: &str, actors: &[ActorStatus]) {
    let mut children: BTreeMap<&str, Vec<&ActorStatus>> = BTreeMap::new();
    for actor in actors {
        // Its supervisor may have stopped between two pages.
        let is_listed = actors.binary_search_by(|other| other.name.cmp(&actor.supervisor)).is_ok();
        children.entry(if is_listed { &actor.supervisor } else { "" }).or_default().push(actor);
    }
    children.values_mut().for_each(|siblings| siblings.sort_by_key(|actor| actor.order));
    let mut pending: Vec<_> = children.remove("").into_iter().flatten().rev().map(|actor| (0, actor)).collect();
    let mut ordered = Vec::new();
    while let Some((depth, actor)) = pending.pop() {
        ordered.push((depth, actor));
        pending.extend(children.remove(&*actor.name).into_iter().flatten().rev().map(|child| (depth + 1, child)));
    }
    if output == Output::Json {
        return output::json_list(ordered.iter().map(|(_, actor)| ActorView::new(node, actor)));
    }
    let row = |(depth, actor): &(usize, &ActorStatus)| actor_row("  ".repeat(*depth) + &actor.name, node, actor);
    output::table(output, &COLUMNS, &ordered.iter().map(row).collect::<Vec<_>>());
}

#[derive(Serialize)]
struct NodeView<'a> {
    name: &'a str,
    incarnation: u64,
    address: &'a str,
    kinds: &'a [String],
    unreachable: Option<&'a str>,
    ready: bool,
    troubles: &'a [String],
    uptime_ms: u64,
    actors: u64,
    activations: u64,
    dead_letters: u64,
    stuck_actors: u64,
    connections: u64,
    memory_bytes: u64,
    cpu_ms: u64,
    operations: Vec<OperationView<'a>>,
}

#[derive(Serialize)]
struct OperationView<'a> {
    name: &'a str,
    count: u64,
    total_us: u64,
    coordination_us: u64,
    computation_us: u64,
}

impl<'a> NodeView<'a> {
    fn new(node: &'a NodeReport) -> Self {
        let operations = node.operations.iter().map(|it| OperationView {
            name: &it.name,
            count: it.count,
            total_us: it.total_us,
            coordination_us: it.coordination_us,
            computation_us: it.computation_us,
        });
        Self {
            name: &node.name,
            incarnation: node.incarnation,
            address: &node.address,
            kinds: &node.kinds,
            unreachable: non_empty(&node.unreachable),
            ready: node.unreachable.is_empty() && node.troubles.is_empty(),
            troubles: &node.troubles,
            uptime_ms: node.uptime_ms,
            actors: node.actors,
            activations: node.activations,
            dead_letters: node.dead_letters,
            stuck_actors: node.stuck_actors,
            connections: node.connections,
            memory_bytes: node.memory_bytes,
            cpu_ms: node.cpu_ms,
            operations: operations.collect(),
        }
    }
}

fn nodes(output: Output, nodes: &[NodeReport], is_detailed: bool) {
    if output == Output::Json {
        return output::json_list(nodes.iter().map(NodeView::new));
    }
    let row = |node: &NodeReport| {
        let own = |text: String| if node.unreachable.is_empty() { text } else { "-".into() };
        let status = match () {
            () if !node.unreachable.is_empty() => "no answer".into(),
            () if node.troubles.is_empty() => "ready".into(),
            () => node.troubles.join("; "),
        };
        let [actors, activations, dead] =
            [node.actors, node.activations, node.dead_letters].map(|it| own(it.to_string()));
        let (memory, kinds) = (own(bytes_text(node.memory_bytes)), node.kinds.join(","));
        vec![node.name.clone(), node.address.clone(), actors, activations, dead, memory, kinds, status]
    };
    let head = ["NODE", "ADDRESS", "ACTORS", "VIRTUAL", "DEAD LETTERS", "MEMORY", "KINDS", "STATUS"];
    output::table(output, &head, &nodes.iter().map(row).collect::<Vec<_>>());
    let operations = nodes.iter().flat_map(|node| &node.operations).map(|it| {
        let time = |micros| format!("{:.1?}", std::time::Duration::from_micros(micros));
        vec![
            it.name.clone(),
            it.count.to_string(),
            time(it.total_us),
            time(it.coordination_us),
            time(it.computation_us),
        ]
    });
    let operations: Vec<_> = operations.collect();
    if is_detailed && output == Output::Table && !operations.is_empty() {
        say!("");
        output::table(output, &["OPERATION", "COUNT", "TOTAL", "COORDINATION", "COMPUTATION"], &operations);
    }
}
