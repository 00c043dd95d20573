//! Durable workflows and objects, from [`cairn_sdk::workflow`], and their [test kit](testing).

pub mod testing;

#[doc(inline)]
pub use cairn_sdk::workflow::*;
