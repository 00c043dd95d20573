//! How a capture asks the shim of another attempt to hold its volume still: lines of JSON on a Unix socket. A request
//! lasts only as long as its connection, so a capture that dies leaves nothing behind.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const SOCKET: &str = "capture.socket";
const LINE_BYTES_MAX: u64 = 64 * 1024;

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Freeze {
        limit_ms: u64,
    },
    /// Follows `Freeze` on the same connection.
    Thaw,
    /// Has the hypervisor write one moment of its disk to a new raw file, on the volume's file system.
    CopyDisk {
        to: PathBuf,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Done,
    /// The program is starting or stopping, or was thawed early.
    Disturbed,
    Failed(String),
}

/// The path of a socket has at most 107 bytes, which a data directory may exceed.
fn short_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).into()
}

pub(crate) fn listen(dir: &Path) -> io::Result<UnixListener> {
    // It is left over if the program is restarted.
    let _ = std::fs::remove_file(dir.join(SOCKET));
    UnixListener::bind(short_path(&File::open(dir)?))
}

pub(crate) fn connect(dir: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(short_path(&File::open(dir)?))
}

pub(crate) fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    socket.write_all(format!("{}\n", serde_json::to_string(message)?).as_bytes())
}

/// The two sides take turns, so nothing follows the line that is read.
pub(crate) fn receive<T: DeserializeOwned>(socket: &UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(socket.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
