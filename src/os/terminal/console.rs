//! Reads the user's terminal as the keyboard of a VM's console.

use std::io::{IsTerminal, Read, stdin};

use bytes::Bytes;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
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
        let before = if stdin().is_terminal() { Some(tcgetattr(stdin())?) } else { None };
        if let Some(mut raw) = before.clone() {
            cfmakeraw(&mut raw);
            tcsetattr(stdin(), SetArg::TCSANOW, &raw)?;
        }
        let (keys, typed) = mpsc::channel(WAITING_MAX);
        std::thread::spawn(move || {
            let mut piece = [0; 256];
            while let Ok(len) = stdin().lock().read(&mut piece) {
                let end = piece[..len].iter().position(|byte| *byte == ESCAPE_KEY);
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
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            let _ = tcsetattr(stdin(), SetArg::TCSANOW, before);
        }
    }
}
