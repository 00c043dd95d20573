//! Standard input, output and error, and the log that goes there.

pub mod console;
pub(crate) mod log;
pub(crate) mod progress;
pub(super) mod prompt;
pub mod stderr;
pub mod stdout;
