//! Runs seeds in child processes, so that a run that crashes, hangs or leaks memory does not take the others down.
//!
//! A child is this executable, started in the same mode. It reads one job per line and writes one result per line.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{self, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use cairn_sim::host::world::Seed;
use cairn_sim::plan::Plan;
use cairn_sim::plan::fault::Class;
use cairn_sim::record::cost::used;
use cairn_sim::run::shrink::{Case, symptom};
use cairn_sim::run::{Mode, Report, Verdict, run_plan};
use nix::sys::resource::{Resource, UsageWho, setrlimit};
use serde::{Deserialize, Serialize};

/// CPU time limit of one run. A client within a removed member makes the longest runs, of over two minutes, because each of
/// its operations times out.
const RUN_MAX: Duration = Duration::from_secs(600);
/// The interval at which the watchdog samples CPU time. After `LOOKS_MAX` consecutive samples without progress, the run
/// is considered blocked rather than slowed by a busy machine.
const LOOK: Duration = Duration::from_secs(10);
const LOOKS_MAX: u32 = 30;
/// Less CPU time than this between samples counts as no progress. It exceeds the watchdog's own use.
const NOTHING: Duration = Duration::from_millis(1);
/// The memory of a child that runs a mutant.
const MUTANT_BYTES_MAX: u64 = 6 << 30;
/// The number of runs after which a child is replaced.
const RUNS_MAX: u64 = 200;
/// The subcommand that starts a process as a child.
pub const WORD: &str = "child";

/// A run for a child to execute.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    /// The seed.
    pub seed: u64,
    /// Overrides the plan generated from the seed.
    pub plan: Option<Plan>,
    /// A class of faults that is left out.
    pub without: Option<Class>,
    /// The CPU time after which the run counts as endless.
    pub cpu_max: Duration,
}

impl Job {
    /// The job that runs `case` unchanged.
    pub fn of(case: &Case) -> Self {
        Self { plan: Some(case.plan.clone()), ..Self::of_seed(case.seed) }
    }

    /// The job that runs a seed with its own plan.
    pub fn of_seed(seed: u64) -> Self {
        Self { seed, plan: None, without: None, cpu_max: RUN_MAX }
    }
}

/// The result of a job.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Done {
    /// The job's seed.
    pub seed: u64,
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
}

impl Done {
    fn of(report: &Report, took: Duration) -> Self {
        Self {
            seed: report.seed.0,
            symptom: symptom(&report.verdict).map(Into::into),
            code: report.verdict.code(),
            verdict: report.verdict.to_string(),
            text: report.to_string(),
            trace: report.trace,
            virtual_seconds: report.elapsed.as_secs_f64(),
            seconds: took.as_secs_f64(),
            marks: report.marks.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
        }
    }

    /// The result for a child that died before it replied.
    fn of_death(seed: u64, how: &str) -> Self {
        let verdict = Verdict::Crash(format!("the process of the run ended: {how}"));
        let text = format!("seed {seed}: {verdict}");
        Self {
            seed,
            symptom: symptom(&verdict).map(Into::into),
            code: verdict.code(),
            verdict: verdict.to_string(),
            text,
            trace: (0, 0),
            virtual_seconds: 0.0,
            seconds: 0.0,
            marks: BTreeMap::new(),
        }
    }
}

/// The arguments that make this executable run `command` in `mode`.
pub fn arguments(mode: Mode, command: &str) -> Vec<String> {
    let mutant = mode.mutant.map(|name| format!("--mutant={name}"));
    let aim = mode.aim.map(|name| format!("--aim={name}"));
    let model = mode.model.then(|| "--model".into());
    mutant.into_iter().chain(aim).chain(model).chain([command.into()]).collect()
}

/// The child's main loop: reads jobs from stdin and writes results to stdout.
///
/// # Errors
/// The parent is gone, or sent a malformed job.
pub fn serve(mode: Mode) -> Result<(), String> {
    // A mutant may allocate in an endless loop. The limit may be lower already.
    if mode.mutant.is_some() {
        let _ = setrlimit(Resource::RLIMIT_DATA, MUTANT_BYTES_MAX, MUTANT_BYTES_MAX);
    }
    let (runs, watched) = mpsc::channel();
    thread::spawn(move || watch(&watched));
    let run = |watched: Option<Watched>| runs.send(watched).map_err(|_| "nobody watches over the runs".to_string());
    for line in io::stdin().lines() {
        let line = line.map_err(|error| error.to_string())?;
        let job: Job = serde_json::from_str(&line).map_err(|error| format!("{line}: {error}"))?;
        let Job { seed, plan, without, cpu_max } = job;
        let mode = Mode { without, ..mode };
        run(Some(Watched::new(seed, cpu_max)))?;
        let plan = plan.unwrap_or_else(|| mode.plan(Seed(seed)));
        let began = used(UsageWho::RUSAGE_SELF);
        let report = run_plan(Seed(seed), plan, mode);
        let done = Done::of(&report, used(UsageWho::RUSAGE_SELF).saturating_sub(began));
        run(None)?;
        let done = serde_json::to_string(&done).expect("numbers and names become JSON");
        writeln!(io::stdout(), "{done}").map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The watchdog's record of the current run.
struct Watched {
    seed: u64,
    cpu_max: Duration,
    /// The process's CPU time at the start of the run; `last` is that of the latest sample.
    began: Duration,
    last: Duration,
    /// Consecutive samples without progress.
    still: u32,
}

impl Watched {
    fn new(seed: u64, cpu_max: Duration) -> Self {
        let now = used(UsageWho::RUSAGE_SELF);
        Self { seed, cpu_max, began: now, last: now, still: 0 }
    }

    /// Records the CPU time sample `now` and returns whether the run is blocked or over its limit.
    fn is_endless(&mut self, now: Duration) -> bool {
        let is_still = now.saturating_sub(self.last) < NOTHING;
        (self.last, self.still) = (now, if is_still { self.still + 1 } else { 0 });
        self.still >= LOOKS_MAX || now.saturating_sub(self.began) >= self.cpu_max
    }
}

/// The watchdog: aborts the process if a run hangs, as it would if virtual time stopped advancing. Receives
/// `Some` when a run starts and `None` when it ends.
fn watch(runs: &Receiver<Option<Watched>>) {
    let mut running: Option<Watched> = None;
    loop {
        let next = match running {
            None => runs.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(_) => runs.recv_timeout(LOOK),
        };
        match (next, &mut running) {
            (Ok(next), _) => running = next,
            (Err(RecvTimeoutError::Timeout), Some(watched)) => {
                if watched.is_endless(used(UsageWho::RUSAGE_SELF)) {
                    eprintln!("seed {} does not end: it is given up", watched.seed);
                    process::abort();
                }
            }
            (Err(_), _) => return,
        }
    }
}

struct Child {
    process: process::Child,
    jobs: ChildStdin,
    answers: BufReader<ChildStdout>,
    runs: u64,
}

/// A pool of child processes, one per concurrent run.
pub struct Pool {
    /// Absent: this executable.
    simulator: Option<PathBuf>,
    arguments: Vec<String>,
    idle: Mutex<Vec<Child>>,
}

impl Pool {
    /// Creates an empty pool whose children run in `mode`.
    pub fn new(mode: Mode) -> Self {
        Self { simulator: None, arguments: arguments(mode, WORD), idle: Mutex::default() }
    }

    /// Like [`Self::new`], with another build of the simulator.
    pub fn of(simulator: &Path, mode: Mode) -> Self {
        Self { simulator: Some(simulator.into()), arguments: arguments(mode, WORD), idle: Mutex::default() }
    }

    /// Runs a job and waits for its result. If the child dies, the result is a crash.
    ///
    /// # Errors
    /// No child could be started.
    pub fn run(&self, job: Job) -> Result<Done, String> {
        let idle = self.idle().pop();
        let mut child = match idle {
            Some(child) => child,
            None => self.start().map_err(|error| format!("start a process for runs: {error}"))?,
        };
        let line = serde_json::to_string(&job).expect("numbers and names become JSON");
        let mut answer = String::new();
        let exchanged = writeln!(child.jobs, "{line}").and_then(|()| child.answers.read_line(&mut answer));
        let done = exchanged.ok().and_then(|_| serde_json::from_str(&answer).ok());
        child.runs += 1;
        match done {
            Some(done) if child.runs < RUNS_MAX => {
                self.idle().push(child);
                Ok(done)
            }
            done => {
                let how = child.end();
                Ok(done.unwrap_or_else(|| Done::of_death(job.seed, &how)))
            }
        }
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<Child>> {
        self.idle.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn start(&self) -> io::Result<Child> {
        let mut command = Command::new(self.simulator.clone().map_or_else(std::env::current_exe, Ok)?);
        command.args(&self.arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn()?;
        let (jobs, answers) = (process.stdin.take(), process.stdout.take());
        let (Some(jobs), Some(answers)) = (jobs, answers) else { return Err(io::ErrorKind::BrokenPipe.into()) };
        Ok(Child { process, jobs, answers: BufReader::new(answers), runs: 0 })
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for child in std::mem::take(&mut *self.idle()) {
            child.end();
        }
    }
}

impl Child {
    /// Closes the child's stdin, waits for it to exit, and returns its exit status as text.
    fn end(self) -> String {
        let Self { mut process, jobs, .. } = self;
        drop(jobs);
        process.wait().map_or_else(|error| error.to_string(), |status| status.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_given_up_when_it_takes_nothing_or_far_too_much() {
        let new = || Watched { seed: 1, cpu_max: RUN_MAX, began: Duration::ZERO, last: Duration::ZERO, still: 0 };
        // On a busy machine a run makes slow progress.
        let mut slow = new();
        assert!((1..=10_000).all(|look| !slow.is_endless(look * 2 * NOTHING)));
        let (still, gets_on) = (slow.last, slow.last + NOTHING);
        assert!((1..LOOKS_MAX).all(|_| !slow.is_endless(still)));
        assert!(!slow.is_endless(gets_on), "it only waited");
        assert_eq!((1..=LOOKS_MAX).filter(|_| slow.is_endless(gets_on)).count(), 1);
        assert!(!new().is_endless(RUN_MAX - NOTHING) && new().is_endless(RUN_MAX));
    }
}
