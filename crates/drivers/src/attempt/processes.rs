//! How a node finds an attempt's processes after their shim has died.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const PROCESSES: &str = "processes.json";

/// What the processes of an attempt have in common.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Marks {
    pub(crate) cgroup: Option<PathBuf>,
    /// The inodes of the pipes that carry their output.
    pub(crate) pipes: Vec<u64>,
}

/// Inodes of pipes are used again after a reboot.
fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// A failure is ignored: on a full disk the attempt runs with less protection.
pub(crate) fn write(dir: &Path, marks: &Marks) {
    let _ = serde_json::to_vec(&(boot_id(), marks)).map(|json| fs::write(dir.join(PROCESSES), json));
}

/// No marks if the attempt has none from this boot.
pub(crate) fn read(dir: &Path) -> Marks {
    let stored = fs::read(dir.join(PROCESSES)).ok().and_then(|json| serde_json::from_slice(&json).ok());
    stored.filter(|(boot, _): &(String, Marks)| !boot.is_empty() && *boot == boot_id()).unwrap_or_default().1
}
