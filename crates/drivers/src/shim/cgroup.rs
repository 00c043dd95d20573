//! The cgroup (v2) of an attempt, which holds all its processes and enforces its limits.
//!
//! Only root can set limits. Such groups are in `cairn/` at the root of the hierarchy, beside systemd's. The others are
//! below the node's own group, if the node may write there. All are removed with their attempt.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io};

use cairn_model::proto::v1::Limits;
use cairn_model::rules::task::OUT_OF_MEMORY;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// The variable that tells a process of an attempt which group to join.
pub(crate) const GROUP: &str = "CAIRN_CGROUP";
/// The controllers that limits need.
const CONTROLLERS: [&str; 3] = ["memory", "pids", "cpu"];
/// The period of the CPU quota, in microseconds.
const PERIOD: u64 = 100_000;

/// The limits in `launch.json`; 0 means none.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
pub(crate) struct Bounds {
    memory: u64,
    pids: u32,
    cpu_milli: u64,
}

impl Bounds {
    pub(crate) fn of(limits: &Limits) -> Self {
        Self { memory: limits.memory_max, pids: limits.pids_max, cpu_milli: limits.cpu_max_milli }
    }
}

fn mount_point() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    // The file system type follows the optional fields.
    let is_v2 = |line: &&str| line.split(" - ").nth(1).is_some_and(|rest| rest.starts_with("cgroup2 "));
    Some(mounts.lines().find(is_v2)?.split(' ').nth(4)?.into())
}

/// The mount point of cgroup v2; `None` if a controller is missing or this process cannot create groups.
pub(crate) fn top() -> Option<&'static Path> {
    static TOP: OnceLock<Option<PathBuf>> = OnceLock::new();
    let find = || {
        let path = mount_point()?;
        let has = fs::read_to_string(path.join("cgroup.controllers")).ok()?;
        let has_all = CONTROLLERS.iter().all(|name| has.split_whitespace().any(|other| other == *name));
        (has_all && nix::unistd::access(&path, nix::unistd::AccessFlags::W_OK).is_ok()).then_some(path)
    };
    TOP.get_or_init(find).as_deref()
}

/// A group of processes. Dropping it kills them and removes it.
pub(crate) struct Group {
    pub(crate) path: PathBuf,
    bounds: Bounds,
}

impl Group {
    /// Creates a group without limits below this process's own, if that is possible.
    pub(crate) fn below_own(name: &str) -> Option<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
        Self::below(&mount_point()?.join(own), &format!("cairn-{name}"))
    }

    /// Creates a group without limits of its own below another, if that is possible.
    pub(crate) fn below(parent: &Path, name: &str) -> Option<Self> {
        let path = parent.join(name);
        fs::create_dir(&path).ok().map(|()| Self { path, bounds: Bounds::default() })
    }

    /// Creates a group with these limits.
    pub(crate) fn new(name: &str, bounds: Bounds) -> io::Result<Self> {
        let top = top().ok_or_else(|| io::Error::other("there is no cgroup v2 that this node may use"))?;
        let all = top.join("cairn");
        fs::create_dir_all(&all)?;
        let wanted = CONTROLLERS.map(|name| format!("+{name}")).join(" ");
        for dir in [top, &all] {
            fs::write(dir.join("cgroup.subtree_control"), &wanted)?;
        }
        let group = Self { path: all.join(name), bounds };
        fs::create_dir(&group.path)?;
        if bounds.memory > 0 {
            group.set("memory.max", bounds.memory)?;
            group.set("memory.oom.group", 1)?;
            // A task above its limit must not slow the others by swapping. The kernel may have no swap.
            let _ = group.set("memory.swap.max", 0);
        }
        if bounds.pids > 0 {
            group.set("pids.max", bounds.pids)?;
        }
        if bounds.cpu_milli > 0 {
            group.set("cpu.max", format!("{} {PERIOD}", bounds.cpu_milli * PERIOD / 1_000))?;
        }
        Ok(group)
    }

    fn set(&self, file: &str, value: impl ToString) -> io::Result<()> {
        fs::write(self.path.join(file), value.to_string())
    }

    /// Begins to freeze all its processes, or thaws them. It does not wait.
    pub(crate) fn set_frozen(&self, is_frozen: bool) {
        let _ = self.set("cgroup.freeze", u8::from(is_frozen));
    }

    /// The error message, if the attempt ran out of memory.
    pub(crate) fn exceeded_limit(&self) -> Option<String> {
        let events = fs::read_to_string(self.path.join("memory.events")).ok()?;
        let kills = events.lines().find_map(|line| line.strip_prefix("oom_kill "))?;
        let max = self.bounds.memory >> 20;
        (kills != "0" && self.bounds.memory > 0).then(|| format!("{OUT_OF_MEMORY}: it may use {max} MiB (memory_max)"))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        destroy(&self.path);
    }
}

/// Kills the processes in a group and in those below it, and removes them all.
pub(crate) fn destroy(group: &Path) {
    let _ = fs::write(group.join("cgroup.kill"), "1");
    let below = fs::read_dir(group).into_iter().flatten().flatten();
    below.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).for_each(|entry| destroy(&entry.path()));
    // Killed processes take a moment to exit.
    for _ in 0..200 {
        if !fs::remove_dir(group).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy) {
            return;
        }
        // Kernels before 5.14 have no cgroup.kill. Processes of another PID namespace are listed as 0.
        let members = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
        for pid in members.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub(crate) fn is_populated(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.events")).is_ok_and(|events| events.contains("populated 1"))
}

/// Whether a group was told to freeze.
pub(crate) fn is_freezing(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.freeze")).is_ok_and(|state| state.starts_with('1'))
}

/// Whether all its processes are frozen.
pub(crate) fn is_frozen(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.events")).is_ok_and(|events| events.contains("frozen 1"))
}

/// Moves this process into the group that its environment names.
pub(crate) fn enter() -> Result<(), String> {
    match std::env::var_os(GROUP) {
        Some(group) => fs::write(Path::new(&group).join("cgroup.procs"), "0")
            .map_err(|error| format!("enter the cgroup {}: {error}", Path::new(&group).display())),
        None => Ok(()),
    }
}
