//! The signals that stop this process or reload its files.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::Signal;

/// Resolves when the user asks the process to stop (SIGINT or SIGTERM).
///
/// # Errors
/// The signal handler cannot be installed.
pub(crate) async fn interrupted() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}

/// Whether the next SIGHUP stops the process.
static HEEDS_HANGUP: LazyLock<AtomicBool> = LazyLock::new(|| AtomicBool::new(!is_ignored(Signal::SIGHUP)));

/// The SIGHUPs of a process without a controlling terminal, which then do not stop it; `None` if it has one.
pub(crate) fn reload_signal() -> Option<tokio::signal::unix::Signal> {
    std::fs::File::open("/dev/tty").err()?;
    HEEDS_HANGUP.store(false, Ordering::Relaxed);
    tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).ok()
}

/// Resolves when the user asks the process to stop, or has left its terminal (SIGHUP, unless that is ignored, as `nohup` has it).
/// The latter once: the shell and the kernel both say so.
///
/// # Errors
/// The signal handler cannot be installed.
pub async fn stop_signal() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let hangup = async {
        match HEEDS_HANGUP.load(Ordering::Relaxed) {
            true => signal(SignalKind::hangup())?.recv().await,
            false => std::future::pending().await,
        };
        HEEDS_HANGUP.store(false, Ordering::Relaxed);
        Ok(())
    };
    tokio::select! {
        biased;
        result = interrupted() => result,
        result = hangup => result,
    }
}

/// Whether this process ignores a signal, because it was started so.
fn is_ignored(signal: Signal) -> bool {
    signal_mask("SigIgn:") >> (signal as i32 - 1) & 1 == 1
}

/// A set of signals that the kernel tells of this process: a bit each, from the first on.
pub(in crate::os) fn signal_mask(name: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}
