//! The operating system: clock, sockets, TLS, threads, signals and the terminal, and with the feature `node` a data directory.
//!
//! It implements [I/O traits](cairn_model::io), and makes no decision that the simulator should run. The files and
//! the processes of tasks belong to `cairn-drivers`.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // this crate calls the operating system

pub mod access;
mod clock;
#[cfg(feature = "node")]
pub mod disk;
mod net;
pub mod process;
pub mod terminal;
pub mod text;

use std::sync::Arc;

use cairn_model::error::{Context, Fault};
use cairn_model::io::{Io, NoDisk, Rng};

pub use self::clock::{SystemClock, wall_ms};
pub use self::net::failure::ConnectionFailure;
pub use self::net::tls::{Flaw, Tls, crypto_provider};
#[doc(hidden)]
pub use self::net::web::{channel as web_channel, system_authorities};
pub use self::net::{Sockets, route_to};
pub use self::process::signals::{block_stop_signals, interrupted, reload_signal, stop_signal};
pub use self::process::spawn::Tasks;
pub use self::process::{cores, end_on_panic, exit, host_name, own_binary, raise_file_limit, runtime};
pub use self::terminal::prompt::{read_secret, read_secret_line};
pub use self::text::{make_dir, read_text, write_new};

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
        disk: Arc::new(NoDisk),
        launcher: None,
        spawn: Arc::new(Tasks::current()),
        rng: Rng::from_seed(seed),
    })
}
