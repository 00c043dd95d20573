//! `sim run`, `sim replay` and `sim shrink`: one seed, or a saved case.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_sim::bugs::known::{self, KnownFailure};
use cairn_sim::plan::Plan;
use cairn_sim::record::trace::Stop;
use cairn_sim::record::{diagram, export};
use cairn_sim::run::shrink::{Case, failure, shrink};
use cairn_sim::run::{Mode, Recording, Report, Verdict};

use super::{Files, case_file, check_writable, child, panics, usage, write, write_json};

/// The seeds under which the case of a known failure is tried.
const KNOWN_SEEDS: u64 = 100;

fn find_case(seed: Option<u64>, case: Option<&Path>, mode: Mode) -> Result<Case, String> {
    match case {
        Some(path) => case_file::read(path),
        None => Ok(Case::of_seed(seed.unwrap_or_default(), mode)),
    }
}

/// Runs a case and prints its report. Returns the exit status.
pub fn run(seed: Option<u64>, path: Option<&Path>, files: &Files, mode: Mode) -> i32 {
    let run = || {
        let case = find_case(seed, path, mode)?;
        files.save.as_deref().map_or(Ok(()), |path| write_json(path, &case))?;
        let report = case.run(mode);
        // The files come first, because the reader of the output may leave early.
        let written = write_files(&report, files);
        print(&report);
        if report.verdict != Verdict::Passed {
            let which = path.map_or(format!("--seed {}", case.seed), |path| format!("--case {}", path.display()));
            println!("make it smaller with: sim {} {which}", child::arguments(mode, "shrink").join(" "));
        }
        written.map(|()| report.verdict.code())
    };
    run().unwrap_or_else(|why| usage(&why))
}

fn write_files(report: &Report, files: &Files) -> Result<(), String> {
    if let Some(path) = &files.html {
        // A run that has panicked leaves no recording. Its page has only the verdict and the plan.
        let empty = Recording { notes: Vec::new(), hosts: Vec::new() };
        write(path, diagram::page(report, report.recording.as_deref().unwrap_or(&empty)))?;
    }
    if let Some(path) = &files.history {
        let is_edn = path.extension().is_some_and(|extension| extension == "edn");
        let export = if is_edn { export::edn } else { export::json_lines };
        write(path, export(&report.history))?;
    }
    Ok(())
}

fn print(report: &Report) {
    print!("{}", report.plan);
    let marks = report.marks.iter().filter(|(name, _)| !name.starts_with(known::MARK_PREFIX));
    println!("marks: {}", Vec::from_iter(marks.map(|(name, count)| format!("{name} ({count})"))).join("; "));
    if let Some(failed) = &report.failed {
        println!("{failed}");
    }
    for failure in known::all().filter(|failure| shows(report, failure)) {
        println!("{}{}: {}", known::MARK_PREFIX, failure.name, failure.what);
    }
    println!("{report}");
    if let (Verdict::Crash(_), Some(location)) = (&report.verdict, panics::last_location()) {
        println!("the last panic was at {location}");
    }
}

fn shows(report: &Report, failure: &KnownFailure) -> bool {
    report.marks.keys().any(|mark| mark.strip_prefix(known::MARK_PREFIX) == Some(&failure.name))
}

/// Checks that the case of each known failure still shows it. Returns the exit status.
///
/// # Errors
/// A case could not be read.
pub fn known_failures(folder: &Path, mode: Mode) -> Result<i32, String> {
    let mut status = 0;
    for failure in known::all() {
        let stored = find_case(None, Some(&folder.join(&failure.name).with_extension("json")), mode)?;
        // A change of the product makes a seed another run, so the plan is tried under other seeds, too.
        let mut seeds = [stored.seed].into_iter().chain(0..KNOWN_SEEDS);
        match seeds.find(|seed| shows(&Case { seed: *seed, ..stored.clone() }.run(mode), failure)) {
            Some(seed) => println!("{}: seed {seed} shows it", failure.name),
            None => {
                println!(
                    "{}: none of {KNOWN_SEEDS} seeds shows it; if it is fixed, remove it from the list",
                    failure.name
                );
                status = 1;
            }
        }
    }
    Ok(status)
}

/// Parses the stop condition of a replay from `--until` or `--break`.
///
/// # Errors
/// Neither is given, or `until` is neither a time nor an event number.
pub fn stop(until: Option<String>, text: Option<String>) -> Result<Stop, String> {
    let bad = |until: &str| format!("--until {until}: neither seconds, as in 12.5, nor an event, as in #1234");
    match (until, text) {
        // Leaked once; the string is needed until the process exits.
        (_, Some(text)) => Ok(Stop::Text(text.leak())),
        (Some(until), None) => match until.strip_prefix('#') {
            Some(number) => number.parse().map(Stop::Event).map_err(|_| bad(&until)),
            None => {
                let seconds = until.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
                seconds.map(Stop::Time).ok_or_else(|| bad(&until))
            }
        },
        (None, None) => Err("nothing says where to stop".into()),
    }
}

/// Runs a case up to its stop condition and prints the state at that point. Returns the exit status.
pub fn replay(seed: Option<u64>, case: Option<&Path>, mode: Mode) -> i32 {
    match find_case(seed, case, mode) {
        Ok(case) => {
            let report = case.run(mode);
            match &report.stopped {
                Some(stopped) => {
                    println!("{stopped}\nstopped after {:.6} s: {}", report.elapsed.as_secs_f64(), report.verdict)
                }
                None => {
                    report.failed.iter().for_each(|state| println!("{state}"));
                    println!("the run ended before it came to that\n{report}");
                }
            }
            report.verdict.code()
        }
        Err(why) => usage(&why),
    }
}

fn size(case: &Case) -> String {
    let Plan { nodes, clients, operations, submitters, tasks, .. } = case.plan;
    let operations = clients as u64 * operations + submitters as u64 * tasks;
    format!("{} faults, {operations} operations, {nodes} nodes", case.plan.faults.len())
}

/// Shrinks a case to the smallest one found that fails in the same way, and returns it with its result. `found` gets each
/// smaller case. Returns `None` if the case passes, and meets no known failure.
///
/// # Errors
/// No process could be started for a run.
pub fn smallest(
    case: Case,
    go_on: &dyn Fn(usize) -> bool,
    found: &dyn Fn(&Case),
    mode: Mode,
) -> Result<Option<(Case, child::Done)>, String> {
    let pool = child::Pool::new(mode);
    let run = |case: &Case| pool.run(child::Job::of(case));
    let way = |done: child::Done| match &done.symptom {
        Some(symptom) => Some(failure(symptom, &done.verdict)),
        None => done.marks.into_keys().find(|mark| mark.starts_with(known::MARK_PREFIX)),
    };
    let Some(failed) = way(run(&case)?) else { return Ok(None) };
    eprintln!("seed {}: {}", case.seed, size(&case));
    // A case detects a planted bug only if it passes with the bug disabled.
    let correct = mode.mutant.map(|_| child::Pool::new(Mode { mutant: None, ..mode }));
    let passes =
        |pool: &child::Pool, case: &Case| pool.run(child::Job::of(case)).is_ok_and(|done| done.symptom.is_none());
    let shows = |case: &Case| {
        run(case).is_ok_and(|done| way(done).as_ref() == Some(&failed)) && correct.iter().all(|pool| passes(pool, case))
    };
    let mut progress = |case: &Case, tried: usize| {
        found(case);
        eprintln!("{tried:>5} tried: {}", size(case));
    };
    let small = shrink(case, &shows, go_on, &mut progress);
    let done = run(&small)?;
    println!("{}{}\nleft: {}", small.plan, done.text, size(&small));
    Ok(Some((small, done)))
}

/// Shrinks a failing seed or case. The file `out` has the smallest case so far, so an interrupt loses nothing. Returns the
/// exit status.
///
/// # Errors
/// A run could not be started, or the case not written.
pub fn shrink_to_file(
    seed: Option<u64>,
    case: Option<&Path>,
    runs: usize,
    out: Option<PathBuf>,
    mode: Mode,
) -> Result<i32, String> {
    let case = find_case(seed, case, mode)?;
    let seed = case.seed;
    let out = out.unwrap_or_else(|| format!("case-{seed}.json").into());
    check_writable(&out)?;
    // If this fails, so does the last write.
    let save = |case: &Case| drop(write_json(&out, case));
    let Some((small, done)) = smallest(case, &|tried| tried < runs, &save, mode)? else {
        println!("seed {seed} passes");
        return Ok(0);
    };
    write_json(&out, &small)?;
    println!("reproduce with: sim {} --case {}", child::arguments(mode, "run").join(" "), out.display());
    Ok(done.code)
}
