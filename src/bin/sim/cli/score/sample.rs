//! Draws a sample of mutants from the product's sources, and builds a simulator that has them all behind switches.

use std::fs;
use std::path::{Path, PathBuf};

use cairn_sim::bugs::mutant;
use cairn_sim::host::world::Seed;
use cairn_sim::record::mark::GENERATED;
use serde::Serialize;

use super::sites::{self, Kind, SWITCHES, Site};
use crate::cli::copy::{self, Variant};

/// The crates whose decisions the simulator runs.
const CRATES: [&str; 10] =
    ["compose", "control", "model", "node", "operate", "raft", "sdk", "server", "state", "worker"];
/// The file that gets the switches' functions.
const MARK: &str = "crates/model/src/mark.rs";

/// A mutant that was drawn, or written.
#[derive(Clone, Debug, Serialize)]
pub struct Mutant {
    /// What `--mutant` takes.
    pub name: String,
    /// Where it is.
    #[serde(flatten)]
    pub site: Site,
    /// The other edits of a written bug.
    #[serde(skip)]
    more: Vec<Site>,
}

impl Mutant {
    /// All places that it changes.
    pub fn sites(&self) -> impl Iterator<Item = &Site> {
        std::iter::once(&self.site).chain(&self.more)
    }
}

/// The bugs of a file that has the form of `sim/bugs/mutants.toml`.
///
/// # Errors
/// The file has another form, or an edit does not fit the sources or overlaps another.
pub fn written(path: &Path) -> Result<Vec<Mutant>, String> {
    let failed = |why: String| format!("--bugs {}: {why}", path.display());
    let text = fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
    let (files, mut mutants) = (all_files()?, Vec::<Mutant>::new());
    for bug in mutant::parse(&text).map_err(failed)? {
        let (failed, name) = (|why: String| failed(format!("{}: {why}", bug.name)), format!("{GENERATED}{}", bug.name));
        if bug.name.parse::<u64>().is_ok() || mutants.iter().any(|other| other.name == name) {
            return Err(failed("each bug needs a name of its own, which is no number".into()));
        }
        let mut sites = Vec::new();
        for edit in &bug.edits {
            if !files.contains(&edit.file) {
                return Err(failed(format!("{} is no source of the crates {}", edit.file, CRATES.join(", "))));
            }
            let site = Site::of_edit(edit, &bug.what, &read(&edit.file)?).map_err(failed)?;
            if mutants.iter().flat_map(Mutant::sites).chain(&sites).any(|other| other.overlaps(&site)) {
                return Err(failed(format!("another edit overlaps {:?}", edit.old)));
            }
            sites.push(site);
        }
        if sites.is_empty() {
            return Err(failed("it has no edit".into()));
        }
        mutants.push(Mutant { name, site: sites.remove(0), more: sites });
    }
    Ok(mutants)
}

/// All sites in the files whose paths begin with one of these, or in all files if there is none.
///
/// # Errors
/// A file cannot be read or parsed.
pub fn all_sites(within: &[String]) -> Result<Vec<Site>, String> {
    let mut all = Vec::new();
    for file in all_files()? {
        if within.is_empty() || within.iter().any(|start| file.starts_with(start)) {
            all.extend(sites::find(&file, &read(&file)?)?);
        }
    }
    Ok(all)
}

fn read(file: &str) -> Result<String, String> {
    fs::read_to_string(copy::source().join(file)).map_err(|error| format!("read {file}: {error}"))
}

fn all_files() -> Result<Vec<String>, String> {
    let mut files = Vec::new();
    for name in CRATES {
        collect(Path::new(&format!("crates/{name}/src")), &mut files)?;
    }
    files.retain(|file| file != MARK);
    files.sort();
    Ok(files)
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
    let mut by_kind = Kind::DRAWN.map(|kind| Vec::from_iter(sites.iter().filter(|site| site.kind == kind)));
    let mut drawn = Vec::new();
    while drawn.len() < count.min(sites.len()) {
        for left in &mut by_kind {
            if !left.is_empty() && drawn.len() < count {
                let site = left.swap_remove(rng.range(0, left.len() as u64) as usize).clone();
                drawn.push(Mutant { name: format!("{GENERATED}{}", drawn.len() + 1), site, more: Vec::new() });
            }
        }
    }
    drawn
}

/// Builds the simulator, and returns its path. It takes the drawn mutants that do not compile out of `mutants`.
///
/// # Errors
/// The copy does not build for another reason.
pub fn build(mutants: &mut Vec<Mutant>) -> Result<PathBuf, String> {
    loop {
        let edit = |file: &str, text: &str| {
            if file == MARK {
                return Ok(format!("{text}{SWITCHES}"));
            }
            let named = mutants.iter().flat_map(|mutant| mutant.sites().map(|site| (&*mutant.name, site)));
            Ok(sites::plant(file, text, &Vec::from_iter(named.filter(|(_, site)| site.file == file))))
        };
        eprintln!("compiling the simulator with {} mutants", mutants.len());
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
    fn a_written_bug_gets_a_switch_that_counts_and_a_wrong_one_is_refused() {
        const FILE: &str = "crates/model/src/time.rs";
        let file = tempfile::NamedTempFile::new().unwrap();
        let bugs = |edits: &[(&str, &str, &str)]| {
            let entry = |(name, file, old): &(&str, &str, &str)| {
                format!(
                    "[[mutant]]\nname = '{name}'\nwhat = ''\nedits = [{{ file = '{file}', old = '{old}', new = 'ON' }}]\n"
                )
            };
            fs::write(file.path(), String::from_iter(edits.iter().map(entry))).unwrap();
            written(file.path())
        };
        let bug = bugs(&[("a", FILE, "pub struct ClusterTime")]).unwrap().remove(0);
        let planted = sites::plant(FILE, &read(FILE).unwrap(), &[(&bug.name, &bug.site)]);
        let line = planted.lines().nth(bug.site.line - 1).unwrap();
        assert!(line.starts_with(&format!("crate::mark::decides({:?})", bug.name)), "{line}");

        let first = ("a", FILE, "pub struct ClusterTime");
        for (second, why) in [
            (("a", FILE, "pub struct Monotonic"), "a name of its own"),
            (("b", FILE, "struct ClusterTime"), "overlaps"),
            (("b", FILE, "pub "), "does not occur once"),
            (("b", "build.rs", "fn main"), "no source of the crates"),
        ] {
            let error = bugs(&[first, second]).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_sample_follows_from_its_number_and_has_each_kind_equally_often() {
        let sites = all_sites(&["crates/raft/".into()]).unwrap();
        let places =
            |sample| Vec::from_iter(draw(sites.clone(), sample, 40).into_iter().map(|it| (it.site.kind, it.site.line)));
        assert!(places(1) == places(1) && places(1) != places(2));
        assert_eq!(Kind::DRAWN.map(|kind| places(1).iter().filter(|place| place.0 == kind).count()), [10; 4]);
        assert_eq!(draw(sites.clone(), 1, usize::MAX).len(), sites.len());
    }
}
