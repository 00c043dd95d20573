//! This process: its runtime, limits, signals, threads and children.

pub mod child;
#[cfg(target_os = "linux")]
pub mod notify;
pub mod signals;
pub(crate) mod spawn;

use std::path::PathBuf;

/// Builds the process's current-thread Tokio runtime. One blocking thread, for DNS lookups, is started up front and
/// kept: if tasks later exhaust the thread limit, failing to spawn it would end the process.
///
/// # Errors
/// An I/O error.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let forever = std::time::Duration::from_secs(u32::MAX.into());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().thread_keep_alive(forever).build()?;
    drop(runtime.spawn_blocking(|| ()));
    Ok(runtime)
}

/// The number of cores that this process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Raises the soft limit on file descriptors to the hard limit.
pub fn raise_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    // The hard limit of macOS may be infinite, and its setrlimit(2) refuses more than `OPEN_MAX`.
    let most = if cfg!(target_os = "macos") { 10_240 } else { u64::MAX };
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(soft, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard.min(most).max(soft), hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Makes a panic on any thread abort the process, so that no code continues with half-updated state.
pub fn end_on_panic() {
    let say = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        say(panic);
        std::process::abort();
    }));
}

/// Overwrites a part of each of this process's arguments with asterisks, so that the process list does not show it. `part` finds
/// that part. It does nothing where the system has no `/proc`.
pub fn hide_in_arguments(part: fn(&str) -> Option<std::ops::Range<usize>>) {
    use std::os::unix::fs::FileExt as _;
    let hide = || {
        // Field 48 of proc_pid_stat(5) is the address of the arguments. The program's name, field 2, may have spaces.
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        let mut address: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(48 - 3)?.parse().ok()?;
        for word in std::fs::read("/proc/self/cmdline").ok()?.split(|byte| *byte == 0) {
            if let Some(range) = str::from_utf8(word).ok().and_then(part) {
                let memory = std::fs::File::options().write(true).open("/proc/self/mem").ok()?;
                memory.write_all_at(&vec![b'*'; range.len()], address + range.start as u64).ok()?;
            }
            address += word.len() as u64 + 1;
        }
        Some(())
    };
    hide();
}

/// This machine's hostname, for display.
pub fn host_name() -> String {
    let found = if cfg!(target_os = "linux") {
        std::fs::read("/proc/sys/kernel/hostname")
    } else {
        std::process::Command::new("/bin/hostname").output().map(|output| output.stdout)
    };
    let found = String::from_utf8(found.unwrap_or_default()).unwrap_or_default();
    let found = found.trim();
    if found.is_empty() { "an unnamed machine".into() } else { found.into() }
}

/// The path of this process's executable. On Linux it is valid even if the file was replaced or deleted.
pub fn own_binary() -> PathBuf {
    let here = std::env::current_exe().ok().filter(|path| path.exists());
    here.unwrap_or_else(|| "/proc/self/exe".into())
}

/// Looks for a program in `PATH`.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::path::absolute(std::env::split_paths(&paths).map(|dir| dir.join(name)).find(|path| path.is_file())?).ok()
}

/// This machine's architecture, as OCI names it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Ends the process at once.
pub fn exit(code: i32) -> ! {
    std::process::exit(code)
}

/// If this process runs as root, gives that up for the user and group that own a file.
#[cfg(target_os = "linux")]
pub fn become_owner_of(path: &std::path::Path) -> std::io::Result<()> {
    use std::os::unix::fs::MetadataExt;

    use nix::unistd::{Uid, setgid, setgroups, setuid};
    let file = std::fs::metadata(path)?;
    if Uid::effective().is_root() && file.uid() != 0 {
        setgroups(&[]).and_then(|()| setgid(file.gid().into())).and_then(|()| setuid(file.uid().into()))?;
    }
    Ok(())
}
