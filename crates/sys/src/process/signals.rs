//! The signals that stop this process or reload its files.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::{SigSet, Signal};
use nix::unistd::Pid;

/// Resolves when the user asks the process to stop (SIGINT or SIGTERM).
///
/// # Errors
/// The signal handler cannot be installed.
pub async fn interrupted() -> std::io::Result<()> {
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

/// Turns SIGHUP from a stop signal into a reload signal. Returns `None` if the process has a controlling terminal.
pub fn reload_signal() -> Option<tokio::signal::unix::Signal> {
    std::fs::File::open("/dev/tty").err()?;
    HEEDS_HANGUP.store(false, Ordering::Relaxed);
    tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).ok()
}

/// Resolves on SIGINT, SIGTERM or SIGHUP, unless SIGHUP is ignored (as under `nohup`) or used for reloading. Only the
/// first SIGHUP counts, because both the shell and the kernel send one.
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

/// Whether the signal is ignored, a disposition inherited from the parent.
fn is_ignored(signal: Signal) -> bool {
    if cfg!(target_os = "macos") {
        // There is no `/proc`. A shell inherits the disposition, so it survives the signal only if that is ignored.
        let script = format!("kill -{} $$", signal as i32);
        return std::process::Command::new("/bin/sh").args(["-c", &script]).status().is_ok_and(|it| it.success());
    }
    signal_mask("SigIgn:") >> (signal as i32 - 1) & 1 == 1
}

/// Whether a process has received a signal that it blocks.
pub fn is_pending(pid: Pid, signal: i32) -> bool {
    read_mask(&pid.to_string(), "ShdPnd:") >> (signal - 1) & 1 == 1
}

/// Blocks the signals that ask a process to stop, in this thread and in those that it starts.
pub fn block_stop_signals() {
    let signals: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT].into_iter().collect();
    signals.thread_block().expect("signals can be blocked");
}

/// Reads a signal mask from `/proc/self/status`. Bit 0 is signal 1.
pub fn signal_mask(name: &str) -> u64 {
    read_mask("self", name)
}

fn read_mask(process: &str, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}
