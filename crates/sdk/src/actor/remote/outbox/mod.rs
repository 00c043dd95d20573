//! The messages of one node to one address, in order, until an actor has taken them.

mod all;
mod unrouted;

use std::any::TypeId;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::limits::{ACTOR_ROUTE_BYTES_MAX, MAILBOX_MESSAGES};
use cairn_model::proto::v1::caller_frame;
use cairn_model::proto::v1::caller_frame::letter::Mode;
use cairn_model::proto::v1::node_frame::Closed;
use cairn_model::rules::actor::ActorAddress;
use cairn_model::time::Monotonic;
use tokio::sync::{Notify, oneshot};

pub(in crate::actor) use self::all::Outboxes;
use super::resolve;
use super::stream::{Outbound, Sent};
use crate::actor::cluster::activation::Kind;
use crate::actor::cluster::rotation;
use crate::actor::reference::{asks_itself, await_room, is_full};
use crate::actor::reply::{Late, Slot};
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, life, lock};

/// Routes in a row that may close before their actor has taken a message of any sender.
const BOUNCES_MAX: u32 = 16;
/// A letter that has come back waits this many timeouts: its node may yet be killed, and the lease must then expire.
const RETURNED_TIMEOUTS: u32 = 3;
/// How long an actor's tell waits for a receiver that is starting or stopping. That one may be waiting for the sender.
const HOOK_PATIENCE: Duration = Duration::from_millis(100);

pub(in crate::actor) struct Outbox {
    pub(in crate::actor) core: Arc<Core>,
    pub(in crate::actor) address: ActorAddress,
    state: Mutex<State>,
    /// Wakes one waiting sender, which wakes the next.
    pub(in crate::actor) room: Notify,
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
    /// The address has had an actor, or a node that would activate it.
    expects_actor: bool,
    passed_over_until: Option<Monotonic>,
    searched_since: Option<Monotonic>,
    /// The number of the last letter.
    letters: u64,
    is_in_backlog: bool,
    factory: Option<Arc<dyn Kind>>,
}

struct Route {
    stream: Arc<Outbound>,
    id: u64,
    seq: u64,
    /// Until it is open.
    opening: Option<oneshot::Sender<Result<(), Error>>>,
}

pub(in crate::actor) struct Letter {
    number: u64,
    /// Any member of this group may have it.
    group: Option<Arc<str>>,
    json: Bytes,
    /// Without one, the letter only waits for the route.
    mode: Option<Mode>,
    waiter: Option<Arc<Slot<Bytes>>>,
    /// Until when it waits for a route; set when the search first sees it.
    deadline: Option<Monotonic>,
}

impl Letter {
    pub(in crate::actor) fn new(json: Bytes) -> Self {
        Self { number: 0, group: None, json, mode: Some(Mode::Tell), waiter: None, deadline: None }
    }

    pub(in crate::actor) fn for_any(json: Bytes, group: &Arc<str>) -> Self {
        Self { group: Some(group.clone()), ..Self::new(json) }
    }
}

impl State {
    fn len(&self) -> usize {
        self.unsent.len() + self.sent.len()
    }

    fn has_room(&self) -> bool {
        self.len() < self.window && self.bytes < ACTOR_ROUTE_BYTES_MAX
    }

    fn is_open(&self) -> bool {
        self.route.as_ref().is_some_and(|route| route.opening.is_none())
    }

    /// The receiver's hook or activation may be waiting for the sender, so actors have more room while there is no route.
    fn has_reserve(&self) -> bool {
        !self.is_open()
            && life::is_in_actor()
            && self.len() < self.window + MAILBOX_MESSAGES
            && self.bytes < 2 * ACTOR_ROUTE_BYTES_MAX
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
        letter: Letter,
        kind: TypeId,
        deadline: Option<Monotonic>,
    ) -> Result<(), Error> {
        // Other references lead straight to the mailbox of a local actor, and their messages must not pass this one.
        let is_local = matches!(&self.address, ActorAddress::Named { node, .. } if **node == *self.core.name);
        let may_block = life::is_in_actor() && !matches!(self.address, ActorAddress::Named { .. });
        let waiter = {
            let state = lock(&self.state);
            let is_behind_tells = may_block && state.expects_actor && state.unsent.iter().any(|it| it.waiter.is_none());
            (is_local || state.accepted != Some(kind) && !is_behind_tells).then(|| Slot::new(None))
        };
        let mode = Some(if waiter.is_some() { Mode::Confirm } else { Mode::Tell });
        self.submit(Letter { mode, waiter: waiter.clone(), ..letter }, deadline).await?;
        let Some(slot) = waiter else { return Ok(()) };
        tokio::select! {
            biased;
            confirmed = self.wait(&slot, self.core.io.clock.now() + self.core.timeout, self.core.timeout) => confirmed?,
            () = self.accept_unconfirmed(&slot), if may_block => return Ok(()),
        };
        let mut state = lock(&self.state);
        state.accepted = state.route.as_ref().filter(|route| route.opening.is_none()).map(|_| kind);
        Ok(())
    }

    /// Resolves when a letter has waited too long for its receiver, and has become a plain tell.
    async fn accept_unconfirmed(&self, slot: &Arc<Slot<Bytes>>) {
        loop {
            self.core.io.clock.sleep(HOOK_PATIENCE).await;
            let State { unsent, expects_actor, .. } = &mut *lock(&self.state);
            let own = unsent.iter_mut().find(|it| it.waiter.as_ref().is_some_and(|it| Arc::ptr_eq(it, slot)));
            if let Some(letter) = own.filter(|_| *expects_actor) {
                (letter.mode, letter.waiter) = (Some(Mode::Tell), None);
                return;
            }
        }
    }

    pub(in crate::actor) fn try_tell(self: &Arc<Self>, json: Bytes) -> Result<(), Error> {
        self.try_submit(Letter::new(json))?.map_or(Ok(()), |_| Err(self.is_full()))
    }

    pub(in crate::actor) async fn ask(self: &Arc<Self>, letter: Letter, timeout: Duration) -> Result<Bytes, Error> {
        if self.is_caller() {
            return Err(asks_itself(&self.address.to_string()));
        }
        self.call(letter, Some(Mode::Ask), timeout).await
    }

    /// Opens a route without waiting for it. A full outbox is opening one anyway.
    pub(in crate::actor) fn wake(self: &Arc<Self>) {
        drop(self.try_submit(Letter { mode: None, ..Letter::new(Bytes::new()) }));
    }

    /// Waits until the actor is reached.
    pub(in crate::actor) async fn probe(self: &Arc<Self>) -> Result<(), Error> {
        self.call(Letter::new(Bytes::new()), None, self.core.timeout).await.map(drop)
    }

    pub(in crate::actor) fn set_factory(&self, factory: Arc<dyn Kind>) {
        let before = lock(&self.state).factory.replace(factory);
        drop(before);
    }

    pub(super) fn factory(&self) -> Option<Arc<dyn Kind>> {
        lock(&self.state).factory.clone()
    }

    async fn call(self: &Arc<Self>, letter: Letter, mode: Option<Mode>, timeout: Duration) -> Result<Bytes, Error> {
        let deadline = self.core.io.clock.now() + timeout;
        let slot = Slot::new(mode.map(|_| deadline));
        self.submit(Letter { mode, waiter: Some(slot.clone()), ..letter }, Some(deadline)).await?;
        self.wait(&slot, deadline, timeout).await
    }

    async fn wait(&self, slot: &Slot<Bytes>, deadline: Monotonic, timeout: Duration) -> Result<Bytes, Error> {
        slot.wait(&self.core, || self.address.to_string(), deadline, timeout).await.unwrap_or_else(
            |Late { has_started }| match has_started {
                true => Err(Error::unknown(format_args!("{} did not answer within {timeout:?}", self.address))),
                false => Err(self.unreached(timeout).undelivered()),
            },
        )
    }

    pub(super) fn unreached(&self, timeout: Duration) -> Error {
        let why = lock(&self.state).trouble.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        Error::unavailable(format!("{} was not reached within {timeout:?}{why}", self.address))
    }

    pub(in crate::actor) fn is_caller(&self) -> bool {
        life::is_in_actor() && self.core.resolve(&self.address).is_some_and(|cell| life::is_current(cell.control()))
    }

    pub(in crate::actor) fn has_room(&self) -> bool {
        lock(&self.state).has_room()
    }

    pub(in crate::actor) fn is_full(&self) -> Error {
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
            await_room(&self.core, || self.address.to_string(), deadline, room).await.ok_or_else(|| self.is_full())?;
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
        if !state.has_room() && !state.has_reserve() {
            return Ok(Some(letter));
        }
        self.push(&mut state, letter);
        Ok(None)
    }

    fn push(self: &Arc<Self>, state: &mut State, letter: Letter) {
        (state.bytes, state.is_used) = (state.bytes + letter.json.len(), true);
        state.letters += 1;
        state.unsent.push_back(Letter { number: state.letters, ..letter });
        self.flush(state);
        self.note_backlog(state);
    }

    fn note_backlog(&self, state: &mut State) {
        if state.is_in_backlog == state.unsent.is_empty()
            && let Some(cluster) = self.core.joined()
        {
            state.is_in_backlog = !state.unsent.is_empty();
            let mut backlog = lock(&cluster.outboxes.backlog);
            if state.is_in_backlog {
                backlog.insert(self.address.clone())
            } else {
                backlog.remove(&self.address)
            };
        }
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
            let deadline = letter.waiter.as_ref().and_then(|slot| slot.deadline);
            let frame = caller_frame::Letter {
                route: route.id,
                seq: route.seq + 1,
                mode: mode.into(),
                json: letter.json.clone(),
                is_for_any: letter.group.is_some(),
                timeout_ms: deadline.map_or(0, |deadline| super::timeout_ms(deadline.since(self.core.io.clock.now()))),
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
        self.note_backlog(state);
        if state.has_room() {
            self.room.notify_one();
        }
    }

    /// Asks a node for a route.
    pub(super) async fn open(
        self: &Arc<Self>,
        stream: Arc<Outbound>,
        node: String,
        may_decline: bool,
    ) -> Result<(), Error> {
        let ((opening, opened), id) = (oneshot::channel(), self.core.number());
        {
            let mut state = lock(&self.state);
            if state.bounces >= BOUNCES_MAX {
                state.bounces = 0;
                drop(state);
                let why = format!("{} keeps stopping before it takes a message", self.address);
                self.fail(&Error::new(ErrorKind::Failed, why), |letter| letter.deadline.is_some());
                return Ok(());
            }
            state.expects_actor |= !matches!(self.address, ActorAddress::Named { .. });
            if stream.open(id, self, may_decline) {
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
            (state.expects_actor, state.passed_over_until) = (true, None);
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

    /// The actor cannot decode a letter, or leaves it to another member.
    /// `unheard` is the error, if no caller waits for it.
    pub(super) fn refused(self: &Arc<Self>, route: u64, seq: u64, unheard: Option<&Error>) {
        let is_given_back = unheard.is_some_and(|error| error.kind() == ErrorKind::Unavailable);
        if is_given_back {
            self.pass_over();
        }
        let mut state = lock(&self.state);
        let at = state.sent.iter().position(|(sent, _)| *sent == seq).filter(|_| state.is_on(route));
        let letter = at.and_then(|at| state.sent.remove(at)).map(|(_, letter)| letter);
        if let Some(letter) = &letter {
            state.bytes -= letter.json.len();
            self.advance(&mut state);
        }
        drop(state);
        match (letter, unheard) {
            (Some(letter), _) if is_given_back && let Some(group) = letter.group.clone() => {
                sometimes!("a member of a group gave a letter back");
                let other = rotation::substitute(&self.core, &group).unwrap_or_else(|| self.clone());
                other.push(&mut lock(&other.state), Letter { mode: Some(Mode::Tell), deadline: None, ..letter });
            }
            (letter, Some(error)) => self.drop_letters(error, letter),
            (_, None) => {}
        }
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
                None => {
                    let may_move = letter.group.is_some() || !matches!(self.address, ActorAddress::Named { .. });
                    let deadline = may_move.then(|| self.core.io.clock.now() + self.core.timeout * RETURNED_TIMEOUTS);
                    state.unsent.push_front(Letter { mode: Some(Mode::Tell), deadline, ..letter });
                }
            }
        }
        // Actors that wait for room now have the reserve.
        self.room.notify_waiters();
        if let Some(opening) = opening {
            let _ = opening.send(Err(failure.map_or_else(|| Error::unavailable("the actor is stopping"), Error::from)));
        }
        self.advance(&mut state);
    }

    /// Drops the letters whose fate is unknown.
    pub(super) fn broken(self: &Arc<Self>, route: u64, why: &str, is_awaited: impl Fn(u64) -> bool) {
        let mut state = lock(&self.state);
        if !state.is_on(route) {
            return;
        }
        let is_told = |(seq, letter): &&(u64, Letter)| letter.mode != Some(Mode::Ask) && !is_awaited(*seq);
        let tells: Vec<_> = state.sent.iter().filter(is_told).map(|(_, it)| Letter::new(it.json.clone())).collect();
        state.end_route();
        state.forget_up_to(u64::MAX);
        self.advance(&mut state);
        drop(state);
        // The receiver handles what a node that has shut down leaves in its mailbox.
        if !self.core.is_closed() {
            self.drop_letters(&Error::unknown(why), tells);
        }
    }
}
