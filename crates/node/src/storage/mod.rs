//! A node's files: its disk and the free space there, the state that Raft drives, and the checks of both.

mod ballast;
pub mod disk;
pub(crate) mod divergence;
pub mod needed_blobs;
pub mod salvage;
pub(crate) mod scrub;
pub(crate) mod small_file;
pub(crate) mod space;
pub mod state_machine;
