//! Serves the captures of this attempt's volume, one at a time. The supervisor decides when the program is frozen, and
//! thaws it at the limit whatever this thread does.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use cairn_worker::supervisor::Event;
use nix::poll::{PollFd, PollFlags, poll};

use super::{Message, cgroup};
use crate::attempt::capture::{Answer, Request, listen, receive, send};
use crate::driver::DiskCopier;

/// How long the main thread may take to act on an event, and a client to send its request.
const REACTION: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(1);
const NO_CGROUP: &str = "it cannot be frozen, because its worker has no cgroup v2 that it may write to. Run the node as root \
    or under systemd with Delegate=yes, or stop the job for its backup";

struct Freezer {
    cgroup: Option<PathBuf>,
    copier: Option<Box<dyn DiskCopier>>,
    inbox: Sender<Message>,
}

/// Without the socket or the thread, the attempt runs on, and its captures fail.
pub(super) fn serve(dir: &Path, cgroup: Option<PathBuf>, copier: Option<Box<dyn DiskCopier>>, inbox: Sender<Message>) {
    let Ok(listener) = listen(dir) else { return };
    let mut freezer = Freezer { cgroup, copier, inbox };
    let _ = std::thread::Builder::new().spawn(move || {
        for client in listener.incoming() {
            match client {
                Ok(client) => drop(freezer.answer(&client).and_then(|answer| send(&client, &answer))),
                Err(_) => std::thread::sleep(REACTION),
            }
        }
    });
}

impl Freezer {
    fn answer(&mut self, client: &UnixStream) -> io::Result<Answer> {
        client.set_read_timeout(Some(REACTION))?;
        match (receive(client)?, &mut self.copier, &self.cgroup) {
            (Request::CopyDisk { to }, Some(copier), _) => {
                Ok(copier.copy(&to, &|| has_hung_up(client)).map_or_else(Answer::Failed, |()| Answer::Done))
            }
            (Request::Freeze { .. }, _, None) => Ok(Answer::Failed(NO_CGROUP.into())),
            // A program that has yet to enter its group would not be frozen with it.
            (Request::Freeze { limit_ms }, _, Some(group)) if cgroup::is_populated(group) => {
                let limit = Duration::from_millis(limit_ms);
                let _ = self.inbox.send(Message::Event(Event::Freeze(limit)));
                let answer = hold(client, group, limit);
                let _ = self.inbox.send(Message::Event(Event::Thaw));
                // The next client must not take this freeze for its own.
                wait_until(Duration::MAX, || !cgroup::is_freezing(group));
                answer
            }
            _ => Ok(Answer::Disturbed),
        }
    }
}

/// Tells the client when the group is frozen, and returns the answer to its `Thaw`.
fn hold(client: &UnixStream, group: &Path, limit: Duration) -> io::Result<Answer> {
    let began = Instant::now();
    wait_until(REACTION.min(limit), || cgroup::is_freezing(group));
    // A process freezes when its system call returns.
    wait_until(limit, || cgroup::is_frozen(group) || !cgroup::is_freezing(group) || has_hung_up(client));
    if !cgroup::is_frozen(group) {
        let is_late = began.elapsed() >= limit;
        return Ok(if is_late {
            Answer::Failed(format!("it did not freeze within {limit:?}"))
        } else {
            Answer::Disturbed
        });
    }
    send(client, &Answer::Done)?;
    client.set_read_timeout(Some(limit + REACTION))?;
    receive::<Request>(client)?;
    Ok(if cgroup::is_freezing(group) { Answer::Done } else { Answer::Disturbed })
}

fn wait_until(limit: Duration, is_done: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_done() && began.elapsed() < limit {
        std::thread::sleep(POLL);
    }
}

/// A client that waits for its answer sends nothing.
fn has_hung_up(client: &UnixStream) -> bool {
    poll(&mut [PollFd::new(client.as_fd(), PollFlags::POLLIN)], 0_u8) == Ok(1)
}
