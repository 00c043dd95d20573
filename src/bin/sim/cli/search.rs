//! `sim search`: runs the scripts that the [search](cairn_sim::search) proposes, and reports those that fail.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cairn_sim::bugs::known;
use cairn_sim::record::mark::MARKS;
use cairn_sim::run::job::Done;
use cairn_sim::run::script::{Level, Script};
use cairn_sim::search::{Attempt, Search, Settings, Tally};
use serde::Serialize;

use super::child::Pool;
use super::sweep::MARK_MISSED;
use super::{JOBS_MAX, SHRINKING, Setting, cases, check_writable, cores, interrupt, lock, write_json};

/// A search ends early once it has found so many different failures.
const FAILURES_MAX: usize = 20;
/// With `--all-marks`, it may last so many times as long.
const OVERTIME: u32 = 3;
const SEARCH_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The options of `sim search`.
#[derive(clap::Args)]
pub struct Options {
    /// How long to search, such as 10m; runs that have begun by then still end
    #[arg(long = "for", value_name = "TIME", value_parser = parse_span)]
    span: Duration,
    /// The seed of the first fresh plan [default: a new one]
    #[arg(long)]
    from: Option<u64>,
    /// Learn nothing, and run only fresh plans
    #[arg(long)]
    plain: bool,
    /// Fail unless every mark is hit; while one is missing, the search may take three times as long
    #[arg(long)]
    pub(super) all_marks: bool,
    /// Number of parallel runs
    #[arg(long, default_value_t = cores() as u64, value_parser = clap::value_parser!(u64).range(1..=JOBS_MAX))]
    jobs: u64,
    /// Write the case of each failure into this directory
    #[arg(long, value_name = "DIRECTORY", default_value = ".")]
    out: PathBuf,
    /// Write a JSON report to this file
    #[arg(long)]
    pub(super) json: Option<PathBuf>,
}

fn parse_span(text: &str) -> Result<Duration, String> {
    match cairn_jobs::units::span(text)? {
        span if span > SEARCH_MAX => Err("a search lasts at most 720h".into()),
        span => Ok(span),
    }
}

/// What `--json` writes.
#[derive(Default, Serialize)]
struct Outcome {
    from: u64,
    real_seconds: f64,
    methods: Vec<Tally>,
    /// How often each mark was hit.
    marks: BTreeMap<String, u64>,
    failures: Vec<Failure>,
}

/// The first run that has failed in some way.
#[derive(Serialize)]
struct Failure {
    /// The name of the oracle that failed, or `crash` or `liveness`.
    symptom: String,
    verdict: String,
    /// The file that replays it.
    case: PathBuf,
    /// The runs that have failed in this way.
    runs: u64,
    #[serde(skip)]
    found: (Script, Done),
}

/// Searches, and prints what it has found. Returns the exit status.
///
/// # Errors
/// A process could not be started, or a file not written.
pub fn run(options: &Options, setting: Setting) -> Result<i32, String> {
    let from = options.from.unwrap_or_else(|| cairn_sys::wall_ms() % 1_000_000_000);
    std::fs::create_dir_all(&options.out).map_err(|error| format!("make {}: {error}", options.out.display()))?;
    check_writable(&options.out.join(format!("case-{from}-1.json")))?;
    let settings = Settings { from, levels: setting.levels(), learns: !options.plain, aim: setting.mode.aim };
    let (began, search) = (Instant::now(), Mutex::new(Search::new(settings)));
    let (outcome, progress) = (Mutex::new(Outcome { from, ..Outcome::default() }), Progress::new());

    interrupt::watch();
    let left = |outcome: &Outcome| {
        let is_overtime = options.all_marks && began.elapsed() >= options.span && !outcome.missing().is_empty();
        (options.span * if is_overtime { OVERTIME } else { 1 }).saturating_sub(began.elapsed())
    };
    let goes_on = |search: &Search| {
        let outcome = lock(&outcome);
        let has_time = !left(&outcome).is_zero() || search.tallies().iter().all(|tally| tally.runs == 0);
        has_time && !interrupt::has_come() && outcome.failures.len() < FAILURES_MAX
    };
    drive(&search, &Pool::new(setting.mode), options.jobs, &goes_on, &|attempt, done| {
        let tallies = lock(&search).tallies();
        let outcome = &mut *lock(&outcome);
        if let Some(Failure { case, found: (script, done), .. }) = outcome.add(attempt, done, options) {
            progress.clear();
            let how = save(case, script, setting);
            println!("{}\n{how}", done.text);
        }
        let marks = if options.all_marks { format!("{} marks and ", outcome.missing().len()) } else { String::new() };
        progress.show(&tallies, outcome.failures.len(), &format!("{marks}{} s", left(outcome).as_secs()));
        Ok(())
    })?;
    progress.clear();

    let outcome = &mut *lock(&outcome);
    (outcome.methods, outcome.real_seconds) = (lock(&search).tallies(), began.elapsed().as_secs_f64());
    let written = options.json.as_deref().map_or(Ok(()), |path| write_json(path, outcome));
    outcome.print();
    match written {
        Err(why) if outcome.failures.is_empty() => return Err(why),
        // The exit status is that of the failure.
        Err(why) => eprintln!("error: {why}"),
        Ok(()) => {}
    }
    let misses_marks = options.all_marks && !outcome.missing().is_empty();
    if misses_marks {
        println!("never: {}", outcome.missing().join("; "));
    }
    let Some(Failure { case, found: (script, _), .. }) = outcome.failures.first() else {
        return Ok(match (interrupt::has_come(), misses_marks) {
            (true, _) => interrupt::STATUS,
            (false, true) => MARK_MISSED,
            (false, false) => 0,
        });
    };
    if !interrupt::has_come() {
        let out = case.with_file_name(format!("{}-small.json", case.file_stem().unwrap_or_default().display()));
        println!("\nshrinking {} for up to {} s:", case.display(), SHRINKING.as_secs());
        match cases::shrink_briefly(script.clone(), &|small| drop(write_json(&out, small)), setting.mode)? {
            Some((small, _)) => println!("{}", save(&out, &small, setting)),
            None => println!("it passes when it runs again; something may have killed its process"),
        }
    }
    Ok(outcome.failures.iter().map(|failure| failure.found.1.code).max().unwrap_or(0))
}

/// Writes a case, and says how to run it. No search can be repeated, so that text has the case if its file has not.
fn save(path: &Path, script: &Script, setting: Setting) -> String {
    let command = setting.command("run", path);
    match write_json(path, script) {
        Ok(()) => format!("reproduce with: {command}"),
        Err(why) => {
            let case = serde_json::to_string(script).expect("numbers and names become JSON");
            format!("error: {why}\nput the next line into that file, and reproduce with: {command}\n{case}")
        }
    }
}

/// Runs what a search proposes in `jobs` processes, for as long as `goes_on`. `on_done` gets each result after the search.
///
/// # Errors
/// The first of a process that could not be started, or of `on_done`.
pub fn drive(
    search: &Mutex<Search>,
    pool: &Pool,
    jobs: u64,
    goes_on: &(dyn Fn(&Search) -> bool + Sync),
    on_done: &(dyn Fn(Attempt, Done) -> Result<(), String> + Sync),
) -> Result<(), String> {
    let attempts = std::iter::from_fn(|| {
        let search = &mut *lock(search);
        goes_on(search).then(|| search.propose())
    });
    let each = |attempt: Attempt| {
        let done = pool.run(&attempt.job)?;
        if interrupt::has_come() {
            return Ok(());
        }
        lock(search).learn(&attempt, &done);
        on_done(attempt, done)
    };
    super::in_parallel(jobs, attempts, each).map(drop)
}

impl Outcome {
    /// Returns the failure if it is of a new kind.
    fn add(&mut self, attempt: Attempt, done: Done, options: &Options) -> Option<&Failure> {
        for (name, count) in &done.marks {
            *self.marks.entry(name.clone()).or_default() += count;
        }
        let symptom = done.symptom.clone()?;
        if let Some(same) = self.failures.iter_mut().find(|failure| failure.found.1.signature() == done.signature()) {
            same.runs += 1;
            return None;
        }
        // An earlier search with this seed may have left cases that are still needed.
        let numbers = self.failures.len() + 1..;
        let mut paths = numbers.map(|number| options.out.join(format!("case-{}-{number}.json", self.from)));
        let case = paths.find(|path| path.symlink_metadata().is_err()).expect("numbers do not end");
        let verdict = done.verdict.clone();
        Some(self.failures.push_mut(Failure { symptom, verdict, case, runs: 1, found: (attempt.job.script, done) }))
    }

    /// The marks that no run has hit.
    fn missing(&self) -> Vec<&str> {
        MARKS.iter().copied().filter(|name| !self.marks.contains_key(*name)).collect()
    }

    fn print(&self) {
        println!("{:<8} {:<10} {:>8} {:>12} {:>13}", "level", "plans", "runs", "CPU seconds", "new features");
        for Tally { level, method, runs, cpu_seconds, features } in &self.methods {
            let method = format!("{method:?}").to_lowercase();
            println!("{:<8} {method:<10} {runs:>8} {cpu_seconds:>12.0} {features:>13}", level.name());
        }
        for (name, runs) in self.marks.iter().filter(|(name, _)| name.starts_with(known::MARK_PREFIX)) {
            println!("{name}, in {runs} of the runs");
        }
        for Failure { symptom, case, runs, .. } in &self.failures {
            println!("failed: {symptom}, in {runs} of the runs; the first is {}", case.display());
        }
        if interrupt::has_come() {
            println!("a signal to the search or to one of its runs has ended it");
        }
        let failed = if self.failures.is_empty() { "no run failed" } else { "some runs failed" };
        let marks = format!("{} of {} marks", MARKS.len() - self.missing().len(), MARKS.len());
        println!("a search from {} for {:.0} s has hit {marks}: {failed}", self.from, self.real_seconds);
    }
}

/// A progress line: redrawn in place on a terminal, otherwise printed once a minute.
pub(super) struct Progress {
    on_terminal: bool,
    shown: Mutex<Instant>,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { on_terminal: std::io::stderr().is_terminal(), shown: Mutex::new(Instant::now()) }
    }

    pub(super) fn show(&self, tallies: &[Tally], failures: usize, left: &str) {
        let shown = &mut *lock(&self.shown);
        if shown.elapsed() < Duration::from_millis(if self.on_terminal { 200 } else { 60_000 }) {
            return;
        }
        *shown = Instant::now();
        let mut runs = Vec::new();
        for of_level in tallies.chunk_by(|one, next| one.level == next.level) {
            runs.push(format!(
                "{} {}",
                of_level.iter().map(|tally| tally.runs).sum::<u64>(),
                Level::name(of_level[0].level)
            ));
        }
        let features: u64 = tallies.iter().map(|tally| tally.features).sum();
        let (begin, end) = if self.on_terminal { ("\r", "\x1b[K") } else { ("", "\n") };
        eprint!("{begin}runs: {}; {features} features; {failures} failures; {left} left{end}", runs.join(", "));
    }

    pub(super) fn clear(&self) {
        if self.on_terminal {
            eprint!("\r\x1b[K");
        }
    }
}
