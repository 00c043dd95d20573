//! The simulator in CI: determinism, regression scenarios, and a range of seeds.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_sim::bugs::{mutant, scenario};
use cairn_sim::host::world::Seed;
use cairn_sim::plan::Plan;
use cairn_sim::plan::fault::Fault;
use cairn_sim::run::job::Done;
use cairn_sim::run::script::{Level, Script};
use cairn_sim::run::shrink::{Case, shrink};
use cairn_sim::run::{Mode, Report, Verdict, run_seed};
use cairn_sim::search::{Method, Search, Settings};

/// The seeds that CI runs.
const SEEDS: std::ops::Range<u64> = 0..40;

fn passes(report: &Report) {
    let seed = report.seed.0;
    assert_eq!(report.verdict, Verdict::Passed, "{}{report}\nreproduce with: cargo sim run --seed {seed}", report.plan);
}

#[test]
fn a_seed_is_one_run_in_this_process_and_in_a_fresh_one_that_logs() {
    // The SDK's state machine has hash maps.
    let with_objects = (0..).find(|seed| Mode::default().plan(Seed(*seed)).has_objects).unwrap();
    let reports = [3, 11, 42, with_objects].map(|seed| run_seed(Seed(seed), Mode::default()));
    assert_ne!(reports[0].trace, reports[1].trace, "two seeds gave one run");
    // Each seed is repeated after this thread has run others.
    for first in reports {
        let seed = first.seed.0;
        assert!(first.trace.1 > 100, "seed {seed} did nothing: {first}");
        assert_eq!(
            run_seed(Seed(seed), Mode::default()).trace,
            first.trace,
            "seed {seed} ran differently the second time"
        );
        // Printing and logging everything must change nothing.
        let mut fresh = Command::new(env!("CARGO_BIN_EXE_sim"));
        fresh.args(["run", "--print", "--seed", &seed.to_string()]).env("CAIRN_LOG", "trace");
        let fresh = fresh.output().unwrap();
        assert!(fresh.stderr.len() > 100_000, "seed {seed} logged next to nothing");
        let text = String::from_utf8(fresh.stdout).unwrap();
        let expected = format!("trace {:016x} of {} events", first.trace.0, first.trace.1);
        assert!(text.contains(&expected), "a fresh process gave another trace than {expected}: {text}");
    }
}

#[test]
fn what_once_failed_passes() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("sim/bugs/scenarios");
    let (scenarios, bugs) = (scenario::all(&folder).unwrap(), mutant::all());
    for (file, scenario) in scenarios {
        let report = scenario.case.run(Mode::default());
        assert_eq!(report.verdict, Verdict::Passed, "{}: {}\n{report}", file.display(), scenario.what);
        // `sim scenarios` checks that the scenario fails with its bug, which needs a build with planted bugs.
        let known = bugs.iter().any(|known| known.name == scenario.bug && !known.control);
        assert!(known, "{}: sim/bugs/mutants.toml has no bug {}", file.display(), scenario.bug);
    }
}

#[test]
fn a_range_of_seeds_passes() {
    let next = AtomicU64::new(SEEDS.start);
    let reports = Mutex::new(Vec::new());
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= SEEDS.end {
                        return;
                    }
                    let report = run_seed(Seed(seed), Mode::default());
                    reports.lock().unwrap().push(report);
                }
            });
        }
    });
    let reports = reports.into_inner().unwrap();
    reports.iter().for_each(passes);
    // Check the range's coverage: leaders changed, replies were lost, and messages were checked against durable state.
    let elections: usize = reports.iter().map(|report| report.leaders.saturating_sub(1)).sum();
    let unanswered: usize = reports.iter().map(|report| report.operations.1 - report.operations.0).sum();
    let promises: u64 = reports.iter().map(|report| report.promises).sum();
    assert!(elections > 50, "{elections} leaders fell");
    assert!(unanswered > 10, "{unanswered} operations were left unanswered");
    assert!(promises > 50_000, "{promises} promises were checked");
    let snapshots: u64 = reports.iter().map(|report| report.snapshots).sum();
    assert!(snapshots > 50, "{snapshots} snapshots were installed");
}

#[test]
fn a_plan_shrinks_to_what_it_takes() {
    // The shrinker tries 150 plans under several seeds each, so only the consensus core runs.
    let mode = Mode { model: true, ..Mode::default() };
    // Three leaders need faults that depose two of them. Everything else can be shrunk away.
    let shows = |case: &Case| {
        let report = case.run(mode);
        report.verdict == Verdict::Passed && report.leaders >= 3
    };
    let case =
        (0..).map(|seed| Case::of_seed(seed, mode)).find(|case| case.plan.faults.len() >= 6 && shows(case)).unwrap();
    let small = shrink(case, &shows, &|tried| tried < 150, &mut |_, _| {});
    let Plan { faults, clients, submitters, operations, tasks, weather, .. } = small.plan.clone();
    assert!((1..=3).contains(&faults.len()), "{small:?}");
    assert!(clients as u64 * operations + submitters as u64 * tasks <= 20, "{small:?}");
    assert_eq!((weather.lose_permille, weather.repeat_permille), (0, 0), "{small:?}");
    // A saved case reproduces the same run.
    let read: Case = serde_json::from_str(&serde_json::to_string(&small).unwrap()).unwrap();
    assert_eq!(read.run(mode).trace, small.run(mode).trace);
    assert!(shows(&read));
}

#[test]
fn a_case_of_each_level_replays_from_its_file() {
    let folder = tempfile::tempdir().unwrap();
    for level in Level::ALL {
        let script = Script::of_seed(11, level, Mode::default());
        std::fs::write(folder.path().join("case.json"), serde_json::to_string(&script).unwrap()).unwrap();
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        let output = sim.args(["run", "--case", "case.json"]).current_dir(&folder).output().unwrap();
        let (hash, events) = script.run(Mode::default()).trace;
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success() && text.contains(&format!("trace {hash:016x} of {events} ")), "{text}");
    }
}

#[test]
fn a_search_reaches_new_features_by_varying_what_it_has_kept() {
    let mut search = Search::new(Settings { from: 1, levels: vec![Level::Control], learns: true, aim: None });
    for _ in 0..60 {
        let attempt = search.propose();
        // With a fixed time for each run, the search makes the same choices on any machine.
        let done = Done { seconds: 0.1, ..attempt.job.run(Mode::default()) };
        assert_eq!(done.symptom, None, "{}\n{}", done.text, attempt.job.encode());
        search.learn(&attempt, &done);
    }
    let finding = search.tallies().into_iter().filter(|tally| tally.features > 0);
    assert_eq!(Vec::from_iter(finding.map(|tally| tally.method)), [Method::Fresh, Method::Continued]);
}

#[test]
fn a_search_for_all_marks_names_those_that_it_has_missed() {
    let folder = tempfile::tempdir().unwrap();
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    sim.args("--level nodes search --for 1ms --from 3 --jobs 1 --all-marks".split(' ')).current_dir(&folder);
    let output = sim.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(14), "{text}");
    assert!(text.lines().any(|line| line.starts_with("never: a ")), "{text}");
}

#[test]
fn a_run_that_panics_outside_the_nodes_keeps_its_record() {
    // Clients that have no key to choose from panic.
    let case = Case { seed: 1, plan: Plan { clients: 1, operations: 5, keys: 0, ..Plan::quiet(3) } };
    let report = case.run(Mode { record: true, ..Mode::default() });
    assert!(matches!(report.verdict, Verdict::Crash(_)), "{report}");
    assert!(report.trace.1 > 0 && report.recording.is_some_and(|recording| recording.notes.len() > 10));
}

#[test]
fn every_bug_can_be_planted() {
    let mutants = mutant::all();
    let files: BTreeSet<&str> = mutants.iter().flat_map(|mutant| mutant.edits.iter().map(|edit| &*edit.file)).collect();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let plant = |file: &&str| mutant::plant(file, &std::fs::read_to_string(root.join(file)).unwrap(), &mutants).err();
    let wrong: Vec<String> = files.iter().filter_map(plant).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let names: BTreeSet<&String> = mutants.iter().map(|mutant| &mutant.name).collect();
    assert_eq!(names.len(), mutants.len(), "two have one name");
    let texts = Vec::from_iter((0..1_000).map(|seed| Script::of_seed(seed, Level::Nodes, Mode::default()).to_string()));
    let nowhere = mutants.iter().filter(|mutant| mutant.stored_plan(0).is_none());
    let nowhere = nowhere.filter(|mutant| !texts.iter().any(|text| mutant.may_show_in(text)));
    let nowhere: Vec<&String> = nowhere.map(|mutant| &mutant.name).collect();
    assert!(nowhere.is_empty(), "no plan is as `look_in` wants it: {nowhere:?}");
}

#[test]
fn a_mistake_is_refused_before_anything_runs() {
    let folder = tempfile::tempdir().unwrap();
    let refusal = |arguments: &str| {
        let output =
            Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments.split(' ')).current_dir(&folder).output().unwrap();
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(2), &b""[..]), "{arguments}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(refusal("sweep --count 1 --jobs 0").contains("--jobs"));
    assert!(refusal("sweep --count 2 --from 18446744073709551615").contains("would end after"));
    assert!(refusal("score --count 0").contains("at least 1"));
    assert!(refusal("search --for soon").contains("soon"));
    assert!(refusal("search --for 1s --out /dev/null/cases").contains("make /dev/null/cases"));
    assert!(refusal("sweep --count 1 --json no/report.json").contains("write no/report.json"));

    let mut case = Case::of_seed(7, Mode::default());
    case.plan.faults = vec![(Duration::ZERO, Fault::Kill { node: 15, down: Duration::ZERO })];
    std::fs::write(folder.path().join("case.json"), serde_json::to_string(&case).unwrap()).unwrap();
    assert!(refusal("run --case case.json --html ./case.json").contains("named twice"));
    assert!(refusal("run --case case.json --html page.html").contains("names the node 15"));
    assert!(!folder.path().join("page.html").exists());

    case.plan.faults = vec![(Duration::ZERO, Fault::Revoke { node: 0, span: Duration::ZERO })];
    std::fs::write(folder.path().join("case.json"), serde_json::to_string(&case).unwrap()).unwrap();
    assert!(refusal("--level core run --case case.json").contains("needs whole nodes"));
}
