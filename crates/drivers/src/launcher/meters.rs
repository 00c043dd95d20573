//! Reads the CPU time and memory of the machine and of its attempts from `/proc`; the fields are those of proc(5).
//!
//! An attempt's processes are the descendants of its shim, which is their subreaper. That needs neither root nor
//! cgroups, and holds for the shims of released versions.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use cairn_model::io::Clock;
use cairn_model::proto::v1::{AttemptReading, WorkerReading};
use cairn_model::time::Monotonic;
use cairn_sys::SystemClock;
use nix::unistd::{Pid, getpgid};

use crate::shim::descendants;

/// `USER_HZ` is 100 on every supported Linux target.
const TICK_MS: u64 = 10;

/// Measures the attempts whose directories are in `dir`.
pub(super) fn read(dir: &Path) -> io::Result<WorkerReading> {
    let at_ms = SystemClock.now().since(Monotonic::default()).as_millis() as u64;
    let stat = fs::read_to_string("/proc/stat")?;
    let memory = fs::read_to_string("/proc/meminfo")?;
    let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let attempts = pids.map(Pid::from_raw).filter_map(|pid| Some(measure(token_of_shim(pid, dir)?, pid)));
    let total = bytes(&memory, "MemTotal:");
    Ok(WorkerReading {
        at_ms,
        cpus: stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count() as u32,
        // User, nice, system, and both kinds of interrupts.
        cpu_ms: sum(&stat, &[1, 2, 3, 6, 7]) * TICK_MS,
        memory_bytes: total.saturating_sub(bytes(&memory, "MemAvailable:")),
        memory_total_bytes: total,
        attempts: attempts.collect(),
        ..WorkerReading::default()
    })
}

fn token_of_shim(pid: Pid, dir: &Path) -> Option<u64> {
    // A shim leads its process group.
    getpgid(Some(pid)).ok().filter(|group| *group == pid)?;
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let [_, b"shim", path, b""] = line.split(|byte| *byte == 0).collect::<Vec<_>>()[..] else { return None };
    Path::new(std::ffi::OsStr::from_bytes(path)).strip_prefix(dir).ok()?.to_str()?.parse().ok()
}

/// Files and shared memory count once, as the largest process has them. PSS would be exact, but reading it walks all
/// pages of a process under its memory lock.
fn measure(token: u64, shim: Pid) -> AttemptReading {
    let file = |pid: Pid, name: &str| {
        String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default()).into_owned()
    };
    // A program's name may have spaces. After it, 11 and 12 are its own times, 13 and 14 those of reaped children.
    let ticks = |pid, fields: &[usize]| file(pid, "stat").rsplit_once(')').map_or(0, |(_, rest)| sum(rest, fields));
    let mut cpu = ticks(shim, &[13, 14]);
    let (mut private, mut shared) = (0, 0);
    for pid in descendants(shim) {
        let status = file(pid, "status");
        cpu += ticks(pid, &[11, 12, 13, 14]);
        private += bytes(&status, "RssAnon:");
        shared = shared.max(bytes(&status, "RssFile:") + bytes(&status, "RssShmem:"));
    }
    AttemptReading { token, cpu_ms: cpu * TICK_MS, memory_bytes: private + shared, ..AttemptReading::default() }
}

fn sum(text: &str, fields: &[usize]) -> u64 {
    fields.iter().filter_map(|at| text.split_whitespace().nth(*at)?.parse::<u64>().ok()).sum()
}

/// The value of a line such as `MemTotal: 1024 kB`.
fn bytes(text: &str, name: &str) -> u64 {
    text.lines().find_map(|line| line.strip_prefix(name)).map_or(0, |rest| sum(rest, &[0]) << 10)
}
