//! Commands that set up and run a node in this process.

mod backups;
mod config;
pub(super) mod credentials;
mod joining;
#[cfg(target_os = "linux")]
pub(super) mod local;
mod objects;
#[cfg(test)]
mod reference;
mod reload;
mod remembered;
mod sealing;
mod serve;
mod settings;
pub(super) mod setup;
pub(super) mod start;
pub(super) mod stopped;
mod traces;
pub(super) mod variables;
