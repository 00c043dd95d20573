//! The simulator's command line.
//!
//! Exit status: 0 passed; 2 wrong usage; 10 safety; 11 liveness; 12 crash; 13 not deterministic; 14 a mark was never
//! hit.

mod bugs;
mod case_file;
mod cases;
mod child;
mod copy;
mod panics;
mod report;
mod score;
mod sweep;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairn_sim::bugs::mutant::{self, Effort};
use cairn_sim::oracle::determinism;
use cairn_sim::plan::aim;
use cairn_sim::record::mark::GENERATED;
use cairn_sim::run::Mode;
use cairn_sim::run::shrink::Case;
use clap::builder::{PossibleValuesParser, RangedU64ValueParser};
use clap::{Parser, Subcommand};

/// How long a sweep spends shrinking its first failure.
const SHRINKING: Duration = Duration::from_secs(60);
/// The seeds that a scenario tries if its stored seed misses the bug.
const SCENARIO_SEEDS: u64 = 1_000;
/// Each job is a process.
const JOBS_MAX: u64 = 4_096;

/// Run the real node on simulated hosts, under faults. Every run is determined by its seed
#[derive(Parser)]
#[command(
    name = "sim",
    version,
    after_help = "With CAIRN_LOG=debug the nodes' own log goes to standard error.\n\nExamples:\n  sim run --seed 7\n  sim run --seed 7 --html seed-7.html\n  sim replay --seed 7 --until 12.5\n  sim replay --seed 7 --break 'fault Cut'\n  sim sweep --from 1000 --count 200\n  sim sweep --count 50 --aim a-log-that-rots\n  sim shrink --seed 2075\n  sim run --case case-2075.json\n  sim meta --from 0 --count 10"
)]
struct Cli {
    /// Switch on a planted bug of sim/bugs/mutants.toml; this first builds a copy of the sources
    #[arg(long, global = true)]
    mutant: Option<String>,
    /// Make all seeds aim at one rare situation; see sim/plan/aim/
    #[arg(long, global = true, hide_possible_values = true, value_parser = PossibleValuesParser::new(aim::names()))]
    aim: Option<String>,
    /// Run only the consensus core, with everything else modelled, which is many times faster; see sim/model
    #[arg(long, global = true)]
    model: bool,
    #[command(subcommand)]
    command: Command,
}

/// The output files of a run.
#[derive(clap::Args)]
struct Files {
    /// Write the seed and plan to this file, as `shrink` does
    #[arg(long)]
    save: Option<PathBuf>,
    /// Write an HTML diagram of the run to this file
    #[arg(long)]
    html: Option<PathBuf>,
    /// Write the client history to this file as JSON lines, or as EDN if it ends in .edn; see sim/record/export.rs
    #[arg(long)]
    history: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Run one seed and print its report
    Run {
        /// The seed to run
        #[arg(long, required_unless_present = "case", conflicts_with = "case")]
        seed: Option<u64>,
        /// Run a case file written by `shrink` instead of a seed
        #[arg(long)]
        case: Option<PathBuf>,
        /// Print every event to standard error
        #[arg(long)]
        print: bool,
        #[command(flatten)]
        files: Files,
    },
    /// Run one seed up to a given point and print the state there
    #[command(group = clap::ArgGroup::new("where").required(true))]
    Replay {
        /// The seed to replay
        #[arg(long, required_unless_present = "case", conflicts_with = "case")]
        seed: Option<u64>,
        /// Replay a case file written by `shrink` instead of a seed
        #[arg(long)]
        case: Option<PathBuf>,
        /// Stop at this time, in virtual seconds, or at this event, as in #1234
        #[arg(long, group = "where")]
        until: Option<String>,
        /// Stop at the first event whose trace line contains this text
        #[arg(long = "break", group = "where")]
        text: Option<String>,
        /// Print every event to standard error
        #[arg(long)]
        dump: bool,
    },
    /// Run a range of seeds
    Sweep {
        /// The first seed
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Number of seeds
        #[arg(long)]
        count: u64,
        /// Number of parallel runs
        #[arg(long, default_value_t = cores(), value_parser = RangedU64ValueParser::<usize>::new().range(1..=JOBS_MAX))]
        jobs: usize,
        /// Fail unless every mark is hit
        #[arg(long)]
        all_marks: bool,
        /// Write a JSON report to this file
        #[arg(long)]
        json: Option<PathBuf>,
    },
    /// From a seed that fails, find the smallest plan that fails in the same way
    Shrink {
        /// The failing seed
        #[arg(long, required_unless_present = "case", conflicts_with = "case")]
        seed: Option<u64>,
        /// Shrink a case file instead of a seed
        #[arg(long)]
        case: Option<PathBuf>,
        /// Maximum number of candidate plans to try
        #[arg(long, default_value_t = 400)]
        runs: usize,
        /// Keep the smallest case so far in this file [default: case-SEED.json]
        #[arg(long)]
        out: Option<PathBuf>,
    },
    /// Inject faults into three members and a worker running as real processes, with the simulator's load and checks
    Real(crate::real::Options),
    /// Plant bugs and count how many seeds it takes to detect each
    Mutants {
        /// Plant only these bugs
        names: Vec<String>,
        /// The first seed
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Maximum number of seeds per bug; a control gets 400
        #[arg(long, default_value_t = 10_000)]
        seeds: u64,
        /// Stop testing a bug once this many seeds have detected it
        #[arg(long, default_value_t = 5)]
        kills: usize,
        /// Rerun the detecting seeds without each class of faults in turn
        #[arg(long)]
        ablation: bool,
        /// Number of parallel runs
        #[arg(long, default_value_t = cores(), value_parser = RangedU64ValueParser::<usize>::new().range(1..=JOBS_MAX))]
        jobs: usize,
    },
    /// Draw mutants from the product's sources at random, and count how many the seeds notice
    Score(score::Options),
    /// Check that the sources compile with all bugs planted, without building them
    CheckMutants,
    /// Run each saved scenario with its original bug planted, and check that the bug is detected
    Scenarios {
        /// The directory of the scenarios
        #[arg(long, default_value = "sim/bugs/scenarios")]
        folder: PathBuf,
        /// If a stored seed misses its bug, try this many others and store one that detects it; 0 tries 1,000 and stores none
        #[arg(long, value_name = "SEEDS", default_value_t = 0)]
        renew: u64,
        /// The first of those seeds
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Number of parallel runs
        #[arg(long, default_value_t = cores(), value_parser = RangedU64ValueParser::<usize>::new().range(1..=JOBS_MAX))]
        jobs: usize,
    },
    /// Check that each known failure still happens; see sim/bugs/known.toml
    Known {
        /// The directory of their cases
        #[arg(long, default_value = "sim/bugs/known")]
        folder: PathBuf,
    },
    /// Measure how fast seeds run, and where the time goes
    Report {
        /// The first seed
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Number of seeds with generated plans; the fixed workloads run a fraction of it
        #[arg(long, default_value_t = 100)]
        count: u64,
        /// Also write the report to this file, as JSON
        #[arg(long)]
        json: Option<PathBuf>,
    },
    /// Run jobs sent by the parent process
    #[command(name = child::WORD, hide = true)]
    Child,
    /// Run each seed of a range twice, the second time after all others, and compare
    Meta {
        /// The first seed
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Number of seeds
        #[arg(long)]
        count: u64,
    },
}

/// Parses and executes the command line. Returns the exit status.
pub fn run() -> i32 {
    if std::env::var_os("CAIRN_LOG").is_some() {
        cairn::os::start_logging(); // the logs of all nodes, interleaved
    }
    panics::install_hook();
    let Cli { mutant, aim, model, command } = Cli::parse();
    if let Err(why) = check_seeds(&command).and_then(|()| check_outputs(&command)) {
        return usage(&why);
    }
    if mutant.is_some() && matches!(command, Command::Score(_)) {
        return usage("score draws its own mutants: leave out --mutant");
    }
    if mutant.as_ref().is_some_and(|name| name.starts_with(GENERATED)) && !mutant::PLANTED {
        return usage("only the simulator that `sim score` has built has its mutants: run sim-score");
    }
    if (mutant.is_some() || matches!(command, Command::Mutants { .. } | Command::Scenarios { .. })) && !mutant::PLANTED
    {
        copy::run(std::env::args_os().skip(1)).unwrap_or_else(|why| usage(&why))
    } else {
        match mode(mutant, aim).and_then(|mode| only_whole(&command, Mode { model, ..mode })) {
            Ok(mode) => perform(command, mode),
            Err(why) => usage(&why),
        }
    }
}

/// Writes a value as JSON.
///
/// # Errors
/// The file could not be written.
pub fn write_json(path: &Path, value: &impl serde::Serialize) -> Result<(), String> {
    write(path, serde_json::to_string_pretty(value).expect("numbers and names become JSON") + "\n")
}

/// Writes text to a file.
///
/// # Errors
/// The file could not be written.
pub fn write(path: &Path, text: String) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("write {}: {error}", path.display()))
}

/// Fails before a long run if its result could not be written. Changes no file.
fn check_writable(path: &Path) -> Result<(), String> {
    let exists = path.symlink_metadata().is_ok();
    // Opening a pipe would wait for its reader, and closing it would end the reader's input.
    if exists && !path.is_file() && !path.is_dir() {
        return Ok(());
    }
    let opened = std::fs::OpenOptions::new().append(true).create(true).open(path);
    let checked = opened.and_then(|_| if exists { Ok(()) } else { std::fs::remove_file(path) });
    checked.map_err(|error| format!("write {}: {error}", path.display()))
}

fn check_outputs(command: &Command) -> Result<(), String> {
    let outputs = match command {
        Command::Run { case, files: Files { save, html, history }, .. } => {
            let resolve = |path: &PathBuf| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
            let all = [html, history, case, save].map(|path| path.as_ref().and_then(resolve));
            // `--save` may write the case back to its own file.
            for (at, path) in all.iter().enumerate().take(2) {
                if let Some(file) = path
                    && all[at + 1..].contains(path)
                {
                    return Err(format!("{} is named twice, and would be overwritten", file.display()));
                }
            }
            vec![save, html, history]
        }
        Command::Sweep { json, .. } | Command::Report { json, .. } => vec![json],
        Command::Score(options) => vec![&options.json],
        _ => Vec::new(),
    };
    outputs.into_iter().flatten().try_for_each(|path| check_writable(path))
}

fn check_seeds(command: &Command) -> Result<(), String> {
    let (from, count) = match *command {
        Command::Sweep { from, count, .. } | Command::Report { from, count, .. } | Command::Meta { from, count } => {
            (from, count)
        }
        Command::Mutants { from, seeds, .. } => (from, seeds),
        Command::Scenarios { from, renew, .. } => (from, renew.max(SCENARIO_SEEDS)),
        _ => return Ok(()),
    };
    // Each job takes one number more than it runs.
    if from.checked_add(count).is_none_or(|end| end > u64::MAX - JOBS_MAX) {
        return Err(format!("{count} seeds from {from} would end after {}", u64::MAX - JOBS_MAX));
    }
    Ok(())
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn usage(why: &str) -> i32 {
    eprintln!("error: {why}");
    2
}

fn mode(mutant: Option<String>, aim: Option<String>) -> Result<Mode, String> {
    let known = |name: &String| name.starts_with(GENERATED) || mutant::all().iter().any(|mutant| mutant.name == *name);
    match mutant {
        Some(name) if !known(&name) => Err(format!("there is no bug {name} in sim/bugs/mutants.toml")),
        // Leaked once; the strings are needed until the process exits.
        mutant => {
            let [mutant, aim] = [mutant, aim].map(|name| name.map(|name| &*name.leak()));
            Ok(Mode { mutant, aim, ..Mode::default() })
        }
    }
}

/// Rejects `--model` with commands and options that need whole nodes.
fn only_whole(command: &Command, mode: Mode) -> Result<Mode, String> {
    let what = match command {
        Command::Run { files: Files { html: Some(_), .. }, .. } => "--html",
        Command::Run { files: Files { history: Some(_), .. }, .. } => "--history",
        Command::Real(_) => "real",
        Command::Scenarios { .. } => "scenarios",
        Command::Known { .. } => "known",
        _ => return Ok(mode),
    };
    if mode.model { Err(format!("{what} is of whole nodes: leave out --model")) } else { Ok(mode) }
}

fn perform(command: Command, mode: Mode) -> i32 {
    match command {
        Command::Run { seed, case, print, files } => {
            let record = files.html.is_some();
            cases::run(seed, case.as_deref(), &files, Mode { print, record, ..mode })
        }
        Command::Replay { seed, case, until, text, dump } => match cases::stop(until, text) {
            Ok(stop) => cases::replay(seed, case.as_deref(), Mode { print: dump, stop: Some(stop), ..mode }),
            Err(why) => usage(&why),
        },
        Command::Shrink { seed, case, runs, out } => {
            cases::shrink_to_file(seed, case.as_deref(), runs, out, mode).unwrap_or_else(|why| usage(&why))
        }
        Command::Sweep { from, count, jobs, all_marks, json } => {
            sweep(from, count, jobs, (all_marks, json), mode).unwrap_or_else(|why| usage(&why))
        }
        Command::Report { from, count, json } => {
            let kinds = report::run(from, count, mode);
            report::print(&kinds);
            json.map_or(0, |path| write_json(&path, &kinds).map_or_else(|why| usage(&why), |()| 0))
        }
        Command::Child => child::serve(mode).map_or_else(|why| usage(&why), |()| 0),
        Command::Meta { from, count } => meta(from, count, mode),
        Command::Real(options) => crate::real::run(options).unwrap_or_else(|why| usage(&why)),
        Command::Scenarios { folder, renew, from, jobs } => {
            let effort =
                Effort { from, seeds: if renew > 0 { renew } else { SCENARIO_SEEDS }, kills: 1, ablation: false, jobs };
            bugs::scenarios(&folder, effort, renew > 0, mode).unwrap_or_else(|why| usage(&why))
        }
        Command::Known { folder } => cases::known_failures(&folder, mode).unwrap_or_else(|why| usage(&why)),
        Command::Score(options) => score::run(&options, mode).unwrap_or_else(|why| usage(&why)),
        Command::CheckMutants => copy::check().map_or_else(|why| usage(&why), |()| 0),
        Command::Mutants { names, from, seeds, kills, ablation, jobs } => {
            bugs::mutants(&names, Effort { from, seeds, kills, ablation, jobs }, mode)
        }
    }
}

fn sweep(from: u64, count: u64, jobs: usize, options: (bool, Option<PathBuf>), mode: Mode) -> Result<i32, String> {
    let (all_marks, json) = options;
    let outcome = sweep::run(from, count, jobs, mode)?;
    json.map_or(Ok(()), |path| write_json(&path, &outcome))?;
    outcome.print(jobs, all_marks);
    if let Some(first) = outcome.failures.first() {
        println!("\nshrinking seed {} for {} s:", first.seed, SHRINKING.as_secs());
        let began = Instant::now();
        let case = Case::of_seed(first.seed, mode);
        if cases::smallest(case, &|_| began.elapsed() < SHRINKING, &|_| {}, mode)?.is_none() {
            println!("seed {} passes when it runs again; something may have killed its process", first.seed);
        }
    }
    Ok(outcome.code(all_marks))
}

fn meta(from: u64, count: u64, mode: Mode) -> i32 {
    let differing = determinism::differing(from..from + count, mode);
    for (seed, [first, second]) in &differing {
        println!("seed {seed}: {first:?} the first time, {second:?} the second");
    }
    println!("{count} seeds twice: {}", if differing.is_empty() { "the same" } else { "NOT the same" });
    if differing.is_empty() { 0 } else { 13 }
}
