//! Which node has an actor, and the ticket with which a caller may reach that node.
//!
//! A node's ticket key is derived from the cluster's credential key, so members and that node know it, and no row does.

use std::collections::BTreeSet;

use bytes::Bytes;
use cairn_model::error::Reject;
use cairn_model::proto::v1::{ActorNodeLoad, ActorTicket, GetActorTicket, Head, LocateActorReply};
use cairn_model::rules::actor::{ACTIVATIONS, ActorAddress, INBOXES, NAMES, NodeEntry};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use ring::hmac;
use xxhash_rust::xxh3::xxh3_64;

use super::{find_node, get, nodes, own_node};
use crate::rows::kv::Store;
use crate::rows::view::View;
use crate::wording::frozen;

/// Finds an actor's node, or picks one for an inactive virtual actor; `node` is empty if there is none.
pub fn locate(
    head: &Head,
    rows: &View,
    address: &ActorAddress,
    burst: u64,
    unreachable: &[String],
) -> Result<LocateActorReply, NoAnswer> {
    let store = Store::of(head, rows);
    let value =
        |key: String| Ok::<_, NoAnswer>(get(&store, &key)?.map(|row| String::from_utf8_lossy(&row.value).into_owned()));
    let holder = match address {
        ActorAddress::Named { node, .. } => find_node(&store, node)?.map(|node| node.name),
        ActorAddress::Global(name) => {
            value(format!("{NAMES}{name}"))?.and_then(|it| Some(it.split_once('@')?.1.into()))
        }
        ActorAddress::Virtual { .. } => value(format!("{ACTIVATIONS}{address}"))?,
    };
    Ok(match (holder, address) {
        (Some(node), _) => LocateActorReply { node, is_active: true, loads: Vec::new() },
        (None, ActorAddress::Virtual { kind, id }) => {
            let mut serving = serving(&store, kind)?;
            // Such a node gets no activations, so it would stay the least loaded.
            let unreachable: BTreeSet<&String> = unreachable.iter().collect();
            if serving.iter().any(|node| !unreachable.contains(&node.name)) {
                serving.retain(|node| !unreachable.contains(&node.name));
            }
            LocateActorReply {
                node: least_loaded(rows, &serving, id, burst).unwrap_or_default(),
                is_active: false,
                loads: Vec::new(),
            }
        }
        (None, _) => LocateActorReply::default(),
    })
}

/// The nodes that activate a kind. Standbys do only if no other node serves it.
fn serving(store: &Store<'_, View>, kind: &String) -> Result<Vec<NodeEntry>, NoAnswer> {
    let mut serving = nodes(store)?;
    serving.retain(|node| node.record.kinds.contains(kind));
    if !serving.iter().all(|node| node.record.is_standby) {
        serving.retain(|node| !node.record.is_standby);
    }
    Ok(serving)
}

/// The nodes that serve the kind of a virtual actor, with the loads by which [`locate`] picks one.
///
/// There are none during an alarm, which would refuse the next activation of an actor that was stopped to balance them.
pub fn loads(head: &Head, rows: &View, address: &ActorAddress) -> Result<Vec<ActorNodeLoad>, NoAnswer> {
    let ActorAddress::Virtual { kind, .. } = address else { return Ok(Vec::new()) };
    if head.alarms_no_space + head.alarms_corrupt > 0 {
        return Ok(Vec::new());
    }
    let serving = serving(&Store::of(head, rows), kind)?.into_iter();
    let index = rows.index().read().expect("no code panics while it holds the index");
    Ok(serving.map(|node| ActorNodeLoad { load: index.count_leased(node.lease) as u64, node: node.name }).collect())
}

/// Nodes within an eighth of the lowest load, or within the caller's burst, share the ids by hash. All lookups of a burst
/// see the same loads, and would otherwise pick the same node.
fn least_loaded(rows: &View, nodes: &[NodeEntry], id: &str, burst: u64) -> Option<String> {
    let index = rows.index().read().expect("no code panics while it holds the index");
    let least = nodes.iter().map(|node| index.count_leased(node.lease)).min()?;
    let candidates = nodes.iter().filter(|node| index.count_leased(node.lease) - least <= (least / 8).max(burst as _));
    candidates.max_by_key(|node| xxh3_64(format!("{} {id}", node.name).as_bytes())).map(|node| node.name.clone())
}

fn sign(key: &[u8], text: &str) -> Bytes {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec().into()
}

/// The key with which one incarnation of a node verifies tickets.
pub fn ticket_key(head: &Head, node: &str, incarnation: u64) -> Bytes {
    sign(&head.credential_key, &format!("actor node {node} {incarnation}"))
}

fn issue(head: &Head, target: &NodeEntry, node: String, incarnation: u64) -> ActorTicket {
    let signature = sign(&ticket_key(head, &target.name, target.incarnation), &format!("{node} {incarnation}"));
    ActorTicket { node, incarnation, signature, target: target.incarnation }
}

/// A member's own ticket for a node.
pub fn member_ticket(head: &Head, target: &NodeEntry) -> ActorTicket {
    issue(head, target, String::new(), 0)
}

/// A node's ticket for another node.
pub fn ticket(head: &Head, rows: &View, asked: &GetActorTicket, rights: Rights<'_>) -> Result<ActorTicket, NoAnswer> {
    rights.write(format!("{INBOXES}{}", asked.target).as_bytes(), b"")?;
    let store = Store::of(head, rows);
    // A restored state has no key to sign with, and the nodes that it lists must register again.
    let target = if head.credential_key.is_empty() { None } else { find_node(&store, &asked.target)? };
    let target = target.ok_or_else(|| Reject::NotFound(frozen::noun::actor_node(&asked.target)))?;
    let caller = own_node(&store, &asked.node, &asked.secret)?;
    Ok(issue(head, &target, caller.name, caller.incarnation))
}
