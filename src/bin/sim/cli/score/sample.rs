//! Draws a sample of mutants from the product's sources, and builds a simulator that has them all behind switches.

use std::fs;
use std::path::{Path, PathBuf};

use cairn_sim::host::world::Seed;
use cairn_sim::record::mark::GENERATED;
use serde::Serialize;

use super::sites::{self, Kind, SWITCHES, Site};
use crate::cli::copy::{self, Variant};

/// The crates whose decisions the simulator runs.
const CRATES: [&str; 8] = ["control", "model", "node", "raft", "sdk", "server", "state", "worker"];
/// The file that gets the switches' functions.
const MARK: &str = "crates/model/src/mark.rs";

/// A generated mutant.
#[derive(Clone, Debug, Serialize)]
pub struct Mutant {
    /// What `--mutant` takes.
    pub name: String,
    /// Where it is.
    #[serde(flatten)]
    pub site: Site,
}

/// All sites in the files whose paths begin with one of these, or in all files if there is none.
///
/// # Errors
/// A file cannot be read or parsed.
pub fn all_sites(within: &[String]) -> Result<Vec<Site>, String> {
    let mut files = Vec::new();
    for name in CRATES {
        collect(Path::new(&format!("crates/{name}/src")), &mut files)?;
    }
    files.retain(|file| file != MARK && (within.is_empty() || within.iter().any(|start| file.starts_with(start))));
    files.sort();
    let mut all = Vec::new();
    for file in files {
        let text = fs::read_to_string(copy::source().join(&file)).map_err(|error| format!("read {file}: {error}"))?;
        all.extend(sites::find(&file, &text)?);
    }
    Ok(all)
}

fn collect(dir: &Path, files: &mut Vec<String>) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("read {}: {error}", dir.display());
    for entry in fs::read_dir(copy::source().join(dir)).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let path = dir.join(entry.file_name());
        if path.file_stem().is_some_and(|stem| stem == "tests") {
            continue;
        }
        if entry.path().is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path.display().to_string());
        }
    }
    Ok(())
}

/// Draws each kind equally often, as far as it has sites. Statements would otherwise outnumber the finer kinds.
pub fn draw(sites: Vec<Site>, sample: u64, count: usize) -> Vec<Mutant> {
    let mut rng = Seed(sample).rng().stream("mutants");
    let mut by_kind = Kind::ALL.map(|kind| Vec::from_iter(sites.iter().filter(|site| site.kind == kind)));
    let mut drawn = Vec::new();
    while drawn.len() < count.min(sites.len()) {
        for left in &mut by_kind {
            if !left.is_empty() && drawn.len() < count {
                let site = left.swap_remove(rng.range(0, left.len() as u64) as usize).clone();
                drawn.push(Mutant { name: format!("{GENERATED}{}", drawn.len() + 1), site });
            }
        }
    }
    drawn
}

/// Builds the simulator, and returns its path. It takes the mutants that do not compile out of `mutants`.
///
/// # Errors
/// The copy does not build for another reason.
pub fn build(mutants: &mut Vec<Mutant>) -> Result<PathBuf, String> {
    loop {
        let edit = |file: &str, text: &str| {
            if file == MARK {
                return Ok(format!("{text}{SWITCHES}"));
            }
            let here = mutants.iter().filter(|mutant| mutant.site.file == file);
            Ok(sites::plant(file, text, &Vec::from_iter(here.map(|mutant| (&*mutant.name, &mutant.site)))))
        };
        eprintln!("compiling the simulator with {} generated mutants", mutants.len());
        let messages = match copy::compile(&Variant { name: "score", version: "0.0.1", edit: &edit }, "build") {
            Ok(simulator) => return Ok(simulator),
            Err(messages) => messages,
        };
        let before = mutants.len();
        let errors = Vec::from_iter(messages.lines().filter_map(place_of_error));
        mutants.retain(|Mutant { site, .. }| {
            !errors.iter().any(|(file, line)| file.ends_with(&site.file) && site.function.contains(line))
        });
        if mutants.len() == before {
            return Err(messages);
        }
    }
}

/// The file and the line in a message such as `src/lib.rs:3:5: error[E0381]: …`.
fn place_of_error(message: &str) -> Option<(&str, usize)> {
    let mut parts = message.split_once(": error")?.0.split(':');
    Some((parts.next()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_follows_from_its_number_and_has_each_kind_equally_often() {
        let sites = all_sites(&["crates/raft/".into()]).unwrap();
        let places =
            |sample| Vec::from_iter(draw(sites.clone(), sample, 40).into_iter().map(|it| (it.site.kind, it.site.line)));
        assert!(places(1) == places(1) && places(1) != places(2));
        assert_eq!(Kind::ALL.map(|kind| places(1).iter().filter(|place| place.0 == kind).count()), [10; 4]);
        assert_eq!(draw(sites.clone(), 1, usize::MAX).len(), sites.len());
    }
}
