//! Measures how long committed entries wait for this member's state machine.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_model::ids::Index;
use cairn_model::time::Monotonic;

/// With more marks, later entries get theirs late, and the lag reads too low after a long stall.
const MARKS_MAX: usize = 4_096;

/// The commit indexes that are not applied yet, each with the time at which it was first seen.
#[derive(Default)]
pub(crate) struct ApplyLag(VecDeque<(Index, Monotonic)>);

impl ApplyLag {
    /// Returns the wait of the oldest entry that is committed and not applied.
    pub(crate) fn note(&mut self, commit: Index, applied: Index, now: Monotonic) -> Duration {
        if self.0.len() < MARKS_MAX && self.0.back().is_none_or(|(last, _)| *last < commit) {
            self.0.push_back((commit, now));
        }
        while self.0.pop_front_if(|(index, _)| *index <= applied).is_some() {}
        self.0.front().map_or(Duration::ZERO, |(_, at)| now.since(*at))
    }
}
