//! Corrects [calendar time](crate::rows::calendar).

use std::time::Duration;

use cairn_model::limits::OUTAGE_PATIENCE;
use cairn_model::proto::v1::{self};
use cairn_model::rules::format;

use crate::apply::{Apply, older};
use crate::rows::calendar::{SLOWED_MAX, now};

/// Sets calendar time. Also returns how far it jumped back, or zero.
pub(crate) fn set(apply: &mut Apply<'_>, set: &v1::SetCalendar) -> (v1::SetCalendarReply, Duration) {
    let before = now(&apply.head).unwrap_or_default().0;
    let ahead = before.saturating_sub(set.now_ms);
    let jumps = u128::from(ahead) > SLOWED_MAX.as_millis();
    let (now_ms, ahead_ms) = if jumps || ahead == 0 { (set.now_ms, 0) } else { (before, ahead) };
    sometimes!(ahead > 0 && !jumps, "calendar time ran slower until it was right");
    sometimes!(jumps, "calendar time went back");
    (apply.head.calendar_ms, apply.head.calendar_ahead_ms) = (now_ms, ahead_ms);
    apply.head.calendar_at_ms = apply.head.cluster_time_ms;
    if set.after_outage {
        apply.head.patient_until_ms = apply.head.cluster_time_ms + OUTAGE_PATIENCE.as_millis() as u64;
    }
    let back = if jumps { Duration::from_millis(ahead) } else { Duration::ZERO };
    if apply.has(format::STEADY_TIME) {
        cancel_jump(&mut apply.head, before, set);
    } else {
        older::job::count_jump(apply, back);
    }
    (v1::SetCalendarReply { now_ms }, back)
}

/// Keeps a step of the calendar from counting for sleeps and retention, unless time has really passed. The calendar has
/// just gone from `before` to its value in `head`. A repeated command steps by nothing, and so has no second effect.
fn cancel_jump(head: &mut v1::Head, before: u64, set: &v1::SetCalendar) {
    let is_witnessed = set.without_jump_ms > 0;
    if head.calendar_ms < before {
        let back = before - head.calendar_ms;
        // A clock that returns from a forward jump owes nothing, because that jump did not count.
        let skipped = head.calendar_debt_ms.saturating_sub_signed(head.calendar_shift_ms);
        head.calendar_debt_ms += if is_witnessed { back.saturating_sub(skipped) } else { back };
        head.calendar_shift_ms += back.cast_signed();
    } else if before > 0 {
        let forward = head.calendar_ms - before;
        let jump = if is_witnessed { forward.min(head.calendar_ms.saturating_sub(set.without_jump_ms)) } else { 0 };
        // Each backward jump exceeds `SLOWED_MAX`, so a shorter step is an election or an outage, and no correction.
        let repaid = if u128::from(forward) > SLOWED_MAX.as_millis() { forward.min(head.calendar_debt_ms) } else { 0 };
        head.calendar_debt_ms -= repaid;
        head.calendar_shift_ms -= jump.max(repaid).cast_signed();
    }
}
