//! The real implementations of the [I/O traits](crate::io).
//!
//! [`io()`] builds them for a node, [`io_with_tasks`] for a node that also runs tasks, and [`client_io`] for a client.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::path::Path;

#[doc(inline)]
pub use cairn_cli::start_logging;
#[doc(inline)]
pub use cairn_drivers::node_io::io;
use cairn_drivers::node_io::{LauncherSettings, launcher_with};
#[doc(inline)]
pub use cairn_drivers::storage::sealing::AgeKeys;
#[doc(inline)]
pub use cairn_drivers::{DataDir, FirecrackerConfig, time_syncs};
#[cfg(target_os = "linux")]
#[doc(inline)]
pub use cairn_drivers::{Shims, shims};
use cairn_model::error::{Context, Fault};
use cairn_model::io::Io;
use cairn_node::{Node, NodeBuilder, Origin};
#[doc(inline)]
pub use cairn_sys::{
    Sockets, SystemClock, Tasks, Tls, client_io, cores, end_on_panic, exit, make_dir, raise_file_limit, read_secret,
    read_text, runtime, stop_signal, wall_ms, write_new,
};

#[cfg(target_os = "linux")]
pub use crate::compat::drivers::shim;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::compat::{
    drivers::file,
    sys::{child, console, stderr, stdout},
};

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
        if !cairn_sys::disk::is_in_use(dir) {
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
/// Those of [`io()`]; the directory for tasks cannot be created; the system is not Linux.
pub fn io_with_tasks(dir: &Path, tls: Option<Tls>, binary: &Path) -> Result<Io, Fault> {
    let io = io(dir, tls)?;
    let settings = LauncherSettings { binary: Some(binary.into()), ..LauncherSettings::default() };
    let launcher = launcher_with(dir, settings)?.map_err(Fault::new)?;
    Ok(Io { launcher: Some(launcher), ..io })
}
