//! The paths of a worker that containers mount. Root allows them for a namespace, and they then count like features.

use super::{namespace, package, task};
use crate::error::Reject;
use crate::limits::HOST_PATH_BYTES_MAX;
use crate::proto::v1::{AllowPath, HostPath, Mount, Task, TaskOptions, Worker};

/// How a missing path is named among missing features. No feature has a space.
pub const ACCESS: &str = "access to ";

impl Mount {
    /// What is mounted: a name, or a path of the worker.
    #[doc(hidden)]
    pub fn source(&self) -> &String {
        if self.host_path.is_empty() { &self.name } else { &self.host_path }
    }
}

/// A task's mounts of such paths.
pub fn mounts(options: &TaskOptions) -> impl Iterator<Item = &Mount> {
    options.package.iter().flat_map(|package| &package.mounts).filter(|mount| !mount.host_path.is_empty())
}

/// What must be allowed on a task's worker.
pub fn needed(task: &Task) -> impl Iterator<Item = HostPath> {
    task.options.iter().flat_map(mounts).map(|mount| HostPath {
        namespace: namespace::of_task(task).into(),
        path: mount.host_path.clone(),
        is_read_only: mount.is_read_only(),
    })
}

/// Whether a worker allows a path, or a directory above it.
pub fn is_allowed(worker: &Worker, needed: &HostPath) -> bool {
    worker.host_paths.iter().any(|allowed| {
        let rest = needed.path.strip_prefix(&allowed.path);
        allowed.namespace == needed.namespace
            && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            && (needed.is_read_only || !allowed.is_read_only)
    })
}

/// Names the paths that a task needs, and a worker does not allow.
pub fn missing(worker: &Worker, task: &Task) -> impl Iterator<Item = String> {
    let missing = needed(task).filter(|path| !is_allowed(worker, path));
    missing.map(|it| format!("{} {ACCESS}{}", if it.is_read_only { "read" } else { "write" }, it.path))
}

pub(super) fn check(field: &str, path: &str) -> Result<(), Reject> {
    if package::is_mount_point(path) && path.len() <= HOST_PATH_BYTES_MAX && !path.contains(char::is_control) {
        return Ok(());
    }
    let rule = format!("an absolute path below / of at most {HOST_PATH_BYTES_MAX} bytes, without . or ..");
    super::invalid(field, format!("{:?}; write {rule}", task::cut(path, HOST_PATH_BYTES_MAX)))
}

pub(super) fn check_allow(request: &AllowPath) -> Result<(), Reject> {
    let path = request.path.clone().unwrap_or_default();
    namespace::check_name(&path.namespace)?;
    check("path", &path.path)
}
