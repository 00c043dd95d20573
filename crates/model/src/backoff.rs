//! Exponential backoff.

use std::time::Duration;

use crate::io::RngStream;

/// Pauses that double after each failure, up to a cap.
///
/// `apply` stores the results of [`Self::nth`] in rows, so they are part of the state's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    cap: Duration,
    failures: u32,
}

impl Backoff {
    /// Pauses from `first` up to `cap`.
    pub const fn new(first: Duration, cap: Duration) -> Self {
        Self { first, cap, failures: 0 }
    }

    /// The pause after `earlier` earlier failures, for callers that keep their own count.
    pub fn nth(&self, earlier: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(earlier)).min(self.cap)
    }

    /// Like [`Self::nth`] with another factor than 2, in whole milliseconds. It uses floats, so `apply` must not call it.
    pub fn nth_by(&self, factor: f64, earlier: u32) -> Duration {
        let millis = self.first.as_millis() as f64 * factor.powi(earlier.min(1_000) as i32);
        Duration::from_millis(millis as u64).min(self.cap)
    }

    /// The pause that the next failure gets.
    pub fn peek(&self) -> Duration {
        self.nth(self.failures)
    }

    /// Counts a failure, and returns its pause.
    pub fn fail(&mut self) -> Duration {
        let pause = self.peek();
        self.failures = self.failures.saturating_add(1);
        pause
    }

    /// Like [`Self::fail`], but from half to one and a half times as long, so that callers do not retry in step.
    pub fn fail_with_jitter(&mut self, rng: &mut RngStream) -> Duration {
        let millis = self.fail().as_millis() as u64;
        Duration::from_millis(millis / 2 + rng.range(0, millis.max(1)))
    }

    /// The failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::Rng;

    const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

    #[test]
    fn pauses_double_up_to_the_cap_until_a_reset() {
        let mut backoff = PAUSES;
        assert_eq!([(); 5].map(|()| backoff.fail().as_millis()), [100, 200, 400, 500, 500]);
        backoff.reset();
        assert_eq!(backoff.fail().as_millis(), 100);
        assert_eq!([0, 2, u32::MAX].map(|earlier| PAUSES.nth_by(1.5, earlier).as_millis()), [100, 225, 500]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).nth(u32::MAX), Duration::MAX);
    }

    #[test]
    fn jitter_spreads_around_the_pause() {
        let mut rng = Rng::from_seed([1; 32]).stream("jitter");
        let pauses: Vec<_> = (0..2_000).map(|_| { PAUSES }.fail_with_jitter(&mut rng).as_millis()).collect();
        assert_eq!((pauses.iter().min(), pauses.iter().max()), (Some(&50), Some(&149)));
    }
}
