//! The simulator's command line.
//!
//! Exit status: 0 passed; 2 wrong usage; 10 safety; 11 liveness; 12 crash; 13 not deterministic; 14 a mark was never
//! hit; 130 interrupted.

mod bugs;
mod case_file;
mod cases;
mod child;
mod copy;
mod interrupt;
mod output;
mod panics;
mod report;
mod score;
mod search;
mod sweep;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_sim::bugs::mutant::{self, Effort};
use cairn_sim::oracle::determinism;
use cairn_sim::plan::aim;
use cairn_sim::record::mark::GENERATED;
use cairn_sim::run::Mode;
use cairn_sim::run::script::{Level, Script};
use clap::builder::{PossibleValuesParser, RangedU64ValueParser, TypedValueParser as _};
use clap::{Parser, Subcommand};

use self::output::check_writable;
pub use self::output::{write, write_json};

/// How long a sweep or a search spends shrinking its first failure.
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
    after_help = "With CAIRN_LOG=debug the nodes' own log goes to standard error.\n\nExamples:\n  sim search --for 10m\n  sim run --seed 7\n  sim run --seed 7 --html seed-7.html\n  sim replay --seed 7 --until 12.5\n  sim replay --seed 7 --break 'fault Cut'\n  sim sweep --from 1000 --count 200\n  sim sweep --count 50 --aim a-log-that-rots\n  sim shrink --seed 2075\n  sim run --case case-2075.json\n  sim meta --from 0 --count 10"
)]
struct Cli {
    /// Switch on a planted bug of sim/bugs/mutants.toml; this first builds a copy of the sources
    #[arg(long, global = true)]
    mutant: Option<String>,
    /// Run this plan of sim/plan/stored.json under each seed
    #[arg(long, global = true, hide_possible_values = true, value_parser = PossibleValuesParser::new(aim::names()))]
    aim: Option<String>,
    /// How much of the product runs: the consensus core, the control plane without Raft, or whole nodes [default: nodes; a search has all]
    #[arg(long, global = true, value_parser = PossibleValuesParser::new(Level::ALL.map(Level::name)).map(level_of))]
    level: Option<Level>,
    /// An older name of --level core
    #[arg(long, global = true, conflicts_with = "level")]
    model: bool,
    #[command(subcommand)]
    command: Command,
}

fn level_of(name: String) -> Level {
    Level::ALL.into_iter().find(|level| level.name() == name).expect("clap has checked the name")
}

/// The global options.
#[derive(Clone, Copy)]
pub struct Setting {
    mode: Mode,
    /// The level, if one was named.
    level: Option<Level>,
}

impl Setting {
    fn script(self, seed: u64) -> Script {
        Script::of_seed(seed, self.level.unwrap_or_default(), self.mode)
    }

    /// The levels of a search. Stored plans are for whole nodes.
    fn levels(self) -> Vec<Level> {
        match self.level {
            Some(level) => vec![level],
            None if self.mode.aim.is_some() => vec![Level::Nodes],
            None => Level::ALL.into(),
        }
    }

    /// The program with its mutant. Only the simulator that `score` has built knows the generated ones.
    fn program(self) -> String {
        match (self.mode.mutant, std::env::current_exe()) {
            (Some(name), Ok(path)) if name.starts_with(GENERATED) => format!("{} --mutant={name}", quoted(&path)),
            (Some(name), _) => format!("sim --mutant={name}"),
            (None, _) => "sim".into(),
        }
    }

    /// The command line that does `verb` to a case file.
    fn command(self, verb: &str, case: &Path) -> String {
        let level = if self.mode.model { "--level=core " } else { "" };
        format!("{} {level}{verb} --case {}", self.program(), quoted(case))
    }

    /// The command line that does `verb` to a seed.
    fn command_for_seed(self, verb: &str, seed: u64) -> String {
        let aim = self.mode.aim.map(|name| format!("--aim={name} ")).unwrap_or_default();
        let level = match self.level {
            None | Some(Level::Nodes) => String::new(),
            Some(level) => format!("--level={} ", level.name()),
        };
        format!("{} {aim}{level}{verb} --seed {seed}", self.program())
    }
}

/// A path as one word of a shell's command line.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    shlex::try_quote(&text).map_or_else(|_| text.to_string(), String::from)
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
    /// Look for a failure for some time: keep the plans that reach something rare, and vary them
    Search(search::Options),
    /// Run one seed and print its report
    Run {
        /// The seed to run
        #[arg(long, required_unless_present = "case", conflicts_with = "case")]
        seed: Option<u64>,
        /// Run a case file instead of a seed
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
        /// Replay a case file instead of a seed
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
        /// Fail unless every mark is hit; the stored plans then run too, once for each 100 seeds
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
        /// Maximum number of candidate plans to try [default: 400; 5000 for the control plane]
        #[arg(long)]
        runs: Option<usize>,
        /// Keep the smallest case so far in this file [default: case-SEED.json; for a --case NAME.json, NAME-small.json if that exists or the case has no seed]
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
        /// Maximum number of seeds per bug; a control gets 400, and one that names a stored plan 1000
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
    /// Draw mutants from the product's sources at random, and count how many a search notices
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
    let Cli { mutant, aim, level, model, command } = Cli::parse();
    let level = if model { Some(Level::Core) } else { level };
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
        let setting = |mode| Setting { mode: Mode { model: level == Some(Level::Core), ..mode }, level };
        match mode(mutant, aim).and_then(|mode| only_whole(&command, setting(mode))) {
            Ok(setting) => perform(command, setting),
            Err(why) => usage(&why),
        }
    }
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
        Command::Search(options) => vec![&options.json],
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Returns the results in the order of their ends. After an error it begins no more work.
fn in_parallel<T, R: Send>(
    jobs: u64,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> Result<R, String> + Sync,
) -> Result<Vec<R>, String> {
    let (items, results) = (Mutex::new(items), Mutex::new(Ok(Vec::new())));
    let next = || if lock(&results).is_err() { None } else { lock(&items).next() };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(item) = next() {
                    let result = work(item);
                    match (&mut *lock(&results), result) {
                        (Ok(all), Ok(one)) => all.push(one),
                        (all @ Ok(_), Err(why)) => *all = Err(why),
                        (Err(_), _) => {}
                    }
                }
            });
        }
    });
    results.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner())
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

/// Rejects the commands and options that a level does not have.
fn only_whole(command: &Command, setting: Setting) -> Result<Setting, String> {
    let is_control = setting.level == Some(Level::Control);
    let what = match command {
        _ if is_control && setting.mode.aim.is_some() => {
            return Err("the control plane has no stored plans: leave out --aim or --level".into());
        }
        Command::Search(options) if options.all_marks => "--all-marks",
        Command::Run { files: Files { html: Some(_), .. }, .. } => "--html",
        Command::Run { files: Files { history: Some(_), .. }, .. } => "--history",
        Command::Real(_) => "real",
        Command::Scenarios { .. } => "scenarios",
        Command::Known { .. } => "known",
        Command::Mutants { ablation: true, .. } if is_control => "--ablation",
        _ => return Ok(setting),
    };
    match setting.level {
        Some(Level::Core) => Err(format!("{what} is of whole nodes: leave out --model or --level")),
        Some(Level::Control) => Err(format!("{what} is of whole nodes: leave out --level")),
        _ => Ok(setting),
    }
}

fn perform(command: Command, setting: Setting) -> i32 {
    let mode = setting.mode;
    match command {
        Command::Search(options) => search::run(&options, setting).unwrap_or_else(|why| usage(&why)),
        Command::Run { seed, case, print, files } => {
            let mode = Mode { print, record: files.html.is_some(), ..mode };
            cases::run(seed, case.as_deref(), &files, Setting { mode, ..setting })
        }
        Command::Replay { seed, case, until, text, dump } => match cases::stop(until, text) {
            Ok(stop) => {
                let mode = Mode { print: dump, stop: Some(stop), ..mode };
                cases::replay(seed, case.as_deref(), Setting { mode, ..setting })
            }
            Err(why) => usage(&why),
        },
        Command::Shrink { seed, case, runs, out } => {
            cases::shrink_to_file(seed, case.as_deref(), runs, out, setting).unwrap_or_else(|why| usage(&why))
        }
        Command::Sweep { from, count, jobs, all_marks, json } => {
            sweep(from, count, jobs, (all_marks, json), setting).unwrap_or_else(|why| usage(&why))
        }
        Command::Report { from, count, json } => {
            let kinds = report::run(from, count, setting);
            report::print(&kinds);
            json.map_or(0, |path| write_json(&path, &kinds).map_or_else(|why| usage(&why), |()| 0))
        }
        Command::Child => child::serve(mode).map_or_else(|why| usage(&why), |()| 0),
        Command::Meta { from, count } => meta(from, count, setting),
        Command::Real(options) => crate::real::run(options).unwrap_or_else(|why| usage(&why)),
        Command::Scenarios { folder, renew, from, jobs } => {
            let effort =
                Effort { from, seeds: if renew > 0 { renew } else { SCENARIO_SEEDS }, kills: 1, ablation: false, jobs };
            bugs::scenarios(&folder, effort, renew > 0, mode).unwrap_or_else(|why| usage(&why))
        }
        Command::Known { folder } => cases::known_failures(&folder, mode).unwrap_or_else(|why| usage(&why)),
        Command::Score(options) => score::run(&options, setting).unwrap_or_else(|why| usage(&why)),
        Command::CheckMutants => copy::check().map_or_else(|why| usage(&why), |()| 0),
        Command::Mutants { names, from, seeds, kills, ablation, jobs } => {
            bugs::mutants(&names, Effort { from, seeds, kills, ablation, jobs }, setting)
        }
    }
}

fn sweep(
    from: u64,
    count: u64,
    jobs: usize,
    options: (bool, Option<PathBuf>),
    setting: Setting,
) -> Result<i32, String> {
    let (all_marks, json) = options;
    interrupt::watch();
    let mut outcome = sweep::run(from, count, jobs, setting)?;
    if all_marks {
        sweep::seek_missing_marks(&mut outcome, jobs, setting)?;
    }
    // The file comes first, because the reader of the output may leave early.
    let written = json.map_or(Ok(()), |path| write_json(&path, &outcome));
    outcome.print(jobs, all_marks);
    written?;
    if let Some(first) = outcome.failures.first()
        && !interrupt::has_come()
    {
        let setting = Setting { mode: Mode { aim: first.aim.or(setting.mode.aim), ..setting.mode }, ..setting };
        println!("\nshrinking seed {} for {} s:", first.seed, SHRINKING.as_secs());
        if cases::shrink_briefly(setting.script(first.seed), &|_| {}, setting.mode)?.is_none() {
            println!("seed {} passes when it runs again; something may have killed its process", first.seed);
        }
    }
    Ok(outcome.code(all_marks))
}

fn meta(from: u64, count: u64, setting: Setting) -> i32 {
    let differing = determinism::differing_by(from..from + count, |seed| setting.script(seed).run(setting.mode).trace);
    for (seed, [first, second]) in &differing {
        println!("seed {seed}: {first:?} the first time, {second:?} the second");
    }
    println!("{count} seeds twice: {}", if differing.is_empty() { "the same" } else { "NOT the same" });
    if differing.is_empty() { 0 } else { 13 }
}
