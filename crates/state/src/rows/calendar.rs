//! Calendar time: the date and time for users and schedules. It is part of the replicated state, so that all members
//! agree on it.
//!
//! Cluster time stands still while there is no leader; calendar time must not. The leader compares the calendar with
//! the median of the voters' wall clocks, and proposes a correction when they diverge. Between corrections, the
//! calendar advances with cluster time.
//!
//! ```text
//!   the clocks are ahead ──────────────► it jumps forward
//!   it is ahead by at most an hour ────► it runs at half speed until it is right, so no time repeats
//!   it is ahead by more ───────────────► it jumps back: a wrong date was corrected
//! ```
//!
//! Dates and schedules follow every jump. Spans of time must not, so [sleeps](steady_at) and retention
//! add a shift that cancels the jumps.

use std::time::Duration;

use cairn_model::proto::v1::Head;
use cairn_model::time::{ClusterTime, WallTime};

/// The largest lead that the calendar corrects by slewing instead of jumping back.
pub const SLOWED_MAX: Duration = Duration::from_secs(3_600);

/// Calendar time at cluster time `time`, which must not precede the last applied entry; `None` until it is first set.
pub fn at(head: &Head, time: ClusterTime) -> Option<WallTime> {
    if head.calendar_ms == 0 {
        return None;
    }
    let passed = time.0.saturating_sub(head.calendar_at_ms);
    Some(WallTime(head.calendar_ms + passed - (passed / 2).min(head.calendar_ahead_ms)))
}

/// Calendar time without the lead that it is still losing at half speed.
pub fn target_at(head: &Head, time: ClusterTime) -> Option<WallTime> {
    let lead = head.calendar_ahead_ms.saturating_sub(time.0.saturating_sub(head.calendar_at_ms) / 2);
    at(head, time).map(|shown| WallTime(shown.0.saturating_sub(lead)))
}

/// Calendar time at the last applied entry; `None` until it is first set.
pub fn now(head: &Head) -> Option<WallTime> {
    at(head, ClusterTime(head.cluster_time_ms))
}

/// How far calendar time is ahead of the time that it slews to.
pub fn ahead_ms(head: &Head, time: ClusterTime) -> u64 {
    at(head, time).unwrap_or_default().0.saturating_sub(target_at(head, time).unwrap_or_default().0)
}

/// Calendar time without its jumps, on which sleeps run; `None` until it is first set.
pub fn steady_at(head: &Head, time: ClusterTime) -> Option<WallTime> {
    at(head, time).map(|time| WallTime(time.0.saturating_add_signed(steady_shift_ms(head))))
}

/// How far [steady time](steady_at) is ahead of calendar time. It changes with every backward jump.
pub fn steady_shift_ms(head: &Head) -> i64 {
    head.calendar_shift_ms.saturating_add_unsigned(head.calendar_back_ms)
}

/// The time by which results and idempotency keys age. It equals calendar time until format 9, and leaves out the jumps
/// from then on, so the upgrade ages no row.
pub(crate) fn retention_at(head: &Head, time: ClusterTime) -> WallTime {
    WallTime(at(head, time).unwrap_or_default().0.saturating_add_signed(head.calendar_shift_ms))
}

/// [`retention_at`] the last applied entry.
pub(crate) fn retention_now(head: &Head) -> WallTime {
    retention_at(head, ClusterTime(head.cluster_time_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_runs_at_half_speed_while_it_is_ahead() {
        let head = Head { calendar_ms: 1_000_000, calendar_at_ms: 500, calendar_ahead_ms: 300, ..Head::default() };
        let at = |ms: u64| at(&head, ClusterTime(500 + ms)).expect("it was set").0 - 1_000_000;
        assert_eq!([0, 100, 600, 601, 1_000].map(at), [0, 50, 300, 301, 700]);
        assert_eq!(now(&Head::default()), None);
    }
}
