//! Handlers that take too long, and which actors they wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_model::io::TaskHandle;
use cairn_model::time::Monotonic;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::cell::{AnyCell, Control};
use super::system::Core;
use super::{Exit, life, lock};

/// A handler without a time limit is reported after this long.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// The stuck actors that a node's report describes.
const EXAMPLES_MAX: usize = 10;

/// What an actor waits for, with the other actor's address.
#[derive(Clone)]
pub(super) enum Awaited {
    Room(String),
    Reply(String),
}

/// The stuck and the waiting actors of a node.
#[derive(Default)]
pub(super) struct Stuck {
    names: Mutex<BTreeSet<Arc<str>>>,
    /// Those that block their threads, as of the last [`find_blocking`].
    blocking: Mutex<BTreeSet<Arc<str>>>,
    /// By the [id](life::id_of) of the waiting actor, and a number, because a handler may make several calls at once.
    waits: Mutex<BTreeMap<(usize, u64), Awaited>>,
}

impl Stuck {
    pub(super) fn count(&self) -> usize {
        lock(&self.names).union(&lock(&self.blocking)).count()
    }

    pub(super) fn examples(&self) -> Vec<Arc<str>> {
        lock(&self.names).union(&lock(&self.blocking)).take(EXAMPLES_MAX).cloned().collect()
    }

    /// An actor's oldest wait for another.
    pub(super) fn awaited_by(&self, control: &Control) -> Option<Awaited> {
        let id = life::id_of(control);
        lock(&self.waits).range((id, 0)..=(id, u64::MAX)).next().map(|(_, awaited)| awaited.clone())
    }
}

/// Finds the handlers that block their threads, and so cannot list themselves. One call starts their time, and a later
/// one lists them.
pub(super) fn find_blocking(core: &Core) {
    let now = core.io.clock.now();
    let mut blocking = BTreeSet::new();
    for cell in core.cells() {
        let control = cell.control();
        cell.note_busy();
        let limit = control.timeouts.as_ref().and_then(|it| it.handler).unwrap_or_default().max(STUCK_AFTER);
        if cell.busy_since().is_some_and(|since| now >= since + limit)
            && control.is_running()
            && !is_bounded_elsewhere(&*cell)
            && !lock(&core.stuck.names).contains(&control.name)
        {
            blocking.insert(control.name.clone());
        }
    }
    *lock(&core.stuck.blocking) = blocking;
}

/// Lists a wait until it is dropped.
pub(super) struct Wait<'a> {
    core: &'a Core,
    key: (usize, u64),
}

impl<'a> Wait<'a> {
    /// `None` if the caller is no actor.
    pub(super) fn begin(core: &'a Core, awaited: impl FnOnce() -> Awaited) -> Option<Self> {
        let key = (life::current_id()?, core.number());
        lock(&core.stuck.waits).insert(key, awaited());
        Some(Self { core, key })
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        lock(&self.core.stuck.waits).remove(&self.key);
    }
}

/// Times the handlers of one life. A timer costs as much as a local ask, so one stays set while later handlers come
/// and go, and is set again for the current handler only when it fires.
#[derive(Default)]
pub(super) struct HandlerTimer(Option<Box<State>>);

enum State {
    Set {
        due: Monotonic,
        timer: BoxFuture<'static, ()>,
    },
    /// The handler that has waited since then is among the stuck ones.
    Listed {
        since: Monotonic,
        _entry: TaskHandle,
    },
}

impl HandlerTimer {
    /// Call it whenever the actor's task yields. It is ready when the handler has exceeded its time limit.
    pub(super) fn poll(&mut self, cell: &dyn AnyCell, task: &mut Context<'_>) -> Poll<Exit> {
        let control = cell.control();
        let clock = &control.core.io.clock;
        let limit = control.timeouts.as_ref().and_then(|it| it.handler).filter(|_| !cell.is_in_hook());
        let busy_since = cell.busy_since();
        let wanted = busy_since.map(|since| since + limit.unwrap_or(STUCK_AFTER));
        loop {
            match self.0.as_deref_mut() {
                Some(State::Listed { since, .. }) if Some(*since) == busy_since => return Poll::Pending,
                Some(State::Set { due, timer }) if wanted.is_none_or(|wanted| *due <= wanted) => {
                    ready!(timer.poll_unpin(task));
                }
                _ => {}
            }
            self.0 = None;
            let Some((since, due)) = busy_since.zip(wanted) else { return Poll::Pending };
            let state = match limit {
                _ if clock.now() < due => State::Set { due, timer: clock.sleep_until(due) },
                Some(limit) => return Poll::Ready(Exit::Failed(format!("its handler took longer than {limit:?}"))),
                None if is_bounded_elsewhere(cell) => return Poll::Pending,
                None => State::Listed { since, _entry: list(cell) },
            };
            self.0 = Some(Box::new(state));
        }
    }
}

/// The hooks of children and of virtual actors have time limits, and a supervisor waits only for those.
fn is_bounded_elsewhere(cell: &dyn AnyCell) -> bool {
    cell.control().is_supervisor()
        || cell.is_in_hook() && (cell.control().is_virtual() || cell.control().place().is_some())
}

fn list(cell: &dyn AnyCell) -> TaskHandle {
    let core = cell.control().core.clone();
    let name = cell.control().name.clone();
    let busy = cairn_model::rules::actor::busy_text(&cell.describe());
    let address = cell.control().address();
    core.warn(&format!("actor {address} is {busy}; Options::handler_timeout and tell_timeout bound that"));
    lock(&core.stuck.names).insert(name.clone());
    TaskHandle::new(move || _ = lock(&core.stuck.names).remove(&name))
}
