//! Turns a failed case of a user's test into a small one, a message, a case file and a page.

// This runs on the test's own thread, outside any simulation.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::faults::is_supported;
use super::run::{self, Case, Detail, Failure, Outcome};
use super::watchdog::print_at_once;
use super::{CASE_VARIABLE, SEED_VARIABLE, Setup, counted, real_now};
use crate::host::network::Weather;
use crate::plan::fault::Fault;
use crate::run::script::{NodesScript, Script};
use crate::run::shrink::{self, shrink_faults};

/// Shrinking tries no further candidate after so many runs. A count gives the same result on a busy machine.
const RUNS_MAX: u32 = 150;
/// The bound for a test whose runs are slow.
const SHRINKING_MAX: Duration = Duration::from_secs(600);
/// After this, the user is told of the failure while it is still shrunk.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const CASE_BYTES_MAX: u64 = 1024 * 1024;

const NOT_DETERMINISTIC: &str = "The program or its test depends on something besides the seed. Look for a static, state \
    outside the test's body, a thread, a file, or the order of a `HashMap`, which differs in a process's first run. \
    `select!` without `biased;` and tokio's `watch` need `--cfg tokio_unstable`.";

#[derive(Serialize, Deserialize)]
struct CaseFile {
    test: String,
    #[serde(flatten)]
    case: Case,
}

/// Shrinks a failure, and returns its message.
pub(super) fn shrink(setup: &Arc<Setup>, first: Outcome) -> String {
    let (seed, failure) = (first.case.script.seed, first.failure.clone().expect("the case has failed"));
    let is_same = |outcome: &Outcome| outcome.failure.as_ref().is_some_and(|other| other.kind == failure.kind);
    let (began, runs, announced) = (real_now(), AtomicU32::new(0), Once::new());
    let shows = |case: &Case| {
        runs.fetch_add(1, Ordering::Relaxed);
        if began.elapsed() > SILENCE_MAX {
            announced.call_once(|| print_at_once(&format!("{}: shrinking seed {seed}: {}", setup.name, failure.text)));
        }
        is_same(&run::run(setup, case, Detail::Verdict))
    };
    let goes_on = || runs.load(Ordering::Relaxed) < RUNS_MAX && began.elapsed() < SHRINKING_MAX;
    let mut case = first.case.clone();
    if !shows(&case) {
        return format!(
            "seed {seed} failed: {}\nIt does not fail so when it runs again. {NOT_DETERMINISTIC}",
            failure.text
        );
    }
    if !first.repeated_steps.is_empty() && shows(&Case { repeats_steps: false, ..case.clone() }) {
        case.repeats_steps = false;
    }
    let with = |shrunk: &shrink::Case| {
        let script = NodesScript { seed: shrunk.seed, plan: shrunk.plan.clone(), ..case.script.clone() };
        Case { script, ..case.clone() }
    };
    let whole = shrink::Case { seed, plan: case.script.plan.clone() };
    let mut case = with(&shrink_faults(whole, &|shrunk| shows(&with(shrunk)), &|_| goes_on()));
    if case.repeats_steps && first.repeated_steps.len() > 1 {
        for step in &first.repeated_steps {
            let mut fewer = case.clone();
            fewer.steps_run_once.push(step.clone());
            if goes_on() && shows(&fewer) {
                case = fewer;
            }
        }
    }

    let last = run::run(setup, &case, Detail::Page);
    let failure = last.failure.as_ref().unwrap_or(&failure);
    let mut message = format!("seed {seed} failed: {}\n{}", failure.text, faults(&last, Some(first.faults.len())));
    let name = setup.name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_', "-");
    let path = directory().join(format!("{name}-{seed}.json"));
    let file = CaseFile { test: setup.name.clone(), case };
    match write(&path, &serde_json::to_string_pretty(&file).expect("a case is JSON")) {
        Ok(()) => message += &format!("repeat:   {CASE_VARIABLE}={} cargo test {}\n", quoted(&path), setup.name),
        Err(why) => message += &format!("{why}\nrepeat:   {SEED_VARIABLE}={seed} cargo test {}\n", setup.name),
    }
    message + &write_page(&path, &last)
}

/// Runs a saved case as it is.
pub(super) fn repeat(setup: &Arc<Setup>, case: &Case, path: &str) -> Result<(), String> {
    // The case was saved by a process that had run the test before, which may change the order of hash maps.
    run::run(setup, case, Detail::Verdict);
    let outcome = run::run(setup, case, Detail::Page);
    let page = write_page(Path::new(path), &outcome);
    match &outcome.failure {
        Some(Failure { text, .. }) => Err(format!("the case failed: {text}\n{}{page}", faults(&outcome, None))),
        None => {
            eprintln!("the case passes. A change of the code also changes the timing, so run the seeds again.\n{page}");
            Ok(())
        }
    }
}

/// Reads a case file. `None` if it belongs to another test.
pub(super) fn load(setup: &Setup, path: &str) -> Result<Option<Case>, String> {
    let wrong = |why: &dyn std::fmt::Display| format!("{CASE_VARIABLE}={path}: {why}");
    let metadata = std::fs::metadata(path).map_err(|error| wrong(&error))?;
    if !metadata.is_file() || metadata.len() > CASE_BYTES_MAX {
        return Err(wrong(&format!("a case is a regular file of at most {CASE_BYTES_MAX} bytes")));
    }
    let text = std::fs::read_to_string(path).map_err(|error| wrong(&error))?;
    let file: CaseFile = serde_json::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|error| wrong(&format!("this is no case that a failed test has saved: {error}")))?;
    if !file.case.script.plan.faults.is_sorted_by_key(|(at, _)| *at) {
        return Err(wrong(&"its faults are not sorted by time"));
    }
    Script::Nodes(file.case.script.clone()).check().map_err(|why| wrong(&why))?;
    let plan = &file.case.script.plan;
    let is_within = |fault: &Fault| fault.places().iter().all(|place| *place < plan.nodes.saturating_add(plan.workers));
    if let Some((_, fault)) = plan.faults.iter().find(|(_, fault)| !is_supported(fault) || !is_within(fault)) {
        return Err(wrong(&format!("a test cannot have the fault {fault:?}")));
    }
    if file.test != setup.name {
        eprintln!("{path} is a case of the test {}, so {} runs its own seeds", file.test, setup.name);
        return Ok(None);
    }
    Ok(Some(file.case))
}

/// The message for two runs of one seed that differ.
pub(super) fn difference(seed: u64, first: &Outcome, second: &Outcome) -> String {
    let at = first.events.iter().zip(&second.events).take_while(|(one, other)| one == other).count();
    let [one, other] = [first, second].map(|run| run.events.get(at).map_or("it has ended", String::as_str));
    format!(
        "seed {seed} is not deterministic. Two runs first differ in these events:\n  {one}\n  {other}\nThe hosts are {}.\n\
         {NOT_DETERMINISTIC}",
        first.hosts.join(", ")
    )
}

/// The lines about what the failure needs. It had `before` faults until it was shrunk.
fn faults(outcome: &Outcome, before: Option<usize>) -> String {
    let count = outcome.faults.len();
    let mut lines = vec![match before {
        Some(_) if count == 0 => "it needs no injected fault".into(),
        Some(before) => format!("it needs {count} of its {}", counted(before as u64, "fault")),
        None => format!("it has {}", counted(count as u64, "fault")),
    }];
    lines.extend(outcome.faults.iter().map(|fault| format!("  {fault}")));
    if outcome.case.script.plan.weather != Weather::CALM {
        lines.push("  and a network that delays messages and breaks connections".into());
    }
    if !outcome.repeated_steps.is_empty() {
        lines.push(format!("  and steps that run again after their effect: {}", outcome.repeated_steps.join(", ")));
    }
    if !outcome.late_deploys.is_empty() {
        lines.push(format!("  it also has the deploys, which are never left out: {}", outcome.late_deploys.join(", ")));
    }
    lines.join("\n") + "\n"
}

fn write_page(case: &Path, outcome: &Outcome) -> String {
    // A run that a panic has torn down has no page.
    if outcome.page.is_empty() {
        return String::new();
    }
    let path = case.with_extension("html");
    match write(&path, &outcome.page) {
        Ok(()) => format!("timeline: {}", path.display()),
        Err(why) => why,
    }
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    let written = path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(path, text));
    written.map_err(|error| format!("{} could not be written: {error}", path.display()))
}

/// `cairn` in Cargo's target directory, which has the test's program. The path is absolute, because each test runs in the
/// directory of its own package.
fn directory() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    let target = program.ancestors().find(|directory| directory.join("CACHEDIR.TAG").is_file());
    target.map_or_else(std::env::temp_dir, Path::to_owned).join("cairn")
}

/// A path as one word of a shell.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
