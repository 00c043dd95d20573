//! Files: a node's data directory, blobs and volumes, and the files that users name on the command line.

pub(crate) mod archive;
pub(crate) mod atomic;
pub(super) mod blobs;
pub(crate) mod data_dir;
pub(crate) mod encrypted;
mod eviction;
pub(super) mod prepared;
pub(crate) mod raw;
pub(super) mod scratch;
pub(crate) mod text;
pub mod user_files;
pub(crate) mod volumes;
