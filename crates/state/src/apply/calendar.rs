//! Corrects [calendar time](crate::rows::calendar).

use std::time::Duration;

use cairn_model::limits::OUTAGE_PATIENCE;
use cairn_model::proto::v1::{self};
use cairn_model::rules::format;

use crate::apply::Apply;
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
    if apply.has(format::SERVICES) {
        apply.head.calendar_back_ms += back.as_millis() as u64;
    }
    (v1::SetCalendarReply { now_ms }, back)
}
