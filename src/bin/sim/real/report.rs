//! The report of a run against real processes, as text and as JSON.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use cairn_sim::record::export;
use cairn_sim::record::history::Record;
use cairn_sim::run::Verdict;
use serde::{Serialize, Serializer};

/// The results of a run.
#[derive(Serialize)]
pub struct Report {
    /// Its seed.
    pub seed: u64,
    /// How it ended.
    #[serde(serialize_with = "as_text")]
    pub verdict: Verdict,
    /// The planned duration of the attack phase.
    pub seconds: u64,
    /// The duration of the whole run.
    #[serde(serialize_with = "as_seconds")]
    pub elapsed: Duration,
    /// The number of key operations with a known outcome, and the total.
    pub operations: (usize, usize),
    /// Terms in which a leader was seen.
    pub leaders: usize,
    /// Attacks of the plan.
    pub attacks: usize,
    /// Attempts at tasks that began, and those of them that were cut short.
    pub attempts: (u64, u64),
    /// What clients did and saw.
    #[serde(skip)]
    pub history: Vec<Record>,
    /// The timestamped record of the harness's actions.
    #[serde(skip)]
    pub notes: String,
}

fn as_text<S: Serializer>(verdict: &Verdict, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&verdict.to_string())
}

fn as_seconds<S: Serializer>(span: &Duration, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(span.as_secs_f64())
}

impl Report {
    /// Writes history and notes into a directory.
    ///
    /// # Errors
    /// A file could not be written.
    pub fn write(&self, dir: &Path) -> Result<(), String> {
        crate::cli::write(&dir.join("history.jsonl"), export::json_lines(&self.history))?;
        crate::cli::write(&dir.join("notes"), format!("{}{self}\n", self.notes))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "real processes, seed {}: {}; {:.1} s, {} attacks, {} of {} operations answered, {} leaders seen, {} attempts began and {} were cut short",
            self.seed,
            self.verdict,
            self.elapsed.as_secs_f64(),
            self.attacks,
            self.operations.0,
            self.operations.1,
            self.leaders,
            self.attempts.0,
            self.attempts.1
        )
    }
}
