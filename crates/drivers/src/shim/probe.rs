//! Runs health probes and publishes their results, on a thread of its own.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_sys::SystemClock;
use cairn_worker::supervisor::Event;
use cairn_worker::supervisor::health::Status;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::cgroup::Group;
use super::{Message, child};
use crate::attempt::health::{self, Check, Kind};
use crate::driver::Attempt;

/// How often the process of a probe is polled.
const EXIT_POLL: Duration = Duration::from_millis(20);
/// How much of a probe's output is searched for the cause of its failure, and how long after its end.
const OUTPUT_BYTES_MAX: u64 = 4_096;
const LAST_OUTPUT: Duration = Duration::from_millis(200);
/// How a TLS record with an alert begins (RFC 8446, section 5.1).
const TLS_ALERT: &[u8] = &[21, 3];

/// Work for the thread. At most one of each kind is queued, because the supervisor waits for each result.
pub(super) enum Job {
    Probe,
    Publish(Status),
}

/// Starts the thread, if the attempt has a health check.
pub(super) fn spawn(attempt: Attempt, cgroup: Option<PathBuf>, inbox: Sender<Message>) -> Option<Sender<Job>> {
    let check = attempt.launch.check.clone()?;
    let (sender, jobs) = mpsc::channel();
    std::thread::spawn(move || {
        let mut published = None;
        let masks = super::masks();
        for job in jobs {
            match job {
                Job::Probe => {
                    let result =
                        check.probe(&attempt, cgroup.as_deref()).map_err(|error| masks.apply(&error.to_string()));
                    let _ = inbox.send(Message::Event(Event::Probed(result)));
                }
                Job::Publish(status) if published.as_ref() == Some(&status) => {}
                // A write that fails is repeated after the next probe.
                Job::Publish(status) => published = health::write(&attempt.dir, &status).is_ok().then_some(status),
            }
        }
    });
    Some(sender)
}

impl Check {
    fn probe(&self, attempt: &Attempt, cgroup: Option<&Path>) -> io::Result<()> {
        match &self.kind {
            Kind::Runs => Ok(()),
            Kind::Tcp => self.connect().map(drop),
            Kind::Http(path) => self.get(path),
            Kind::Banner(text) => self.expect_banner(text),
            Kind::Exec(words) => {
                let group = cgroup.and_then(|parent| Group::below(parent, "probe"));
                let mut command = child::beside(attempt, group.as_ref().map(|it| &*it.path).or(cgroup), words, false);
                let (output, writer) = io::pipe()?;
                let said = read_last_line(output)?;
                let child = command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn()?;
                drop(command);
                match wait(child, self.timeout())? {
                    status if status.success() => Ok(()),
                    status => {
                        let said = said.recv_timeout(LAST_OUTPUT).map(|line| format!(": {line}")).unwrap_or_default();
                        Err(io::Error::other(format!("{}: {status}{said}", words[0])))
                    }
                }
            }
        }
    }

    /// A read that times out fails with EAGAIN, whose text would mislead.
    fn describe(&self, error: &io::Error) -> String {
        match error.kind() {
            io::ErrorKind::WouldBlock => format!("no answer within {:?}", self.timeout()),
            _ => error.to_string(),
        }
    }

    fn connect(&self) -> io::Result<TcpStream> {
        let at =
            |error: io::Error| io::Error::new(error.kind(), format!("connect to {}:{}: {error}", self.host, self.port));
        let mut last = io::Error::other("the host has no address");
        for address in (&*self.host, self.port).to_socket_addrs().map_err(at)? {
            match TcpStream::connect_timeout(&address, self.timeout()) {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
        }
        Err(at(last))
    }

    /// Checks the first bytes that the port sends.
    fn expect_banner(&self, text: &str) -> io::Result<()> {
        let at = |error: io::Error| {
            io::Error::new(error.kind(), format!("read from port {}: {}", self.port, self.describe(&error)))
        };
        let mut stream = self.connect()?;
        stream.set_read_timeout(Some(self.timeout()))?;
        let mut banner = vec![0; text.len()];
        stream.read_exact(&mut banner).map_err(at)?;
        if banner == text.as_bytes() {
            return Ok(());
        }
        Err(at(io::Error::other(format!("unexpected banner {:?}", String::from_utf8_lossy(&banner)))))
    }

    fn get(&self, path: &str) -> io::Result<()> {
        let at = |error: io::Error| {
            io::Error::new(error.kind(), format!("GET {path} at port {}: {}", self.port, self.describe(&error)))
        };
        let until = SystemClock.now() + self.timeout();
        let mut stream = self.connect()?;
        stream.set_write_timeout(Some(self.timeout()))?;
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        let port = self.port;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {host}:{port}\r\nUser-Agent: cairn\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).map_err(at)?;
        let (mut answer, mut piece) = (Vec::new(), [0; 1024]);
        let code = loop {
            // A server that trickles its answer gets no more time than one that is silent.
            let left = until.since(SystemClock.now()).max(Duration::from_millis(1));
            stream.set_read_timeout(Some(left))?;
            let len = stream.read(&mut piece).map_err(at)?;
            answer.extend_from_slice(&piece[..len]);
            let mut headers = [httparse::EMPTY_HEADER; 64];
            let mut response = httparse::Response::new(&mut headers);
            let parsed = response.parse(&answer);
            // The first line is enough.
            if let Some(code) = response.code {
                break code;
            }
            if answer.starts_with(TLS_ALERT) {
                return Err(at(io::Error::other("the port speaks TLS; check it with tcp or exec")));
            }
            if parsed.is_err() || len == 0 || answer.len() > 16 * piece.len() {
                return Err(at(io::Error::other("the response is not HTTP")));
            }
        };
        if (200..400).contains(&code) { Ok(()) } else { Err(at(io::Error::other(format!("status {code}")))) }
    }
}

/// Drains a probe's output, and sends the last line of a short one.
fn read_last_line(mut output: io::PipeReader) -> io::Result<Receiver<String>> {
    let (sender, line) = mpsc::channel();
    let read = move || {
        let mut start = Vec::new();
        // A line that is cut off could end with a part of a secret, which no mask matches.
        if output.by_ref().take(OUTPUT_BYTES_MAX).read_to_end(&mut start).is_ok()
            && matches!(io::copy(&mut output, &mut io::sink()), Ok(0))
        {
            let _ = String::from_utf8_lossy(&start).trim().lines().last().map(|line| sender.send(line.to_owned()));
        }
    };
    std::thread::Builder::new().spawn(read).map(|_| line)
}

/// Waits for a probe's process for at most `timeout`, and then kills whatever is left of its process group.
fn wait(mut child: Child, timeout: Duration) -> io::Result<ExitStatus> {
    let until = SystemClock.now() + timeout;
    while child.try_wait()?.is_none() && SystemClock.now() < until {
        std::thread::sleep(EXIT_POLL);
    }
    let status = child.try_wait()?;
    let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
    let _ = child.kill().and_then(|()| child.wait());
    status.ok_or_else(|| io::Error::new(io::ErrorKind::TimedOut, format!("the check timed out after {timeout:?}")))
}
