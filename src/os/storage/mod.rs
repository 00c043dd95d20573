//! Files: a node's data directory, blobs and volumes, and the files that users name on the command line.

pub(super) mod atomic;
pub(super) mod blobs;
pub(super) mod data_dir;
pub(super) mod scratch;
pub(super) mod text;
pub mod user_files;
pub(crate) mod volumes;
