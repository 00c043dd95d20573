//! The library for programs that use a Cairn cluster.
//!
//! | to | use |
//! |---|---|
//! | call a cluster: keys, watches, leases, locks, tuples, tasks, jobs | [`client`] |
//! | write and serve durable workflows and objects | [`workflow`] |
//! | run actors, supervision trees and applications | [`actor`] |
//! | call and test a state machine that the members embed | [`executor`] |
//! | write one `main` for production and for the simulator | [`machine`] |
//!
//! The other modules have the types that these take and return. This crate contains no node. The crates `cairn-embed` and
//! `cairn` export the same types under the same paths. The first adds an embedded node, and the second also the test kits.

#[macro_use(limit, sometimes)]
extern crate cairn_model;

pub mod actor;
pub mod client;
#[doc(hidden)]
pub mod connection;
#[doc(hidden)]
pub mod dependents;
pub mod executor;
pub mod machine;
pub mod workflow;

#[doc(inline)]
pub use cairn_model::{error, ids, io, limits, proto, sometimes, time};

/// The real implementations of the [I/O traits](io) that a client needs.
pub mod os {
    #[doc(inline)]
    pub use cairn_sys::{Tls, client_io, stop_signal};
}
