//! Reaps the program's orphaned descendants, which the shim inherits as their subreaper.

use std::fs;
use std::sync::Mutex;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;

/// Held while a probe waits for its process, whose exit status [`exited_orphans`] would otherwise take.
pub(super) static PROBE_WAITS: Mutex<()> = Mutex::new(());

/// Reaps the children that have exited, except `program`, for which another thread waits.
pub(super) fn exited_orphans(program: Pid) {
    let Ok(_no_probe) = PROBE_WAITS.try_lock() else { return };
    let peek = WaitPidFlag::WNOHANG | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
    while let Ok(ended) = waitid(Id::All, peek)
        && let Some(pid) = ended.pid().filter(|pid| *pid != program)
        && waitpid(pid, Some(WaitPidFlag::WNOHANG)).is_ok()
    {}
}

/// Kills and reaps all children, and returns how many did not exit in time.
pub(super) fn kill_all() -> usize {
    for _ in 0..1_000 {
        while matches!(waitpid(None, Some(WaitPidFlag::WNOHANG)), Ok(status) if status != WaitStatus::StillAlive) {}
        let children = children();
        if children.is_empty() {
            return 0;
        }
        for pid in children {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    children().len()
}

fn children() -> Vec<i32> {
    let id = std::process::id();
    let text = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}
