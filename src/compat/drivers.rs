//! The released items of `cairn-drivers`.

pub mod file {
    pub use cairn_drivers::storage::user_files::{NewFile, digest, open, pieces};
}

/// The shim: the process that supervises one attempt of a task, and outlives its node.
#[cfg(target_os = "linux")]
pub mod shim {
    pub use cairn_drivers::shim::{become_program, run};
}
