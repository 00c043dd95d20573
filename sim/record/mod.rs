//! A run's records, for oracles, external checkers and debugging: the hash of its events, the clients' history, the
//! marks that it hit, and its CPU profile.

pub mod cost;
pub mod diagram;
pub mod export;
pub mod history;
pub mod mark;
pub mod reach;
pub(crate) mod subjects;
pub mod trace;
