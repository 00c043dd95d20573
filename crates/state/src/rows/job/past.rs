//! The scheduled times of a job that have come, in bounded space.
//!
//! Neighbouring times are merged into spans across the smallest gaps first. The gap that a wrong date leaves is large
//! and stays open, so the schedule goes on once the date is corrected.

use cairn_model::limits::PAST_SPANS_MAX;
use cairn_model::proto::v1::TimeSpan;
pub use cairn_model::rules::job::covering;

pub(crate) fn insert(spans: &mut Vec<TimeSpan>, millis: u64) {
    if covering(spans, millis).is_some() {
        return;
    }
    spans.insert(spans.partition_point(|span| span.last_ms < millis), TimeSpan { first_ms: millis, last_ms: millis });
    let narrowest = (1..spans.len()).min_by_key(|at| spans[*at].first_ms - spans[at - 1].last_ms);
    if spans.len() > PAST_SPANS_MAX
        && let Some(at) = narrowest
    {
        spans[at - 1].last_ms = spans.remove(at).last_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_time_is_forgotten_and_the_gap_of_a_wrong_date_stays_open() {
        let times: Vec<u64> =
            (0..500).chain(1_000_000..1_000_500).chain(600..700).map(|minute| minute * 60_000).collect();
        let mut spans = Vec::new();
        times.iter().for_each(|time| insert(&mut spans, *time));
        assert_eq!(spans.len(), PAST_SPANS_MAX);
        assert!(times.iter().all(|time| covering(&spans, *time).is_some()));
        assert!([550, 700, 999_999].iter().all(|minute| covering(&spans, minute * 60_000).is_none()), "{spans:?}");
    }
}
