//! Oracle: a durable sleep or delay lasts as long as its handler has asked, on the simulator's own clock.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::ids::Index;
use cairn_model::proto::v1::{Command, command};
use madsim::time::TimeHandle;
use prost::Message;

use super::tuples::at_least;
use super::{Applied, Disks, Oracle, Violations};

/// Holds only in runs without faults of clocks.
pub const NOT_EARLY: &str = "no durable timer ends early";
/// What docs/reference/limits.md allows for the difference between clocks.
const SKEW: Duration = Duration::from_secs(2);

thread_local! {
    /// What [`ClockSwitches`] has counted. Each run has a thread of its own.
    static SKIPPED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The simulator's time, plus what the calendar has skipped by following other clocks.
fn now() -> Duration {
    TimeHandle::current().elapsed() + SKIPPED.get()
}

/// Counts the time that the calendar skips when it follows a wall clock that is further ahead.
///
/// The hosts' wall clocks are up to two minutes apart, so their median moves when the voters change, and timers rightly
/// move with it. A correction after an outage follows the same clock as before, and does not count.
#[derive(Default)]
pub struct ClockSwitches {
    last: Index,
    /// The followed clock's time at the start of the run.
    origin: Option<Duration>,
}

impl Oracle for ClockSwitches {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, _: &Violations) {
        let Body::Commands { commands, .. } = &applied.entry.body else { return };
        if applied.entry.index <= self.last {
            return;
        }
        self.last = applied.entry.index;
        for command in commands {
            if let Ok(Command { kind: Some(command::Kind::SetCalendar(set)), .. }) = Command::decode(&**command) {
                let origin = Duration::from_millis(set.now_ms).saturating_sub(applied.at);
                SKIPPED.set(SKIPPED.get() + origin.saturating_sub(self.origin.replace(origin).unwrap_or(origin)));
            }
        }
    }
}

/// When each wait was first asked for, and for how many milliseconds.
#[derive(Default)]
pub struct Timers(BTreeMap<String, (Duration, u64)>);

impl Timers {
    /// A handler is about to ask for a wait, perhaps in a replay.
    pub fn begin(&mut self, name: String, span_ms: u64) {
        self.0.entry(name).or_insert((now(), span_ms));
    }

    /// What is wrong if this wait ends now.
    pub fn end(&self, name: &str) -> Option<String> {
        let (began, span_ms) = self.0.get(name)?;
        let took = now() - *began;
        (took + SKEW < at_least(Duration::from_millis(*span_ms)))
            .then(|| format!("{name} took {took:?} of {span_ms} ms"))
    }
}
