//! The real implementations of the [I/O traits](crate::io). No other module touches the operating system.
//!
//! [`io()`] builds them for a node, [`io_with_tasks`] for a node that also runs tasks, and [`client_io`] for a client.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod attempt;
mod clock;
pub(crate) mod driver;
mod launcher;
mod net;
mod overlay;
pub(crate) mod process;
pub mod shim;
pub(crate) mod source;
pub(crate) mod storage;
pub(crate) mod terminal;

use std::path::Path;
use std::sync::Arc;

use self::process::own_binary;
use self::storage::data_dir;
use crate::error::{Context, Fault};
use crate::io::{Io, Rng};
use crate::node::{Node, NodeBuilder, Origin};

pub use clock::{SystemClock, wall_ms};
pub use driver::firecracker::FirecrackerConfig;
pub use launcher::Shims;
pub use net::Sockets;
pub(crate) use net::route_to;
pub(crate) use net::tls::Flaw;
pub use net::tls::Tls;
pub(crate) use process::host_name;
pub use process::signals::stop_signal;
pub(crate) use process::signals::{block_stop_signals, interrupted, reload_signal};
pub use process::spawn::Tasks;
pub use process::{cores, end_on_panic, exit, raise_file_limit, runtime};
pub use storage::data_dir::DataDir;
pub(crate) use storage::scratch::FreshDir;
pub use storage::scratch::time_syncs;
pub use storage::text::{make_dir, read_text, write_new};
pub use terminal::log::start_logging;
pub use terminal::prompt::read_secret;

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::released::in_os::*;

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
/// Those of [`io`]; the directory for tasks cannot be created.
pub fn io_with_tasks(dir: &Path, tls: Option<Tls>, binary: &Path) -> Result<Io, Fault> {
    let io = io(dir, tls)?;
    let shims = shims(dir)?.with_binary(binary.to_owned());
    Ok(Io { launcher: Some(Arc::new(shims)), ..io })
}

/// The launcher of a node whose data directory is `dir`. It starts the current executable as the shim, so that
/// executable must pass such command lines to [`cli::main`](crate::cli::main).
///
/// # Errors
/// The directory for tasks cannot be created.
pub fn shims(dir: &Path) -> Result<Shims, Fault> {
    let dir = std::path::absolute(dir).context(|| format!("find {}", dir.display()))?.join("tasks");
    Shims::open(dir, own_binary).context(|| "create the directory for tasks".into())
}

/// The I/O of a client, which has no disk. Call it within a tokio runtime.
///
/// # Errors
/// The operating system gives no randomness.
pub fn client_io(tls: Option<Tls>) -> Result<Io, Fault> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).context(|| "read the operating system's randomness".into())?;
    Ok(Io {
        clock: Arc::new(SystemClock),
        network: Arc::new(Sockets { tls }),
        disk: Arc::new(data_dir::NoDisk),
        launcher: None,
        spawn: Arc::new(Tasks::current()),
        rng: Rng::from_seed(seed),
    })
}
