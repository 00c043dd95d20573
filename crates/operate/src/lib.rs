//! The procedures that change a cluster in several steps, and so decide about users' data.
//!
//! Each takes a request, a [`Client`](cairn_sdk::client::Client) and a [`Progress`](cairn_jobs::progress::Progress), and
//! returns a typed outcome. It prints nothing, and reaches the user's machine only through a [`Workstation`]. So the
//! simulator runs the same code as the command line.
//!
//! A procedure may be killed at any `await`, and another may run beside it. Therefore:
//!
//! 1. It checks all that it can before it changes anything.
//! 2. It keeps no state of its own. A repeat finds in the cluster what is left to do.
//! 3. One that changes several jobs belongs to a stored deploy, and the cluster refuses its changes once a newer one has
//!    taken over.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

pub mod apply;
pub mod compose;
pub mod deploy;
pub mod drain;
mod failure;
pub mod job;
pub mod route;
pub mod task;
pub mod volume;
pub mod worker;
pub mod workstation;

pub use self::failure::Failure;
pub use self::workstation::Workstation;
