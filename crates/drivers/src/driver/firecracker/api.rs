//! A blocking client of Firecracker's API: HTTP/1.1 with JSON, on one connection.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use serde_json::Value;

/// In the attempt's working directory.
pub(super) const SOCKET: &str = "api";
/// How long a reply may take: Firecracker is silent while it writes the guest's memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(600);
const REPLY_BYTES_MAX: usize = 64 * 1024;

pub(super) struct Api(UnixStream);

impl Api {
    /// Connects to the socket in a directory that Firecracker's user can write, so no link is followed.
    pub(super) fn connect(dir: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let socket = File::from(rustix::fs::open(dir.join(SOCKET), flags, Mode::empty())?);
        let stream = UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd()))?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self(stream))
    }

    /// Sends a request such as `PUT /actions`. A null body is none.
    pub(super) fn call(&mut self, request: &str, body: &Value) -> io::Result<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let sent =
            self.0.write_all(format!("{request} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes());
        match sent.and_then(|()| self.receive()) {
            Ok((200..300, reply)) => Ok(reply),
            Ok((_, reply)) => {
                Err(io::Error::other(reply["fault_message"].as_str().unwrap_or("Firecracker gave no reason")))
            }
            Err(error) => {
                // A late reply must not be taken for that of the next request.
                let _ = self.0.shutdown(std::net::Shutdown::Both);
                Err(io::Error::other(format!("no reply from Firecracker to {request}: {error}")))
            }
        }
    }

    fn receive(&mut self) -> io::Result<(u16, Value)> {
        let mut received = Vec::new();
        let mut piece = [0; 4096];
        while received.len() < REPLY_BYTES_MAX {
            match self.0.read(&mut piece) {
                Ok(0) => return Err(io::Error::other("it has exited")),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                len => received.extend_from_slice(&piece[..len?]),
            }
            let mut headers = [httparse::EMPTY_HEADER; 16];
            let mut reply = httparse::Response::new(&mut headers);
            let httparse::Status::Complete(start) = reply.parse(&received).map_err(io::Error::other)? else { continue };
            let length = reply.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
            let length = length.and_then(|header| str::from_utf8(header.value).ok()?.parse().ok()).unwrap_or(0);
            if let Some(body) = received[start..].get(..length) {
                return Ok((reply.code.unwrap_or_default(), serde_json::from_slice(body).unwrap_or_default()));
            }
        }
        Err(io::Error::other(format!("it has sent more than {REPLY_BYTES_MAX} bytes")))
    }
}
