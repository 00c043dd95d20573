//! Planted bugs (mutation testing): how many seeds run until an oracle notices each.
//!
//! The bugs are data (`sim/bugs/mutants.toml`), so the product's sources know nothing of them. `sim` plants them in a copy of the sources,
//! each behind a switch, and builds a second simulator from that copy. Only this one can switch a bug on.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Mutex;

use serde::Deserialize;

use crate::plan::fault::Class;
use crate::plan::{Plan, aim};

/// Whether this simulator was built from the copy, in which this constant is replaced.
pub const PLANTED: bool = false;

/// A planted bug, or a control.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mutant {
    /// The name on the command line.
    pub name: String,
    /// What is wrong.
    pub what: String,
    /// A harmless change: no oracle may notice it.
    #[serde(default)]
    pub control: bool,
    /// The names of [stored plans](aim), which then run under each seed. Or texts, and only seeds whose printed
    /// [plan](Plan) has one of them run; the others are taken to notice nothing. Empty: all seeds run.
    #[serde(default)]
    pub look_in: Vec<String>,
    /// The changes of the sources.
    pub edits: Vec<Edit>,
}

/// A replacement in a source file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    /// The path of the file within the repository.
    pub file: String,
    /// Text that occurs exactly once in the file.
    pub old: String,
    /// Its replacement; the head of `sim/bugs/mutants.toml` explains the word ON.
    pub new: String,
}

impl Edit {
    /// The bytes that it replaces in the text of its file.
    ///
    /// # Errors
    /// `old` does not occur exactly once.
    pub fn find(&self, text: &str) -> Result<Range<usize>, String> {
        let mut found = text.match_indices(&*self.old);
        match (found.next(), found.next()) {
            (Some((at, old)), None) => Ok(at..at + old.len()),
            _ => Err(format!("this does not occur once in {}: {:?}", self.file, self.old)),
        }
    }

    /// The code that takes their place. `switch` is an expression that is true while the bug is on.
    pub fn behind(&self, switch: &str) -> String {
        let Self { old, new, .. } = self;
        if new.contains("ON") { words(new, switch) } else { format!("if {switch} {{ {new} }} else {{ {old} }}") }
    }
}

#[derive(Deserialize)]
struct Catalogue {
    mutant: Vec<Mutant>,
}

impl Mutant {
    /// Whether a run of this plan can show the bug.
    pub fn may_show(&self, plan: &Plan) -> bool {
        self.may_show_in(&plan.to_string())
    }

    /// Whether a run can show the bug, given the text of its plan or of its whole script.
    pub fn may_show_in(&self, text: &str) -> bool {
        self.look_in.is_empty() || self.look_in.iter().any(|part| text.contains(part))
    }

    /// The stored plan that runs under a seed, if the bug needs one.
    pub fn stored_plan(&self, seed: u64) -> Option<&'static str> {
        let names = Vec::from_iter(aim::names().filter(|name| self.look_in.iter().any(|part| part == name)));
        names.get(seed.checked_rem(names.len() as u64)? as usize).copied()
    }

    /// Whether these files have all its edits.
    pub fn is_in(&self, files: &[&str]) -> bool {
        self.edits.iter().all(|edit| files.contains(&&*edit.file))
    }
}

/// The bugs and controls of `sim/bugs/mutants.toml`.
pub fn all() -> Vec<Mutant> {
    parse(include_str!("mutants.toml")).expect("a test parses it")
}

/// Reads a file of that form.
///
/// # Errors
/// It has another form.
pub fn parse(text: &str) -> Result<Vec<Mutant>, String> {
    toml::from_str(text).map(|catalogue: Catalogue| catalogue.mutant).map_err(|error| error.to_string())
}

thread_local! {
    static ON: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Switches a bug on for runs on this thread, or all off.
pub fn switch_on(name: Option<&'static str>) {
    ON.set(name);
}

/// Whether a bug is switched on for this thread. Only the copy of the sources calls it.
pub fn is_on(name: &str) -> bool {
    ON.get() == Some(name)
}

/// The text of a file with all edits of `mutants`, each behind its switch.
///
/// # Errors
/// An edit whose `old` does not occur exactly once, or two edits that overlap.
pub fn plant(file: &str, text: &str, mutants: &[Mutant]) -> Result<String, String> {
    let model = if file.starts_with("crates/model/") { "crate" } else { "cairn_model" };
    let mut edits: Vec<(usize, &str, String)> = Vec::new();
    for mutant in mutants {
        let switch = format!("{model}::mark::is_bug_on({:?})", mutant.name);
        for edit in mutant.edits.iter().filter(|edit| edit.file == file) {
            let bytes = edit.find(text).map_err(|why| format!("{}: {why}", mutant.name))?;
            edits.push((bytes.start, &edit.old, edit.behind(&switch)));
        }
    }
    edits.sort_by_key(|(at, ..)| *at);
    let (mut planted, mut done) = (String::new(), 0);
    for (at, old, new) in edits {
        if at < done {
            return Err(format!("{file}: two edits overlap at {old:?}"));
        }
        planted.push_str(&text[done..at]);
        planted.push_str(&new);
        done = at + old.len();
    }
    planted.push_str(&text[done..]);
    Ok(planted)
}

/// Replaces each word ON by the switch.
fn words(text: &str, switch: &str) -> String {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    let (mut out, mut rest) = (String::new(), text);
    while let Some(at) = rest.find("ON") {
        let (before, after) = (&rest[..at], &rest[at + 2..]);
        let whole = !before.ends_with(part) && !after.starts_with(part);
        out.push_str(before);
        out.push_str(if whole { switch } else { "ON" });
        rest = after;
    }
    out + rest
}

/// The outcome for one mutant.
#[derive(Clone, Debug)]
pub struct Fate {
    /// The number of seeds.
    pub seeds: u64,
    /// For each seed that noticed it: the number of seeds since the one before, and the oracle.
    pub kills: Vec<(u64, String)>,
    /// How many of these seeds still notice it without a class of faults.
    pub without: Vec<(Class, usize)>,
}

impl Fate {
    /// The median number of seeds until one notices it.
    pub fn median(&self) -> Option<u64> {
        let mut gaps: Vec<u64> = self.kills.iter().map(|(gap, _)| *gap).collect();
        gaps.sort_unstable();
        gaps.get(gaps.len() / 2).copied()
    }

    /// The oracles that noticed it, the most frequent first.
    pub fn oracles(&self) -> Vec<&str> {
        let mut counts: Vec<(usize, &str)> = Vec::new();
        for (_, oracle) in &self.kills {
            match counts.iter_mut().find(|(_, other)| other == oracle) {
                Some((count, _)) => *count += 1,
                None => counts.push((1, oracle)),
            }
        }
        counts.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        counts.into_iter().map(|(_, oracle)| oracle).collect()
    }
}

/// The most seeds for a control: nothing ends their run early.
const CONTROL_SEEDS: u64 = 400;

/// How many seeds to run.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// The first seed.
    pub from: u64,
    /// The most seeds for one mutant.
    pub seeds: u64,
    /// Stop after so many seeds have noticed it.
    pub kills: usize,
    /// Whether to repeat the seeds that notice it without each class of faults.
    pub ablation: bool,
    /// Runs in parallel.
    pub jobs: usize,
}

/// Runs a seed with the mutant switched on, perhaps without a class of faults, and returns the oracle that noticed it.
pub type Notices<'a> = &'a (dyn Fn(u64, Option<Class>) -> Result<Option<String>, String> + Sync);

/// Runs seeds until enough of them have noticed a mutant.
///
/// # Errors
/// Those of `notices`.
pub fn try_mutant(control: bool, effort: Effort, notices: Notices<'_>) -> Result<Fate, String> {
    let (seeds, kills) =
        if control { (effort.seeds.min(CONTROL_SEEDS), usize::MAX) } else { (effort.seeds, effort.kills) };
    let seeds = effort.from..effort.from + seeds;
    let (run, found) = search(notices, None, seeds, kills, effort.jobs)?;
    let mut next = effort.from;
    let gap = |(seed, oracle): &(u64, String)| (seed + 1 - std::mem::replace(&mut next, seed + 1), oracle.clone());
    let mut fate = Fate { seeds: run, kills: found.iter().map(gap).collect(), without: Vec::new() };
    for class in Class::ALL.into_iter().filter(|_| effort.ablation && !found.is_empty()) {
        let seeds = found.iter().map(|(seed, _)| *seed);
        let (_, still) = search(notices, Some(class), seeds, usize::MAX, effort.jobs)?;
        fate.without.push((class, still.len()));
    }
    Ok(fate)
}

/// Runs seeds in order until `kills` have noticed: the number of seeds, and those that noticed.
fn search(
    notices: Notices<'_>,
    without: Option<Class>,
    seeds: impl Iterator<Item = u64> + Send,
    kills: usize,
    jobs: usize,
) -> Result<(u64, Vec<(u64, String)>), String> {
    struct Search<I> {
        seeds: I,
        run: u64,
        found: Vec<(u64, String)>,
        failed: Option<String>,
    }
    let search = Mutex::new(Search { seeds, run: 0, found: Vec::new(), failed: None });
    let next = || {
        let search = &mut *search.lock().unwrap();
        let seed = search.seeds.next().filter(|_| search.failed.is_none() && search.found.len() < kills);
        search.run += u64::from(seed.is_some());
        seed
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let noticed = notices(seed, without);
                    let search = &mut *search.lock().unwrap();
                    match noticed {
                        Ok(oracle) => search.found.extend(oracle.map(|oracle| (seed, oracle))),
                        Err(why) => search.failed = Some(why),
                    }
                }
            });
        }
    });
    let Search { run, mut found, failed, .. } = search.into_inner().unwrap();
    found.sort_unstable();
    failed.map_or(Ok((run, found)), Err)
}

/// The heading of the table that `sim mutants` prints.
pub fn heading(ablation: bool) -> String {
    line("bug", "seeds", ablation, no, "noticed by")
}

/// The row of a bug.
pub fn row(mutant: &Mutant, fate: &Fate, ablation: bool) -> String {
    let seeds = fate.median().map_or_else(|| format!("> {}", fate.seeds), |median| median.to_string());
    let still = |class| match fate.without.iter().find(|(other, _)| *other == class) {
        Some((_, still)) => format!("{still}/{}", fate.kills.len()),
        None => String::new(),
    };
    line(&mutant.name, &seeds, ablation, still, &fate.oracles().join(", "))
}

fn line(name: &str, seeds: &str, ablation: bool, without: impl Fn(Class) -> String, oracles: &str) -> String {
    let classes = Class::ALL.into_iter().filter(|_| ablation);
    let columns: String = classes.map(|class| format!("  {:>1$}", without(class), no(class).len())).collect();
    format!("{name:<36} {seeds:>6}{columns}  {oracles}").trim_end().to_owned()
}

fn no(class: Class) -> String {
    format!("no {class:?}").to_lowercase()
}
