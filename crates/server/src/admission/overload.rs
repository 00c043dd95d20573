//! Tells a lasting overload from a burst, by the times at which commands had to wait for admission.

use std::time::Duration;

use cairn_model::time::Monotonic;

/// Waits that go on for this long are an overload.
const LASTING: Duration = Duration::from_secs(5);
/// A longer time without a wait ends it.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// A command that keeps waiting notes that more often than this.
const RECENT: Duration = Duration::from_secs(1);

/// The first and the last time of the latest series of waits.
#[derive(Default)]
pub(super) struct Waits(Option<(Monotonic, Monotonic)>);

impl Waits {
    pub(super) fn note(&mut self, now: Monotonic) {
        self.0 = Some((self.current(now).map_or(now, |(first, _)| first), now));
    }

    pub(super) fn are_lasting(&self, now: Monotonic) -> bool {
        self.current(now).is_some_and(|(first, last)| last >= first + LASTING)
    }

    pub(super) fn are_recent(&self, now: Monotonic) -> bool {
        self.0.is_some_and(|(_, last)| now <= last + RECENT)
    }

    fn current(&self, now: Monotonic) -> Option<(Monotonic, Monotonic)> {
        self.0.filter(|(_, last)| now <= *last + PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bursts_are_no_overload_and_a_pause_ends_one() {
        let mut waits = Waits::default();
        let overloaded = (0..30).filter(|second| {
            let now = Monotonic::default() + Duration::from_secs(*second);
            if [0, 2, 4, 8, 12, 15, 17, 21].contains(second) {
                waits.note(now);
            }
            waits.are_lasting(now)
        });
        assert_eq!(Vec::from_iter(overloaded), [17, 18, 19, 20]);
    }
}
