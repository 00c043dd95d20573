//! The queue of frames at each end of a stream between nodes.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use cairn_model::limits::ACTOR_MESSAGE_BYTES_MAX;
use cairn_model::wire::Wire;

/// A batch ends with the frame that reaches this size.
const BATCH_BYTES: usize = 64 * 1024;
/// The largest batch that is accepted.
pub(super) const BATCH_BYTES_MAX: usize = BATCH_BYTES + 2 * ACTOR_MESSAGE_BYTES_MAX;

/// The frames that wait for a stream. Credit bounds them.
pub(super) struct Frames<T> {
    pub(super) queue: VecDeque<T>,
    waker: Option<Waker>,
    pub(super) is_closed: bool,
}

impl<T> Default for Frames<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new(), waker: None, is_closed: false }
    }
}

impl<T: Wire> Frames<T> {
    pub(super) fn push(&mut self, frame: T) {
        if !self.is_closed {
            self.queue.push_back(frame);
            self.wake();
        }
    }

    pub(super) fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn close(&mut self) {
        (self.is_closed, self.queue) = (true, VecDeque::new());
        self.wake();
    }

    /// What has queued up; `None` once it is closed.
    pub(super) fn poll_batch(&mut self, context: &Context<'_>) -> Poll<Option<Vec<T>>> {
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
