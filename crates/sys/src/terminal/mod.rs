//! Standard input, output and error.

pub mod console;
pub mod progress;
pub(crate) mod prompt;
pub mod stderr;
pub mod stdout;
