//! Kills the processes that a dead shim has left.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The variable that holds the attempt's directory, and so identifies its processes.
pub(super) const MARK: &str = "CAIRN_TASK_DIR";

/// Kills every process that has `dir` in its environment. The id of the process group was lost with the shim.
pub(super) fn kill_all(dir: &Path) {
    let mark = format!("{MARK}={}", dir.display());
    // A process may fork between the search and the kill.
    for _ in 0..10 {
        let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let left: Vec<i32> = pids.filter(|pid| has_mark(*pid, &mark)).collect();
        if left.is_empty() {
            return;
        }
        for pid in left {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn has_mark(pid: i32, mark: &str) -> bool {
    let environ = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environ.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes())
}
