//! Prints the progress of a procedure to standard error.

use cairn_jobs::progress::{Bar, Level, Progress};
use cairn_sys::terminal::progress;

pub(crate) struct Stderr;

impl Progress for Stderr {
    fn report(&self, level: Level, text: String) {
        match level {
            Level::Note => tell!("{text}"),
            Level::Warning => tell!("warning: {text}"),
            Level::Error => tell!("error: {text}"),
        }
    }

    fn bar(&self) -> Box<dyn Bar> {
        Box::new(TerminalBar(progress::Bar::start()))
    }
}

struct TerminalBar(progress::Bar);

impl Bar for TerminalBar {
    fn show(&mut self, done_bytes: u64, total_bytes: u64) {
        self.0.show(done_bytes, total_bytes);
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
