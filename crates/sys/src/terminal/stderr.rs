//! Lossy standard error: a closed or slow reader must neither crash nor stall a node.

use std::fmt::Arguments;
use std::io::Write;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// The most that a writable pipe accepts without blocking (`PIPE_BUF`).
const PIECE_BYTES: usize = 4096;
/// How long a write waits, in milliseconds. After a timeout, writes do not wait until the stream is writable again.
const PATIENCE_MS: u16 = 1_000;

static STUCK: AtomicBool = AtomicBool::new(false);

/// A writer that never fails, and drops the output that standard error does not accept in time.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let mut stderr = std::io::stderr().lock();
        for piece in bytes.chunks(PIECE_BYTES) {
            let patience = if STUCK.load(Ordering::Relaxed) { PollTimeout::ZERO } else { PATIENCE_MS.into() };
            let has_room =
                poll(&mut [PollFd::new(stderr.as_fd(), PollFlags::POLLOUT)], patience).is_ok_and(|ready| ready > 0);
            STUCK.store(!has_room, Ordering::Relaxed);
            if !has_room || stderr.write_all(piece).is_err() {
                break;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Writes a line, with a terminal's commands escaped.
pub fn tell(line: Arguments<'_>) {
    let _ = Stderr.write_all(cairn_model::terminal::escape(&format!("{line}\n")).as_bytes());
}
