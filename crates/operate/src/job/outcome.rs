//! How the change of a job has ended.

use std::fmt;

use cairn_jobs::rollout;
use cairn_jobs::status::run_phase_name;
use cairn_model::proto::v1::{JobRun, RunPhase};
use cairn_model::rules::restore::IS_HELD;

/// How the change of a job has ended. It displays as a sentence.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // `job` is its name, and `changed` says whether the command has made a new version
pub enum Outcome {
    /// The wait for a service has ended.
    Rollout { job: String, version: u64, changed: bool, outcome: rollout::Outcome },
    /// A job with a schedule is stored. `next` has its next times, and `is_activated` is false if it had them before.
    Scheduled { job: String, version: u64, changed: bool, is_activated: bool, is_paused: bool, next: Vec<String> },
    /// A run has ended. `cause` is that of [`cause_of`](super::run::cause_of).
    Run { job: String, run: JobRun, cause: String },
    /// A run waits for the release of a held cluster.
    HeldRun { job: String, run: JobRun },
}

impl Outcome {
    /// Whether the command has succeeded.
    pub fn is_success(&self) -> bool {
        match self {
            Self::Rollout { outcome, .. } => outcome.result.is_success(),
            Self::Run { run, .. } => run.phase() == RunPhase::Succeeded,
            Self::Scheduled { .. } | Self::HeldRun { .. } => true,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rollout { job, version, outcome, .. } => write!(f, "version {version} of job {job} {outcome}"),
            Self::Scheduled { job, version, is_activated, is_paused, next, .. } => {
                let how = if *is_activated { "is scheduled" } else { "is unchanged" };
                write!(f, "version {version} of job {job} {how}; ")?;
                if *is_paused {
                    write!(f, "it is paused until: cairn job resume {job}")
                } else {
                    write!(f, "it runs at\n  {}", next.join("\n  "))
                }
            }
            Self::Run { job, run, cause } => {
                write!(
                    f,
                    "run {} of job {job} {}{cause}; see: cairn job logs {job}",
                    run.run,
                    run_phase_name(run.phase())
                )
            }
            Self::HeldRun { job, run } => write!(f, "run {} of job {job} waits: {IS_HELD}", run.run),
        }
    }
}
