//! The command with which an actor node changes its records, and the rule that nothing else of a limited user does.

use std::ops::Bound;

use cairn_model::error::{Fault, KvReject};
use cairn_model::ids::LeaseId;
use cairn_model::limits::{ACTOR_CLAIMS_MAX, ACTOR_NODES_MAX};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, TxnRequest};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::actor_claim::Kind as ClaimKind;
use cairn_model::proto::v1::actor_failure::Kind as FailureKind;
use cairn_model::proto::v1::change_actors::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ActorClaim, ActorFailure, ChangeActors, ChangeActorsReply, ClaimOutcome, PutActorNode};
use cairn_model::rules::actor::{
    ACTIVATIONS, DIRECTORY, GROUPS, NAMES, NODES, NodeEntry, RESERVATIONS, Record, STATES, check,
};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::format;
use cairn_model::rules::kv::{NoAnswer, prefix_end};

use crate::apply::service::gate;
use crate::apply::{Apply, kv, lease, service};
use crate::error::{ApplyError, ignore_refusal, limit_reached, not_found};
use crate::rows;
use crate::rows::actor::{find_node, get, nodes, own_node, proof};
use crate::wording::frozen;

pub(crate) fn change(
    apply: &mut Apply<'_>,
    request: &ChangeActors,
    user: &str,
) -> Result<ChangeActorsReply, ApplyError> {
    check(request)?;
    let auth = apply.auth.clone();
    let rights = auth.rights(user)?;
    rights.write(format!("{NODES}{}", request.node).as_bytes(), b"")?;
    // A state that was restored has no key, and the nodes that it lists must register again.
    if apply.head.credential_key.is_empty() {
        return not_found(frozen::noun::actor_node(&request.node));
    }
    let change = request.change.as_ref().expect("it was checked");
    if !matches!(change, Change::Renew(_)) && apply.head.alarms_corrupt > 0 {
        return Err(KvReject::Corrupt.into());
    }
    if let Change::Put(put) = change {
        let reply = put_node(apply, request, put, (user, rights))?;
        if reply.incarnation > 0 && apply.has(format::ACTOR_TRIALS) {
            service::trial::note_node(apply, &request.node, put, user)?;
        }
        return Ok(reply);
    }
    let node = own_node(&kv::current(apply), &request.node, &request.secret)?;
    let mut reply = ChangeActorsReply { incarnation: node.incarnation, ..Default::default() };
    match change {
        Change::Renew(_) => renew(apply, &node)?,
        Change::Remove(_) => drop(lease::revoke(apply, &LeaseRevokeRequest { id: node.lease.0 })?),
        Change::Claims(all) => {
            reply.claims = all.claims.iter().map(|it| claim(apply, &node, it, rights)).collect::<Result<_, _>>()?;
        }
        Change::Put(_) => unreachable!("it was handled above"),
    }
    Ok(reply)
}

/// Registers a node or updates its record, and renews its lease.
fn put_node(
    apply: &mut Apply<'_>,
    request: &ChangeActors,
    put: &PutActorNode,
    (user, rights): (&str, Rights<'_>),
) -> Result<ChangeActorsReply, ApplyError> {
    rights.read(DIRECTORY.as_bytes(), &prefix_end(DIRECTORY.as_bytes()))?;
    for states in put.kinds.iter().map(|kind| format!("{STATES}{kind}/").into_bytes()) {
        rights.read(&states, &prefix_end(&states)).and(rights.write(&states, &prefix_end(&states)))?;
    }
    let PutActorNode { address, certificate, kinds, ttl_s, is_update, task } = put.clone();
    let task = gate::instance_of(apply, user, task)?.map(|(task, _)| task);
    let is_standby = task.map_or(Ok(false), |task| gate::holds_back(apply, task))?;
    let record = Record { address, certificate, kinds, proof: proof(&request.secret), task, is_standby };
    let found = if is_update {
        Some(own_node(&kv::current(apply), &request.node, &request.secret)?)
    } else {
        find_node(&kv::current(apply), &request.node)?
    };
    let lease = match &found {
        Some(holder) if holder.record.proof != record.proof => {
            let row = rows::lease::find(&apply.rows, holder.lease)?.unwrap_or_default();
            let holder = holder.record.address.clone();
            return Ok(ChangeActorsReply {
                holder,
                holder_ends_ms: row.end_ms,
                holder_ttl_s: row.ttl_s,
                ..Default::default()
            });
        }
        Some(own) => lease::renew(apply, own.lease).map(|()| own.lease.0)?,
        None if nodes(&kv::current(apply))?.len() >= ACTOR_NODES_MAX => {
            return limit_reached(frozen::limit::ACTOR_NODES, ACTOR_NODES_MAX as u64);
        }
        None => {
            let id = i64::from_str_radix(&record.proof[..15], 16).expect("a proof is hexadecimal") | 1;
            lease::grant(apply, &LeaseGrantRequest { id, ttl: ttl_s.cast_signed() })?.id
        }
    };
    let key = format!("{NODES}{}", request.node);
    // A repeated registration may arrive after an update.
    if is_update || found.is_none() {
        write_record(apply, &request.node, &record, LeaseId(lease))?;
    }
    let incarnation = get(&kv::current(apply), &key)?.unwrap_or_default().create_revision.cast_unsigned();
    Ok(ChangeActorsReply { incarnation, ..Default::default() })
}

fn write_record(apply: &mut Apply<'_>, node: &str, record: &Record, lease: LeaseId) -> Result<(), ApplyError> {
    let value = serde_json::to_string(record).expect("strings become JSON");
    kv::set_leased(apply, &format!("{NODES}{node}"), Some((value, lease)))
}

/// Renews a node's lease, and notes whether it is a standby.
fn renew(apply: &mut Apply<'_>, node: &NodeEntry) -> Result<(), ApplyError> {
    lease::renew(apply, node.lease)?;
    let Some(task) = node.record.task.filter(|_| apply.has(format::VERSION_GATE)) else { return Ok(()) };
    let is_standby = gate::review(apply, task)?;
    if is_standby == node.record.is_standby {
        return Ok(());
    }
    match write_record(apply, &node.name, &Record { is_standby, ..node.record.clone() }, node.lease) {
        // A full store must not cost the node its lease.
        Err(ApplyError::Refused(_)) => Ok(()),
        written => written,
    }
}

/// Creates a key if it is absent, or removes the node's own. Both are idempotent.
fn claim(
    apply: &mut Apply<'_>,
    node: &NodeEntry,
    claim: &ActorClaim,
    rights: Rights<'_>,
) -> Result<ClaimOutcome, ApplyError> {
    let name = &claim.name;
    let actor = format!("{}@{}", claim.actor, node.name);
    let (key, value, permission) = match claim.kind() {
        ClaimKind::Name => (format!("{NAMES}{name}"), actor, format!("{NAMES}{name}")),
        ClaimKind::Member => (format!("{GROUPS}{name}/{actor}"), String::new(), format!("{GROUPS}{name}/{actor}")),
        ClaimKind::Activation => (format!("{ACTIVATIONS}{name}"), node.name.clone(), format!("{STATES}{name}")),
        ClaimKind::Reservation => {
            let permission = if name.contains('/') { STATES } else { NAMES };
            (format!("{RESERVATIONS}{name}"), node.name.clone(), format!("{permission}{name}"))
        }
    };
    let refuse = |kind: FailureKind, text: String| {
        Ok(ClaimOutcome { token: 0, failure: Some(ActorFailure { kind: kind.into(), text }) })
    };
    let held = apply.index.read().expect("no code panics while it holds the index").count_leased(node.lease);
    let found = get(&kv::current(apply), &key)?;
    let is_own = found.as_ref().is_some_and(|row| row.lease == node.lease.0);
    let token = match found {
        _ if claim.releases && !is_own => 0,
        _ if claim.releases => kv::set_leased(apply, &key, None).map(|()| 0)?,
        _ if rights.write(permission.as_bytes(), b"").is_err() => {
            return refuse(FailureKind::Denied, frozen::store::claim_denied(&permission));
        }
        Some(row) if is_own => row.create_revision.cast_unsigned(),
        Some(row) => return refuse(FailureKind::Taken, frozen::store::claim_taken(name, holder_of(&row))),
        None if held > ACTOR_CLAIMS_MAX => {
            let text = frozen::store::claims_full(&node.name, ACTOR_CLAIMS_MAX);
            return refuse(FailureKind::Full, text);
        }
        None => {
            if let Some(other) = use_reservation(apply, node, claim)? {
                sometimes!("a claim was refused for another node's reservation");
                return refuse(FailureKind::Taken, frozen::store::claim_taken(name, &other));
            }
            kv::set_leased(apply, &key, Some((value, node.lease)))?;
            apply.head.revision
        }
    };
    Ok(ClaimOutcome { token, failure: None })
}

/// Ends the node's reservation of what it claims, so that others can take over at once if the actor fails to start.
/// Returns the node that has the reservation, if that is another.
fn use_reservation(apply: &mut Apply<'_>, node: &NodeEntry, claim: &ActorClaim) -> Result<Option<String>, ApplyError> {
    if !apply.has(format::ACTOR_TRIALS) || !matches!(claim.kind(), ClaimKind::Name | ClaimKind::Activation) {
        return Ok(None);
    }
    let key = format!("{RESERVATIONS}{}", claim.name);
    let Some(row) = get(&kv::current(apply), &key)? else { return Ok(None) };
    if row.lease != node.lease.0 {
        return Ok(Some(holder_of(&row)));
    }
    kv::set_leased(apply, &key, None)?;
    Ok(None)
}

fn holder_of(row: &KeyValue) -> String {
    String::from_utf8_lossy(&row.value[..row.value.len().min(512)]).into()
}

/// Removes all nodes with their leases.
pub(crate) fn remove_all(apply: &mut Apply<'_>) -> Result<(), Fault> {
    for node in NoAnswer::in_apply(nodes(&kv::current(apply)))?.unwrap_or_default() {
        ignore_refusal(lease::revoke(apply, &LeaseRevokeRequest { id: node.lease.0 }))?;
    }
    Ok(())
}

/// Whether a command would change the directory directly, which only root may.
pub(crate) fn is_bypassed(apply: &Apply<'_>, kind: &Kind) -> Result<bool, Fault> {
    fn deletes(apply: &Apply<'_>, delete: &DeleteRangeRequest) -> Result<bool, Fault> {
        let prefix = DIRECTORY.as_bytes();
        let spans = rows::kv::bounds(&delete.key, &delete.range_end).is_some_and(|(_, end)| match end {
            Bound::Included(end) | Bound::Excluded(end) => *delete.key < *prefix && end > prefix,
            Bound::Unbounded => *delete.key < *prefix,
        });
        Ok(delete.key.starts_with(prefix) || spans && kv::first_key(apply, prefix)?.is_some())
    }
    fn changes(apply: &Apply<'_>, txn: &TxnRequest) -> Result<bool, Fault> {
        txn.success.iter().chain(&txn.failure).try_fold(false, |found, operation| match &operation.request {
            _ if found => Ok(true),
            Some(Request::RequestPut(put)) => Ok(put.key.starts_with(DIRECTORY.as_bytes())),
            Some(Request::RequestDeleteRange(delete)) => deletes(apply, delete),
            Some(Request::RequestTxn(txn)) => changes(apply, txn),
            Some(Request::RequestRange(_)) | None => Ok(false),
        })
    }
    match kind {
        _ if !apply.has(format::ACTORS) => Ok(false),
        Kind::Put(put) => Ok(put.key.starts_with(DIRECTORY.as_bytes())),
        Kind::DeleteRange(delete) => deletes(apply, delete),
        Kind::Txn(txn) => changes(apply, txn),
        Kind::LeaseRevoke(revoke) => {
            let index = apply.index.read().expect("no code panics while it holds the index");
            Ok(index.leased(LeaseId(revoke.id)).any(|key| key.starts_with(DIRECTORY.as_bytes())))
        }
        _ => Ok(false),
    }
}
