//! The released forms of types that the loads have outgrown. `cairn::sim` exports them at their released paths.
//!
//! A released enum cannot gain a variant, because programs may match it exhaustively. So the loads and oracles have
//! private types, which grow freely, and the functions here convert to those. No seed runs this code.

pub mod objects;
pub mod workflows;
