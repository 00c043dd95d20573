//! Reads the user's terminal as the keyboard of a VM's console, or of a command in a task.

use std::io::{IsTerminal, Read, stdin, stdout};

use bytes::Bytes;
use cairn_model::limits::EXEC_PIECE_BYTES;
use cairn_model::proto::v1::TerminalSize;
use nix::sys::signal::{SIGTSTP, killpg};
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use nix::unistd::getpgrp;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// The escape key, Ctrl-], which other programs rarely use.
const ESCAPE_KEY: u8 = 0x1d;
/// How many chunks of input may queue.
const WAITING_MAX: usize = 64;

/// Raw keyboard input, until Ctrl-] or end of file. Dropping it restores the terminal's settings.
pub struct Keys {
    before: Option<Termios>,
    typed: mpsc::Receiver<Bytes>,
}

impl Keys {
    /// Starts reading standard input, in raw mode if it is a terminal.
    ///
    /// # Errors
    /// An I/O error.
    pub fn take() -> std::io::Result<Self> {
        Self::start(stdin().is_terminal(), Some(ESCAPE_KEY))
    }

    /// Starts reading standard input without an escape key, in raw mode if `is_raw`.
    pub fn take_all(is_raw: bool) -> std::io::Result<Self> {
        Self::start(is_raw, None)
    }

    fn start(is_raw: bool, escape: Option<u8>) -> std::io::Result<Self> {
        let before = if is_raw { Some(tcgetattr(stdin())?) } else { None };
        if let Some(mut raw) = before.clone() {
            cfmakeraw(&mut raw);
            tcsetattr(stdin(), SetArg::TCSANOW, &raw)?;
        }
        let (keys, typed) = mpsc::channel(WAITING_MAX);
        std::thread::spawn(move || {
            let mut piece = vec![0; if escape.is_some() { 256 } else { EXEC_PIECE_BYTES }];
            while let Ok(len) = stdin().lock().read(&mut piece) {
                let end = piece[..len].iter().position(|byte| Some(*byte) == escape);
                let text = Bytes::copy_from_slice(&piece[..end.unwrap_or(len)]);
                if !text.is_empty() && keys.blocking_send(text).is_err() || end.is_some() || len == 0 {
                    return;
                }
            }
        });
        Ok(Self { before, typed })
    }

    /// Returns the next chunk of input, or `None` after Ctrl-] or end of file.
    pub async fn next(&mut self) -> Option<Bytes> {
        self.typed.recv().await
    }

    /// Stops the process group as Ctrl-Z does outside raw mode, and returns when the shell continues it.
    pub fn suspend(&self) -> std::io::Result<()> {
        let Some(before) = &self.before else { return Ok(()) };
        let raw = tcgetattr(stdin())?;
        tcsetattr(stdin(), SetArg::TCSANOW, before)?;
        killpg(getpgrp(), SIGTSTP)?;
        Ok(tcsetattr(stdin(), SetArg::TCSANOW, &raw)?)
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            let _ = tcsetattr(stdin(), SetArg::TCSANOW, before);
        }
    }
}

/// The size of the user's terminal; `None` unless standard input and output both are one.
pub fn size() -> Option<TerminalSize> {
    let size = rustix::termios::tcgetwinsize(stdout()).ok().filter(|_| stdin().is_terminal())?;
    Some(TerminalSize { rows: size.ws_row.into(), columns: size.ws_col.into() })
}

/// Catches SIGQUIT, which would leave the terminal in raw mode.
pub fn quits() -> Option<Signal> {
    signal(SignalKind::quit()).ok()
}

/// Notifies of each change of that size.
pub fn resizes() -> Option<Signal> {
    signal(SignalKind::window_change()).ok()
}
