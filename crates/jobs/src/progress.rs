//! Where a procedure says what it is doing. The command line prints this, and the simulator adds it to its trace.

/// Receives the messages of a procedure while it runs. Its result is not among them.
pub trait Progress: Sync {
    /// Receives one message.
    fn report(&self, level: Level, text: String);

    /// Begins to show a transfer, until the bar is dropped.
    fn bar(&self) -> Box<dyn Bar> {
        Box::new(Silent)
    }
}

/// How serious a message is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// A step, or what the procedure waits for.
    Note,
    /// A probable mistake, which does not stop the procedure.
    Warning,
    /// One of the reasons why the procedure is about to fail.
    Error,
}

/// Shows how far a transfer is.
pub trait Bar: Send {
    /// Updates the bar.
    fn show(&mut self, done_bytes: u64, total_bytes: u64);
    /// Makes room for a message.
    fn clear(&mut self);
}

/// Drops all messages.
pub struct Silent;

impl Progress for Silent {
    fn report(&self, _: Level, _: String) {}
}

impl Bar for Silent {
    fn show(&mut self, _: u64, _: u64) {}

    fn clear(&mut self) {}
}

/// Reports a [`Level::Note`], with the arguments of `format!`.
#[macro_export]
macro_rules! note {
    ($progress:expr, $($arguments:tt)*) => { $progress.report($crate::progress::Level::Note, format!($($arguments)*)) };
}

/// Reports a [`Level::Warning`], with the arguments of `format!`.
#[macro_export]
macro_rules! warning {
    ($progress:expr, $($arguments:tt)*) => { $progress.report($crate::progress::Level::Warning, format!($($arguments)*)) };
}

/// Escapes newlines, tabs and a terminal's commands, which would break the layout.
pub fn one_line(text: &str) -> String {
    cairn_model::terminal::escape(text).replace('\n', r"\n").replace('\t', r"\t")
}
