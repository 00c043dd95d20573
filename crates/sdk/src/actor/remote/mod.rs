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
mod inbound;
pub(super) mod inlet;
pub(super) mod outbox;
pub mod outside;
pub(super) mod peer;
pub mod placement;
mod resolve;
pub(super) mod server;
mod stream;

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use cairn_model::limits::ACTOR_MESSAGE_BYTES_MAX;
use cairn_model::wire::Wire;

/// A batch ends with the frame that reaches this size.
const BATCH_BYTES: usize = 64 * 1024;
/// The largest batch that is accepted.
const BATCH_BYTES_MAX: usize = BATCH_BYTES + 2 * ACTOR_MESSAGE_BYTES_MAX;

/// The frames that wait for a stream. Credit bounds them.
struct Frames<T> {
    queue: VecDeque<T>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl<T> Default for Frames<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new(), waker: None, is_closed: false }
    }
}

impl<T: Wire> Frames<T> {
    fn push(&mut self, frame: T) {
        if !self.is_closed {
            self.queue.push_back(frame);
            self.wake();
        }
    }

    fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    fn close(&mut self) {
        (self.is_closed, self.queue) = (true, VecDeque::new());
        self.wake();
    }

    /// What has queued up; `None` once it is closed.
    fn poll_batch(&mut self, context: &Context<'_>) -> Poll<Option<Vec<T>>> {
        if self.is_closed {
            return Poll::Ready(None);
        }
        if self.queue.is_empty() {
            self.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        let mut bytes = 0;
        let fits = |frame: &&T| {
            let before = bytes;
            bytes += frame.encoded_len() + 4;
            before < BATCH_BYTES
        };
        let count = self.queue.iter().take_while(fits).count();
        Poll::Ready(Some(self.queue.drain(..count).collect()))
    }
}
