//! The messages of one node to one address, in order, until an actor has taken them.

use std::any::TypeId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::limits::{ACTOR_ROUTE_BYTES_MAX, ACTOR_ROUTES_MAX, MAILBOX_MESSAGES};
use cairn_model::proto::v1::caller_frame;
use cairn_model::proto::v1::caller_frame::letter::Mode;
use cairn_model::proto::v1::node_frame::Closed;
use cairn_model::rules::actor::ActorAddress;
use cairn_model::time::Monotonic;
use tokio::sync::{Notify, oneshot};

use super::resolve;
use super::stream::{Outbound, Sent};
use crate::actor::cluster::activation::Kind;
use crate::actor::reference::{asks_itself, is_full};
use crate::actor::reply::{Late, Slot};
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, life, lock};

/// Routes in a row that may close before their actor has taken a message of any sender.
const BOUNCES_MAX: u32 = 16;

/// A node's outboxes. All references to an address share one.
#[derive(Default)]
pub(in crate::actor) struct Outboxes(Mutex<BTreeMap<ActorAddress, Arc<Outbox>>>);

impl Outboxes {
    pub(in crate::actor) fn get(&self, core: &Arc<Core>, address: ActorAddress) -> Result<Arc<Outbox>, Error> {
        let mut all = lock(&self.0);
        match all.get(&address) {
            Some(outbox) => Ok(outbox.clone()),
            _ if core.is_halted() => Err(core.stopping()),
            _ if all.len() >= ACTOR_ROUTES_MAX => {
                Err(Error::new(ErrorKind::Full, format!("this node has routes to {ACTOR_ROUTES_MAX} addresses")))
            }
            _ => {
                let state = Mutex::new(State { window: MAILBOX_MESSAGES, ..State::default() });
                let outbox = Outbox { core: core.clone(), address: address.clone(), state, room: Notify::new() };
                Ok(all.entry(address).or_insert(Arc::new(outbox)).clone())
            }
        }
    }

    pub(super) fn factory(&self, address: &ActorAddress) -> Option<Arc<dyn Kind>> {
        let outbox = lock(&self.0).get(address).cloned()?;
        outbox.factory()
    }

    fn all(&self) -> Vec<Arc<Outbox>> {
        lock(&self.0).values().cloned().collect()
    }

    pub(in crate::actor) fn are_empty(&self) -> bool {
        self.all().iter().all(|outbox| lock(&outbox.state).len() == 0)
    }

    /// Closes the routes that were not used since the last sweep, and drops the outboxes that nothing refers to.
    pub(in crate::actor) fn sweep(&self) {
        for outbox in self.all() {
            let mut state = lock(&outbox.state);
            if !std::mem::take(&mut state.is_used) && state.len() == 0 && !state.is_resolving {
                state.end_route().iter().for_each(|route| drop(route.stream.close(route.id)));
            }
        }
        let unused: Vec<_> = lock(&self.0).extract_if(.., |_, outbox| Arc::strong_count(outbox) == 1).collect();
        drop(unused);
    }

    pub(in crate::actor) fn fail_all(&self, error: &Error) {
        let all = std::mem::take(&mut *lock(&self.0));
        for outbox in all.values() {
            let factory = lock(&outbox.state).factory.take();
            drop(factory);
            outbox.fail(error, |_| true);
            outbox.room.notify_waiters();
        }
    }
}

pub(in crate::actor) struct Outbox {
    pub(in crate::actor) core: Arc<Core>,
    pub(in crate::actor) address: ActorAddress,
    state: Mutex<State>,
    /// Wakes one waiting sender, which wakes the next.
    room: Notify,
}

#[derive(Default)]
struct State {
    unsent: VecDeque<Letter>,
    /// On the route, with their sequence numbers. Their callers wait in the stream.
    sent: VecDeque<(u64, Letter)>,
    bytes: usize,
    window: usize,
    route: Option<Route>,
    /// A task is looking for a route.
    is_resolving: bool,
    /// The message type that the actor on this route has accepted.
    accepted: Option<TypeId>,
    /// Where the actor was when the stream broke.
    node: Option<String>,
    /// Why there is no route.
    trouble: Option<Error>,
    bounces: u32,
    is_used: bool,
    factory: Option<Arc<dyn Kind>>,
}

struct Route {
    stream: Arc<Outbound>,
    id: u64,
    seq: u64,
    /// Until it is open.
    opening: Option<oneshot::Sender<Result<(), Error>>>,
}

pub(super) struct Letter {
    json: Bytes,
    /// Without one, the letter only waits for the route.
    mode: Option<Mode>,
    waiter: Option<Arc<Slot<Bytes>>>,
    /// Until when it waits for a route; set when the search first sees it.
    pub(super) deadline: Option<Monotonic>,
}

impl State {
    fn len(&self) -> usize {
        self.unsent.len() + self.sent.len()
    }

    fn has_room(&self) -> bool {
        self.len() < self.window && self.bytes < ACTOR_ROUTE_BYTES_MAX
    }

    fn end_route(&mut self) -> Option<Route> {
        self.accepted = None;
        self.route.take()
    }

    fn is_on(&self, route: u64) -> bool {
        self.route.as_ref().is_some_and(|own| own.id == route)
    }

    fn forget_up_to(&mut self, consumed: u64) {
        while let Some((_, letter)) = self.sent.pop_front_if(|(seq, _)| *seq <= consumed) {
            (self.bytes, self.bounces) = (self.bytes - letter.json.len(), 0);
        }
    }

    fn remove_unsent(&mut self, is_meant: impl Fn(&Letter) -> bool) -> Vec<Letter> {
        let (removed, kept): (Vec<_>, Vec<_>) = self.unsent.drain(..).partition(is_meant);
        self.unsent = kept.into();
        self.bytes -= removed.iter().map(|letter| letter.json.len()).sum::<usize>();
        removed
    }
}

impl Outbox {
    /// Waits for room until `deadline`, or without one for as long as it takes.
    pub(in crate::actor) async fn tell(
        self: &Arc<Self>,
        json: Bytes,
        kind: TypeId,
        deadline: Option<Monotonic>,
    ) -> Result<(), Error> {
        let waiter = (lock(&self.state).accepted != Some(kind)).then(Slot::new);
        let mode = Some(if waiter.is_some() { Mode::Confirm } else { Mode::Tell });
        self.submit(Letter { json, mode, waiter: waiter.clone(), deadline: None }, deadline).await?;
        let Some(slot) = waiter else { return Ok(()) };
        self.wait(&slot, self.core.io.clock.now() + self.core.timeout, self.core.timeout).await?;
        let mut state = lock(&self.state);
        state.accepted = state.route.as_ref().filter(|route| route.opening.is_none()).map(|_| kind);
        Ok(())
    }

    pub(in crate::actor) fn try_tell(self: &Arc<Self>, json: Bytes) -> Result<(), Error> {
        let letter = Letter { json, mode: Some(Mode::Tell), waiter: None, deadline: None };
        self.try_submit(letter)?.map_or(Ok(()), |_| Err(self.is_full()))
    }

    pub(in crate::actor) async fn ask(self: &Arc<Self>, json: Bytes, timeout: Duration) -> Result<Bytes, Error> {
        if self.is_caller() {
            return Err(asks_itself(&self.address.to_string()));
        }
        self.call(json, Some(Mode::Ask), timeout).await
    }

    /// Waits until the actor is reached.
    pub(in crate::actor) async fn probe(self: &Arc<Self>) -> Result<(), Error> {
        self.call(Bytes::new(), None, self.core.timeout).await.map(drop)
    }

    pub(in crate::actor) fn set_factory(&self, factory: Arc<dyn Kind>) {
        let before = lock(&self.state).factory.replace(factory);
        drop(before);
    }

    pub(super) fn factory(&self) -> Option<Arc<dyn Kind>> {
        lock(&self.state).factory.clone()
    }

    async fn call(self: &Arc<Self>, json: Bytes, mode: Option<Mode>, timeout: Duration) -> Result<Bytes, Error> {
        let (slot, deadline) = (Slot::new(), self.core.io.clock.now() + timeout);
        self.submit(Letter { json, mode, waiter: Some(slot.clone()), deadline: None }, Some(deadline)).await?;
        self.wait(&slot, deadline, timeout).await
    }

    async fn wait(&self, slot: &Slot<Bytes>, deadline: Monotonic, timeout: Duration) -> Result<Bytes, Error> {
        slot.wait(&self.core, deadline, timeout).await.unwrap_or_else(|Late { has_started }| match has_started {
            true => Err(Error::unknown(format_args!("{} did not answer within {timeout:?}", self.address))),
            false => Err(self.unreached(timeout).undelivered()),
        })
    }

    pub(super) fn unreached(&self, timeout: Duration) -> Error {
        let why = lock(&self.state).trouble.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        Error::unavailable(format!("{} was not reached within {timeout:?}{why}", self.address))
    }

    fn is_caller(&self) -> bool {
        life::is_in_actor() && self.core.resolve(&self.address).is_some_and(|cell| life::is_current(cell.control()))
    }

    fn is_full(&self) -> Error {
        is_full(&self.address.to_string(), lock(&self.state).window).undelivered()
    }

    async fn submit(self: &Arc<Self>, letter: Letter, deadline: Option<Monotonic>) -> Result<(), Error> {
        let Some(mut letter) = self.try_submit(letter)? else { return Ok(()) };
        if self.is_caller() {
            return Err(self.is_full());
        }
        loop {
            let room = self.room.notified();
            let Some(back) = self.try_submit(letter)? else { break };
            letter = back;
            match deadline {
                Some(deadline) => self.core.io.clock.deadline(deadline, room).await.map_err(|_| self.is_full())?,
                None => room.await,
            }
        }
        self.room.notify_one();
        Ok(())
    }

    /// Returns the letter if there is no room.
    fn try_submit(self: &Arc<Self>, letter: Letter) -> Result<Option<Letter>, Error> {
        let mut state = lock(&self.state);
        if self.core.is_halted() {
            return Err(self.core.stopping().undelivered());
        }
        if !state.has_room() {
            state.remove_unsent(|letter| letter.waiter.as_ref().is_some_and(|slot| slot.has_ended()));
        }
        if !state.has_room() {
            return Ok(Some(letter));
        }
        (state.bytes, state.is_used) = (state.bytes + letter.json.len(), true);
        state.unsent.push_back(letter);
        self.flush(&mut state);
        Ok(None)
    }

    /// Sends what the route has credit for, or starts to look for a route.
    fn flush(self: &Arc<Self>, state: &mut State) {
        let Some(route) = state.route.as_mut() else {
            if !state.unsent.is_empty() && !std::mem::replace(&mut state.is_resolving, true) {
                self.core.detach("actor route", resolve::run(self.clone()));
            }
            return;
        };
        while route.opening.is_none()
            && state.sent.len() < state.window
            && let Some(mut letter) = state.unsent.pop_front()
        {
            let Some(mode) = letter.mode else {
                letter.waiter.iter().for_each(|slot| slot.answer(Ok(Bytes::new())));
                continue;
            };
            let frame = caller_frame::Letter {
                route: route.id,
                seq: route.seq + 1,
                mode: mode.into(),
                json: letter.json.clone(),
            };
            match route.stream.send(frame, letter.waiter.as_ref()) {
                Sent::Yes => {
                    (route.seq, letter.waiter) = (route.seq + 1, None);
                    state.sent.push_back((route.seq, letter));
                }
                Sent::Cancelled => state.bytes -= letter.json.len(),
                Sent::Broken => return state.unsent.push_front(letter),
            }
        }
    }

    fn advance(self: &Arc<Self>, state: &mut State) {
        self.flush(state);
        if state.has_room() {
            self.room.notify_one();
        }
    }

    /// Stamps the waiting letters, and returns the last known node. `None` ends the search: there is nothing to do.
    pub(super) fn next_search(&self, deadline: Monotonic) -> Option<Option<String>> {
        let mut state = lock(&self.state);
        state.remove_unsent(|letter| letter.waiter.as_ref().is_some_and(|slot| slot.has_ended()));
        state.unsent.iter_mut().for_each(|letter| letter.deadline = letter.deadline.or(Some(deadline)));
        state.is_resolving = state.route.is_none() && !state.unsent.is_empty();
        self.room.notify_one();
        state.is_resolving.then(|| state.node.clone())
    }

    /// Notes why there is no route, and drops the letters that no caller waits for and whose time is up.
    pub(super) fn note(&self, trouble: Error, now: Monotonic) {
        lock(&self.state).trouble = Some(trouble);
        let is_awaited = |letter: &Letter| letter.waiter.as_ref().is_some_and(|slot| Arc::strong_count(slot) > 1);
        self.fail(&self.unreached(self.core.timeout), |it| !is_awaited(it) && it.deadline.is_some_and(|at| at <= now));
    }

    pub(super) fn fail(&self, error: &Error, is_meant: impl Fn(&Letter) -> bool) {
        let failed = lock(&self.state).remove_unsent(is_meant);
        let waiters: Vec<_> = failed.iter().filter_map(|letter| letter.waiter.as_ref()).collect();
        waiters.iter().for_each(|slot| slot.answer(Err(error.clone().undelivered())));
        if failed.len() > waiters.len() {
            self.core.dead_letters((failed.len() - waiters.len()) as u64, &error.to_string());
        }
    }

    /// Asks a node for a route.
    pub(super) async fn open(self: &Arc<Self>, stream: Arc<Outbound>, node: String) -> Result<(), Error> {
        let ((opening, opened), id) = (oneshot::channel(), self.core.number());
        {
            let mut state = lock(&self.state);
            if state.bounces >= BOUNCES_MAX {
                state.bounces = 0;
                return Err(Error::new(
                    ErrorKind::Failed,
                    format!("{} keeps stopping before it takes a message", self.address),
                ));
            }
            if stream.open(id, self) {
                (state.route, state.node) = (Some(Route { stream, id, seq: 0, opening: Some(opening) }), Some(node));
            } else {
                drop(opening);
            }
        }
        opened.await.unwrap_or_else(|_| Err(Error::unavailable("the connection has broken")))
    }

    pub(super) fn opened(self: &Arc<Self>, route: u64, window: u32) {
        let mut state = lock(&self.state);
        if let Some(opening) = state.route.as_mut().filter(|own| own.id == route).and_then(|own| own.opening.take()) {
            (state.window, state.trouble) = ((window as usize).clamp(1, MAILBOX_MESSAGES), None);
            let _ = opening.send(Ok(()));
            self.advance(&mut state);
        }
    }

    pub(super) fn credit(self: &Arc<Self>, route: u64, consumed: u64) {
        let mut state = lock(&self.state);
        if state.is_on(route) {
            state.forget_up_to(consumed);
            self.advance(&mut state);
        }
    }

    /// The actor cannot decode a letter. `unheard` is the error, if no caller waits for it.
    pub(super) fn refused(self: &Arc<Self>, route: u64, seq: u64, unheard: Option<&Error>) {
        let mut state = lock(&self.state);
        let at = state.sent.iter().position(|(sent, _)| *sent == seq).filter(|_| state.is_on(route));
        if let Some((_, letter)) = at.and_then(|at| state.sent.remove(at)) {
            state.bytes -= letter.json.len();
            self.advance(&mut state);
        }
        drop(state);
        unheard.iter().for_each(|error| self.core.dead_letters(1, &error.to_string()));
    }

    /// Takes back the letters that the actor has not handled.
    pub(super) fn closed(self: &Arc<Self>, Closed { route, consumed, failure, has_worked }: Closed) {
        let mut state = lock(&self.state);
        let Some(Route { stream, opening, .. }) = state.is_on(route).then(|| state.end_route()).flatten() else {
            return;
        };
        state.forget_up_to(consumed);
        sometimes!(!state.sent.is_empty(), "a closed route gave messages back to their sender");
        (state.node, state.bounces) =
            (None, if has_worked { 0 } else { state.bounces + u32::from(!state.sent.is_empty()) });
        while let Some((seq, letter)) = state.sent.pop_back() {
            let waiter = stream.take_call(route, seq);
            match &waiter {
                Some(slot) if !slot.requeue() => state.bytes -= letter.json.len(),
                Some(_) => state.unsent.push_front(Letter { waiter, deadline: None, ..letter }),
                None => state.unsent.push_front(Letter { mode: Some(Mode::Tell), deadline: None, ..letter }),
            }
        }
        if let Some(opening) = opening {
            let _ = opening.send(Err(failure.map_or_else(|| Error::unavailable("the actor is stopping"), Error::from)));
        }
        self.advance(&mut state);
    }

    /// Drops the letters whose fate is unknown.
    pub(super) fn broken(self: &Arc<Self>, route: u64, why: &str) {
        let mut state = lock(&self.state);
        if !state.is_on(route) {
            return;
        }
        let tells = state.sent.iter().filter(|(_, letter)| letter.mode == Some(Mode::Tell)).count();
        state.end_route();
        state.forget_up_to(u64::MAX);
        self.advance(&mut state);
        drop(state);
        if tells > 0 {
            self.core.warn(&format!("up to {tells} messages to {} may be lost: {why}", self.address));
        }
    }
}
