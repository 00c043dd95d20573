//! The names of the features that workers detect and tasks require.

/// The auto-detected feature of workers that can run VMs.
pub const VM: &str = "vm";
/// The feature of workers that have UEFI firmware for virtual machines.
pub const UEFI: &str = "uefi";
/// The auto-detected feature of workers that enforce resource limits.
pub const LIMITS: &str = "limits";
/// The feature of workers that run tasks as another user than the node's.
pub const TASK_USER: &str = "task-user";
/// The auto-detected feature of workers that can back up and restore volumes.
pub const RESTIC: &str = "restic";
/// The auto-detected feature of workers on which Traefik is installed.
pub const TRAEFIK: &str = "traefik";
