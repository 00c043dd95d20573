//! The workflow APIs that are not commands or queries of the store.

pub(super) mod hosts;
pub(super) mod http;
