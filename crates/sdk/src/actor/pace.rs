//! Estimates how long an actor takes for each message, so that an ask that would be answered too late is refused.
//!
//! Only an ask that finds the actor busy takes a sample, and it has read the clock for its deadline anyway.

use std::time::Duration;

use cairn_model::time::Monotonic;

/// A sample covers at least this many messages, and this much time.
const SAMPLE_MESSAGES: u64 = 8;
const SAMPLE_TIME: Duration = Duration::from_millis(50);

/// What is known since the actor was last idle.
#[derive(Default)]
pub(super) struct Pace {
    /// When the current sample began, and how many messages had been handled by then.
    began: Option<(Monotonic, u64)>,
    /// The time for each message in the last two samples.
    samples: [Duration; 2],
    /// The asks that have left the queue unhandled. They take no time, and would make the actor seem quick.
    skipped: u64,
}

impl Pace {
    pub(super) fn note_skipped(&mut self) {
        self.skipped += 1;
    }

    /// `popped` counts the messages that have left the queue.
    pub(super) fn observe(&mut self, now: Monotonic, popped: u64) {
        let handled = popped - self.skipped;
        if let Some((since, before)) = self.began
            && handled > before
        {
            if handled - before < SAMPLE_MESSAGES || now.since(since) < SAMPLE_TIME {
                return;
            }
            let count = u32::try_from(handled - before).unwrap_or(u32::MAX);
            self.samples = [now.since(since) / count, self.samples[0]];
        }
        self.began = Some((now, handled));
    }

    /// Zero until there are two samples. The quicker one counts, so that one slow message refuses no ask.
    pub(super) fn per_message(&self) -> Duration {
        self.samples[0].min(self.samples[1])
    }
}
