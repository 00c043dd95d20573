//! Runs a range of seeds in parallel and collects the results.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cairn_sim::bugs::known;
use cairn_sim::plan::aim;
use cairn_sim::record::mark::MARKS;
use cairn_sim::run::Mode;
use cairn_sim::run::job::{Done, Job};
use cairn_sim::run::script::Level;
use serde::Serialize;

use super::child::Pool;
use super::{Setting, in_parallel, interrupt, lock};

/// The exit status when all seeds passed, but `--all-marks` was given and a mark was never hit.
pub const MARK_MISSED: i32 = 14;
/// With `--all-marks`, each stored plan runs at most once for so many seeds.
const SEEDS_PER_STORED_ROUND: u64 = 100;

/// A sweep's outcome, as `--json` writes it.
#[derive(Debug, Default, Serialize)]
pub struct Outcome {
    /// The first seed.
    pub from: u64,
    /// Seeds that ran.
    pub seeds: u64,
    /// Seeds that passed.
    pub passed: u64,
    /// Total virtual time of all runs, in seconds.
    pub virtual_seconds: f64,
    /// Real time, in seconds.
    pub real_seconds: f64,
    /// The seed that used the most CPU time, and that time in seconds.
    pub slowest: (u64, f64),
    /// The hit count of every mark, including those never hit.
    pub marks: BTreeMap<String, u64>,
    /// The seeds that failed.
    pub failures: Vec<Failure>,
    #[serde(skip)]
    code: i32,
}

/// A seed that failed.
#[derive(Debug, Serialize)]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The stored plan, if it failed in the search for missing marks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aim: Option<&'static str>,
    /// The name of the oracle that failed, or `crash` or `liveness`.
    pub symptom: String,
    /// The verdict as text.
    pub verdict: String,
}

impl Outcome {
    fn add(&mut self, seed: u64, done: Done) {
        self.seeds += 1;
        self.virtual_seconds += done.virtual_seconds;
        if done.seconds > self.slowest.1 {
            self.slowest = (seed, done.seconds);
        }
        self.passed += u64::from(done.symptom.is_none());
        self.add_findings(seed, None, done);
    }

    fn add_findings(&mut self, seed: u64, aim: Option<&'static str>, done: Done) {
        for (name, count) in done.marks {
            *self.marks.entry(name).or_default() += count;
        }
        if let Some(symptom) = done.symptom {
            self.code = self.code.max(done.code);
            self.failures.push(Failure { seed, aim, symptom, verdict: done.verdict });
        }
    }

    fn missing(&self) -> Vec<&str> {
        self.marks.iter().filter(|(_, count)| **count == 0).map(|(name, _)| &**name).collect()
    }

    /// Prints the summary; with `all_marks`, also the marks that were never hit.
    pub fn print(&self, jobs: usize, all_marks: bool) {
        let missing = self.missing();
        let Self { from, seeds, passed, virtual_seconds, real_seconds, slowest: (slowest, took), .. } = self;
        println!(
            "{seeds} seeds from {from}: {passed} passed, {} failed; {virtual_seconds:.0} virtual seconds in {real_seconds:.0} s on \
         {jobs} jobs, the longest in {took:.1} s ({slowest}); {} of {} marks hit",
            seeds - passed,
            MARKS.len() - missing.len(),
            MARKS.len()
        );
        for (name, seeds) in self.marks.iter().filter(|(name, _)| name.starts_with(known::MARK_PREFIX)) {
            println!("{name}, in {seeds} of the seeds");
        }
        if all_marks && !missing.is_empty() {
            println!("never: {}", missing.join("; "));
        }
    }

    /// The exit status.
    pub fn code(&self, all_marks: bool) -> i32 {
        match self.code {
            0 if interrupt::has_come() => interrupt::STATUS,
            0 if all_marks && !self.missing().is_empty() => MARK_MISSED,
            code => code,
        }
    }
}

/// Runs `count` seeds starting at `from`, `jobs` in parallel, and prints progress and failures.
///
/// # Errors
/// A child process could not be started.
pub fn run(from: u64, count: u64, jobs: usize, setting: Setting) -> Result<Outcome, String> {
    let (began, pool) = (Instant::now(), Pool::new(setting.mode));
    let marks = MARKS.iter().map(|name| ((*name).to_owned(), 0)).collect();
    let outcome = Mutex::new(Outcome { from, marks, ..Outcome::default() });
    let progress = Progress { began, count, on_terminal: std::io::stderr().is_terminal(), shown: Mutex::new(began) };
    let seeds = (from..from + count).take_while(|_| !interrupt::has_come());
    let ran = in_parallel(jobs as u64, seeds, |seed| {
        let done = pool.run(&Job::of(setting.script(seed)))?;
        if interrupt::has_come() {
            return Ok(());
        }
        let mut outcome = lock(&outcome);
        if done.symptom.is_some() {
            progress.clear();
            if setting.level == Some(Level::Control) {
                print!("seed {seed}: ");
            }
            let [run, shrink] = ["run", "shrink"].map(|word| setting.command_for_seed(word, seed));
            println!("{}\nreproduce with: {run}\nmake it smaller with: {shrink}", done.text);
        }
        outcome.add(seed, done);
        progress.show(&outcome);
        Ok(())
    });
    progress.clear();
    ran?;
    let mut outcome = std::mem::take(&mut *lock(&outcome));
    outcome.real_seconds = began.elapsed().as_secs_f64();
    outcome.failures.sort_by_key(|failure| failure.seed);
    Ok(outcome)
}

/// Runs the stored plans after a sweep of whole nodes, for as long as marks are missing: only they reach some.
///
/// # Errors
/// A child process could not be started.
pub fn seek_missing_marks(outcome: &mut Outcome, jobs: usize, setting: Setting) -> Result<(), String> {
    if setting.level.unwrap_or_default() != Level::Nodes || setting.mode.aim.is_some() {
        return Ok(());
    }
    let pool = Pool::new(setting.mode);
    let seeds = outcome.from..outcome.from + outcome.seeds / SEEDS_PER_STORED_ROUND;
    let outcome = Mutex::new(outcome);
    let runs = seeds.flat_map(|seed| aim::names().map(move |name| (seed, name))).inspect(|(seed, name)| {
        let missing = lock(&outcome).missing().len();
        if missing > 0 && Some(*name) == aim::names().next() {
            eprintln!("{missing} marks are missing, so the stored plans run under seed {seed}");
        }
    });
    let runs = runs.take_while(|_| !interrupt::has_come() && !lock(&outcome).missing().is_empty());
    let each = |(seed, name)| {
        let setting = Setting { mode: Mode { aim: Some(name), ..setting.mode }, ..setting };
        let done = pool.run(&Job::of(setting.script(seed)))?;
        if interrupt::has_come() {
            return Ok(());
        }
        if done.symptom.is_some() {
            println!("{}\nreproduce with: {}", done.text, setting.command_for_seed("run", seed));
        }
        lock(&outcome).add_findings(seed, Some(name), done);
        Ok(())
    };
    in_parallel(jobs as u64, runs, each).map(drop)
}

/// A progress line: redrawn in place on a terminal, otherwise printed once a minute.
struct Progress {
    began: Instant,
    count: u64,
    on_terminal: bool,
    shown: Mutex<Instant>,
}

impl Progress {
    fn show(&self, outcome: &Outcome) {
        let mut shown = lock(&self.shown);
        let period = if self.on_terminal { Duration::from_millis(200) } else { Duration::from_secs(60) };
        if shown.elapsed() < period {
            return;
        }
        *shown = Instant::now();
        let seconds = self.began.elapsed().as_secs_f64().max(0.001);
        let done = outcome.seeds as f64 / self.count as f64;
        let bar: String = (0..30).map(|i| if f64::from(i) < done * 30.0 { '#' } else { '.' }).collect();
        let left = seconds / done - seconds;
        let (begin, end) = if self.on_terminal { ("\r", "\x1b[K") } else { ("", "\n") };
        eprint!(
            "{begin}[{bar}] {}/{} seeds, {} failed, {:.0} seeds/min, {:.0} virtual s/s, {} of {} marks, {left:.0} s left{end}",
            outcome.seeds,
            self.count,
            outcome.failures.len(),
            outcome.seeds as f64 * 60.0 / seconds,
            outcome.virtual_seconds / seconds,
            MARKS.len() - outcome.missing().len(),
            MARKS.len(),
        );
        let _ = std::io::stderr().flush();
    }

    fn clear(&self) {
        if self.on_terminal {
            eprint!("\r\x1b[K");
        }
    }
}
