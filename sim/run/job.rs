//! A run for another process, and its result. They travel as lines of JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use nix::sys::resource::UsageWho;
use serde::{Deserialize, Serialize};

use super::script::Script;
use super::shrink::{failure, symptom};
use super::{Mode, Verdict};
use crate::bugs::known;
use crate::record::cost::used;
use crate::record::reach::Reach;

/// CPU time limit of one run. A client within a removed member makes the longest runs, of over two minutes, because each of
/// its operations times out.
pub const RUN_MAX: Duration = Duration::from_secs(600);

/// A run that is to be made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    /// What to run.
    pub script: Script,
    /// The CPU time after which the run counts as endless.
    pub cpu_max: Duration,
    /// Whether to record what it reaches.
    pub wants_reach: bool,
}

/// The result of a job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Done {
    /// The name of the oracle that failed, or `crash` or `liveness`. `None` if the run passed.
    pub symptom: Option<String>,
    /// The verdict's exit status.
    pub code: i32,
    /// The verdict as text.
    pub verdict: String,
    /// The full report.
    pub text: String,
    /// The hash and the number of the run's events.
    pub trace: (u64, u64),
    /// Virtual time that passed, in seconds.
    pub virtual_seconds: f64,
    /// CPU time used, in seconds.
    pub seconds: f64,
    /// How often each mark was hit.
    pub marks: BTreeMap<String, u64>,
    /// Empty unless the job has asked for it.
    pub reach: Reach,
}

impl Job {
    /// The job that runs a script, and records nothing.
    pub fn of(script: Script) -> Self {
        Self { script, cpu_max: RUN_MAX, wants_reach: false }
    }

    /// Runs it in this process.
    pub fn run(&self, mode: Mode) -> Done {
        let began = used(UsageWho::RUSAGE_SELF);
        let (report, reach) = self.script.run_and_record(mode, self.wants_reach);
        Done {
            text: self.script.summary(&report),
            trace: report.trace,
            virtual_seconds: report.elapsed.as_secs_f64(),
            seconds: used(UsageWho::RUSAGE_SELF).saturating_sub(began).as_secs_f64(),
            marks: report.marks.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
            reach,
            ..Done::of_verdict(&report.verdict)
        }
    }

    /// As one line.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("numbers and names become JSON")
    }

    /// Reads such a line.
    ///
    /// # Errors
    /// It is no job.
    pub fn decode(line: &str) -> Result<Self, String> {
        serde_json::from_str(line).map_err(|error| format!("{line}: {error}"))
    }
}

impl Done {
    fn of_verdict(verdict: &Verdict) -> Self {
        let symptom = symptom(verdict).map(Into::into);
        Self { symptom, code: verdict.code(), verdict: verdict.to_string(), ..Self::default() }
    }

    /// The result of a job whose process has died.
    pub fn of_death(job: &Job, how: &str) -> Self {
        let verdict = Verdict::Crash(format!("the process of the run ended: {how}"));
        let seed = job.script.parts().map(|(seed, _)| format!("seed {seed}: "));
        Self { text: format!("{}{verdict}", seed.unwrap_or_default()), ..Self::of_verdict(&verdict) }
    }

    /// The signature of its failure, or else of a known failure that it has met.
    pub fn signature(&self) -> Option<String> {
        match &self.symptom {
            Some(symptom) => Some(failure(symptom, &self.verdict)),
            None => self.marks.keys().find(|mark| mark.starts_with(known::MARK_PREFIX)).cloned(),
        }
    }

    /// As one line.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("numbers and names become JSON")
    }

    /// Reads such a line, unless it is cut short.
    pub fn decode(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }
}
