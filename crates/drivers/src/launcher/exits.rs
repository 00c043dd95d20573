//! Tells the worker at once that an attempt has ended. All shims have one socket as their standard output, and each
//! writes a byte to it after its exit record.

use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Exits {
    /// The shims' end; `None` if it could not be set up.
    socket: OnceLock<Option<UnixStream>>,
    ended: Arc<Notify>,
}

impl Exits {
    /// The standard output of a new shim.
    pub(super) fn for_shim(&self) -> Stdio {
        let socket = self.socket.get_or_init(|| self.listen().ok()).as_ref().and_then(|socket| socket.try_clone().ok());
        socket.map_or_else(Stdio::null, |socket| OwnedFd::from(socket).into())
    }

    /// The thread ends when the launcher and all of its shims are gone.
    fn listen(&self) -> io::Result<UnixStream> {
        let ((mut own, theirs), ended) = (UnixStream::pair()?, self.ended.clone());
        // A shim must not wait for a frozen node.
        theirs.set_nonblocking(true)?;
        std::thread::Builder::new().name("exits".into()).spawn(move || {
            while own.read(&mut [0; 256]).map_or_else(|error| error.kind() == io::ErrorKind::Interrupted, |len| len > 0)
            {
                ended.notify_one();
            }
        })?;
        Ok(theirs)
    }

    pub(super) async fn next(&self) {
        self.ended.notified().await;
    }
}
