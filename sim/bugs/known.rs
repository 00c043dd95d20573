//! Known failures: faults of the product that the simulator finds, and that are not fixed yet.
//!
//! `known.toml` gives the exact symptom of each, and excuses nothing else. `known/NAME.json` is a small case that shows it.

use std::sync::LazyLock;

use serde::Deserialize;

use crate::record::mark;

/// How the marks begin by which a run reports its known failures.
pub const MARK_PREFIX: &str = "known failure: ";

/// An entry of `known.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownFailure {
    /// Also the name of its case.
    pub name: String,
    /// What a user sees.
    pub what: String,
    /// The oracles that may report it; `crash` for a node that stops itself.
    pub oracles: Vec<String>,
    /// Their report has all of these texts.
    pub symptom: Vec<String>,
}

#[derive(Deserialize)]
struct File {
    #[serde(default)]
    failure: Vec<KnownFailure>,
}

/// Each failure with the name of its mark.
static ALL: LazyLock<Vec<(KnownFailure, String)>> = LazyLock::new(|| {
    let file: File = toml::from_str(include_str!("known.toml")).expect("a test has parsed it");
    let with_mark = |failure: KnownFailure| {
        let mark = format!("{MARK_PREFIX}{}", failure.name);
        (failure, mark)
    };
    file.failure.into_iter().map(with_mark).collect()
});

/// The known failures.
pub fn all() -> impl Iterator<Item = &'static KnownFailure> {
    ALL.iter().map(|(failure, _)| failure)
}

impl KnownFailure {
    fn matches(&self, oracle: &str, report: &str) -> bool {
        self.oracles.iter().any(|name| name == oracle) && self.symptom.iter().all(|text| report.contains(text))
    }
}

/// Whether an oracle's report is a known failure. If so, the run on this thread gets that failure's mark.
pub(crate) fn excuses(oracle: &str, report: &str) -> bool {
    let known = ALL.iter().find(|(failure, _)| failure.matches(oracle, report));
    known.inspect(|(_, name)| mark::note_once(name)).is_some()
}

/// The known failure that an oracle's report shows, if any.
pub(crate) fn shown_by(oracle: &str, report: &str) -> Option<&'static KnownFailure> {
    all().find(|failure| failure.matches(oracle, report))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_known_only_by_its_oracle_and_its_whole_symptom() {
        let texts = |texts: &[&str]| texts.iter().map(|text| text.to_string()).collect();
        let (oracles, symptom) = (texts(&["capacity"]), texts(&["on a server", "a link"]));
        let known = KnownFailure { name: String::new(), what: String::new(), oracles, symptom };
        assert!(known.matches("capacity", "lost on a server, after a link broke"));
        assert!(!known.matches("tokens grow", "lost on a server, after a link broke"));
        assert!(!known.matches("capacity", "lost on a server"));
        assert!(all().all(|known| !known.oracles.is_empty() && !known.symptom.is_empty()));
    }
}
