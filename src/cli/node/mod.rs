//! Commands that set up and run a node in this process.

mod config;
pub(super) mod credentials;
mod reload;
mod serve;
pub(super) mod start;
