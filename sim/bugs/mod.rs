//! Planted bugs, and the runs that showed each bug that the product once had: they prove that the oracles can fail.

pub mod known;
pub mod mutant;
pub mod scenario;
