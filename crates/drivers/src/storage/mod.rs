//! Files: a node's blobs and volumes, and the files that users name on the command line.

mod activity;
pub mod archive;
pub mod atomic;
pub(crate) mod blobs;
pub mod bundle;
pub mod encrypted;
pub mod image;
mod listings;
pub mod microvm;
#[cfg_attr(target_os = "linux", path = "platform/linux.rs")]
#[cfg_attr(target_os = "macos", path = "platform/macos.rs")]
mod platform;
pub(crate) mod prepared;
pub(crate) mod raw;
pub(crate) mod removal;
pub mod repository;
pub mod restic;
pub(crate) mod scratch;
pub mod sealing;
mod sizes;
pub(crate) mod space;
pub mod tree;
pub mod user_files;
pub mod volumes;
