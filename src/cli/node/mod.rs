//! Commands that set up and run a node in this process.

mod config;
pub(super) mod credentials;
mod objects;
mod reload;
mod remembered;
mod serve;
pub(super) mod start;
pub(super) mod stopped;
mod traces;
