//! `sim run`, `sim replay` and `sim shrink`: one seed, or a saved case.

use std::path::Path;
use std::time::Duration;

use cairn_sim::plan::Plan;
use cairn_sim::record::trace::Stop;
use cairn_sim::record::{diagram, export};
use cairn_sim::run::Mode;
use cairn_sim::run::shrink::{Case, failure, shrink};

use super::{Files, child, usage, write, write_json};

fn find_case(seed: Option<u64>, case: Option<&Path>, mode: Mode) -> Result<Case, String> {
    let Some(path) = case else {
        return Ok(Case::of_seed(seed.unwrap_or_default(), mode));
    };
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let case = text.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string()));
    case.map_err(|why| format!("read {}: {why}", path.display()))
}

/// Runs a case and prints its report. Returns the exit status.
pub fn run(seed: Option<u64>, case: Option<&Path>, files: &Files, mode: Mode) -> i32 {
    let run = || {
        let case = find_case(seed, case, mode)?;
        files.save.as_deref().map_or(Ok(()), |path| write_json(path, &case))?;
        let report = case.run(mode);
        println!("{}{report}", report.plan);
        let marks: Vec<String> = report.marks.iter().map(|(name, count)| format!("{name} ({count})")).collect();
        println!("came by: {}", marks.join("; "));
        if let Some(failed) = &report.failed {
            println!("{failed}");
        }
        let page = report.recording.as_ref().map(|recording| diagram::page(&report, recording));
        if let (Some(path), Some(page)) = (&files.html, page) {
            write(path, page)?;
        }
        if let Some(path) = &files.history {
            let is_edn = path.extension().is_some_and(|extension| extension == "edn");
            let export = if is_edn { export::edn } else { export::json_lines };
            write(path, export(&report.history))?;
        }
        Ok::<i32, String>(report.verdict.code())
    };
    run().unwrap_or_else(|why| usage(&why))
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
                None => println!("it did not come to that\n{report}"),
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

/// Shrinks the seed's case to the smallest one found that fails in the same way, and returns it with its result.
/// Returns `None` if the seed passes.
///
/// # Errors
/// No process could be started for a run.
pub fn smallest(seed: u64, go_on: &dyn Fn(usize) -> bool, mode: Mode) -> Result<Option<(Case, child::Done)>, String> {
    let (case, pool) = (Case::of_seed(seed, mode), child::Pool::new(mode));
    let run = |case: &Case| pool.run(child::Job::of(case));
    let way = |done: child::Done| Some(failure(&done.symptom?, &done.verdict));
    let Some(failed) = way(run(&case)?) else { return Ok(None) };
    eprintln!("seed {seed}: {}", size(&case));
    // A case detects a planted bug only if it passes with the bug disabled.
    let correct = mode.mutant.map(|_| child::Pool::new(Mode { mutant: None, ..mode }));
    let passes =
        |pool: &child::Pool, case: &Case| pool.run(child::Job::of(case)).is_ok_and(|done| done.symptom.is_none());
    let shows = |case: &Case| {
        run(case).is_ok_and(|done| way(done).as_ref() == Some(&failed)) && correct.iter().all(|pool| passes(pool, case))
    };
    let mut progress = |case: &Case, tried: usize| eprintln!("{tried:>5} tried: {}", size(case));
    let small = shrink(case, &shows, go_on, &mut progress);
    let done = run(&small)?;
    println!("{}{}\nleft: {}", small.plan, done.text, size(&small));
    Ok(Some((small, done)))
}

/// Shrinks a failing seed and writes the resulting case to `out`. Returns the exit status.
///
/// # Errors
/// A run could not be started, or the case not written.
pub fn shrink_seed(seed: u64, runs: usize, out: &Path, mode: Mode) -> Result<i32, String> {
    let Some((small, done)) = smallest(seed, &|tried| tried < runs, mode)? else {
        println!("seed {seed} passes");
        return Ok(0);
    };
    write_json(out, &small)?;
    println!("reproduce with: sim {} --case {}", child::arguments(mode, "run").join(" "), out.display());
    Ok(done.code)
}
