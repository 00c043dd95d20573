//! The real implementations of the [I/O traits](crate::io).
//!
//! [`io()`] builds them for a node, [`io_with_tasks`] for a node that also runs tasks, and [`client_io`] for a client.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[doc(inline)]
pub use cairn_cli::start_logging;
use cairn_drivers::storage::data_dir;
#[doc(inline)]
pub use cairn_drivers::storage::sealing::AgeKeys;
#[doc(inline)]
pub use cairn_drivers::{DataDir, FirecrackerConfig, time_syncs};
#[cfg(target_os = "linux")]
#[doc(inline)]
pub use cairn_drivers::{Shims, shims};
use cairn_model::error::{Context, Fault};
use cairn_model::io::{Io, Launcher};
use cairn_node::{Node, NodeBuilder, Origin};
#[doc(inline)]
pub use cairn_sys::{
    Sockets, SystemClock, Tasks, Tls, client_io, cores, end_on_panic, exit, make_dir, raise_file_limit, read_secret,
    read_text, runtime, stop_signal, wall_ms, write_new,
};

#[cfg(target_os = "linux")]
pub use crate::released::drivers::shim;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::released::{
    drivers::file,
    sys::{child, console, stderr, stdout},
};

/// The I/O of a node whose data directory is `dir`, which is created if needed. Call it within a tokio runtime.
///
/// # Errors
/// The directory cannot be created or written, or another process holds it.
pub fn io(dir: &Path, tls: Option<Tls>) -> Result<Io, Fault> {
    let disk = DataDir::open(dir)?;
    Ok(Io { disk: Arc::new(disk), ..client_io(tls)? })
}

/// How often, and at what interval, [`open`] checks whether a data directory is still locked.
const UNLOCK_POLLS: u32 = 100;
const UNLOCK_POLL: std::time::Duration = std::time::Duration::from_millis(10);

/// Starts a single node in this process, and waits until it serves. Its data directory `dir` is created if needed.
///
/// It listens on a free loopback port, where other nodes can join it. It runs no tasks; see [`io_with_tasks`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let node = cairn::open(dir.path()).await?;
/// let client = node.client(std::time::Duration::from_secs(5));
/// client.put("greeting", "hello", None).await?;
/// assert_eq!(client.get("greeting").await?.expect("it was put").value, "hello");
/// node.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The directory cannot be used, or another process holds it.
pub async fn open(dir: impl AsRef<Path>) -> Result<Node, Fault> {
    let (dir, listen) = (dir.as_ref(), "127.0.0.1:0".parse().context(|| "read an address".into())?);
    // A node that has just stopped may still be closing its files.
    for _ in 0..UNLOCK_POLLS {
        if !data_dir::is_in_use(dir) {
            break;
        }
        tokio::time::sleep(UNLOCK_POLL).await;
    }
    let node = NodeBuilder::new(io(dir, None)?, listen).origin(Origin::Bootstrap).start().await?;
    node.wait_ready().await;
    Ok(node)
}

/// The I/O of a node that also runs tasks. `binary` is the path of an installed `cairn`, which runs as their shim.
///
/// # Errors
/// Those of [`io`]; the directory for tasks cannot be created; the system is not Linux.
pub fn io_with_tasks(dir: &Path, tls: Option<Tls>, binary: &Path) -> Result<Io, Fault> {
    let io = io(dir, tls)?;
    let settings = LauncherSettings { binary: Some(binary.into()), ..LauncherSettings::default() };
    let launcher = launcher_with(dir, settings)?.map_err(Fault::new)?;
    Ok(Io { launcher: Some(launcher), ..io })
}

/// How a node runs tasks.
#[derive(Default)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code))]
pub(crate) struct LauncherSettings {
    /// The shim; by default this program.
    pub(crate) binary: Option<PathBuf>,
    pub(crate) ports: Option<RangeInclusive<u16>>,
    pub(crate) authority: Option<PathBuf>,
    pub(crate) task_user: Option<String>,
    pub(crate) firecracker: FirecrackerConfig,
}

/// The launcher of a node whose data directory is `dir`.
pub(crate) fn launcher(dir: &Path) -> Result<Arc<dyn Launcher>, Fault> {
    launcher_with(dir, LauncherSettings::default())?.map_err(Fault::new)
}

/// Like [`launcher`]. The inner error is that of a wrong setting.
#[cfg(target_os = "linux")]
pub(crate) fn launcher_with(
    dir: &Path,
    settings: LauncherSettings,
) -> Result<Result<Arc<dyn Launcher>, String>, Fault> {
    let mut shims = shims(dir)?;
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

#[cfg(not(target_os = "linux"))]
pub(crate) fn launcher_with(_: &Path, _: LauncherSettings) -> Result<Result<Arc<dyn Launcher>, String>, Fault> {
    Err(Fault::new("running tasks, services and VMs needs Linux"))
}
