//! Regression scenarios: saved runs that once found a bug of the product, each with the planted bug that brings it back.
//!
//! A change of the product or of a load makes a seed another run, which may pass with the bug. So the plan is the test, and
//! the stored seed only saves the search for one that shows the bug.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::run::shrink::Case;

/// A file in `sim/bugs/scenarios`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scenario {
    /// The bug, and how it showed.
    pub what: String,
    /// The fix.
    pub fixed: String,
    /// The planted bug that brings it back.
    pub bug: String,
    /// The oracle that must notice it.
    pub by: String,
    /// The seed and the plan of the run.
    #[serde(flatten)]
    pub case: Case,
}

/// The scenarios in a folder, sorted by file name.
///
/// # Errors
/// A folder without scenarios, or a file that cannot be read.
pub fn all(folder: &Path) -> Result<Vec<(PathBuf, Scenario)>, String> {
    let entries = std::fs::read_dir(folder).map_err(|error| format!("read {}: {error}", folder.display()))?;
    let mut paths: Vec<PathBuf> = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()
        .map_err(|error| format!("read {}: {error}", folder.display()))?;
    paths.sort();
    if paths.is_empty() {
        return Err(format!("{} holds no scenario", folder.display()));
    }
    paths.into_iter().map(|path| read(&path).map(|scenario| (path, scenario))).collect()
}

fn read(path: &Path) -> Result<Scenario, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let scenario = text.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string()));
    scenario.map_err(|why| format!("read {}: {why}", path.display()))
}
