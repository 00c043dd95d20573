//! An actor's queue, and the requests to stop, which need no room in it.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_model::limits::MAILBOX_MESSAGES;
use cairn_model::time::Monotonic;
use tokio::sync::{Semaphore, SemaphorePermit, TryAcquireError};

use super::facet::AnyFacet;
use super::inlet::Delivery;
use super::lease::Lease;
use super::pace::Pace;
use super::reply::Responder;
use super::{Actor, Down, Exit, lock};

/// An idle actor gives back a larger buffer.
const SLOTS_KEPT: usize = 64;
/// The queue from which an actor's pace is measured.
const BACKLOG_MIN: usize = 2;
/// The values of `busy_since` that are no times. The clock is read only for a handler that waits.
const IDLE: u64 = u64::MAX;
const HAS_NOT_WAITED: u64 = u64::MAX - 1;

pub(super) enum Envelope<A: Actor> {
    Message(A::Message, Origin<A::Reply>),
    /// For one life of the actor. Signals need no room: each timer, monitor and link has at most one.
    Signal(u64, Box<Signal>),
}

pub(super) enum Signal {
    Timer(u64),
    Down(Down),
}

/// Who sent a message. Local senders hold room in the mailbox; remote ones have credit instead.
pub(super) enum Origin<R> {
    Tell,
    Ask(Responder<R>),
    Remote(Delivery),
    /// A local tell that holds no room, because its actor is not running.
    Overflow,
}

impl<R> Origin<R> {
    pub(super) fn asks(&self) -> bool {
        matches!(self, Self::Ask(_) | Self::Remote(Delivery { asks: true, .. }))
    }

    /// Whether this is an ask whose caller will have gone when a handler that usually takes `needed` has returned.
    fn is_late(&self, clock: &dyn Clock, needed: Duration) -> bool {
        let deadline = match self {
            // A local caller that has gone has withdrawn its message, so the clock need not be read for that.
            Self::Ask(responder) if !needed.is_zero() => responder.deadline(),
            // The caller has lost its connection, and with it the reply.
            Self::Remote(delivery) if delivery.deadline.is_some() && !needed.is_zero() && delivery.is_orphan() => {
                return true;
            }
            Self::Remote(delivery) => delivery.deadline,
            Self::Ask(_) | Self::Tell | Self::Overflow => None,
        };
        deadline.is_some_and(|deadline| clock.now() + needed + needed / 2 > deadline)
    }
}

/// How soon an actor stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Manner {
    /// After the messages that are queued now.
    Drain,
    /// After the current message.
    Next,
    /// At the handler's next await point, without the stop hook.
    Kill,
}

#[derive(Clone)]
pub(super) struct Stop {
    pub(super) exit: Exit,
    pub(super) manner: Manner,
    /// Envelopes that go first.
    after: usize,
}

/// What applies to each message. Most actors have none.
pub(super) struct Attachments<A: Actor> {
    pub(super) facets: Vec<Arc<dyn AnyFacet<A>>>,
    /// Handlers start only while it holds.
    pub(super) lease: Option<Arc<Lease>>,
}

pub(super) enum Popped<A: Actor> {
    Envelope(Envelope<A>, Option<Arc<Attachments<A>>>),
    /// An ask whose caller would not get the answer in time.
    Late(A::Message, Origin<A::Reply>),
    Empty,
    Stop(Stop),
    /// No handler may start until it holds again.
    Lapsed(Arc<Lease>),
}

pub(super) struct Mailbox<A: Actor> {
    /// Serves waiting senders in order.
    pub(super) room: Semaphore,
    pub(super) capacity: u32,
    /// Free room, which returns to the semaphore when the task yields. Returning it for each message would wake a sender
    /// on another thread, and both would contend for the queue.
    freed: AtomicU32,
    is_killed: AtomicBool,
    is_in_hook: AtomicBool,
    /// Counts the starts. It changes only under the lock.
    life: AtomicU64,
    /// When the current handler or hook first waited, in nanoseconds.
    busy_since: AtomicU64,
    queue: Mutex<Queue<A>>,
}

struct Queue<A: Actor> {
    envelopes: VecDeque<Envelope<A>>,
    /// The actor's task.
    waker: Option<Waker>,
    is_idle: bool,
    is_closed: bool,
    popped: u64,
    /// How often the actor has come for an envelope.
    turns: u64,
    /// One-shot timers and deferred replies, which keep a virtual actor active.
    pending: i64,
    is_standby: bool,
    /// Messages that came by a route; wraps around.
    routed: u32,
    stop: Option<Box<Stop>>,
    /// Boxed, because most actors are never asked while they are busy.
    pace: Option<Box<Pace>>,
    attachments: Option<Arc<Attachments<A>>>,
}

impl<A: Actor> Mailbox<A> {
    pub(super) fn new(capacity: usize, facets: &[Arc<dyn AnyFacet<A>>]) -> Self {
        let attachments = (!facets.is_empty()).then(|| Arc::new(Attachments { facets: facets.to_vec(), lease: None }));
        let (envelopes, waker, is_idle, is_closed, popped, routed, stop) = Default::default();
        let queue = Mutex::new(Queue {
            envelopes,
            waker,
            is_idle,
            is_closed,
            popped,
            turns: 0,
            pending: 0,
            is_standby: false,
            routed,
            stop,
            pace: None,
            attachments,
        });
        Self {
            room: Semaphore::new(capacity),
            capacity: capacity as u32,
            freed: 0.into(),
            is_killed: false.into(),
            is_in_hook: false.into(),
            life: 0.into(),
            busy_since: IDLE.into(),
            queue,
        }
    }

    /// False if the mailbox is closed, or for a local message to a standby.
    pub(super) fn push(&self, envelope: Envelope<A>) -> bool {
        let mut queue = lock(&self.queue);
        if queue.is_closed
            || queue.is_standby && matches!(envelope, Envelope::Message(_, Origin::Tell | Origin::Ask(_)))
        {
            drop(queue);
            return false;
        }
        queue.routed = queue.routed.wrapping_add(matches!(envelope, Envelope::Message(_, Origin::Remote(_))).into());
        if queue.envelopes.capacity() == 0 {
            // Most actors never have a second message waiting, and a queue would begin with room for four.
            queue.envelopes.reserve_exact(1);
        }
        queue.envelopes.push_back(envelope);
        if std::mem::take(&mut queue.is_idle) {
            queue.waker.iter().for_each(Waker::wake_by_ref);
        }
        true
    }

    /// After `Empty`, the next push wakes the actor.
    pub(super) fn pop(&self, clock: &dyn Clock) -> Popped<A> {
        let has_waited = self.busy_since().is_some();
        self.busy_since.store(HAS_NOT_WAITED, Ordering::Relaxed);
        let mut guard = lock(&self.queue);
        let queue = &mut *guard;
        queue.turns += 1;
        // A handler that has waited is slow beside a reading of the clock.
        if has_waited && queue.envelopes.len() >= BACKLOG_MIN {
            queue.pace.get_or_insert_default().start_timing();
        }
        if let Some(pace) = queue.pace.as_mut().filter(|pace| pace.is_timing()) {
            pace.on_turn(clock.now(), !queue.envelopes.is_empty());
        }
        if let Some(lease) = queue.attachments.as_ref().and_then(|it| it.lease.as_ref())
            && !queue.envelopes.is_empty()
            && !lease.holds(clock)
        {
            self.set_busy(false);
            return Popped::Lapsed(lease.clone());
        }
        match &mut queue.stop {
            Some(stop) if stop.after == 0 || queue.envelopes.is_empty() => return Popped::Stop(Stop::clone(stop)),
            Some(stop) => stop.after -= 1,
            None => {}
        }
        let Some(envelope) = queue.envelopes.pop_front() else {
            queue.is_idle = true;
            queue.pace.iter_mut().for_each(|pace| pace.on_idle());
            self.busy_since.store(IDLE, Ordering::Relaxed);
            if queue.envelopes.capacity() > SLOTS_KEPT {
                queue.envelopes = VecDeque::new();
            }
            return Popped::Empty;
        };
        queue.popped += u64::from(matches!(envelope, Envelope::Message(..)));
        let attachments = queue.attachments.clone();
        // If no other message waits, an attempt costs no other caller anything.
        let needed = match &queue.pace {
            Some(pace) if !queue.envelopes.is_empty() => pace.per_message(),
            _ => Duration::ZERO,
        };
        drop(guard);
        if matches!(envelope, Envelope::Message(_, Origin::Tell | Origin::Ask(_))) {
            self.freed.fetch_add(1, Ordering::Relaxed);
            // The senders of a small mailbox would notice the delay.
            if (self.capacity as usize) < MAILBOX_MESSAGES {
                self.return_room();
            }
        }
        match envelope {
            Envelope::Message(message, origin) if origin.is_late(clock, needed) => Popped::Late(message, origin),
            envelope => Popped::Envelope(envelope, attachments),
        }
    }

    /// Notes that no handler gets the last ask, because its time has run out.
    pub(super) fn note_skipped(&self, clock: &dyn Clock) {
        lock(&self.queue).pace.get_or_insert_default().on_skipped(clock.now());
    }

    /// Checks that an ask will probably be answered in the time that is `left`, or says how long it would take.
    pub(super) fn admit(&self, now: Monotonic, left: Duration) -> Result<(), Duration> {
        if self.busy_since.load(Ordering::Relaxed) == IDLE {
            return Ok(());
        }
        let Queue { pace, envelopes, .. } = &mut *lock(&self.queue);
        if pace.is_none() && envelopes.len() < BACKLOG_MIN {
            return Ok(());
        }
        let pace = pace.get_or_insert_default();
        let expected = pace.expected_time(now, envelopes.len());
        // A fifth of the time is a margin for the estimate.
        if expected <= left - left / 5 {
            return Ok(());
        }
        pace.on_refused(now);
        Err(expected)
    }

    /// Gives the room of popped messages to senders.
    pub(super) fn return_room(&self) {
        self.room.add_permits(self.freed.swap(0, Ordering::Relaxed) as usize);
    }

    /// Takes room for a message without waiting, if there is any.
    pub(super) fn try_room(&self) -> Result<SemaphorePermit<'_>, TryAcquireError> {
        self.room.try_acquire().or_else(|_| {
            self.return_room();
            self.room.try_acquire()
        })
    }

    /// Begins a life. Queued messages stay, and an earlier life's stop is forgotten.
    pub(super) fn begin(&self) {
        let mut queue = lock(&self.queue);
        (queue.stop, queue.is_idle) = (None, false);
        self.busy_since.store(HAS_NOT_WAITED, Ordering::Relaxed);
        self.is_killed.store(false, Ordering::Relaxed);
        self.life.store(self.life() + 1, Ordering::Release);
    }

    pub(super) fn life(&self) -> u64 {
        self.life.load(Ordering::Acquire)
    }

    /// Notes that the actor's task has yielded.
    pub(super) fn note_wait(&self, clock: &dyn Clock) {
        self.return_room();
        self.note_busy(clock);
    }

    /// Starts the time of the current handler. Another thread may call this.
    pub(super) fn note_busy(&self, clock: &dyn Clock) {
        if self.busy_since.load(Ordering::Relaxed) == HAS_NOT_WAITED {
            let now = clock.now().as_nanos();
            let _ = self.busy_since.compare_exchange(HAS_NOT_WAITED, now, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    pub(super) fn set_busy(&self, is_busy: bool) {
        self.busy_since.store(if is_busy { HAS_NOT_WAITED } else { IDLE }, Ordering::Relaxed);
    }

    /// Notes whether the actor is starting or stopping, which has other time limits than its handlers.
    pub(super) fn set_in_hook(&self, is_in_hook: bool) {
        self.is_in_hook.store(is_in_hook, Ordering::Relaxed);
    }

    pub(super) fn is_in_hook(&self) -> bool {
        self.is_in_hook.load(Ordering::Relaxed)
    }

    pub(super) fn lease(&self) -> Option<Arc<Lease>> {
        lock(&self.queue).attachments.as_ref()?.lease.clone()
    }

    /// Whether a handler or hook has waited, and must not resume, because its lease has ended meanwhile.
    pub(super) fn is_fenced(&self, clock: &dyn Clock) -> bool {
        self.busy_since().is_some() && self.lease().is_some_and(|lease| !lease.holds(clock))
    }

    pub(super) fn keep_active(&self, change: i64) {
        lock(&self.queue).pending += change;
    }

    pub(super) fn has_pending(&self) -> bool {
        lock(&self.queue).pending > 0
    }

    pub(super) fn set_standby(&self, is_standby: bool) {
        lock(&self.queue).is_standby = is_standby;
    }

    pub(super) fn is_standby(&self) -> bool {
        lock(&self.queue).is_standby
    }

    pub(super) fn requested_stop(&self) -> Option<Exit> {
        Some(lock(&self.queue).stop.as_ref()?.exit.clone())
    }

    /// The turns from now until the actor has finished what it has; empty if it is idle.
    pub(super) fn work(&self) -> Range<u64> {
        let queue = lock(&self.queue);
        queue.turns..queue.turns + if queue.is_idle { 0 } else { queue.envelopes.len() as u64 + 1 }
    }

    pub(super) fn busy_since(&self) -> Option<Monotonic> {
        Some(self.busy_since.load(Ordering::Relaxed)).filter(|it| *it < HAS_NOT_WAITED).map(Monotonic::from_nanos)
    }

    pub(super) fn set_waker(&self, waker: Option<Waker>) {
        lock(&self.queue).waker = waker;
    }

    /// Stops the given life, or the current one. The more urgent of two requests wins.
    pub(super) fn stop(&self, life: Option<u64>, exit: Exit, manner: Manner) {
        let mut queue = lock(&self.queue);
        if life.is_some_and(|life| life != self.life()) || queue.stop.as_ref().is_some_and(|it| it.manner >= manner) {
            return;
        }
        let after = if manner == Manner::Drain { queue.envelopes.len() } else { 0 };
        queue.stop = Some(Box::new(Stop { exit, manner, after }));
        self.is_killed.store(manner == Manner::Kill, Ordering::Release);
        queue.waker.iter().for_each(Waker::wake_by_ref);
    }

    /// Why the actor was killed, if it was.
    pub(super) fn killed(&self) -> Option<Exit> {
        if self.is_killed.load(Ordering::Acquire) { Some(lock(&self.queue).stop.as_ref()?.exit.clone()) } else { None }
    }

    /// Changes whenever a message comes by a route.
    pub(super) fn routed(&self) -> u32 {
        lock(&self.queue).routed
    }

    /// Refuses further messages; with `routed`, only if the actor is idle and none came since that was read.
    pub(super) fn refuse(&self, routed: Option<u32>) -> bool {
        let mut queue = lock(&self.queue);
        let refuses = routed.is_none_or(|routed| queue.is_idle && queue.pending == 0 && queue.routed == routed);
        queue.is_closed |= refuses;
        refuses
    }

    /// Refuses further messages, fails the senders that wait, and returns what is queued.
    pub(super) fn close(&self) -> VecDeque<Envelope<A>> {
        let mut queue = lock(&self.queue);
        queue.is_closed = true;
        let left = std::mem::take(&mut queue.envelopes);
        drop(queue);
        self.room.close();
        left
    }

    pub(super) fn attach<T>(&self, change: impl FnOnce(&mut Attachments<A>) -> T) -> T {
        let mut queue = lock(&self.queue);
        let (facets, lease) =
            queue.attachments.as_ref().map(|it| (it.facets.clone(), it.lease.clone())).unwrap_or_default();
        let mut changed = Attachments { facets, lease };
        let result = change(&mut changed);
        let changed = (!changed.facets.is_empty() || changed.lease.is_some()).then(|| Arc::new(changed));
        let before = std::mem::replace(&mut queue.attachments, changed);
        drop(queue);
        drop(before);
        result
    }

    /// Removes the messages of one route that any member of a group may have, and returns their sequence numbers.
    pub(super) fn remove_for_any(&self, inlet: u64) -> Vec<u64> {
        let seq = |envelope: &Envelope<A>| {
            if let Envelope::Message(_, Origin::Remote(it)) = envelope { it.for_any(inlet) } else { None }
        };
        let mut queue = lock(&self.queue);
        let removed: VecDeque<_>;
        (removed, queue.envelopes) = queue.envelopes.drain(..).partition(|it| seq(it).is_some());
        drop(queue);
        removed.iter().filter_map(seq).collect()
    }

    /// Queued messages whose stream has ended.
    pub(super) fn orphans(&self) -> usize {
        let is_orphan =
            |envelope: &&Envelope<A>| matches!(envelope, Envelope::Message(_, Origin::Remote(it)) if it.is_orphan());
        lock(&self.queue).envelopes.iter().filter(is_orphan).count()
    }

    /// Envelopes that wait, and messages that have left the queue.
    pub(super) fn counts(&self) -> (usize, u64) {
        let queue = lock(&self.queue);
        (queue.envelopes.len(), queue.popped)
    }
}
