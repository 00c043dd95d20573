//! Estimates how long an actor takes for each message, so that an ask that would be answered too late is refused.
//!
//! Reading the clock costs as much as a quick message. So messages are timed only while others wait behind them, and only
//! for as long as they turn out to be slow.

use std::time::Duration;

use cairn_model::time::Monotonic;

/// The estimate is the mean of so many messages.
const SAMPLES: usize = 16;
/// It needs so many since the actor was last idle, or fewer once a caller has been turned away.
const SAMPLES_MIN: usize = 8;
const SAMPLES_MIN_OVERLOADED: usize = 3;
/// An actor that is quicker than this is timed again only after a pause.
const QUICK: Duration = Duration::from_micros(100);
const QUICK_PAUSE: Duration = Duration::from_millis(100);
/// An actor counts as overloaded for this long after a refusal, and for the time of a few messages.
const OVERLOAD: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Pace {
    /// A ring buffer, in microseconds, and how many were put into it.
    samples: [u32; SAMPLES],
    count: usize,
    per_message: Duration,
    is_timing: bool,
    /// When the actor last came for a message while it was timed, and whether a handler has that one.
    turned_at: Monotonic,
    is_handling: bool,
    /// Its refusals leave it idle now and then, which must not erase the estimate.
    overloaded_until: Option<Monotonic>,
    has_idled: bool,
}

impl Pace {
    pub(super) fn is_timing(&self) -> bool {
        self.is_timing
    }

    pub(super) fn start_timing(&mut self) {
        self.is_timing = true;
    }

    /// The usual time for a message; zero if that is not known.
    pub(super) fn per_message(&self) -> Duration {
        self.per_message
    }

    /// The actor has come for its next message, and gets one if it `has_next`. Call this only while it is timed.
    pub(super) fn on_turn(&mut self, now: Monotonic, has_next: bool) {
        self.forget_if_recovered(now);
        if self.is_handling {
            self.add(now.since(self.turned_at));
        }
        self.turned_at = now;
        self.is_timing = self.count < SAMPLES_MIN || self.per_message >= QUICK;
        self.is_handling = has_next && self.is_timing;
    }

    fn add(&mut self, took: Duration) {
        self.samples[self.count % SAMPLES] = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        self.count += 1;
        if self.count >= if self.overloaded_until.is_some() { SAMPLES_MIN_OVERLOADED } else { SAMPLES_MIN } {
            // The slowest is left out, so that one stall refuses no ask.
            let samples = self.samples[..self.count.min(SAMPLES)].iter().map(|micros| u64::from(*micros));
            let sum = samples.clone().sum::<u64>() - samples.clone().max().unwrap_or(0);
            self.per_message = Duration::from_micros(sum / (samples.len() as u64 - 1));
        }
    }

    /// The messages of an earlier backlog say little about the next one.
    pub(super) fn on_idle(&mut self) {
        if self.overloaded_until.is_some() {
            self.has_idled = true;
        } else if self.is_timing || self.count > 0 {
            *self = Self::default();
        }
    }

    fn forget_if_recovered(&mut self, now: Monotonic) {
        if self.has_idled && self.overloaded_until.is_some_and(|until| now > until) {
            *self = Self::default();
        }
    }

    /// An ask was refused, or its time has run out in the queue.
    pub(super) fn on_refused(&mut self, now: Monotonic) {
        self.overloaded_until = Some(now + OVERLOAD + self.per_message * 4);
        self.has_idled = false;
    }

    /// No handler gets the message that the actor has just taken.
    pub(super) fn on_skipped(&mut self, now: Monotonic) {
        self.is_handling = false;
        self.on_refused(now);
    }

    /// How long an ask would take behind `queued` messages; zero if that is not known.
    pub(super) fn expected_time(&mut self, now: Monotonic, queued: usize) -> Duration {
        self.forget_if_recovered(now);
        if !self.is_timing && now.since(self.turned_at) >= QUICK_PAUSE {
            self.is_timing = true;
        }
        let current = self.per_message.saturating_sub(now.since(self.turned_at));
        self.per_message.saturating_mul(u32::try_from(queued + 1).unwrap_or(u32::MAX)).saturating_add(current)
    }
}
