//! The directory of actors: ordinary keys, which each actor node changes through one command.
//!
//! | key below `/cairn/actors/` | value | under the node's lease |
//! |---|---|---|
//! | `directory/nodes/NODE` | a [`Record`] as JSON; the key's creation revision is the node's incarnation | yes |
//! | `directory/names/NAME` | `actor@node` | yes |
//! | `directory/groups/GROUP/actor@node` | empty | yes |
//! | `directory/virtual/KIND/ID` | the node; the key's creation revision is the fencing token | yes |
//! | `state/KIND/ID` | the saved state as JSON | no |
//!
//! `inbox/NODE` and `applications/NAME` are no keys: they only name permissions.

mod address;
mod change;
mod lookup;

use serde::{Deserialize, Serialize};

pub(crate) use self::address::{ActorAddress, check_name, check_node};
pub(super) use self::change::{change, check, is_bypassed, remove_all};
pub(crate) use self::lookup::{is_signed, locate, member_ticket, ticket, ticket_key};
use super::kv::{NoAnswer, Store, prefix_end};
use super::table::Read;
use crate::error::Reject;
use crate::ids::LeaseId;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::mvccpb::KeyValue;

pub(crate) const DIRECTORY: &str = "/cairn/actors/directory/";
pub(crate) const NODES: &str = "/cairn/actors/directory/nodes/";
pub(crate) const NAMES: &str = "/cairn/actors/directory/names/";
pub(crate) const GROUPS: &str = "/cairn/actors/directory/groups/";
/// Sorts after the three above, so that one watch covers those and leaves activations out.
pub(crate) const ACTIVATIONS: &str = "/cairn/actors/directory/virtual/";
pub(crate) const STATES: &str = "/cairn/actors/state/";
/// Write permission here allows messages to a node's actors, and monitors and links on them.
pub(crate) const INBOXES: &str = "/cairn/actors/inbox/";
/// Write permission here allows starting and stopping an application.
pub(crate) const APPLICATIONS: &str = "/cairn/actors/applications/";

/// The length of the secret that proves a node's identity.
pub(crate) const SECRET_BYTES: usize = 32;

/// What the directory says about a node. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub(crate) address: String,
    /// The only certificate that callers accept from it; empty without TLS.
    pub(crate) certificate: String,
    /// The kinds of virtual actors that it activates.
    pub(crate) kinds: Vec<String>,
    /// The SHA-256 of its secret.
    proof: String,
}

/// One incarnation of an actor node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeEntry {
    pub(crate) name: String,
    pub(crate) incarnation: u64,
    pub(crate) lease: LeaseId,
    pub(crate) record: Record,
}

impl NodeEntry {
    /// `None` if the key is no node's record.
    pub(crate) fn of(row: &KeyValue) -> Option<Self> {
        Some(Self {
            name: std::str::from_utf8(&row.key).ok()?.strip_prefix(NODES)?.into(),
            incarnation: row.create_revision.cast_unsigned(),
            lease: Some(LeaseId(row.lease)).filter(|lease| lease.0 != 0)?,
            record: serde_json::from_slice(&row.value).ok()?,
        })
    }
}

fn proof(secret: &[u8]) -> String {
    ring::digest::digest(&ring::digest::SHA256, secret).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn get(store: &Store<'_, impl Read>, key: &str) -> Result<Option<KeyValue>, NoAnswer> {
    Ok(store.range(&RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() })?.kvs.pop())
}

pub(crate) fn find_node(store: &Store<'_, impl Read>, name: &str) -> Result<Option<NodeEntry>, NoAnswer> {
    Ok(get(store, &format!("{NODES}{name}"))?.as_ref().and_then(NodeEntry::of))
}

pub(crate) fn nodes(store: &Store<'_, impl Read>) -> Result<Vec<NodeEntry>, NoAnswer> {
    let range = RangeRequest { key: NODES.into(), range_end: prefix_end(NODES.as_bytes()), ..RangeRequest::default() };
    Ok(store.range(&range)?.kvs.iter().filter_map(NodeEntry::of).collect())
}

/// The node that has this secret.
fn own_node(store: &Store<'_, impl Read>, name: &str, secret: &[u8]) -> Result<NodeEntry, NoAnswer> {
    let found = find_node(store, name)?.filter(|node| node.record.proof == proof(secret));
    Ok(found.ok_or_else(|| Reject::NotFound(format!("this incarnation of the actor node {name}")))?)
}
