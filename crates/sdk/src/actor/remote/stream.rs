//! The caller's end of one stream: its routes, and the calls that wait for an answer on it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_model::proto::v1::caller_frame::{Kind, Letter, Open};
use cairn_model::proto::v1::node_frame::Outcome;
use cairn_model::proto::v1::{CallerFrame, CallerFrames, node_frame};
use futures_util::stream::{self, Stream};

use super::outbox::Outbox;
use crate::actor::frames::Frames;
use crate::actor::reply::Slot;
use crate::actor::{Error, lock};

#[derive(Default)]
pub(super) struct Outbound(Mutex<State>);

#[derive(Default)]
struct State {
    frames: Frames<CallerFrame>,
    routes: BTreeMap<u64, Arc<Outbox>>,
    /// By route and sequence number. A reply may come after its route has closed.
    calls: BTreeMap<(u64, u64), Arc<Slot<Bytes>>>,
}

pub(super) enum Sent {
    Yes,
    /// Its call has timed out.
    Cancelled,
    Broken,
}

impl Outbound {
    /// The request body, after its first message.
    pub(super) fn requests(self: Arc<Self>) -> impl Stream<Item = CallerFrames> + Send + 'static {
        stream::poll_fn(move |context| {
            let batch = lock(&self.0).frames.poll_batch(context);
            batch.map(|frames| Some(CallerFrames { frames: frames?, ticket: None, stream: 0 }))
        })
    }

    pub(super) fn push(&self, frame: Kind) {
        lock(&self.0).frames.push(CallerFrame { kind: Some(frame) });
    }

    /// False if the stream has broken.
    pub(super) fn open(&self, route: u64, outbox: &Arc<Outbox>, may_decline: bool) -> bool {
        let mut state = lock(&self.0);
        if !state.frames.is_closed {
            state.routes.insert(route, outbox.clone());
            state.frames.push(CallerFrame {
                kind: Some(Kind::Open(Open { route, address: outbox.address.to_string(), may_decline })),
            });
        }
        !state.frames.is_closed
    }

    pub(super) fn close(&self, route: u64) -> Option<Arc<Outbox>> {
        let mut state = lock(&self.0);
        state.frames.push(CallerFrame { kind: Some(Kind::Close(route)) });
        state.routes.remove(&route)
    }

    pub(super) fn send(&self, letter: Letter, waiter: Option<&Arc<Slot<Bytes>>>) -> Sent {
        let mut state = lock(&self.0);
        match waiter {
            _ if state.frames.is_closed => return Sent::Broken,
            Some(slot) if !slot.start() => return Sent::Cancelled,
            Some(slot) => drop(state.calls.insert((letter.route, letter.seq), slot.clone())),
            None => {}
        }
        state.frames.push(CallerFrame { kind: Some(Kind::Letter(letter)) });
        Sent::Yes
    }

    pub(super) fn take_call(&self, route: u64, seq: u64) -> Option<Arc<Slot<Bytes>>> {
        lock(&self.0).calls.remove(&(route, seq))
    }

    pub(super) fn is_idle(&self) -> bool {
        let state = lock(&self.0);
        state.routes.is_empty() && state.calls.is_empty()
    }

    /// Handles an answer about a route.
    pub(super) fn receive(&self, frame: node_frame::Kind) {
        let outbox = |route| lock(&self.0).routes.get(&route).cloned();
        match frame {
            node_frame::Kind::Opened(it) => {
                outbox(it.route).iter().for_each(|outbox| outbox.opened(it.route, it.window))
            }
            node_frame::Kind::Credit(it) => {
                outbox(it.route).iter().for_each(|outbox| outbox.credit(it.route, it.consumed))
            }
            node_frame::Kind::Closed(it) => {
                if let Some(outbox) = self.close(it.route) {
                    outbox.closed(it);
                }
            }
            node_frame::Kind::Outcome(Outcome { route, seq, json, failure }) => {
                let (waiter, failure) = (self.take_call(route, seq), failure.map(Error::from));
                if let Some(error) = failure.as_ref().filter(|error| !error.may_have_run()) {
                    outbox(route)
                        .iter()
                        .for_each(|outbox| outbox.refused(route, seq, waiter.is_none().then_some(error)));
                }
                if let Some(slot) = waiter {
                    slot.answer(failure.map_or(Ok(json), Err));
                }
            }
            node_frame::Kind::Down(_) => unreachable!("the peer handles it"),
        }
    }

    pub(super) fn break_off(&self, why: &str) {
        let mut state = lock(&self.0);
        state.frames.close();
        let (routes, calls) = (std::mem::take(&mut state.routes), std::mem::take(&mut state.calls));
        drop(state);
        routes
            .into_iter()
            .for_each(|(route, outbox)| outbox.broken(route, why, |seq| calls.contains_key(&(route, seq))));
        calls.into_values().for_each(|slot| slot.answer(Err(Error::unknown(why))));
    }
}
