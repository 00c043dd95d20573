//! Kills the processes that a dead shim has left.
//!
//! A cgroup has them all. Without one they are recognised by their environment, their output or their parent.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::attempt::{MARK, processes};
use crate::shim::{cgroup, descendants};

/// Kills every process of the attempt in `dir`, and returns whether all have exited.
pub(super) fn kill_all(dir: &Path) -> bool {
    let marks = processes::read(dir);
    if let Some(group) = &marks.cgroup {
        cgroup::destroy(group);
    }
    let variable = format!("{MARK}={}", dir.display());
    let pipes: Vec<String> = marks.pipes.iter().map(|inode| format!("pipe:[{inode}]")).collect();
    // A process may fork between the search and the kill.
    for _ in 0..100 {
        let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw);
        let marked = pids.filter(|pid| has_variable(*pid, &variable) || writes_to(*pid, &pipes));
        let left: BTreeSet<Pid> = marked.flat_map(|pid| descendants(pid).into_iter().chain([pid])).collect();
        if left.is_empty() {
            return marks.cgroup.is_none_or(|group| !cgroup::is_populated(&group));
        }
        for pid in left {
            let _ = kill(pid, Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    false
}

/// A process that sets its title overwrites this.
fn has_variable(pid: Pid, variable: &str) -> bool {
    let environ = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environ.split(|byte| *byte == 0).any(|other| other == variable.as_bytes())
}

fn writes_to(pid: Pid, pipes: &[String]) -> bool {
    let is_ours =
        |fd| fs::read_link(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|to| pipes.iter().any(|it| to == Path::new(it)));
    !pipes.is_empty() && [1, 2].into_iter().any(is_ours)
}
