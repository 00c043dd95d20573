//! Messages between nodes. A caller opens one stream to each node that it talks to, and on it a route for each address.
//!
//! ```text
//!   ActorRef ──► Outbox ──► Peer's stream ═══ gRPC, or a loop within the process ═══ Inbound ──► Inlet ──► mailbox
//!                  ▲──────────────── credit, replies, and what was not handled ─────────────────────┘
//! ```
//!
//! An outbox keeps each message until the actor has taken it. When a route closes, the rest is known to be unhandled and
//! goes to the address's next holder. When a stream breaks, that is not known, and the rest are dead letters.

pub(super) mod callers;
pub(super) mod fence;
pub(super) mod inbound;
pub(super) mod outbox;
pub mod outside;
pub(super) mod peer;
pub mod placement;
mod resolve;
mod stream;

/// The time that an ask has left, as its letter has it.
fn timeout_ms(left: std::time::Duration) -> u32 {
    u32::try_from(left.as_millis() + 1).unwrap_or(0)
}
