//! Oracle: a durable sleep or delay lasts as long as its handler has asked, on the simulator's own clock.

use std::collections::BTreeMap;
use std::time::Duration;

use madsim::time::TimeHandle;

use super::tuples::at_least;

/// Holds only in runs without faults of clocks.
pub const NOT_EARLY: &str = "no durable timer ends early";
/// What docs/reference/limits.md allows for the difference between clocks.
const SKEW: Duration = Duration::from_secs(2);

/// When each wait was first asked for, and for how many milliseconds.
#[derive(Default)]
pub struct Timers(BTreeMap<String, (Duration, u64)>);

impl Timers {
    /// A handler is about to ask for a wait, perhaps in a replay.
    pub fn begin(&mut self, name: String, span_ms: u64) {
        self.0.entry(name).or_insert((TimeHandle::current().elapsed(), span_ms));
    }

    /// What is wrong if this wait ends now.
    pub fn end(&self, name: &str) -> Option<String> {
        let (began, span_ms) = self.0.get(name)?;
        let took = TimeHandle::current().elapsed() - *began;
        (took + SKEW < at_least(Duration::from_millis(*span_ms)))
            .then(|| format!("{name} took {took:?} of {span_ms} ms"))
    }
}
