//! The user's terminal as the keyboard of another machine.

use std::io::{IsTerminal, Read, stdin};

use bytes::Bytes;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::sync::mpsc;

/// Ctrl-], which is nobody else's.
const LEAVES: u8 = 0x1d;
/// Pieces of what was typed that may wait to be sent.
const WAITING_MAX: usize = 64;

/// What is typed, as it is typed, until somebody types Ctrl-] or there is no more. Dropped, it gives the terminal back.
pub struct Keys {
    before: Option<Termios>,
    typed: mpsc::Receiver<Bytes>,
}

impl Keys {
    /// Takes the terminal, if standard input is one.
    ///
    /// # Errors
    /// What the system says.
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
                let end = piece[..len].iter().position(|byte| *byte == LEAVES);
                let text = Bytes::copy_from_slice(&piece[..end.unwrap_or(len)]);
                if !text.is_empty() && keys.blocking_send(text).is_err() || end.is_some() || len == 0 {
                    return;
                }
            }
        });
        Ok(Self { before, typed })
    }

    /// What was typed since the last call; `None` when somebody leaves.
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
