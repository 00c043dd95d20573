//! Converts the services of a Compose file to job files. It calls no cluster, and reads only through a [`Checkout`].
//!
//! | step | files |
//! |---|---|
//! | one document | `load`, `document`, `variables`, `omissions` |
//! | its services, with all errors and warnings | `application`, `service`, `network`, `mounts`, `binds`, `labels`, `defaults`, `fields` |
//! | where their images, data and secrets come from | `images`, `volumes`, `imports`, `secrets` |
//! | their jobs | `job_file` |
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

pub mod application;
pub mod binds;
pub mod checkout;
pub mod defaults;
mod document;
mod fields;
pub mod images;
pub mod imports;
pub mod job_file;
mod labels;
pub mod load;
pub mod mounts;
mod network;
pub mod omissions;
pub mod secrets;
pub mod service;
#[cfg(test)]
mod tests;
mod variables;
pub mod volumes;

pub use self::checkout::Checkout;
pub use self::load::{Project, Source};
pub use self::service::Service;
