//! `sim mutants` and `sim scenarios`: seeds and saved runs with a planted bug.

use std::path::Path;

use cairn_sim::bugs::mutant::{self, Effort, Mutant};
use cairn_sim::bugs::scenario::{self, Scenario};
use cairn_sim::consensus;
use cairn_sim::run::Mode;
use cairn_sim::run::job::Job;
use cairn_sim::run::script::{Level, Script};
use cairn_sim::run::shrink::Case;

use super::{Setting, child, usage, write_json};

/// The most seeds for a bug that names a stored plan. Unlike other seeds, all of them run.
const STORED_SEEDS_MAX: u64 = 1_000;

/// Plants bugs and prints how many seeds it takes to detect each. Returns the exit status.
pub fn mutants(names: &[String], effort: Effort, setting: Setting) -> i32 {
    let (mode, level) = (setting.mode, setting.level.unwrap_or_default());
    let all = mutant::all();
    if let Some(unknown) = names.iter().find(|name| !all.iter().any(|mutant| mutant.name == **name)) {
        return usage(&format!("there is no bug {unknown} in sim/bugs/mutants.toml"));
    }
    let is_wanted = |mutant: &&Mutant| match names.is_empty() {
        true => level != Level::Core || mutant.is_in(&[&consensus::RUNS[..], &consensus::CORE_PARTS].concat()),
        false => names.contains(&mutant.name),
    };
    let sound = child::Pool::new(Mode { mutant: None, ..mode });
    let mut wrong = Vec::new();
    println!("{}", mutant::heading(effort.ablation));
    for mutant in all.iter().filter(is_wanted) {
        let mode = Mode { mutant: Some(mutant.name.clone().leak()), ..mode };
        let pool = child::Pool::new(mode);
        let has_stored_plan = level == Level::Nodes && mutant.stored_plan(0).is_some();
        let notices = |seed, without| {
            let aim = if has_stored_plan { mode.aim.or(mutant.stored_plan(seed)) } else { mode.aim };
            if level == Level::Nodes && aim.is_none() && !mutant.may_show_in(&setting.script(seed).to_string()) {
                return Ok(None);
            }
            let job = Job::of(Script::of_seed(seed, level, Mode { without, aim, ..mode }));
            let run = |pool: &child::Pool| pool.run(&job).map(|done| done.symptom);
            match run(&pool)? {
                Some(_) if let Some(symptom) = run(&sound)? => {
                    let plan = aim.map(|name| format!(" with --aim {name}")).unwrap_or_default();
                    Err(format!("seed {seed}{plan} fails without a planted bug: {symptom}"))
                }
                noticed => Ok(noticed),
            }
        };
        let seeds = if has_stored_plan { effort.seeds.min(STORED_SEEDS_MAX) } else { effort.seeds };
        let fate = match mutant::try_mutant(mutant.control, Effort { seeds, ..effort }, &notices) {
            Ok(fate) => fate,
            Err(why) => return usage(&why),
        };
        println!("{}", mutant::row(mutant, &fate, effort.ablation));
        match (mutant.control, fate.kills.is_empty()) {
            (false, true) => wrong.push(format!("not noticed: {} ({})", mutant.name, mutant.what)),
            (true, false) => wrong.push(format!("harmless, but noticed: {} ({})", mutant.name, mutant.what)),
            _ => {}
        }
    }
    wrong.iter().for_each(|line| println!("{line}"));
    i32::from(!wrong.is_empty())
}

/// Runs each scenario with its planted bug enabled. Returns the exit status.
///
/// # Errors
/// A scenario could not be read, run or written.
pub fn scenarios(folder: &Path, effort: Effort, stores_seeds: bool, mode: Mode) -> Result<i32, String> {
    let (sound, known) = (child::Pool::new(Mode { mutant: None, ..mode }), mutant::all());
    let mut code = 0;
    for (path, scenario) in scenario::all(folder)? {
        let Scenario { bug, by, case, .. } = &scenario;
        let name = path.file_stem().unwrap_or_default().display();
        let Some(bug) = known.iter().find(|known| known.name == *bug && !known.control) else {
            return Err(format!("{}: there is no bug {bug} in sim/bugs/mutants.toml", path.display()));
        };
        let bug: &'static str = bug.name.clone().leak();
        let broken = child::Pool::new(Mode { mutant: Some(bug), ..mode });
        let run = |pool: &child::Pool, seed| {
            pool.run(&Job::of(Script::Nodes(Case { seed, plan: case.plan.clone() }.into()))).map(|done| done.symptom)
        };
        let notices = |seed, _| match run(&broken, seed)?.filter(|oracle| oracle == by) {
            Some(_) if let Some(symptom) = run(&sound, seed)? => {
                Err(format!("{name}: seed {seed} fails without a planted bug: {symptom}"))
            }
            noticed => Ok(noticed),
        };
        if notices(case.seed, None)?.is_some() {
            println!("{name}: {bug} is noticed ({by})");
        } else if let Some((runs, _)) = mutant::try_mutant(false, effort, &notices)?.kills.first() {
            let seed = effort.from + runs - 1;
            if stores_seeds {
                write_json(&path, &Scenario { case: Case { seed, ..case.clone() }, ..scenario.clone() })?;
            }
            println!("{name}: {bug} is noticed under seed {seed} ({by})");
        } else {
            println!("{name}: {bug} is NOT noticed by {by}, under its own seed or {} others", effort.seeds);
            code = 1;
        }
    }
    Ok(code)
}
