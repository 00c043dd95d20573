//! The receiving end of a route, and the way back to its sender.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::proto::v1::caller_frame::Letter;
use cairn_model::proto::v1::caller_frame::letter::Mode;
use cairn_model::proto::v1::node_frame::{Closed, Credit, Kind, Opened, Outcome};
use cairn_model::proto::v1::{NodeFrame, NodeFrames};
use cairn_model::time::Monotonic;

use super::cell::AnyCell;
use super::frames::Frames;
use super::{Error, lock};

/// What one stream has to send back.
#[derive(Default)]
pub(super) struct Replies(Mutex<Queued>);

#[derive(Default)]
struct Queued {
    frames: Frames<NodeFrame>,
    /// The routes that owe credit. It is read when a batch leaves, so one frame covers many messages.
    owing: Vec<Arc<Inlet>>,
}

/// Routes whose credit goes into one batch.
const CREDITS_MAX: usize = 4_096;

fn is_refusal(frame: &NodeFrame) -> bool {
    matches!(&frame.kind, Some(Kind::Outcome(it)) if it.failure.is_some())
}

impl Replies {
    pub(super) fn push(&self, frame: Kind) {
        lock(&self.0).frames.push(NodeFrame { kind: Some(frame) });
    }

    pub(super) fn close(&self) {
        let mut queued = lock(&self.0);
        queued.frames.close();
        queued.owing.clear();
    }

    pub(super) fn poll_batch(&self, context: &Context<'_>) -> Poll<Option<NodeFrames>> {
        let mut queued = lock(&self.0);
        let mut frames = match queued.frames.poll_batch(context) {
            Poll::Pending if queued.owing.is_empty() => return Poll::Pending,
            Poll::Pending => Vec::new(),
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(frames)) => frames,
        };
        // Credit must not pass the refusal of an earlier message.
        let count = if queued.frames.queue.is_empty() { queued.owing.len().min(CREDITS_MAX) } else { 0 };
        let owing: Vec<_> = queued.owing.drain(..count).collect();
        drop(queued);
        let answers = frames.len();
        for inlet in owing {
            let mut state = lock(&inlet.state);
            state.is_owing = false;
            frames
                .push(NodeFrame { kind: Some(Kind::Credit(Credit { route: inlet.route, consumed: state.consumed })) });
        }
        // Nor one that another thread has queued since.
        if frames.len() > answers {
            let queue = &mut lock(&self.0).frames.queue;
            if queue.iter().any(is_refusal) {
                queue.extend(frames.drain(answers..));
            }
        }
        Poll::Ready(Some(NodeFrames { frames }))
    }
}

/// Where a route comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Local,
    /// Another node, to `name@node`.
    Direct,
    /// Another node, to an address whose next holder can have the messages.
    Movable,
}

pub(super) struct Inlet {
    /// Unique on this node.
    pub(super) key: u64,
    pub(super) source: Source,
    /// The caller's number for it.
    route: u64,
    replies: Arc<Replies>,
    state: Mutex<State>,
    /// Mirrors the phase for the mailbox, whose lock comes after this one's.
    is_orphaned: AtomicBool,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// The last message that has left the mailbox.
    consumed: u64,
    /// The credit that the caller has left.
    room: u32,
    is_owing: bool,
}

#[derive(Default)]
enum Phase {
    #[default]
    Opening,
    Open(Arc<dyn AnyCell>),
    /// The caller takes back the queued messages, so they are skipped.
    Closed,
    /// The caller is gone, so the queued messages are handled.
    Orphaned,
}

impl Inlet {
    pub(super) fn new(key: u64, route: u64, source: Source, replies: Arc<Replies>) -> Arc<Self> {
        Arc::new(Self { key, route, source, replies, state: Mutex::default(), is_orphaned: false.into() })
    }

    pub(super) fn open(self: &Arc<Self>, cell: &Arc<dyn AnyCell>) {
        let window = match cell.window() {
            Ok(window) => window,
            Err(error) => return self.close(Some(error)),
        };
        if !cell.control().add_inlet(self) {
            return self.close(Some(Error::unavailable(format!("{} is stopping", cell.control().address()))));
        }
        let mut state = lock(&self.state);
        if !matches!(state.phase, Phase::Opening) {
            drop(state);
            return cell.control().remove_inlet(self);
        }
        (state.phase, state.room) = (Phase::Open(cell.clone()), window);
        self.replies.push(Kind::Opened(Opened { route: self.route, window }));
    }

    pub(super) fn close(&self, failure: Option<Error>) {
        let mut state = lock(&self.state);
        if matches!(state.phase, Phase::Opening | Phase::Open(_)) {
            let has_worked = matches!(&state.phase, Phase::Open(cell) if cell.has_worked());
            state.phase = Phase::Closed;
            let closed =
                Closed { route: self.route, consumed: state.consumed, failure: failure.map(Into::into), has_worked };
            self.replies.push(Kind::Closed(closed));
        }
    }

    /// Returns the queued messages that another member of a group may have to their sender.
    pub(super) fn give_back(&self) {
        let mut state = lock(&self.state);
        let Phase::Open(cell) = &state.phase else { return };
        for seq in cell.remove_for_any(self.key) {
            state.room += 1;
            self.answer(seq, Err(Error::unavailable("the member is stopping").undelivered()));
        }
    }

    pub(super) fn orphan(&self) {
        let mut state = lock(&self.state);
        if !matches!(state.phase, Phase::Closed)
            && let Phase::Open(cell) = std::mem::replace(&mut state.phase, Phase::Orphaned)
        {
            self.is_orphaned.store(true, Ordering::Release);
            drop(state);
            cell.control().remove_inlet(self);
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(lock(&self.state).phase, Phase::Closed | Phase::Orphaned)
    }

    /// Queues a message. False if the caller has no credit for it.
    pub(super) fn receive(self: &Arc<Self>, letter: &Letter) -> bool {
        let mut state = lock(&self.state);
        let Phase::Open(cell) = &state.phase else { return true };
        if state.room == 0 {
            return false;
        }
        let (seq, mode) = (letter.seq, letter.mode());
        match cell.deliver(
            &letter.json,
            Delivery {
                inlet: self.clone(),
                seq,
                asks: mode == Mode::Ask,
                is_for_any: letter.is_for_any,
                deadline: None,
            },
            (letter.timeout_ms > 0 && mode == Mode::Ask).then(|| Duration::from_millis(letter.timeout_ms.into())),
        ) {
            Ok(true) => {
                state.room -= 1;
                if mode == Mode::Confirm {
                    self.answer(seq, Ok(Bytes::new()));
                }
            }
            // The route is about to close.
            Ok(false) => {}
            Err(error) => self.answer(seq, Err(error.undelivered())),
        }
        true
    }

    fn answer(&self, seq: u64, answer: Result<Bytes, Error>) {
        let (json, failure) = answer.map_or_else(|error| (Bytes::new(), Some(error.into())), |json| (json, None));
        self.replies.push(Kind::Outcome(Outcome { route: self.route, seq, json, failure }));
    }
}

/// Where a queued message came from.
pub(super) struct Delivery {
    inlet: Arc<Inlet>,
    seq: u64,
    pub(super) asks: bool,
    is_for_any: bool,
    /// Until when the caller of an ask waits, if it has said that.
    pub(super) deadline: Option<Monotonic>,
}

impl Delivery {
    /// Its sequence number, if it came through this inlet and another member of a group may have it.
    pub(super) fn for_any(&self, inlet: u64) -> Option<u64> {
        (self.is_for_any && self.inlet.key == inlet).then_some(self.seq)
    }

    /// Takes the message for a handler. False if it has gone back to its sender.
    pub(super) fn consume(&self) -> bool {
        let mut state = lock(&self.inlet.state);
        if matches!(state.phase, Phase::Closed) {
            return false;
        }
        (state.consumed, state.room) = (self.seq, state.room + 1);
        let is_new = !std::mem::replace(&mut state.is_owing, true);
        if is_new && matches!(state.phase, Phase::Open(_)) {
            let mut queued = lock(&self.inlet.replies.0);
            if !queued.frames.is_closed {
                queued.owing.push(self.inlet.clone());
            }
            // The credit for an ask travels with its reply.
            if !self.asks {
                queued.frames.wake();
            }
        }
        true
    }

    pub(super) fn answer(&self, answer: Result<Bytes, Error>) {
        self.inlet.answer(self.seq, answer);
    }

    /// Sends the credit for an ask ahead of its reply.
    pub(super) fn send_credit(&self) {
        lock(&self.inlet.replies.0).frames.wake();
    }

    pub(super) fn is_orphan(&self) -> bool {
        self.inlet.is_orphaned.load(Ordering::Acquire)
    }
}
