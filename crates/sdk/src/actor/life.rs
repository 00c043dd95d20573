//! The task of one life of an actor: start hook, messages, stop hook. It contains panics and kills.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use cairn_model::limits::MAILBOX_MESSAGES;
use cairn_model::time::Monotonic;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::cell::{AnyCell, Cell, Control};
use super::context::{Accepted, Owned};
use super::mailbox::{Envelope, Manner, Origin, Popped};
use super::stuck::HandlerTimer;
use super::system::Core;
use super::{Actor, ActorError, Context, Error, ErrorKind, Exit, Next};

/// An actor lets other tasks run after this many messages, or this time. A yield wakes another thread, so a quick actor
/// first empties a mailbox of the default size.
const BURST: usize = MAILBOX_MESSAGES + 1;
const BURST_TIME: Duration = Duration::from_millis(1);
/// Messages between two readings of the clock.
const CLOCK_STRIDE: usize = 16;
/// How long a factory or a start hook may take by default.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a stop may take by default.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The actor that a thread polls.
#[derive(Clone, Copy)]
struct Current {
    id: usize,
    tell_timeout: Option<Duration>,
}

thread_local! {
    static CURRENT: std::cell::Cell<Option<Current>> = const { std::cell::Cell::new(None) };
}

/// Identifies an actor among those that exist: the address of its [`Control`] in memory.
pub(super) fn id_of(control: &Control) -> usize {
    std::ptr::from_ref(control).addr()
}

/// The [id](id_of) of the calling actor.
pub(super) fn current_id() -> Option<usize> {
    Some(CURRENT.get()?.id)
}

/// Whether the caller is this actor itself.
pub(super) fn is_current(control: &Control) -> bool {
    current_id() == Some(id_of(control))
}

pub(super) fn is_in_actor() -> bool {
    CURRENT.get().is_some()
}

/// Until when a tell that the calling actor begins now may wait for room.
pub(super) fn tell_deadline(core: &Core) -> Option<Monotonic> {
    CURRENT.get()?.tell_timeout.map(|timeout| core.io.clock.now() + timeout)
}

/// Runs the factory of a virtual actor. Its calls count as those of an actor, because others wait for it.
pub(super) async fn as_actor<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|task| {
        let outer = CURRENT.replace(Some(Current { id: 0, tell_timeout: None }));
        let polled = work.as_mut().poll(task);
        CURRENT.set(outer);
        polled
    })
    .await
}

/// Gets the outcome of a start hook.
pub(super) type Started = oneshot::Sender<Result<(), Exit>>;

/// Begins a life in a cell that has none.
///
/// The actor and its hooks' futures are boxed, and so is each burst of messages. An idle task is then small whatever
/// the actor's type.
pub(super) fn start<A: Actor>(cell: Arc<Cell<A>>, actor: A, owned: Option<Box<Owned<A>>>) {
    begin(cell, Beginning::Now(Box::new(actor)), owned);
}

/// How a life gets its actor.
pub(super) enum Beginning<A: Actor> {
    Now(Box<A>),
    Later(Box<dyn LateStart<A>>),
}

/// A start that has to wait before it creates the actor and runs its start hook.
pub(super) trait LateStart<A: Actor>: Send {
    fn start(self: Box<Self>, context: &mut Context<A>) -> BoxFuture<'_, Result<Box<A>, Exit>>;
}

pub(super) fn begin<A: Actor>(cell: Arc<Cell<A>>, actor: Beginning<A>, owned: Option<Box<Owned<A>>>) {
    cell.mailbox.begin();
    cell.mailbox.set_in_hook(true);
    cell.control.set_running();
    let mut context = Context { cell: cell.clone(), current: None, owned };
    let life = async move {
        let exit = {
            let (cell, mut known) = (context.cell.clone(), None::<Waker>);
            let mut living = pin!(Some(live(actor, &mut context)));
            let mut timer = HandlerTimer::default();
            let exit = poll_fn(|task| {
                if !known.as_ref().is_some_and(|known| known.will_wake(task.waker())) {
                    known = Some(task.waker().clone());
                    cell.mailbox.set_waker(known.clone());
                }
                if let Some(exit) = cell.mailbox.killed() {
                    return Poll::Ready(exit);
                }
                if cell.mailbox.is_fenced(&*cell.control.core.io.clock) {
                    return Poll::Ready(Exit::NodeLost);
                }
                let tell_timeout = cell.control.timeouts.as_ref().and_then(|timeouts| timeouts.tell);
                let outer = CURRENT.replace(Some(Current { id: id_of(&cell.control), tell_timeout }));
                let living = living.as_mut().as_pin_mut().expect("it is dropped below");
                let polled = catch_unwind(AssertUnwindSafe(|| living.poll(task)));
                CURRENT.set(outer);
                cell.mailbox.note_wait(&*cell.control.core.io.clock);
                match polled {
                    Ok(Poll::Pending) => timer.poll(&*cell, task),
                    Ok(exit) => exit,
                    Err(panic) => Poll::Ready(Exit::failed(ActorError::of_panic(&*panic))),
                }
            })
            .await;
            let _ = catch_unwind(AssertUnwindSafe(|| living.set(None)));
            exit
        };
        finish(context, &exit);
    };
    cell.control.core.io.spawn.spawn("actor", Box::pin(life)).detach();
}

/// Waits for the start hook of the life that [`start`] has just begun, and kills it after `timeout`.
pub(super) async fn await_start(
    cell: &dyn AnyCell,
    started: oneshot::Receiver<Result<(), Exit>>,
    timeout: Option<Duration>,
) -> Result<(), Exit> {
    let outcome = async { started.await.unwrap_or(Err(Exit::Killed)) };
    let Some(timeout) = timeout else { return outcome.await };
    match cell.control().core.io.clock.timeout(timeout, outcome).await {
        Ok(outcome) => outcome,
        Err(_) => {
            let exit = Exit::Failed(format!("no start within {timeout:?}"));
            Err(cell.stop_within(exit, Manner::Kill, None).await)
        }
    }
}

/// Runs a user's future outside an actor, within a time limit, and contains its panic.
pub(super) async fn contain<T>(
    core: &Core,
    timeout: Duration,
    work: impl Future<Output = Result<T, ActorError>>,
) -> Result<T, ActorError> {
    match core.io.clock.timeout(timeout, AssertUnwindSafe(work).catch_unwind()).await {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => Err(ActorError::of_panic(&*panic)),
        Err(_) => Err(ActorError::new(format_args!("it took longer than {timeout:?}"))),
    }
}

enum Turn {
    Idle,
    Busy,
    Exit(Exit),
}

async fn live<A: Actor>(beginning: Beginning<A>, context: &mut Context<A>) -> Exit {
    let started = match beginning {
        Beginning::Now(mut actor) => {
            let outcome = Box::pin(actor.started(context)).await;
            outcome.map(|()| actor).map_err(Exit::failed)
        }
        Beginning::Later(late) => late.start(context).await,
    };
    let mut actor = match started {
        Ok(actor) => actor,
        Err(exit) => return exit,
    };
    if let Some(started) = context.owned.as_mut().and_then(|owned| owned.started.take()) {
        let _ = started.send(Ok(()));
    }
    context.cell.mailbox.set_in_hook(false);
    loop {
        let is_busy = match Box::pin(burst(&mut *actor, context)).await {
            Turn::Exit(exit) => return Box::pin(stop(actor, exit, context)).await,
            turn => matches!(turn, Turn::Busy),
        };
        let mut has_parked = false;
        poll_fn(move |task| {
            if std::mem::replace(&mut has_parked, true) {
                return Poll::Ready(());
            }
            if is_busy {
                task.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }
}

async fn stop<A: Actor>(mut actor: Box<A>, exit: Exit, context: &mut Context<A>) -> Exit {
    let lease = context.cell.mailbox.lease();
    context.cell.mailbox.set_busy(false);
    context.cell.mailbox.set_in_hook(true);
    let is_fenced = match lease {
        Some(lease) => !lease.wait(&*context.cell.control.core.io.clock).await,
        None => false,
    };
    if !is_fenced && context.cell.mailbox.killed().is_none() {
        context.cell.mailbox.set_busy(true);
        actor.stopped(&exit, context).await;
        context.stop_helpers().await;
    }
    exit
}

async fn burst<A: Actor>(actor: &mut A, context: &mut Context<A>) -> Turn {
    let mut began = None;
    for count in 1..=BURST {
        if count % CLOCK_STRIDE == 0 {
            let now = context.cell.control.core.io.clock.now();
            if now.since(*began.get_or_insert(now)) > BURST_TIME {
                break;
            }
        }
        let (envelope, attachments) = match context.cell.mailbox.pop(&*context.cell.control.core.io.clock) {
            Popped::Envelope(envelope, attachments) => (envelope, attachments),
            Popped::Late(_message, origin) => {
                context.cell.mailbox.note_skipped(&*context.cell.control.core.io.clock);
                context.cell.refuse_late(origin);
                continue;
            }
            Popped::Empty => return Turn::Idle,
            Popped::Lapsed(lease) => match Box::pin(lease.wait(&*context.cell.control.core.io.clock)).await {
                true => continue,
                false => return Turn::Exit(Exit::NodeLost),
            },
            Popped::Stop(stop) => {
                context.owned().is_draining = stop.manner == Manner::Drain;
                return Turn::Exit(stop.exit);
            }
        };
        let message = match envelope {
            Envelope::Message(_, Origin::Ask(responder)) if !responder.start() => {
                context.cell.mailbox.note_skipped(&*context.cell.control.core.io.clock);
                continue;
            }
            Envelope::Message(_, Origin::Remote(delivery)) if !delivery.consume() => continue,
            Envelope::Message(message, origin) => {
                context.current = Some(origin);
                message
            }
            Envelope::Signal(life, signal) => match context.accept(life, *signal) {
                Accepted::Message(message) => message,
                Accepted::Down(down) => match Box::pin(actor.down(down, context)).await {
                    Err(error) if !error.is_refusal => return Turn::Exit(Exit::failed(error)),
                    _ => continue,
                },
                Accepted::Stale => continue,
            },
        };
        let handled = match attachments.as_ref().map(|attachments| &attachments.facets[..]) {
            None | Some([]) => actor.handle(message, context).await,
            Some(facets) => Next { actor, context, facets }.run(message).await,
        };
        let answer = match handled {
            Ok(reply) => Ok(reply),
            Err(error) if error.is_refusal => Err(context.cell.refusal(&error)),
            // The sender is answered when the life has ended.
            Err(error) => return Turn::Exit(Exit::failed(error)),
        };
        if let Some(origin) = context.current.take() {
            context.cell.answer(origin, answer);
        }
    }
    Turn::Busy
}

fn finish<A: Actor>(mut context: Context<A>, exit: &Exit) {
    let cell: Arc<dyn AnyCell> = context.cell.clone();
    let started = context.owned.as_mut().and_then(|owned| owned.started.take());
    let _ = catch_unwind(AssertUnwindSafe(|| context.release(exit)));
    context.cell.mailbox.set_waker(None);
    if let Exit::Failed(_) = exit {
        cell.control().core.warn(&format!("actor {} {exit}", context.address()));
    }
    cell.end(exit);
    if let Some(origin) = context.current.take() {
        let error = match exit {
            Exit::Failed(_) => Error::new(ErrorKind::Failed, format!("{} {exit}", context.address())),
            _ => Error::unknown(format_args!("{} exited while it handled the message: {exit}", context.address())),
        };
        match origin.asks() {
            true => context.cell.answer(origin, Err(error)),
            false => cell.control().core.drop_letters(&context.address(), &error, [None]),
        }
    }
    if let Some(started) = started {
        let _ = started.send(Err(exit.clone()));
    }
}
