//! Notices that a member's log or state machine is too slow for it to lead. A leader answers a command only when its own
//! disk has the entry, even if the followers have committed that long before.

use cairn_model::ids::Index;
use cairn_model::limits::TICK;
use cairn_model::time::Monotonic;

/// Election timeouts for which a thread may make no progress, when nothing shows that another member would be faster.
const PATIENCE_TIMEOUTS: u32 = 3;

/// What has stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    Log,
    State,
}

/// A member's progress at a tick.
pub(crate) struct Progress {
    pub(crate) committed: Index,
    pub(crate) persisted: Index,
    /// The log's thread has jobs.
    pub(crate) is_writing: bool,
    /// The state's thread has jobs.
    pub(crate) is_applying: bool,
}

pub(crate) struct Stalls {
    election_ticks: u32,
    /// When the state's thread last reported progress or was idle.
    pub(crate) applied_at: Monotonic,
    /// When the log's thread last reported progress or was idle.
    pub(crate) logged_at: Monotonic,
    /// The commit index at the previous tick.
    committed: Index,
    /// The ticks at which the log lacked entries that the others had committed a tick before, less those at which it
    /// kept up with new ones. Idle time counts for nothing, so rare writes that are all slow add up, too.
    late_ticks: u32,
}

impl Stalls {
    pub(crate) fn new(election_ticks: usize, now: Monotonic) -> Self {
        let election_ticks = election_ticks as u32;
        Self { election_ticks, applied_at: now, logged_at: now, committed: Index(0), late_ticks: 0 }
    }

    /// Returns a stall, and then starts to measure again.
    pub(crate) fn tick(&mut self, progress: &Progress, now: Monotonic) -> Option<Stall> {
        if !progress.is_applying {
            self.applied_at = now;
        }
        if !progress.is_writing {
            self.logged_at = now;
        }
        let committed_before = std::mem::replace(&mut self.committed, progress.committed);
        if progress.persisted < committed_before {
            self.late_ticks += 1;
        } else if progress.committed > committed_before && progress.persisted >= progress.committed {
            self.late_ticks = self.late_ticks.saturating_sub(1);
        }

        let patience = TICK * self.election_ticks * PATIENCE_TIMEOUTS;
        let stall = if self.late_ticks >= self.election_ticks || now.since(self.logged_at) > patience {
            Stall::Log
        } else if now.since(self.applied_at) > patience {
            Stall::State
        } else {
            return None;
        };
        self.restart(now);
        Some(stall)
    }

    /// Forgets what was measured.
    pub(crate) fn restart(&mut self, now: Monotonic) {
        *self = Self::new(self.election_ticks as usize, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first tick with a stall, if the others commit an entry every `period` ticks, and this disk takes `delay` ticks.
    fn first_stall(period: u64, delay: impl Fn(u64) -> u64) -> Option<u64> {
        let mut stalls = Stalls::new(10, Monotonic::default());
        (0..600).find(|tick| {
            let committed = tick / period + 1;
            let is_durable = tick % period >= delay(committed);
            let progress = Progress {
                committed: Index(committed),
                persisted: Index(committed - u64::from(!is_durable)),
                is_writing: !is_durable,
                is_applying: false,
            };
            stalls.tick(&progress, Monotonic::default() + TICK * *tick as u32).is_some()
        })
    }

    #[test]
    fn a_disk_that_hangs_or_stays_slow_stalls_and_a_hiccup_does_not() {
        assert_eq!(first_stall(600, |_| 600), Some(10));
        assert_eq!(first_stall(30, |_| 6), Some(35));
        assert_eq!(first_stall(10, |entry| if entry % 10 == 0 { 9 } else { 0 }), None);
    }
}
