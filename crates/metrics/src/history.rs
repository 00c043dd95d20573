//! The last hour of a member, in memory: samples of its traffic, and changes of leadership.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::limits::{LEADER_CHANGES_KEPT, SAMPLES_KEPT};
use cairn_model::proto::v1::{LeaderChange, Sample, Traffic};
use cairn_model::time::WallTime;

#[derive(Debug, Default)]
pub struct History {
    #[doc(hidden)]
    pub writes: Latencies,
    #[doc(hidden)]
    pub reads: Latencies,
    samples: Mutex<VecDeque<Sample>>,
    leader_changes: Mutex<VecDeque<LeaderChange>>,
}

impl History {
    /// Ends a sampling period of length `period`, and stores its sample.
    #[doc(hidden)]
    pub fn sample(&self, at: WallTime, period: Duration) {
        let sample =
            Sample { at_ms: at.0, writes: Some(self.writes.take(period)), reads: Some(self.reads.take(period)) };
        keep(&self.samples, sample, SAMPLES_KEPT);
    }

    #[doc(hidden)]
    pub fn note_leader(&self, change: LeaderChange) {
        keep(&self.leader_changes, change, LEADER_CHANGES_KEPT);
    }

    #[doc(hidden)]
    pub fn samples(&self) -> Vec<Sample> {
        lock(&self.samples).clone().into()
    }

    #[doc(hidden)]
    pub fn leader_changes(&self) -> Vec<LeaderChange> {
        lock(&self.leader_changes).clone().into()
    }
}

fn keep<T>(list: &Mutex<VecDeque<T>>, item: T, most: usize) {
    let mut list = lock(list);
    if list.len() == most {
        list.pop_front();
    }
    list.push_back(item);
}

fn lock<T>(list: &Mutex<T>) -> MutexGuard<'_, T> {
    list.lock().expect("no code panics while it holds the history")
}

/// A latency histogram of the current period, with eight buckets for each power of two of microseconds.
#[derive(Debug, Default)]
pub struct Latencies([[AtomicU32; 8]; 28]);

impl Latencies {
    /// Records `count` requests with the latency `took`.
    pub fn observe(&self, took: Duration, count: u32) {
        let micros = took.as_micros().clamp(8, (1 << 31) - 1) as usize;
        let power = micros.ilog2() as usize - 3;
        self.0[power][(micros >> power) - 8].fetch_add(count, Relaxed);
    }

    fn take(&self, period: Duration) -> Traffic {
        let mut all = 0;
        let sum = |bucket: &AtomicU32| {
            all += u64::from(bucket.swap(0, Relaxed));
            all
        };
        let upto: Vec<u64> = self.0.as_flattened().iter().map(sum).collect();
        let percentile = |percent: u64| {
            let bucket = upto.partition_point(|count| count * 100 < all * percent) as u32;
            if all == 0 { 0 } else { (9 + bucket % 8) << (bucket / 8) }
        };
        Traffic {
            per_second: all as f64 / period.as_secs_f64(),
            p50_micros: percentile(50),
            p99_micros: percentile(99),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_percentiles_and_last_an_hour() {
        let (history, period) = (History::default(), Duration::from_secs(10));
        history.writes.observe(Duration::from_millis(1), 98);
        history.writes.observe(Duration::from_millis(100), 1);
        history.writes.observe(Duration::MAX, 1);
        history.sample(WallTime(0), period);
        assert_eq!(
            history.samples()[0].writes,
            Some(Traffic { per_second: 10.0, p50_micros: 1_024, p99_micros: 106_496 })
        );
        (1..=360).for_each(|at| history.sample(WallTime(at), period));
        assert_eq!((history.samples()[0].at_ms, history.samples()[0].writes), (1, Some(Traffic::default())));
    }
}
