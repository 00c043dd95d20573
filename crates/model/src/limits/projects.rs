//! Bounds of Compose projects, shared volumes and the paths of workers.

/// What one project remembers.
pub const PROJECT_BYTES_MAX: usize = 512 * 1024;
/// What all projects of a namespace remember.
pub const NAMESPACE_PROJECTS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The projects of a namespace.
pub const NAMESPACE_PROJECTS_MAX: usize = 1_000;
/// The directories in a task's `more_volumes`.
pub const MORE_VOLUMES_MAX: usize = 24;
/// The paths that are allowed on one worker.
pub const HOST_PATHS_MAX: usize = 32;
/// One of those.
pub const HOST_PATH_BYTES_MAX: usize = 255;
/// The deploys of a project that `compose revert` can undo.
pub const PROJECT_CHECKPOINTS_MAX: usize = 10;
/// The bytes of those checkpoints. The newest is kept even beyond this.
pub const PROJECT_CHECKPOINTS_BYTES_MAX: usize = PROJECT_BYTES_MAX / 4;
