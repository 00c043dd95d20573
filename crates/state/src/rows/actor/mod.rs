//! The directory of actors: ordinary keys, which each actor node changes through one command.
//!
//! | key below `/cairn/actors/` | value | under the node's lease |
//! |---|---|---|
//! | `directory/nodes/NODE` | a `Record` as JSON; the key's creation revision is the node's incarnation | yes |
//! | `directory/names/NAME` | `actor@node` | yes |
//! | `directory/groups/GROUP/actor@node` | empty | yes |
//! | `directory/next/NAME`, `directory/next/KIND/ID` | the node that has reserved it for a trial | yes |
//! | `directory/virtual/KIND/ID` | the node; the key's creation revision is the fencing token | yes |
//! | `state/KIND/ID` | the saved state as JSON | no |
//!
//! `inbox/NODE` and `applications/NAME` are no keys: they only name permissions.

mod lookup;

use cairn_model::error::Reject;
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::rules::actor::{NODES, NodeEntry};
use cairn_model::rules::kv::{NoAnswer, prefix_end};
use cairn_model::table::Read;

pub use self::lookup::{loads, locate, member_ticket, ticket, ticket_key};
use crate::rows::kv::Store;
use crate::wording::frozen;

pub(crate) fn proof(secret: &[u8]) -> String {
    ring::digest::digest(&ring::digest::SHA256, secret).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn get(store: &Store<'_, impl Read>, key: &str) -> Result<Option<KeyValue>, NoAnswer> {
    Ok(store.range(&RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() })?.kvs.pop())
}

/// A node's current incarnation; `None` if the directory has no valid record for it.
pub fn find_node(store: &Store<'_, impl Read>, name: &str) -> Result<Option<NodeEntry>, NoAnswer> {
    Ok(get(store, &format!("{NODES}{name}"))?.as_ref().and_then(NodeEntry::of))
}

/// All registered actor nodes, sorted by name; malformed records are skipped.
pub fn nodes(store: &Store<'_, impl Read>) -> Result<Vec<NodeEntry>, NoAnswer> {
    let range = RangeRequest { key: NODES.into(), range_end: prefix_end(NODES.as_bytes()), ..RangeRequest::default() };
    Ok(store.range(&range)?.kvs.iter().filter_map(NodeEntry::of).collect())
}

/// The node that has this secret.
pub(crate) fn own_node(store: &Store<'_, impl Read>, name: &str, secret: &[u8]) -> Result<NodeEntry, NoAnswer> {
    let found = find_node(store, name)?.filter(|node| node.record.proof == proof(secret));
    Ok(found.ok_or_else(|| Reject::NotFound(frozen::noun::actor_incarnation(name)))?)
}
