//! `sim run`, `sim replay` and `sim shrink`: one seed, or a saved case.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairn_sim::bugs::known::{self, KnownFailure};
use cairn_sim::record::trace::Stop;
use cairn_sim::record::{diagram, export};
use cairn_sim::run::job::{Done, Job};
use cairn_sim::run::script::{Level, Script};
use cairn_sim::run::shrink::{Case, shrink_script};
use cairn_sim::run::{Mode, Recording, Report, Verdict};

use super::{Files, SHRINKING, Setting, case_file, check_writable, child, interrupt, panics, usage, write, write_json};

/// The seeds under which the case of a known failure is tried.
const KNOWN_SEEDS: u64 = 100;

fn find_case(seed: Option<u64>, case: Option<&Path>, setting: Setting) -> Result<Script, String> {
    if let (Some(path), Some(aim)) = (case, setting.mode.aim) {
        eprintln!("warning: {} has its own plan, so --aim {aim} is ignored", path.display());
    }
    match case {
        Some(path) => case_file::read(path, setting.level),
        None => Ok(setting.script(seed.unwrap_or_default())),
    }
}

/// Runs a case and prints its report. Returns the exit status.
pub fn run(seed: Option<u64>, path: Option<&Path>, files: &Files, setting: Setting) -> i32 {
    let run = || {
        let script = find_case(seed, path, setting)?;
        for (option, file) in [("--html", &files.html), ("--history", &files.history)] {
            if file.is_some() && script.level() != Level::Nodes {
                return Err(format!("{option} needs whole nodes, and this run's level is {}", script.level().name()));
            }
        }
        files.save.as_deref().map_or(Ok(()), |path| write_json(path, &script))?;
        let report = script.run(setting.mode);
        // The files come first, because the reader of the output may leave early.
        let written = write_files(&report, files);
        print(&script, &report);
        if report.verdict != Verdict::Passed {
            let shrink = match path {
                Some(path) => setting.command("shrink", path),
                None => setting.command_for_seed("shrink", seed.unwrap_or_default()),
            };
            println!("make it smaller with: {shrink}");
        }
        written.map(|()| report.verdict.code())
    };
    run().unwrap_or_else(|why| usage(&why))
}

fn write_files(report: &Report, files: &Files) -> Result<(), String> {
    if let Some(path) = &files.html {
        if report.recording.is_none() {
            eprintln!("warning: the panic has left no record of this run, so its page is empty; try --print");
        }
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

fn print(script: &Script, report: &Report) {
    print!("{script}");
    let marks = report.marks.iter().filter(|(name, _)| !name.starts_with(known::MARK_PREFIX));
    println!("marks: {}", Vec::from_iter(marks.map(|(name, count)| format!("{name} ({count})"))).join("; "));
    if let Some(failed) = &report.failed {
        println!("{failed}");
    }
    for failure in known::all().filter(|failure| shows(report, failure)) {
        println!("{}{}: {}", known::MARK_PREFIX, failure.name, failure.what);
    }
    println!("{}", script.summary(report));
    if let (Verdict::Crash(_), Some(last)) = (&report.verdict, panics::take_last()) {
        println!("{last}");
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
        let stored = case_file::read(&folder.join(&failure.name).with_extension("json"), Some(Level::Nodes))?;
        let (first, plan) = stored.parts().expect("whole nodes have a plan");
        // A change of the product makes a seed another run, so the plan is tried under other seeds, too.
        let others = (0..KNOWN_SEEDS).map(|seed| (seed, Script::Nodes(Case { seed, plan: plan.clone() }.into())));
        match [(first, stored.clone())].into_iter().chain(others).find(|(_, script)| shows(&script.run(mode), failure))
        {
            Some((seed, _)) => println!("{}: seed {seed} shows it", failure.name),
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
pub fn replay(seed: Option<u64>, case: Option<&Path>, setting: Setting) -> i32 {
    match find_case(seed, case, setting) {
        Ok(Script::Control(_)) => usage("the control plane has no breakpoints: use run --print"),
        Ok(script) => {
            let report = script.run(setting.mode);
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

/// Shrinks a case to the smallest one found that fails in the same way, and returns it with its result. `found` gets each
/// smaller case. Returns `None` if the case passes, and meets no known failure.
///
/// # Errors
/// No process could be started for a run.
fn smallest(
    script: Script,
    go_on: &dyn Fn(usize) -> bool,
    found: &dyn Fn(&Script),
    mode: Mode,
) -> Result<Option<(Script, Done)>, String> {
    let pool = child::Pool::new(mode);
    let run = |pool: &child::Pool, script: &Script| pool.run(&Job::of(script.clone()));
    let Some(failed) = run(&pool, &script)?.signature() else { return Ok(None) };
    eprintln!("at first: {}", script.size());
    // A case detects a planted bug only if it passes with the bug disabled.
    let correct = mode.mutant.map(|_| child::Pool::new(Mode { mutant: None, ..mode }));
    let shows = |script: &Script| {
        run(&pool, script).is_ok_and(|done| done.signature().as_ref() == Some(&failed))
            && correct.iter().all(|correct| run(correct, script).is_ok_and(|done| done.symptom.is_none()))
    };
    let progress = |script: &Script, tried: usize| {
        found(script);
        eprintln!("{tried:>5} tried: {}", script.size());
    };
    let small = shrink_script(script, &shows, go_on, &progress);
    let done = run(&pool, &small)?;
    println!("{small}{}\nleft: {}", done.text, small.size());
    Ok(Some((small, done)))
}

/// Like [`smallest`], for [`SHRINKING`] or until the user interrupts it.
///
/// # Errors
/// No process could be started for a run.
pub fn shrink_briefly(script: Script, found: &dyn Fn(&Script), mode: Mode) -> Result<Option<(Script, Done)>, String> {
    let began = Instant::now();
    smallest(script, &|_| began.elapsed() < SHRINKING && !interrupt::has_come(), found, mode)
}

/// Shrinks a failing seed or case. The file `out` has the smallest case so far, so an interrupt loses nothing. Returns the
/// exit status.
///
/// # Errors
/// A run could not be started, or the case not written.
pub fn shrink_to_file(
    seed: Option<u64>,
    case: Option<&Path>,
    runs: Option<usize>,
    out: Option<PathBuf>,
    setting: Setting,
) -> Result<i32, String> {
    let script = find_case(seed, case, setting)?;
    let seed = seed.or(script.parts().map(|(seed, _)| seed));
    let of_seed = seed.map(|seed| PathBuf::from(format!("case-{seed}.json")));
    let default_out = match (of_seed, case.and_then(Path::file_stem)) {
        // Edited cases keep their seed, so the file may be this case or another.
        (Some(path), stem) if stem.is_none() || !path.exists() => path,
        (_, stem) => format!("{}-small.json", stem.unwrap_or_default().display()).into(),
    };
    let out = out.unwrap_or(default_out);
    check_writable(&out)?;
    // Runs of the control plane are a hundred times cheaper.
    let runs = runs.unwrap_or(if script.level() == Level::Control { 5_000 } else { 400 });
    // If this fails, so does the last write.
    let save = |script: &Script| drop(write_json(&out, script));
    let Some((small, done)) = smallest(script, &|tried| tried < runs, &save, setting.mode)? else {
        println!("{} passes", seed.map_or("the case".into(), |seed| format!("seed {seed}")));
        return Ok(0);
    };
    write_json(&out, &small)?;
    println!("reproduce with: {}", setting.command("run", &out));
    Ok(done.code)
}
