//! Prints a score: the survivors by file, and then the counts by kind.

use super::sites::Kind;
use super::{Fate, Score};

/// How much of a mutant's code is shown.
const CODE_CHARS_MAX: usize = 100;

fn outcome(fate: &Fate) -> String {
    match &fate.noticed {
        Some(notice) => format!("noticed at the level {} ({})", notice.level.name(), notice.by),
        None if fate.decides_in == 0 => "never decides".into(),
        None => {
            format!("decides in {} runs, and changes {} of the {} tried", fate.decides_in, fate.changed, fate.tried)
        }
    }
}

/// The line for a mutant that has just been tried.
pub(super) fn progress(fate: &Fate) -> String {
    let (name, site) = (&fate.mutant.name, &fate.mutant.site);
    let survives = if fate.noticed.is_none() { "survives: it " } else { "" };
    format!("{name}, {} at {}:{}: {survives}{}", site.kind.title(), site.file, site.line, outcome(fate))
}

fn print_row(title: &str, fates: &[&Fate]) {
    let count = |holds: fn(&Fate) -> bool| fates.iter().filter(|fate| holds(fate)).count();
    let deciding = count(|fate| fate.decides_in > 0);
    let changing = count(|fate| fate.changed > 0 || fate.noticed.is_some());
    let noticed = count(|fate| fate.noticed.is_some());
    println!("{title:<18} {:>6} {deciding:>7} {changing:>13} {noticed:>8}", fates.len());
}

pub(super) fn print(score: &Score) {
    let survivors = Vec::from_iter(score.mutants.iter().filter(|fate| fate.noticed.is_none()));
    for of_file in survivors.chunk_by(|a, b| a.mutant.site.file == b.mutant.site.file) {
        println!("{}", of_file[0].mutant.site.file);
        for fate in of_file {
            let (name, site) = (&fate.mutant.name, &fate.mutant.site);
            println!("  {name}, line {}, {}: {:.CODE_CHARS_MAX$}", site.line, site.kind.title(), site.code);
            println!("      {}", outcome(fate));
        }
    }

    println!("\n{:<18} {:>6} {:>7} {:>13} {:>8}", "mutants", "count", "decide", "change a run", "noticed");
    let (written, drawn): (Vec<_>, Vec<_>) = score.mutants.iter().partition(|it| it.mutant.site.kind == Kind::Written);
    if !drawn.is_empty() {
        for kind in Kind::DRAWN {
            print_row(kind.title(), &Vec::from_iter(drawn.iter().copied().filter(|it| it.mutant.site.kind == kind)));
        }
        print_row("all drawn", &drawn);
    }
    if !written.is_empty() {
        print_row(Kind::Written.title(), &written);
    }

    let Score { sample, sites, from, methods, .. } = score;
    let runs: u64 = methods.iter().map(|tally| tally.runs).sum();
    let cpu_seconds: f64 = methods.iter().map(|tally| tally.cpu_seconds).sum();
    println!(
        "\nsample {sample}, of {sites} sites; a search from {from}, of {runs} runs in {cpu_seconds:.0} CPU seconds"
    );
    if let Some(survivor) = survivors.first() {
        println!("to search with one: {} --mutant {} search --for 1m", score.simulator.display(), survivor.mutant.name);
    }
    for case in &score.failing {
        println!("{} fails without a mutant", case.display());
    }
}
