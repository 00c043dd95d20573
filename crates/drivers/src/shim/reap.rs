//! Finds and reaps the program's descendants. The shim inherits the orphans among them as their subreaper.
//!
//! The program and the orphans are children of the main thread. Probes and commands are children of the threads that
//! wait for them.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;

/// Reaps the orphans that have exited. Another thread waits for `program`.
pub(super) fn exited_orphans(program: Pid) {
    let peek = WaitPidFlag::WNOHANG | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
    if waitid(Id::All, peek).is_ok_and(|ended| ended.pid().is_some()) {
        for pid in program_and_orphans().into_iter().filter(|pid| *pid != program) {
            let _ = waitpid(pid, Some(WaitPidFlag::WNOHANG));
        }
    }
}

/// Kills and reaps all descendants, and returns how many did not exit in time.
pub(super) fn kill_all() -> usize {
    for _ in 0..1_000 {
        while matches!(waitpid(None, Some(WaitPidFlag::WNOHANG)), Ok(status) if status != WaitStatus::StillAlive) {}
        let children = children(Pid::this());
        if children.is_empty() {
            return 0;
        }
        for pid in children {
            let _ = kill(pid, Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    children(Pid::this()).len()
}

pub(super) fn program_and_orphans() -> Vec<Pid> {
    children_of_thread(Path::new(&format!("/proc/{0}/task/{0}", Pid::this())))
}

/// The children of a process, their children, and so on.
pub(crate) fn descendants(pid: Pid) -> Vec<Pid> {
    let mut all = children(pid);
    let mut next = 0;
    while let Some(pid) = all.get(next) {
        all.extend(children(*pid));
        next += 1;
    }
    all
}

fn children(pid: Pid) -> Vec<Pid> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.flat_map(|thread| children_of_thread(&thread.path())).collect()
}

fn children_of_thread(thread: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(thread.join("children")).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).map(Pid::from_raw).collect()
}
