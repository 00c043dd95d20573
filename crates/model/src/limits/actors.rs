//! The bounds of actors and tuples.

use std::time::Duration;

/// Bytes in the name of an actor, actor node, group, kind, application or tuple space.
pub const ACTOR_NAME_BYTES_MAX: usize = 128;
/// Bytes in the id of a virtual actor.
pub const ACTOR_ID_BYTES_MAX: usize = 512;
/// Bytes of JSON in a message or reply that is encoded, and in the saved state of a virtual actor.
pub const ACTOR_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of an exit reason or a handler's error; the rest is cut off.
pub const ACTOR_REASON_BYTES_MAX: usize = 2_048;
/// Default capacity of a mailbox, and the most messages that a node has under way to one address.
pub const MAILBOX_MESSAGES: usize = 1_024;
/// Largest capacity of a mailbox.
pub const MAILBOX_MESSAGES_MAX: usize = 1 << 24;
/// Bytes that a node has under way to one address.
pub const ACTOR_ROUTE_BYTES_MAX: usize = 4 * ACTOR_MESSAGE_BYTES_MAX;
/// Addresses to which one node has routes, and its monitors and links on one other node.
pub const ACTOR_ROUTES_MAX: usize = 1 << 20;
/// Actor nodes in a cluster.
pub const ACTOR_NODES_MAX: usize = 1_000;
/// Kinds of virtual actors, applications, checks of one application, and tracked operations, each on one node.
pub const ACTOR_KINDS_MAX: usize = 256;
/// Global names, group memberships and activations of one node, together.
pub const ACTOR_CLAIMS_MAX: usize = 250_000;
/// Claims in one command.
pub const ACTOR_CLAIMS_AT_ONCE: usize = 256;
/// Actors in one page of a list.
pub const ACTORS_PAGE: usize = 2_000;

/// Fields of a tuple or a pattern.
pub const TUPLE_FIELDS_MAX: usize = 32;
/// Actor nodes of one instance of a service that the leader tries in an update.
pub const INSTANCE_ACTOR_NODES_MAX: usize = 8;
/// Bytes of a tuple's fields.
pub const TUPLE_BYTES_MAX: usize = 64 * 1024;
/// Tuples in one space. A take scans at most these.
pub const SPACE_TUPLES_MAX: u64 = 100_000;
/// Bytes of the tuples in one space.
pub const SPACE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Bytes of the tuples in all spaces.
pub const TUPLES_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// Spaces that have tuples.
pub const SPACES_MAX: u64 = 10_000;
/// Removed tuples that a space keeps for its subscribers; before format 8, all spaces together.
pub const TUPLES_KEPT: u64 = 10_000;
/// Bytes of the removed tuples that are kept.
pub const TUPLES_BYTES_KEPT: u64 = 16 * 1024 * 1024;
/// All spaces together keep as many removed tuples as this many full ones.
pub const SPACES_KEPT: u64 = 16;
/// Longest time to live or hold of a tuple.
pub const TUPLE_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Deadlines of tuples that one command handles.
pub const EXPIRE_TUPLES_MAX: usize = 5_000;
