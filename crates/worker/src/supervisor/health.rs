//! When an attempt is probed, and when it counts as healthy.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_model::time::Monotonic;

/// The default time from the end of one probe to the start of the next.
pub const PERIOD: Duration = Duration::from_secs(2);
/// How long a probe may take by default.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time between probes while an attempt starts.
const START_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The shortest. The time grows with the attempt's age, so a slow start costs few probes.
const START_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// That time is the attempt's age divided by this.
const START_AGE_DIVISOR: u32 = 8;
/// Consecutive successes that make an attempt healthy.
const GOOD: u32 = 2;
/// Consecutive failures that make it unhealthy, by default.
const BAD: u32 = 3;
/// An attempt that changes `CHANGES` times in `CHANGES_WITHIN` is flapping. It stays unhealthy until no probe has
/// failed for `QUIET`.
const CHANGES: usize = 5;
const CHANGES_WITHIN: Duration = Duration::from_secs(600);
const QUIET: Duration = Duration::from_secs(60);

/// The health of an attempt, as its worker reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    #[doc(hidden)]
    pub is_healthy: bool,
    /// Why the last probe failed; empty if it succeeded.
    #[doc(hidden)]
    pub error: String,
}

impl Status {
    /// The status before the first probe.
    #[doc(hidden)]
    pub fn starting() -> Self {
        Self { is_healthy: false, error: "it has just started".into() }
    }
}

/// The times between an attempt's probes.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    interval: Duration,
    /// The shortest and the longest interval until the attempt is healthy for the first time.
    start_min: Duration,
    start_max: Duration,
    retries: u32,
}

impl Timing {
    /// `interval_ms` is 0 for the default. A check that `asks` the program is repeated sooner while that starts. One that
    /// does not only lets time pass.
    pub fn new(interval_ms: u64, asks: bool) -> Self {
        let interval = if interval_ms == 0 { PERIOD } else { Duration::from_millis(interval_ms) };
        let start_max = if asks { (interval / 2).min(START_INTERVAL_MAX) } else { interval };
        let start_min = if asks { start_max.min(START_INTERVAL_MIN) } else { interval };
        Self { interval, start_min, start_max, retries: 0 }
    }

    /// Sets how many failures in a row make an attempt unhealthy; 0 for the default.
    #[must_use]
    pub fn with_retries(self, retries: u32) -> Self {
        Self { retries, ..self }
    }
}

/// The probes of one attempt, one at a time.
pub(super) struct Schedule {
    timing: Timing,
    began: Monotonic,
    /// `None` while a probe is in flight.
    next: Option<Monotonic>,
    verdict: Verdict,
    has_been_healthy: bool,
}

impl Schedule {
    pub(super) fn new(timing: Timing, now: Monotonic) -> Self {
        Self {
            timing,
            began: now,
            next: Some(now + timing.start_min),
            verdict: Verdict { retries: Some(timing.retries).filter(|it| *it > 0), ..Verdict::default() },
            has_been_healthy: false,
        }
    }

    /// Whether a probe starts now.
    pub(super) fn poll(&mut self, now: Monotonic) -> bool {
        self.next.take_if(|next| now >= *next).is_some()
    }

    /// Discards the probe that was in flight, and makes the next one due.
    pub(super) fn repeat(&mut self, now: Monotonic) {
        self.next = Some(now);
    }

    pub(super) fn record(&mut self, now: Monotonic, result: Result<(), String>) -> Status {
        let is_healthy = self.verdict.note(now, result.is_ok());
        self.has_been_healthy |= is_healthy;
        let Timing { interval, start_min, start_max, .. } = self.timing;
        let at_start = (now.since(self.began) / START_AGE_DIVISOR).clamp(start_min, start_max);
        self.next = Some(now + if self.has_been_healthy { interval } else { at_start });
        Status { is_healthy, error: result.err().unwrap_or_default() }
    }
}

/// The health that follows from an attempt's probes so far.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    is_healthy: bool,
    /// Consecutive results that contradict `is_healthy`.
    against: u32,
    retries: Option<u32>,
    changes: VecDeque<Monotonic>,
    failed: Option<Monotonic>,
}

impl Verdict {
    /// Records the result of a probe, and returns whether the attempt is healthy.
    pub fn note(&mut self, now: Monotonic, is_good: bool) -> bool {
        if !is_good {
            self.failed = Some(now);
        }
        if is_good == self.is_healthy {
            self.against = 0;
            return self.is_healthy;
        }
        self.against += 1;
        while self.changes.front().is_some_and(|at| now.since(*at) >= CHANGES_WITHIN) {
            self.changes.pop_front();
        }
        let is_quiet = self.failed.is_none_or(|at| now.since(at) >= QUIET);
        let may_change = !is_good || self.changes.len() < CHANGES || is_quiet;
        if self.against >= if is_good { GOOD } else { self.retries.unwrap_or(BAD) } && may_change {
            self.is_healthy = is_good;
            self.against = 0;
            self.changes.push_back(now);
        }
        self.is_healthy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after each probe, as one letter.
    fn after(checks: &str) -> String {
        let (mut verdict, mut now) = (Verdict::default(), Monotonic::from_nanos(0));
        let mut note = |check| {
            now = now + PERIOD;
            if verdict.note(now, check == '+') { 'h' } else { '.' }
        };
        checks.chars().map(&mut note).collect()
    }

    #[test]
    fn two_good_answers_or_three_bad_ones_change_it() {
        assert_eq!(after("+-++--+---+"), "...hhhhhh..");
    }

    #[test]
    fn a_flapping_attempt_is_unhealthy_until_it_is_quiet() {
        let flaps = "++---".repeat(3);
        let quiet = "+".repeat(31);
        let shown = after(&format!("{flaps}{quiet}"));
        assert_eq!(&shown[..15], ".hhh..hhh..hhh.");
        assert_eq!(shown[15..].find('h'), Some(29), "{shown}");
    }
}
