//! Lets a search or a sweep report what it has found when the user stops it.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::Signal;

/// The exit status of a command that was interrupted before any run had failed.
pub const STATUS: i32 = 130;

static IS_WATCHED: AtomicBool = AtomicBool::new(false);
static HAS_COME: AtomicBool = AtomicBool::new(false);

/// From now on, the first SIGINT or SIGTERM only makes [`has_come`] true. The second ends the process.
pub fn watch() {
    IS_WATCHED.store(true, Ordering::Relaxed);
    std::thread::spawn(|| -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(cairn_sys::interrupted())?;
        HAS_COME.store(true, Ordering::Relaxed);
        eprintln!("\nstopping after the runs under way; interrupt again to stop at once");
        runtime.block_on(cairn_sys::interrupted())?;
        cairn::os::exit(STATUS)
    });
}

/// Whether the user has asked to stop. A run that ends from then on may have died of that, and says nothing.
pub fn has_come() -> bool {
    HAS_COME.load(Ordering::Relaxed)
}

/// Ctrl-C reaches the children, too, and one of them may die before this process has handled the signal.
pub fn note_end_of_child(status: ExitStatus) {
    let is_stopped = [Signal::SIGINT, Signal::SIGTERM].iter().any(|signal| status.signal() == Some(*signal as i32));
    if is_stopped && IS_WATCHED.load(Ordering::Relaxed) {
        HAS_COME.store(true, Ordering::Relaxed);
    }
}
