//! `sim score`: how many bugs a search notices that no oracle was written for.
//!
//! 1. Draw mutants from the product's sources, and build one simulator with all of them behind switches.
//! 2. Search with all switches off, until the CPU time is spent. Each run counts the mutants that would decide something.
//!    The search does not see those counts.
//! 3. For each mutant, repeat those runs with its switch on. All other runs would be as before.
//!
//! So a mutant counts as noticed only if a run of that search fails with it.

mod sample;
mod sites;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_sim::run::Mode;
use cairn_sim::run::job::{Done, Job};
use cairn_sim::run::script::{Level, Script};
use cairn_sim::search::{Attempt, Method, Search, Settings, Tally};
use serde::Serialize;

use self::sample::Mutant;
use super::child::Pool;
use super::search::Progress;
use super::{JOBS_MAX, Setting, cores, in_parallel, lock, search, write_json};

/// At the cheaper levels, a mutant gets so many tries for each one with whole nodes.
const CHEAP_TRIES: usize = 40;
/// A run with a mutant is taken to hang once it has used this many times the CPU time of the run without, and `HANG_MIN`.
const HANG_FACTOR: f64 = 20.0;
const HANG_MIN: Duration = Duration::from_secs(60);

/// The options of `sim score`.
#[derive(clap::Args)]
pub struct Options {
    /// Number of mutants to draw
    #[arg(long, default_value_t = 100)]
    count: u32,
    /// Also score the bugs of this file, which has the form of sim/bugs/mutants.toml
    #[arg(long, value_name = "FILE")]
    bugs: Option<PathBuf>,
    /// Draw the sample with this number again; it is the same as long as the sources are [default: a fresh one]
    #[arg(long, value_name = "NUMBER")]
    sample: Option<u64>,
    /// Draw only from the files whose paths begin like this, such as crates/worker/src/repository; repeatable
    #[arg(long = "in", value_name = "PATH")]
    within: Vec<String>,
    /// The seed of the first fresh plan [default: the sample's number]
    #[arg(long)]
    from: Option<u64>,
    /// CPU time of the search that is scored
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    cpu_seconds: u32,
    /// Score a search that learns nothing, and runs only fresh plans
    #[arg(long)]
    plain: bool,
    /// Give a mutant up after so many runs of whole nodes in which it decides, and 40 times as many at each other level
    #[arg(long, value_name = "RUNS", default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..))]
    tries: u32,
    /// Number of parallel runs
    #[arg(long, default_value_t = cores() as u64, value_parser = clap::value_parser!(u64).range(1..=JOBS_MAX))]
    jobs: u64,
    /// Write a JSON report to this file
    #[arg(long)]
    pub(super) json: Option<PathBuf>,
}

/// What the search has made of one mutant.
#[derive(Serialize)]
struct Fate {
    #[serde(flatten)]
    mutant: Mutant,
    /// The runs in which it would decide otherwise than the source.
    decides_in: usize,
    /// Where those runs came from.
    reached_by: BTreeSet<(Level, Method)>,
    /// Those of them that were repeated with it, and those of these whose trace was another.
    tried: usize,
    changed: usize,
    noticed: Option<Notice>,
}

#[derive(Serialize)]
struct Notice {
    level: Level,
    method: Method,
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
    methods: Vec<Tally>,
    /// The cases that fail without a mutant. They notice none.
    failing: Vec<PathBuf>,
    /// The simulator that has the mutants.
    simulator: PathBuf,
    mutants: Vec<Fate>,
}

/// A run that has passed without a mutant.
struct Passed {
    script: Script,
    method: Method,
    trace: (u64, u64),
    seconds: f64,
}

/// The runs in which one mutant would decide.
#[derive(Default)]
struct Deciding {
    count: usize,
    methods: BTreeSet<(Level, Method)>,
    /// For each level, those with the most decisions for their time, the best first.
    best: BTreeMap<Level, Vec<(f64, Arc<Passed>)>>,
}

/// Measures the score, and prints it. Returns the exit status.
///
/// # Errors
/// The sources could not be read, or their copy could not be built or run.
pub fn run(options: &Options, setting: Setting) -> Result<i32, String> {
    let sample = options.sample.unwrap_or_else(|| cairn_sys::wall_ms() % 1_000_000_000);
    let written = options.bugs.as_deref().map(sample::written).transpose()?.unwrap_or_default();
    if options.count == 0 && written.is_empty() {
        return Err("--count: 0; it must be at least 1, unless --bugs has a bug".into());
    }
    let mut sites = sample::all_sites(&options.within)?;
    sites.retain(|site| !written.iter().flat_map(Mutant::sites).any(|other| other.overlaps(site)));
    if sites.is_empty() {
        return Err(format!("--in: no code that the simulator runs has a path that begins with {:?}", options.within));
    }
    let site_count = sites.len();
    let mut mutants = sample::draw(sites, sample, options.count as usize);
    mutants.extend(written);
    eprintln!("this is sample {sample}, of {site_count} sites");
    let simulator = sample::build(&mut mutants)?;

    let from = options.from.unwrap_or(sample);
    let settings = Settings { from, levels: setting.levels(), learns: !options.plain, aim: setting.mode.aim };
    let search = Mutex::new(Search::new(settings));
    let (deciding, failing) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    let goes_on = |search: &Search| {
        search.tallies().iter().map(|tally| tally.cpu_seconds).sum::<f64>() < f64::from(options.cpu_seconds)
    };
    eprintln!("searching without a mutant for {} CPU seconds", options.cpu_seconds);
    let progress = Progress::new();
    search::drive(&search, &Pool::of(&simulator, setting.mode), options.jobs, &goes_on, &|attempt, done| {
        let (tallies, failures) = (lock(&search).tallies(), lock(&failing).len());
        let left = f64::from(options.cpu_seconds) - tallies.iter().map(|tally| tally.cpu_seconds).sum::<f64>();
        progress.show(&tallies, failures, &format!("{:.0} CPU seconds", left.max(0.0)));
        if done.symptom.is_none() {
            note_decisions(&mut lock(&deciding), attempt, &done, options.tries as usize);
            return Ok(());
        }
        let failing = &mut *lock(&failing);
        let path = simulator.with_file_name(format!("case-{sample}-{}.json", failing.len() + 1));
        write_json(&path, &attempt.job.script).map_err(|why| format!("{why}; it has failed with {}", done.text))?;
        failing.push((path, done.code));
        Ok(())
    })?;

    progress.clear();
    eprintln!("now each mutant gets the runs in which it decides");
    let (count, tried) = (mutants.len(), AtomicUsize::new(0));
    let mut fates = in_parallel(options.jobs, mutants.into_iter(), |mutant| {
        let runs = lock(&deciding).remove(&mutant.name).unwrap_or_default();
        let fate = try_mutant(mutant, &runs, &simulator)?;
        eprintln!("{} of {count}: {}", tried.fetch_add(1, Ordering::Relaxed) + 1, table::progress(&fate));
        Ok(fate)
    })?;
    fates.sort_by(|a, b| (&a.mutant.site.file, a.mutant.site.line).cmp(&(&b.mutant.site.file, b.mutant.site.line)));

    let (failing, codes): (Vec<_>, Vec<_>) = std::mem::take(&mut *lock(&failing)).into_iter().unzip();
    let methods = lock(&search).tallies();
    let score = Score { sample, sites: site_count, from, methods, failing, simulator, mutants: fates };
    table::print(&score);
    if let Some(path) = &options.json {
        write_json(path, &score)?;
    }
    Ok(codes.into_iter().max().unwrap_or(0))
}

fn note_decisions(deciding: &mut BTreeMap<String, Deciding>, attempt: Attempt, done: &Done, tries: usize) {
    let (level, method) = (attempt.job.script.level(), attempt.method);
    let passed = Arc::new(Passed { script: attempt.job.script, method, trace: done.trace, seconds: done.seconds });
    for (name, decisions) in done.marks.iter().filter(|(name, _)| name.starts_with(cairn_sim::record::mark::GENERATED))
    {
        let runs = deciding.entry(name.clone()).or_default();
        runs.count += 1;
        runs.methods.insert((level, method));
        let (best, rate) = (runs.best.entry(level).or_default(), *decisions as f64 / done.seconds);
        best.insert(best.partition_point(|(other, _)| *other >= rate), (rate, passed.clone()));
        best.truncate(if level == Level::Nodes { tries } else { tries * CHEAP_TRIES });
    }
}

/// Tries the cheaper levels first.
fn try_mutant(mutant: Mutant, runs: &Deciding, simulator: &Path) -> Result<Fate, String> {
    let pool = Pool::of(simulator, Mode { mutant: Some(mutant.name.clone().leak()), ..Mode::default() });
    let mut fate =
        Fate { decides_in: runs.count, reached_by: runs.methods.clone(), tried: 0, changed: 0, noticed: None, mutant };
    for (_, without) in runs.best.values().flatten() {
        let cpu_max = Duration::from_secs_f64(without.seconds * HANG_FACTOR).max(HANG_MIN);
        let with = pool.run(&Job { cpu_max, ..Job::of(without.script.clone()) })?;
        fate.tried += 1;
        fate.changed += usize::from(with.trace != without.trace);
        if let Some(by) = with.symptom {
            fate.noticed = Some(Notice { level: without.script.level(), method: without.method, by });
            break;
        }
    }
    Ok(fate)
}
