//! Measures what this machine can offer to tasks.

use std::fs;
use std::path::Path;

use cairn_model::proto::v1::Resources;

/// The CPUs and memory that this process may use, and the free space under `dir`.
pub(super) fn measure(dir: &Path) -> Resources {
    let cores = cairn_sys::cores() as u64;
    let memory = fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find(|line| line.starts_with("MemTotal:"))?;
        line.split_whitespace().nth(1)?.parse::<u64>().ok()
    });
    let memory_bytes = (memory.unwrap_or(0) * 1024).min(memory_granted().unwrap_or(u64::MAX));
    let disk = nix::sys::statvfs::statvfs(dir).ok();
    #[allow(clippy::unnecessary_cast)] // the fields are narrower on other targets
    let disk_bytes = disk.map_or(0, |stat| stat.blocks_available() as u64 * stat.fragment_size() as u64);
    Resources { cpu_milli: cores * 1000, memory_bytes, disk_bytes }
}

/// Whether the file system of `dir` has less than 256 MiB and less than 2 % of its space left, or hardly an inode.
#[allow(clippy::unnecessary_cast)] // the fields are narrower on other targets
pub(super) fn is_full(dir: &Path) -> bool {
    nix::sys::statvfs::statvfs(dir).is_ok_and(|stat| {
        let [free, all] =
            [stat.blocks_available(), stat.blocks()].map(|blocks| blocks as u64 * stat.fragment_size() as u64);
        // Some file systems count no inodes.
        free < (all / 50).min(256 << 20) || stat.files() > 0 && stat.files_available() < 100
    })
}

/// The lowest memory limit among this process's cgroups.
fn memory_granted() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    let limit = |group: &Path| {
        let text = fs::read_to_string(Path::new("/sys/fs/cgroup").join(group).join("memory.max")).ok()?;
        text.trim().parse::<u64>().ok()
    };
    own.ancestors().filter_map(limit).min()
}
