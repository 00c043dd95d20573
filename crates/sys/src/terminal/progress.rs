//! The progress of a transfer, on standard error.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use super::stderr::Stderr;

const WIDTH: u64 = 30;
/// How often the bar is drawn on a terminal, and how often a line is written elsewhere.
const TERMINAL_PERIOD: Duration = Duration::from_millis(100);
const LOG_PERIOD: Duration = Duration::from_secs(5);

/// A progress bar, which disappears when it is dropped.
pub struct Bar {
    is_terminal: bool,
    is_drawn: bool,
    shown: Instant,
}

impl Bar {
    /// Creates a bar for standard error, without drawing it.
    pub fn start() -> Self {
        Self { is_terminal: std::io::stderr().is_terminal(), is_drawn: false, shown: Instant::now() }
    }

    /// Draws the bar, at most every 100 ms on a terminal, and otherwise as a new line at most every 5 s.
    pub fn show(&mut self, done_bytes: u64, total_bytes: u64) {
        if self.shown.elapsed() < if self.is_terminal { TERMINAL_PERIOD } else { LOG_PERIOD } {
            return;
        }
        self.shown = Instant::now();
        let filled = done_bytes.saturating_mul(WIDTH) / total_bytes.max(1);
        let bar: String = (0..WIDTH).map(|at| if at < filled { '#' } else { '.' }).collect();
        let (start, end) = if self.is_terminal { ("\r", "\x1b[K") } else { ("", "\n") };
        let _ = Stderr
            .write_all(format!("{start}[{bar}] {} of {} MiB{end}", done_bytes >> 20, total_bytes >> 20).as_bytes());
        self.is_drawn = self.is_terminal;
    }

    /// Makes room for a line of text.
    pub fn clear(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            let _ = Stderr.write_all(b"\r\x1b[K");
        }
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.clear();
    }
}
