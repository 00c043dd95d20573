//! Enrols a worker-only node: it joins the cluster, and exchanges a join token for its own credential.
//!
//! The credential is stored with the node's identity. A join token is used if no credential came from it yet, so the
//! same start serves a new worker, one that has held the cluster's token, and one whose credential was revoked.

use cairn_model::consensus::LOG_FILE;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::Address;
use cairn_model::io::{Io, JOIN_TOKEN_PREFIX, Tokens};
use cairn_model::proto::v1::{JoinReply, Member, MemberRole};
use cairn_raft::log::{Identity, Log};

use super::identity::{check_role, draw_uuid};
use super::join::Joins;
use super::{join, reset};
use crate::Role;

/// A worker that belongs to a cluster.
pub(crate) struct Enrolled {
    pub(crate) log: Log,
    pub(crate) uuid: [u8; 16],
    pub(crate) joined: JoinReply,
}

/// Whether a data directory holds a worker's credential.
pub fn has_credential(io: &Io) -> Result<bool, Fault> {
    Ok(stored(io)?.is_some_and(|joined| joined.credential.is_some()))
}

/// The servers that the worker in a data directory has last known.
pub fn known_servers(io: &Io) -> Result<Vec<Address>, Fault> {
    servers(&stored(io)?.unwrap_or_default())
}

fn stored(io: &Io) -> Result<Option<JoinReply>, Fault> {
    let has_log =
        io.disk.list().context(|| format!("read {}", io.disk.describe()))?.iter().any(|name| name == LOG_FILE);
    if has_log { Log::open(&*io.disk)?.joined() } else { Ok(None) }
}

/// Guards a worker that has a credential and was given no tokens. Call it before the node listens.
pub(crate) fn guard(io: Io) -> Result<Io, Fault> {
    Ok(if io.network.tokens().is_none() && has_credential(&io)? { io.with_tokens(Tokens::empty()) } else { io })
}

/// The id of the join token that a node was given.
///
/// # Errors
/// It was given a token that no node of this role can use.
pub(crate) fn join_token(io: &Io, role: Role) -> Result<Option<u64>, Fault> {
    let Some(token) = io.network.tokens().and_then(|tokens| tokens.signed()) else { return Ok(None) };
    match token.strip_prefix(JOIN_TOKEN_PREFIX).and_then(|rest| rest.split_once('.')?.0.parse().ok()) {
        Some(id) if role == Role::Worker => Ok(Some(id)),
        Some(_) => Err(Fault::new("the token is a join token: start with --role worker, or give the cluster's token")),
        None => Err(Fault::new("the token is a client's; a node needs the cluster's token, or a worker a join token")),
    }
}

/// Reads the worker's identity, or gets one.
pub(crate) async fn enrol(
    io: &Io,
    seeds: &[Address],
    address: &Address,
    wants_certificate: bool,
) -> Result<Enrolled, Fault> {
    let joins = Joins::Worker { wants_certificate };
    let mut log = Log::open(&*io.disk)?;
    let stored = log.joined()?.and_then(|joined| joined.credential);
    let is_new = |token: &u64| stored.as_ref().is_none_or(|credential| credential.token != *token);
    let new_token = join_token(io, Role::Worker)?.filter(is_new);
    // A restore rolls token ids back, so even an equal id may belong to a new token.
    if let Some(joined) = log.joined()?.filter(|joined| joined.role() == MemberRole::Worker)
        && let Some(is_held) = reset::replacement(io, Identity::of(&joined).cluster, seeds, &servers(&joined)?).await
    {
        let tasks = if is_held { "keeping its instances until the release" } else { "stopping its tasks" };
        tracing::warn!("this worker's cluster was restored from a backup; {tasks}, and joining anew");
        drop(log);
        reset::leave(io, is_held).await?;
        log = Log::open(&*io.disk)?;
    }
    let uuid = log.uuid(|| draw_uuid(io))?;
    let joined = match log.joined()? {
        Some(mut joined) => {
            check_role(io, &joined, Role::Worker)?;
            if new_token.is_some() {
                renew(io, &mut log, &mut joined, seeds, (&uuid, address), joins).await?;
            }
            joined
        }
        None if seeds.is_empty() => {
            let text = "holds no worker of a cluster: to enter one start with --join and the address of a member";
            return Err(Fault::new(format!("{} {text}", io.disk.describe())));
        }
        None => {
            let joined = join::join(io, seeds, &uuid, address, joins, &[]).await?;
            check_taken_in(&joined)?;
            log.establish(&joined, &[])?;
            joined
        }
    };
    if joined.credential.as_ref().is_some_and(|it| it.is_certified) != wants_certificate {
        let (has, option) = if wants_certificate {
            ("its own certificate", " --certificate")
        } else {
            ("a certificate from the cluster", "")
        };
        return Err(Fault::new(format!(
            "worker {} has joined with {has}; to change that, give it a new join token: cairn token create --worker{option}",
            joined.id
        )));
    }
    if let Some((tokens, credential)) = io.network.tokens().zip(joined.credential.as_ref()) {
        tokens.set_credential(credential);
    }
    Ok(Enrolled { log, uuid, joined })
}

/// Exchanges a join token for the credential of a worker that has joined before.
async fn renew(
    io: &Io,
    log: &mut Log,
    joined: &mut JoinReply,
    seeds: &[Address],
    (uuid, address): (&[u8; 16], &Address),
    joins: Joins,
) -> Result<(), Fault> {
    let known = [&servers(joined)?, seeds].concat();
    // A worker that the cluster knows gets its own id back. Without an answer it does not start: the exchange may have
    // ended its old credential.
    let answer = match join::ask(io, &known, uuid, address, joins, &[]).await? {
        Err(why) if joined.credential.is_some() => {
            tracing::warn!(%why, "the join token was not exchanged; this worker keeps its credential");
            return Ok(());
        }
        answer => answer?,
    };
    if Identity::of(&answer) != Identity::of(joined) {
        return Err(Fault::new(format!(
            "the join token is of another cluster than {}; there, remove worker {}. To leave this cluster: cairn reset",
            io.disk.describe(),
            answer.id
        )));
    }
    *joined = answer;
    log.rejoin(joined)
}

/// Checks that the node was added as a worker. A leader of an older version adds every node as a learner.
fn check_taken_in(joined: &JoinReply) -> Result<(), Fault> {
    match joined.role() {
        MemberRole::Worker => Ok(()),
        _ => Err(Fault::new(format!(
            "the leader does not support stateless workers, and added this node as learner {id}: \
             upgrade the members, remove it with `cairn cluster remove {id}`, run `cairn reset` on this \
             data directory, and start again",
            id = joined.id
        ))),
    }
}

pub(crate) fn servers(joined: &JoinReply) -> Result<Vec<Address>, Fault> {
    let address =
        |member: &Member| member.address.parse().context(|| format!("read the address of member {}", member.id));
    joined.members.iter().map(address).collect()
}
