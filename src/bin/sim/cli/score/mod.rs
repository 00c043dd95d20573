//! `sim score`: how many bugs the seeds notice that no oracle or aim was written for.
//!
//! 1. Draw mutants from the product's sources, and build one simulator with all of them behind switches.
//! 2. Run seeds with all switches off, until the CPU time is spent. Each run counts the mutants that would decide something.
//! 3. For each mutant, repeat those seeds with its switch on. All other seeds would run as before.
//!
//! So a mutant counts as noticed only if a sweep of that CPU time would fail.

mod sample;
mod sites;
mod table;

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use cairn_sim::run::Mode;
use serde::Serialize;

use self::sample::Mutant;
use super::child::{Done, Job, Pool};
use super::{cores, write_json};

/// A run with a mutant is taken to hang once it has used this many times the CPU time of the run without, and `HANG_MIN`.
const HANG_FACTOR: f64 = 20.0;
const HANG_MIN: Duration = Duration::from_secs(60);

/// The options of `sim score`.
#[derive(clap::Args)]
pub struct Options {
    /// Number of mutants to draw
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// Draw the sample with this number again; it is the same as long as the sources are [default: a fresh one]
    #[arg(long, value_name = "NUMBER")]
    sample: Option<u64>,
    /// Draw only from the files whose paths begin like this, such as crates/worker/src/repository; repeatable
    #[arg(long = "in", value_name = "PATH")]
    within: Vec<String>,
    /// The first seed [default: the sample's number]
    #[arg(long)]
    from: Option<u64>,
    /// CPU time of the sweep that is scored
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    cpu_seconds: u32,
    /// Give a mutant up after this many of the seeds in which it decides; fewer can only lower the score
    #[arg(long, value_name = "SEEDS", default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..))]
    tries: u32,
    /// Number of parallel runs
    #[arg(long, default_value_t = cores() as u32, value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
    /// Write a JSON report to this file
    #[arg(long)]
    pub(super) json: Option<PathBuf>,
}

/// What the seeds have made of one mutant.
#[derive(Serialize)]
struct Fate {
    #[serde(flatten)]
    mutant: Mutant,
    /// The seeds in which it would decide otherwise than the source.
    decides_in: usize,
    /// Those of them that were repeated with it, and those of these whose trace was another.
    tried: usize,
    changed: usize,
    noticed: Option<Notice>,
}

#[derive(Serialize)]
struct Notice {
    seed: u64,
    /// The name of the oracle, or `crash` or `liveness`.
    by: String,
}

/// What `--json` writes.
#[derive(Serialize)]
struct Score {
    sample: u64,
    /// The places at which a mutant could have been drawn.
    sites: usize,
    from: u64,
    seeds: usize,
    cpu_seconds: f64,
    /// The seeds that fail without a mutant. They notice none.
    failing: Vec<u64>,
    /// The simulator that has the mutants.
    simulator: PathBuf,
    mutants: Vec<Fate>,
}

/// Measures the score, and prints it. Returns the exit status.
///
/// # Errors
/// The sources could not be read, or their copy could not be built or run.
pub fn run(options: &Options, mode: Mode) -> Result<i32, String> {
    let sample = options.sample.unwrap_or_else(|| cairn_sys::wall_ms() % 1_000_000_000);
    let sites = sample::all_sites(&options.within)?;
    if sites.is_empty() {
        return Err(format!("--in: no code that the simulator runs has a path that begins with {:?}", options.within));
    }
    let site_count = sites.len();
    let mut mutants = sample::draw(sites, sample, options.count as usize);
    eprintln!("this is sample {sample}, of {site_count} sites");
    let simulator = sample::build(&mut mutants)?;

    let from = options.from.unwrap_or(sample);
    let (failing, passing): (Vec<_>, Vec<_>) =
        sweep(&Pool::of(&simulator, mode), from, options)?.into_iter().partition(|done| done.symptom.is_some());
    let mut score = Score {
        sample,
        sites: site_count,
        from,
        seeds: failing.len() + passing.len(),
        cpu_seconds: failing.iter().chain(&passing).map(|done| done.seconds).sum(),
        failing: failing.iter().map(|done| done.seed).collect(),
        simulator: simulator.clone(),
        mutants: Vec::new(),
    };
    eprintln!("{} seeds have run without a mutant; now each mutant gets those in which it decides", score.seeds);
    score.mutants = in_parallel(options.jobs, mutants.into_iter(), |mutant| {
        let fate = try_mutant(mutant, &passing, options.tries as usize, &simulator, mode)?;
        eprintln!("{}", table::progress(&fate));
        Ok(fate)
    })?;
    score
        .mutants
        .sort_by(|a, b| (&a.mutant.site.file, a.mutant.site.line).cmp(&(&b.mutant.site.file, b.mutant.site.line)));

    table::print(&score);
    if let Some(path) = &options.json {
        write_json(path, &score)?;
    }
    Ok(failing.iter().map(|done| done.code).max().unwrap_or(0))
}

/// Runs seeds until they have used the CPU time.
fn sweep(pool: &Pool, from: u64, options: &Options) -> Result<Vec<Done>, String> {
    let used = Mutex::new(0.0);
    let seeds = (from..).take_while(|_| *lock(&used) < f64::from(options.cpu_seconds));
    in_parallel(options.jobs, seeds, |seed| {
        let done = pool.run(Job::of_seed(seed))?;
        // A run that has died reports no time.
        *lock(&used) += if done.seconds > 0.0 { done.seconds } else { HANG_MIN.as_secs_f64() };
        Ok(done)
    })
}

fn try_mutant(mutant: Mutant, runs: &[Done], tries: usize, simulator: &Path, mode: Mode) -> Result<Fate, String> {
    let decisions = |done: &Done| done.marks.get(&mutant.name).copied().unwrap_or(0);
    let mut deciding = Vec::from_iter(runs.iter().filter(|done| decisions(done) > 0));
    // The seeds with the most decisions for their time come first.
    let rate = |done: &Done| decisions(done) as f64 / done.seconds;
    deciding.sort_by(|a, b| rate(b).total_cmp(&rate(a)));

    let pool = Pool::of(simulator, Mode { mutant: Some(mutant.name.clone().leak()), ..mode });
    let mut fate = Fate { decides_in: deciding.len(), tried: 0, changed: 0, noticed: None, mutant };
    for without in deciding.into_iter().take(tries) {
        let cpu_max = Duration::from_secs_f64(without.seconds * HANG_FACTOR).max(HANG_MIN);
        let with = pool.run(Job { cpu_max, ..Job::of_seed(without.seed) })?;
        fate.tried += 1;
        fate.changed += usize::from(with.trace != without.trace);
        if let Some(by) = with.symptom {
            fate.noticed = Some(Notice { seed: with.seed, by });
            break;
        }
    }
    Ok(fate)
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Returns the results in the order of their ends.
fn in_parallel<T, R: Send>(
    jobs: u32,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> Result<R, String> + Sync,
) -> Result<Vec<R>, String> {
    let (items, results) = (Mutex::new(items), Mutex::new(Vec::<Result<R, String>>::new()));
    let next = || if lock(&results).iter().any(Result::is_err) { None } else { lock(&items).next() };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(item) = next() {
                    let result = work(item);
                    lock(&results).push(result);
                }
            });
        }
    });
    std::mem::take(&mut *lock(&results)).into_iter().collect()
}
