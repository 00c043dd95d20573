//! Assembles the real I/O of a node: its data directory, and the launcher of its tasks.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_model::error::Fault;
use cairn_model::io::{Io, Launcher};
use cairn_sys::{Tls, client_io};

use crate::{DataDir, FirecrackerConfig};

/// The I/O of a node whose data directory is `dir`, which is created if needed. Call it within a tokio runtime.
///
/// # Errors
/// The directory cannot be created or written, or another process holds it.
pub fn io(dir: &Path, tls: Option<Tls>) -> Result<Io, Fault> {
    let disk = DataDir::open(dir)?;
    Ok(Io { disk: Arc::new(disk), ..client_io(tls)? })
}

/// How a node runs tasks.
#[derive(Default)]
pub struct LauncherSettings {
    /// The shim; by default this program.
    pub binary: Option<PathBuf>,
    /// The range of dynamic ports.
    pub ports: Option<RangeInclusive<u16>>,
    /// The PEM file with the servers' CAs, of which attempts with a role get a copy.
    pub authority: Option<PathBuf>,
    /// The user that tasks run as.
    pub task_user: Option<String>,
    /// The program and the default files of microVMs.
    pub firecracker: FirecrackerConfig,
}

/// The launcher of a node whose data directory is `dir`.
pub fn launcher(dir: &Path) -> Result<Arc<dyn Launcher>, Fault> {
    launcher_with(dir, LauncherSettings::default())?.map_err(Fault::new)
}

/// Like [`launcher`]. The inner error is that of a wrong setting.
#[cfg(target_os = "linux")]
pub fn launcher_with(dir: &Path, settings: LauncherSettings) -> Result<Result<Arc<dyn Launcher>, String>, Fault> {
    let mut shims = crate::shims(dir)?;
    if let Some(binary) = settings.binary {
        shims = shims.with_binary(binary);
    }
    if let Some(ports) = settings.ports {
        shims = shims.with_port_range(ports);
    }
    if let Some(file) = settings.authority {
        shims = shims.with_authority(file);
    }
    if let Some(user) = settings.task_user {
        shims = match shims.with_task_user(&user) {
            Ok(shims) => shims,
            Err(why) => return Ok(Err(format!("task_user {user:?}: {why}"))),
        };
    }
    Ok(shims.with_firecracker(settings.firecracker).map(|shims| Arc::new(shims) as _).map_err(|why| why.to_string()))
}

/// Fails, because only Linux runs tasks.
#[cfg(not(target_os = "linux"))]
pub fn launcher_with(_: &Path, _: LauncherSettings) -> Result<Result<Arc<dyn Launcher>, String>, Fault> {
    Err(Fault::new("running tasks, services and VMs needs Linux"))
}
