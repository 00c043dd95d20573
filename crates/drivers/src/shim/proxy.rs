//! What a shim does for the cluster's proxy: it passes it its public sockets, and answers a CA's challenges.
//!
//! The sockets are bound before the user changes, and are passed as systemd does. So the proxy needs no capability for a
//! low port, in a container with mapped users either, and it sees its clients' addresses.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::time::Duration;

use cairn_model::io::LaunchRequest;
use cairn_model::rules::route::{CHALLENGE_PATH, CHALLENGE_PORT, PUBLIC_PORTS};
use cairn_worker::traefik::THUMBPRINT_HEADER;
use serde::{Deserialize, Serialize};
use socket2::SockRef;

use crate::relay::listen;

/// The first descriptor that socket activation passes.
const FIRST_DESCRIPTOR: i32 = 3;
/// The responder serves one request at a time. Its only client is the proxy, which sends a request's head at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEST_BYTES_MAX: usize = 8 * 1024;

/// The proxy in `launch.json`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Sockets {
    address: IpAddr,
    public: [u16; 2],
    challenges: u16,
}

/// The variables that tell the process `pid` of its sockets.
pub(crate) fn variables(pid: u32) -> [(&'static str, String); 3] {
    [
        ("LISTEN_PID", pid.to_string()),
        ("LISTEN_FDS", PUBLIC_PORTS.len().to_string()),
        ("LISTEN_FDNAMES", PUBLIC_PORTS.join(":")),
    ]
}

impl Sockets {
    pub(crate) fn of(LaunchRequest { launch, options, .. }: &LaunchRequest) -> Option<Self> {
        let address = options.proxy.as_ref()?.address.parse().unwrap_or(Ipv6Addr::UNSPECIFIED.into());
        let number = |name| launch.ports.iter().find(|(other, _)| other == name).map_or(0, |(_, number)| *number);
        Some(Self { address, public: PUBLIC_PORTS.map(number), challenges: number(CHALLENGE_PORT) })
    }

    /// Binds the public ports for the program that this process becomes. It must have no other descriptor open yet.
    pub(super) fn bind(&self) -> Result<(), String> {
        for (descriptor, port) in (FIRST_DESCRIPTOR..).zip(self.public) {
            let explain = |error: io::Error| {
                let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
                let hint = "; run the node as root, or: cairn proxy enable --http-port 8080 --https-port 8443";
                format!("listen on port {port}: {error}{}", if is_denied { hint } else { "" })
            };
            let listener = listen(SocketAddr::new(self.address, port)).map_err(explain)?;
            SockRef::from(&listener).set_cloexec(false).map_err(explain)?;
            if listener.as_raw_fd() != descriptor {
                return Err(format!("listen on port {port}: the descriptor {descriptor} is taken"));
            }
            let _inherited = listener.into_raw_fd();
        }
        Ok(())
    }

    /// Answers challenges until the shim exits.
    pub(super) fn serve_challenges(&self) -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, self.challenges))?;
        let serve = move || {
            for client in listener.incoming() {
                match client {
                    Ok(client) => drop(respond(client)),
                    Err(_) => std::thread::sleep(REQUEST_TIMEOUT),
                }
            }
        };
        std::thread::Builder::new().spawn(serve).map(drop)
    }
}

fn respond(mut client: TcpStream) -> io::Result<()> {
    client.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut head = [0; REQUEST_BYTES_MAX];
    let mut len = 0;
    while !head[..len].windows(4).any(|bytes| bytes == b"\r\n\r\n") {
        match client.read(&mut head[len..])? {
            0 => break,
            more => len += more,
        }
    }
    let (status, body) = key_authorization(&head[..len]).map_or(("404 Not Found", String::new()), |it| ("200 OK", it));
    let headers = format!("Content-Type: text/plain\r\nContent-Length: {}\r\nConnection: close", body.len());
    client.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").as_bytes())
}

/// The answer to a challenge is its token and the account's thumbprint (RFC 8555, section 8.1). It is of use only to the
/// holder of the account's key, so every token gets one.
fn key_authorization(head: &[u8]) -> Option<String> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut request = httparse::Request::new(&mut headers);
    request.parse(head).ok()?;
    let token = request.path?.strip_prefix(CHALLENGE_PATH)?;
    let header = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(THUMBPRINT_HEADER))?;
    let thumbprint = str::from_utf8(header.value).ok()?;
    let is_base64url = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (is_base64url(token) && is_base64url(thumbprint)).then(|| format!("{token}.{thumbprint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_is_repeated() {
        let answer = |token: &str| {
            key_authorization(
                format!("GET {CHALLENGE_PATH}{token} HTTP/1.1\r\ncairn-thumbprint: key\r\n\r\n").as_bytes(),
            )
        };
        assert_eq!(answer("a-_1").as_deref(), Some("a-_1.key"));
        assert_eq!(answer("<script>"), None);
    }
}
