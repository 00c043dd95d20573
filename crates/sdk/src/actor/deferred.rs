//! Replies that are sent after their handler has returned.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::cell::Cell;
use super::mailbox::Origin;
use super::{Actor, ActorError, Context, Error};

/// The outstanding reply to one message; see [`Context::defer`]. Dropping it fails the ask with
/// [`ErrorKind::Unknown`](super::ErrorKind::Unknown).
#[must_use]
pub struct Deferred<A: Actor> {
    cell: Arc<Cell<A>>,
    origin: Option<Origin<A::Reply>>,
}

impl<A: Actor> Context<A> {
    /// Takes over the reply to the current message, to send it from a later handler, a hook or another task. The reply
    /// that this handler returns is discarded. Until then a virtual actor stays active. The asker's timeout still applies.
    ///
    /// If nothing waits for a reply, as after a tell or in a hook, the result sends nothing.
    pub fn defer(&mut self) -> Deferred<A> {
        let origin = self.current.take_if(|origin| origin.asks());
        if let Some(Origin::Remote(delivery)) = &origin {
            delivery.send_credit();
        }
        if origin.is_some() {
            self.cell.mailbox.keep_active(1);
            self.cell.control.core.deferred.fetch_add(1, Ordering::Relaxed);
        }
        Deferred { cell: self.cell.clone(), origin }
    }
}

impl<A: Actor> Deferred<A> {
    /// Sends the reply.
    pub fn reply(mut self, reply: A::Reply) {
        self.end(|_| Ok(reply));
    }

    /// Fails the ask with [`ErrorKind::Refused`](super::ErrorKind::Refused).
    pub fn refuse(mut self, why: impl std::fmt::Display) {
        self.end(|cell| Err(cell.refusal(&ActorError::new(why))));
    }

    fn end(&mut self, answer: impl FnOnce(&Cell<A>) -> Result<A::Reply, Error>) {
        if let Some(origin) = self.origin.take() {
            self.cell.answer(origin, answer(&self.cell));
            self.cell.mailbox.keep_active(-1);
            self.cell.control.core.deferred.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl<A: Actor> Drop for Deferred<A> {
    fn drop(&mut self) {
        self.end(|cell| {
            Err(Error::unknown(format_args!(
                "{} has stopped, or has dropped its deferred reply",
                cell.control.address()
            )))
        });
    }
}
