//! The real implementations of the seams: tokio, sockets, files and threads. Nothing outside this folder touches the
//! operating system.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod cgroup;
mod clock;
pub(crate) mod guest;
mod health;
mod launcher;
mod monitor;
mod net;
mod ports;
pub(crate) mod process;
pub mod shim;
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
pub use launcher::Shims;
pub use net::Sockets;
pub(crate) use net::tls::Flaw;
pub use net::tls::Tls;
pub(crate) use process::host_name;
pub use process::signals::stop_signal;
pub(crate) use process::signals::{interrupted, reload_signal};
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

/// The real world for one node whose data lies under `dir`, made if it does not exist. Call it within a tokio runtime.
///
/// # Errors
/// The directory cannot be made or written, or another process holds it.
pub fn io(dir: &Path, tls: Option<Tls>) -> Result<Io, Fault> {
    let disk = DataDir::open(dir)?;
    Ok(Io { disk: Arc::new(disk), ..client_io(tls)? })
}

/// How often, and after what pauses, it is looked whether a directory is in use no more.
const CLOSING_LOOKS: u32 = 100;
const CLOSING_LOOK: std::time::Duration = std::time::Duration::from_millis(10);

/// A node in this process with its data under `dir`, which is made if it does not exist: a store that is used without a socket, and that
/// other nodes can join. It runs no tasks; see [`io_with_tasks`].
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
    // The last files of a node that was stopped just now close by themselves.
    for _ in 0..CLOSING_LOOKS {
        if !data_dir::is_in_use(dir) {
            break;
        }
        tokio::time::sleep(CLOSING_LOOK).await;
    }
    let node = NodeBuilder::new(io(dir, None)?, listen).origin(Origin::Bootstrap).start().await?;
    node.wait_ready().await;
    Ok(node)
}

/// The real world for a node that runs tasks, too: `binary` is the path of an installed `cairn`, which watches over each of them.
///
/// # Errors
/// Those of [`io`]; the directory for tasks cannot be made.
pub fn io_with_tasks(dir: &Path, tls: Option<Tls>, binary: &Path) -> Result<Io, Fault> {
    let io = io(dir, tls)?;
    let shims = shims(dir)?.with_binary(binary.to_owned());
    Ok(Io { launcher: Some(Arc::new(shims)), ..io })
}

/// The processes of a node whose data lies under `dir`. Only for the binary `node`: it is its own shim.
///
/// # Errors
/// The directory for tasks cannot be made.
pub fn shims(dir: &Path) -> Result<Shims, Fault> {
    let dir = std::path::absolute(dir).context(|| format!("find {}", dir.display()))?.join("tasks");
    Shims::open(dir, own_binary).context(|| "make the directory for tasks".into())
}

/// The real world for a program that only talks to a cluster: it has no disk.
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
