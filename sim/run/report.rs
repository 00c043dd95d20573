//! The result of a run.

use std::fmt;
use std::time::Duration;

use cairn_model::ids::NodeId;

use crate::host::network::HostId;
use crate::host::world::Seed;
use crate::oracle::Violation;
use crate::plan::Plan;
use crate::record::cost::Costs;
use crate::record::history::Record;
use crate::record::mark::Hits;
use crate::record::trace::Note;

/// How a seed ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Everything held.
    Passed,
    /// A property did not hold.
    Safety(Vec<Violation>),
    /// The cluster missed a deadline although no fault prevented progress.
    Liveness(String),
    /// A node stopped itself, or the run panicked.
    Crash(String),
}

impl Verdict {
    /// The exit status for it.
    pub fn code(&self) -> i32 {
        match self {
            Self::Passed => 0,
            Self::Safety(_) => 10,
            Self::Liveness(_) => 11,
            Self::Crash(_) => 12,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed => write!(f, "passed"),
            Self::Liveness(what) => write!(f, "LIVENESS: {what}"),
            Self::Crash(what) => write!(f, "CRASH: {what}"),
            Self::Safety(violations) => {
                write!(f, "SAFETY:")?;
                violations.iter().try_for_each(|violation| write!(f, "\n  {violation}"))
            }
        }
    }
}

/// The report of one run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: Seed,
    /// The plan.
    pub plan: Plan,
    /// How it ended.
    pub verdict: Verdict,
    /// The trace's hash, and its number of events.
    pub trace: (u64, u64),
    /// Virtual time that passed.
    pub elapsed: Duration,
    /// The number of client operations with a known outcome, and the total.
    pub operations: (usize, usize),
    /// Terms that had a leader.
    pub leaders: usize,
    /// Raft messages whose promise was compared with the sender's disk.
    pub promises: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// The number of task attempts started, and of those cut short.
    pub attempts: (u64, u64),
    /// The marks that the run hit.
    pub marks: Hits,
    /// The CPU profile, if it was measured.
    pub costs: Costs,
    /// What clients did and saw.
    pub history: Vec<Record>,
    /// What a diagram shows, if that was recorded.
    pub recording: Option<Box<Recording>>,
    /// A dump of the cluster at the breakpoint, if the run stopped at one.
    pub stopped: Option<String>,
    /// A dump of the cluster at the failure, if the run failed.
    pub failed: Option<String>,
}

impl Report {
    /// The report of a run that has recorded nothing.
    pub(crate) fn empty(plan: Plan, verdict: Verdict) -> Self {
        Self {
            seed: Seed(0),
            plan,
            verdict,
            trace: (0, 0),
            elapsed: Duration::ZERO,
            operations: (0, 0),
            leaders: 0,
            promises: 0,
            snapshots: 0,
            attempts: (0, 0),
            marks: Hits::new(),
            costs: Costs::new(),
            history: Vec::new(),
            recording: None,
            stopped: None,
            failed: None,
        }
    }
}

/// What a diagram shows.
#[derive(Clone, Debug)]
pub struct Recording {
    /// What happened, with its time.
    pub notes: Vec<(Duration, Note)>,
    /// The members' hosts, in the order of their places, and the ids that each has had.
    pub hosts: Vec<(HostId, Vec<NodeId>)>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {}: {}; {:.1} s, {} of {} operations answered, {} leaders, {} promises checked, {} snapshots installed, {} attempts began and {} were cut short, trace {:016x} of {} events",
            self.seed.0,
            self.verdict,
            self.elapsed.as_secs_f64(),
            self.operations.0,
            self.operations.1,
            self.leaders,
            self.promises,
            self.snapshots,
            self.attempts.0,
            self.attempts.1,
            self.trace.0,
            self.trace.1
        )
    }
}
