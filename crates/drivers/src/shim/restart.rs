//! Starts a crashed program again if its worker cannot reach the cluster. [`Pause`] decides.
//!
//! The shim replaces itself with a new one. That keeps its process id, its lock and the secrets in its environment, and
//! ends all threads and sockets that have served the old program.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use cairn_model::io::Clock;
use cairn_model::proto::v1::Exit;
use cairn_model::proto::v1::task::LocalRestart;
use cairn_sys::process::signals::is_pending;
use cairn_sys::{SystemClock, own_binary};
use cairn_worker::supervisor::POLL;
use cairn_worker::supervisor::restart::{Next, Pause};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::{LockedDir, program, reap, wake_worker};
use crate::attempt::output::{STDERR, Writer};
use crate::attempt::{SCRATCH, crash, health};
use crate::driver::Attempt;
use crate::storage::blobs::space;
use crate::storage::removal::remove_all;

/// Returns only if the attempt is to end with `exit`. Its program has run for `ran`.
pub(super) fn unless_confirmed(attempt: &Attempt, locked: &LockedDir, exit: &Exit, ran: Duration) -> io::Result<()> {
    let dir = &attempt.dir;
    let policy = LocalRestart::try_from(attempt.launch.local_restart).unwrap_or_default();
    let exited_at = SystemClock.now();
    let Some(pause) = Pause::after(exit, policy, crash::restarts(dir), ran, exited_at) else { return Ok(()) };
    if pause.next(&locked.read_orders(), false, exited_at) == Next::Finish {
        return Ok(());
    }
    // These keep the image and the artifacts from being evicted during the pause.
    let _prepared = program::hold_prepared(attempt)?;
    crash::announce(dir, exited_at)?;
    wake_worker();
    loop {
        // The last probe may publish its result after the exit.
        if health::read(dir).is_some_and(|(is_healthy, _)| is_healthy) {
            health::write(dir, &Pause::health())?;
        }
        match pause.next(&locked.read_orders(), crash::is_confirmed(dir), SystemClock.now()) {
            Next::Wait => std::thread::sleep(POLL / 5),
            Next::Finish => return Ok(()),
            Next::Restart => break,
        }
    }
    crash::settle(dir)?;
    // A user may have started a command during the pause.
    reap::kill_all();

    // The machine may be shutting down.
    if is_pending(Pid::this(), Signal::SIGTERM as i32) {
        return Ok(());
    }
    // The disk guard may have killed the program, which would take a little more each time.
    if attempt.launch.is_sandboxed && space(dir).is_ok_and(|(free, least)| free < least) {
        return Ok(());
    }
    // A start would create an empty volume in the place of one that is missing.
    if let Some(volume) = &attempt.launch.volume {
        fs::metadata(&volume.dir)?;
    }
    // A container starts from its image again.
    if dir.join(SCRATCH).exists() {
        remove_all(&dir.join(SCRATCH))?;
        fs::create_dir(dir.join(SCRATCH))?;
    }
    crash::write_restarts(dir, pause.restarts)?;
    let how = match (exit.code, exit.signal) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, signal) => format!("was killed by signal {}", signal.unwrap_or_default()),
    };
    let line = format!("cairn: the program {how}; its worker cannot reach the cluster, so it is restarted here\n");
    Writer::open(dir)?.write(STDERR, line.as_bytes());
    Err(Command::new(own_binary()).arg("shim").arg(dir).exec())
}
