//! This process: its runtime, limits, signals, threads and children.

pub mod child;
pub(super) mod signals;
pub(super) mod spawn;

use std::path::PathBuf;

/// What runs all of this process's asynchronous work, on the thread that calls it. The thread beside it, for what the operating system has
/// no other way to ask (addresses of hosts), is there from the beginning: where tasks have taken all threads that there may be, no
/// other could be made, and that would end the process.
///
/// # Errors
/// What the operating system says.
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

/// Lets this process open as many files, connections among them, as it may.
pub fn raise_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "the limit of open files was not raised");
    }
}

/// Has a panic on any thread end this process at once: what it was in the middle of is not gone on with.
pub fn end_on_panic() {
    let say = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        say(panic);
        std::process::abort();
    }));
}

/// What this machine is called, for people.
pub(crate) fn host_name() -> String {
    let found = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let found = found.trim();
    if found.is_empty() { "an unnamed machine".into() } else { found.into() }
}

/// The binary of this process, also where another has taken its place, or it was removed.
pub(super) fn own_binary() -> PathBuf {
    let here = std::env::current_exe().ok().filter(|path| path.exists());
    here.unwrap_or_else(|| "/proc/self/exe".into())
}

/// Ends the process at once.
pub fn exit(code: i32) -> ! {
    std::process::exit(code)
}
