//! How much of an operation was coordination, and how much computation.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::limits::{ACTOR_KINDS_MAX, ACTOR_NAME_BYTES_MAX};
use cairn_model::proto::v1::OperationTotals;
use cairn_model::time::Monotonic;

use super::system::Core;
use super::{System, lock};

/// The finished operations of a node, by name. Further names are not recorded.
#[derive(Default)]
pub(super) struct Totals(Mutex<BTreeMap<String, OperationTotals>>);

impl Totals {
    pub(super) fn all(&self) -> Vec<OperationTotals> {
        lock(&self.0).values().cloned().collect()
    }
}

/// Measures one operation. Time in which parts overlap counts once, and as computation if any of them computes.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let system = cairn_sdk::actor::System::local("node1")?;
/// # let fetch = async { vec![1, 2, 3] };
/// let tracker = system.tracker("sum");
/// let numbers = tracker.coordinate(fetch).await;
/// let sum: u64 = tracker.compute(|| numbers.iter().sum());
/// println!("{sum}: {}", tracker.finish());
/// # Ok(())
/// # }
/// ```
pub struct Tracker {
    core: Arc<Core>,
    began: Monotonic,
    state: Mutex<State>,
}

struct State {
    report: Report,
    /// Up to when the report counts.
    counted: Monotonic,
    /// The parts under way: those that coordinate, and those that compute.
    active: [u32; 2],
}

/// What a [`Tracker`] has measured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The name of the operation.
    pub operation: String,
    /// From the start of the tracker to its end, untracked time included.
    pub total: Duration,
    /// Time spent waiting for messages, tuples or the cluster.
    pub coordination: Duration,
    /// Time spent working.
    pub computation: Duration,
}

impl System {
    /// Starts to measure an operation. `cairn actor nodes NODE` shows the sums, for up to 256 names.
    pub fn tracker(&self, operation: &str) -> Tracker {
        let operation = operation[..operation.floor_char_boundary(ACTOR_NAME_BYTES_MAX)].into();
        let began = self.0.io.clock.now();
        let state = State { report: Report { operation, ..Report::default() }, counted: began, active: [0, 0] };
        Tracker { core: self.0.clone(), began, state: Mutex::new(state) }
    }
}

/// Counts one part until it is dropped.
struct Part<'a>(&'a Tracker, usize);

impl Drop for Part<'_> {
    fn drop(&mut self) {
        self.0.advance().active[self.1] -= 1;
    }
}

impl Tracker {
    /// Awaits `future`, and counts the time as coordination.
    pub async fn coordinate<T>(&self, future: impl Future<Output = T>) -> T {
        let _part = self.begin(0);
        future.await
    }

    /// Runs `work`, and counts the time as computation.
    pub fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        let _part = self.begin(1);
        work()
    }

    /// Awaits `future`, and counts the time as computation.
    pub async fn compute_async<T>(&self, future: impl Future<Output = T>) -> T {
        let _part = self.begin(1);
        future.await
    }

    /// Ends the operation, and adds it to the node's statistics.
    pub fn finish(self) -> Report {
        let state = self.advance();
        let report = Report { total: state.counted.since(self.began), ..state.report.clone() };
        let mut totals = lock(&self.core.totals.0);
        if totals.len() < ACTOR_KINDS_MAX || totals.contains_key(&report.operation) {
            let sums = totals.entry(report.operation.clone()).or_default();
            sums.name.clone_from(&report.operation);
            sums.count += 1;
            sums.total_us += report.total.as_micros() as u64;
            sums.coordination_us += report.coordination.as_micros() as u64;
            sums.computation_us += report.computation.as_micros() as u64;
        }
        report
    }

    fn begin(&self, kind: usize) -> Part<'_> {
        self.advance().active[kind] += 1;
        Part(self, kind)
    }

    fn advance(&self) -> std::sync::MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        let now = self.core.io.clock.now();
        let passed = now.since(std::mem::replace(&mut state.counted, now));
        match state.active {
            [0, 0] => {}
            [_, 0] => state.report.coordination += passed,
            _ => state.report.computation += passed,
        }
        state
    }
}

impl Report {
    /// The share of the total that was coordination, from 0 to 1.
    pub fn coordination_share(&self) -> f64 {
        if self.total.is_zero() { 0.0 } else { self.coordination.div_duration_f64(self.total) }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, total, coordination, computation } = self;
        let percent = self.coordination_share() * 100.0;
        write!(
            f,
            "{operation} took {total:.1?}: {coordination:.1?} coordination ({percent:.0}%), {computation:.1?} computation"
        )
    }
}
