//! The keys and records of the directory of actors, and validation of its changes.

pub mod address;

use ring::hmac;
use serde::{Deserialize, Serialize};

pub use self::address::{ActorAddress, check_name, check_node};
use crate::error::Reject;
use crate::ids::{Address, LeaseId};
use crate::limits::{ACTOR_CLAIMS_AT_ONCE, ACTOR_KINDS_MAX};
use crate::proto::mvccpb::KeyValue;
use crate::proto::v1::actor_claim::Kind as ClaimKind;
use crate::proto::v1::change_actors::Change;
use crate::proto::v1::{ActorClaim, ActorStatus, ActorTicket, ChangeActors};

/// The key prefix that covers nodes, global names, groups and activations.
pub const DIRECTORY: &str = "/cairn/actors/directory/";
/// The key prefix of nodes: the node's name follows, and the value is a `Record` as JSON.
pub const NODES: &str = "/cairn/actors/directory/nodes/";
/// The key prefix of global names; each value is the holder's `name@node`.
pub const NAMES: &str = "/cairn/actors/directory/names/";
/// The key prefix of group memberships: `<group>/<actor>` follows, and the value is empty.
pub const GROUPS: &str = "/cairn/actors/directory/groups/";
/// The key prefix of reservations; a global name or `<kind>/<id>` follows, and the value is the node that gets it next.
pub const RESERVATIONS: &str = "/cairn/actors/directory/next/";
/// Sorts after the four above, so that one watch covers those and leaves activations out.
pub const ACTIVATIONS: &str = "/cairn/actors/directory/virtual/";
/// The key prefix of the saved states of virtual actors; `<kind>/<id>` follows.
pub const STATES: &str = "/cairn/actors/state/";
/// Write permission here allows messages to a node's actors, and monitors and links on them.
pub const INBOXES: &str = "/cairn/actors/inbox/";
/// Write permission here allows starting and stopping an application.
pub const APPLICATIONS: &str = "/cairn/actors/applications/";
/// The length of the secret that proves a node's identity.
pub const SECRET_BYTES: usize = 32;

/// What the directory says about a node. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The network address at which callers reach the node.
    pub address: String,
    /// The only certificate that callers accept from it; empty without TLS.
    pub certificate: String,
    /// The kinds of virtual actors that it activates.
    pub kinds: Vec<String>,
    /// The SHA-256 of its secret.
    pub proof: String,
    /// From format 10 on: the instance of a service that runs it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<u64>,
    /// Its version of that service is not proven, so it activates only the kinds that no other node serves.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_standby: bool,
}

/// One incarnation of an actor node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEntry {
    /// The node's key without the prefix `NODES`.
    pub name: String,
    /// The revision at which the node's key was created.
    pub incarnation: u64,
    /// The lease that the node's key is attached to; never 0.
    pub lease: LeaseId,
    /// The key's value, decoded from JSON.
    pub record: Record,
}

impl NodeEntry {
    /// `None` if the key is no node's record.
    pub fn of(row: &KeyValue) -> Option<Self> {
        Some(Self {
            name: std::str::from_utf8(&row.key).ok()?.strip_prefix(NODES)?.into(),
            incarnation: row.create_revision.cast_unsigned(),
            lease: Some(LeaseId(row.lease)).filter(|lease| lease.0 != 0)?,
            record: serde_json::from_slice(&row.value).ok()?,
        })
    }
}

const CERTIFICATE_BYTES_MAX: usize = 4_096;
const TTL_SECONDS_MAX: u64 = 3_600;

/// Validates a change without reading the state.
pub fn check(request: &ChangeActors) -> Result<(), Reject> {
    let within = |what: &str, value: usize, most: usize| match value <= most {
        true => Ok(()),
        false => Err(format!("{value} {what}; at most {most}")),
    };
    let check = || {
        check_node(&request.node)?;
        if request.secret.len() != SECRET_BYTES {
            return Err(format!("a secret of {} bytes; it has {SECRET_BYTES}", request.secret.len()));
        }
        match request.change.as_ref().ok_or("the change is missing, or from a newer version")? {
            Change::Put(put) => {
                put.address.parse::<Address>().map_err(|error| error.to_string())?;
                within("bytes of certificate", put.certificate.len(), CERTIFICATE_BYTES_MAX)?;
                within("seconds of lease", put.ttl_s as usize, TTL_SECONDS_MAX as usize)?;
                within("kinds", put.kinds.len(), ACTOR_KINDS_MAX)?;
                put.kinds.iter().try_for_each(|kind| check_name("kind", kind))
            }
            Change::Claims(all) => {
                within("claims", all.claims.len(), ACTOR_CLAIMS_AT_ONCE)?;
                all.claims.iter().try_for_each(check_claim)
            }
            Change::Renew(_) | Change::Remove(_) => Ok(()),
        }
    };
    check().map_err(|why| Reject::Invalid { field: "actor node".into(), why })
}

fn check_claim(claim: &ActorClaim) -> Result<(), String> {
    match ClaimKind::try_from(claim.kind).map_err(|_| "the kind of a claim is from a newer version")? {
        ClaimKind::Name | ClaimKind::Member => check_name("name", &claim.name).and(check_name("actor", &claim.actor)),
        ClaimKind::Reservation if !claim.name.contains('/') => check_name("name", &claim.name),
        ClaimKind::Activation | ClaimKind::Reservation => match ActorAddress::parse(&claim.name, None)? {
            ActorAddress::Virtual { .. } => Ok(()),
            other => Err(format!("{other} is not the address of a virtual actor")),
        },
    }
}

/// Whether the ticket has a valid HMAC-SHA256 of its node and incarnation under `key`.
pub fn is_signed(key: &[u8], ticket: &ActorTicket) -> bool {
    let text = format!("{} {}", ticket.node, ticket.incarnation);
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes(), &ticket.signature).is_ok()
}

/// For how long an actor has been in its handler, and which actor it waits for.
pub fn busy_text(actor: &ActorStatus) -> String {
    let busy = format!("busy for {} s", actor.busy_ms / 1_000);
    if !actor.awaited_mailbox.is_empty() {
        format!("{busy}, waiting for room in the mailbox of {}", actor.awaited_mailbox)
    } else if !actor.awaited_reply.is_empty() {
        format!("{busy}, waiting for a reply of {}", actor.awaited_reply)
    } else {
        busy
    }
}
