//! Processes: attempts at tasks that run under something which outlives the node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Blobs;
use crate::ids::{TaskId, Token};
use crate::proto::v1::health_check::Way;
use crate::proto::v1::{Exit, Guest, HealthCheck, Limits, Resources, Snapshot, TaskOptions, exit::Reason};
use crate::time::Monotonic;

/// An attempt to be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    /// Which attempt.
    pub token: Token,
    /// At which task.
    pub task: TaskId,
    /// The task's name.
    pub name: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Variables added to the environment that the node was started in.
    pub env: Vec<(String, String)>,
    /// What it reserved. It is told, not enforced.
    pub resources: Resources,
    /// How long it may run.
    pub timeout: Option<Duration>,
    /// Between the signal to end and the one that kills.
    pub kill_grace: Duration,
    /// The directory that it runs in; empty: one of its own, which goes when it has ended.
    pub dir: String,
    /// The user that it runs as; empty: the node's.
    pub run_as: String,
    /// Its standard input.
    pub input: Bytes,
    /// Somebody reads its output while it runs: what is behind the reader must not be dropped.
    pub is_read: bool,
    /// Variables that must not come to lie on a disk.
    pub secrets: Vec<(String, String)>,
    /// The ports that it is to have; 0: a free one.
    pub ports: Vec<NamedPort>,
    /// What is asked to find out whether it is healthy, and where this machine can be reached; without a check it is after a while.
    pub health: Option<HealthCheck>,
    /// The host at which its ports are published.
    pub host: String,
    /// It goes on when its worker has no lease: only [`Launcher::extend`] moves its deadline.
    pub lasts: bool,
    /// What it may take at most, where that can be enforced.
    pub limits: Option<Limits>,
    /// It is a virtual machine: the command is the emulator, which is told the rest.
    pub guest: Option<Guest>,
    /// What that machine's disk is called.
    pub volume: String,
}

/// A [`Launch`] with its task's options, in which each driver finds its part of the job specification.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LaunchRequest {
    /// What all drivers need.
    pub launch: Launch,
    /// The task's options, as submitted.
    pub options: TaskOptions,
}

impl From<Launch> for LaunchRequest {
    fn from(launch: Launch) -> Self {
        Self { options: TaskOptions { guest: launch.guest.clone(), ..TaskOptions::default() }, launch }
    }
}

/// A port with its name.
pub type NamedPort = (String, u16);

/// The variable that tells a program of a port.
fn port_variable(name: &str) -> String {
    format!("PORT_{}", name.to_ascii_uppercase().replace('-', "_"))
}

/// Puts the numbers of ports where a text has their variables, `$PORT_HTTP` or `${PORT_HTTP}`. Every other `$` stays what it is.
pub fn with_ports(text: &str, ports: &[NamedPort]) -> String {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        result.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        let is_word = |char: char| char.is_ascii_alphanumeric() || char == '_';
        let (name, len) = match after.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
            Some((name, _)) => (name, name.len() + 2),
            None => {
                let len = after.find(|char| !is_word(char)).unwrap_or(after.len());
                (&after[..len], len)
            }
        };
        match ports.iter().find(|(port, _)| port_variable(port) == name) {
            Some((_, number)) => result.push_str(&number.to_string()),
            None => result.push_str(&rest[at..=at + len]),
        }
        rest = &after[len..];
    }
    result + rest
}

impl Launch {
    /// Tells the program of its ports: in its command, in the command of its check, and in its environment.
    #[must_use]
    pub fn on_ports(mut self, ports: Vec<NamedPort>) -> Self {
        let check = match self.health.as_mut().and_then(|health| health.way.as_mut()) {
            Some(Way::Exec(program)) => &mut program.command[..],
            _ => &mut [],
        };
        for word in self.command.iter_mut().chain(check) {
            *word = with_ports(word, &ports);
        }
        self.env.extend(ports.iter().map(|(name, number)| (port_variable(name), number.to_string())));
        self.ports = ports;
        self
    }
}

/// An attempt that is, or was, here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// Which attempt.
    pub token: Token,
    /// How it ended; `None` while it runs. One whose shim is gone without a record of its exit is lost.
    pub exit: Option<Exit>,
    /// The ports that it has.
    pub ports: Vec<NamedPort>,
    /// Whether it is healthy, and what is wrong if it is not; `None` if nobody looks.
    pub health: Option<(bool, String)>,
}

impl Found {
    /// One of which nothing more is known.
    pub fn new(token: Token, exit: Option<Exit>) -> Self {
        Self { token, exit, ports: Vec::new(), health: None }
    }
}

/// What may be wanted of the snapshots of a virtual machine: its memory and disk under a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotOrder {
    /// Take one.
    Save(String),
    /// Go back to one.
    Load(String),
    /// Forget one.
    Delete(String),
    /// Say which there are.
    List,
}

/// A piece of an attempt's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPiece {
    /// Where it begins: after the offset that was asked for if what lay between is not kept any more.
    pub begin: u64,
    /// Where the next piece begins.
    pub next: u64,
    /// What the program wrote, in order: whether to standard error, and the bytes.
    pub records: Vec<(bool, Bytes)>,
    /// Nothing follows, ever.
    pub ended: bool,
}

/// Runs attempts on this machine. Each runs under a shim, a process of its own that survives the node and holds the
/// attempt's deadlines even while the node is frozen or gone. Calls block briefly: only an owner makes them.
pub trait Launcher: Send + Sync + 'static {
    /// What the machine has, as far as it can be told.
    fn resources(&self) -> Resources;

    /// Features that it has without being told.
    fn features(&self) -> Vec<String> {
        Vec::new()
    }

    /// What virtual machines are made from; `None` where none are.
    fn files(&self) -> Option<Arc<dyn Blobs>> {
        None
    }

    /// The disks of virtual machines that are here.
    fn volumes(&self) -> Vec<String> {
        Vec::new()
    }

    /// Removes such a disk, if it is here.
    fn discard(&self, _volume: &str) {}

    /// Types something at the console of a virtual machine.
    ///
    /// # Errors
    /// Not found: none runs here under this token. Else what the system says.
    fn type_keys(&self, _token: Token, _keys: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// Wants something of a virtual machine's snapshots. Says under which number the [answer](Self::answer) will be.
    ///
    /// # Errors
    /// Not found: it does not run here. Else what the system says.
    fn order(&self, _token: Token, _order: &SnapshotOrder) -> io::Result<u64> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// What came of an order: the snapshots that there are, or why it was not carried out; `None`: nothing yet.
    ///
    /// # Errors
    /// Not found: the virtual machine has ended. Else what the system says.
    fn answer(&self, _token: Token, _number: u64) -> io::Result<Option<Result<Vec<Snapshot>, String>>> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// Starts an attempt. Everything of it is dead at `deadline`, unless that is extended. When this returns, the attempt is
    /// listed even after a power cut: it is never started twice.
    ///
    /// # Errors
    /// This machine could not start it, and nothing of it runs. Timed out: the deadline has passed. Address in use: somebody else has a
    /// port that it must have. What is wrong with the program itself is no error: then it has ended as soon as it began.
    fn launch(&self, launch: &Launch, deadline: Monotonic) -> io::Result<()>;

    /// Starts several attempts, possibly in parallel, and returns their results in order.
    fn launch_all(&self, launches: &[&Launch], deadline: Monotonic) -> Vec<io::Result<()>> {
        launches.iter().map(|launch| self.launch(launch, deadline)).collect()
    }

    /// Starts several attempts with their tasks' options; this is what a worker calls. The default drops the options
    /// and calls [`Self::launch_all`].
    fn launch_requests(&self, requests: &[&LaunchRequest], deadline: Monotonic) -> Vec<io::Result<()>> {
        self.launch_all(&requests.iter().map(|request| &request.launch).collect::<Vec<_>>(), deadline)
    }

    /// Everything that is or was here and was not removed, by token. Trouble with one attempt hides no other.
    ///
    /// # Errors
    /// What the system says.
    fn list(&self) -> io::Result<Vec<Found>>;

    /// Ends whatever may still run of an attempt that was started and is not listed any more, for somebody has removed what it ran in.
    fn end_unlisted(&self, token: Token);

    /// Moves an attempt's deadline.
    ///
    /// # Errors
    /// What the system says; then the old deadline holds.
    fn extend(&self, token: Token, deadline: Monotonic) -> io::Result<()>;

    /// Asks an attempt to end, and kills it after its grace, or sooner if its deadline comes first. `reason` is what its
    /// exit will say.
    ///
    /// # Errors
    /// What the system says.
    fn stop(&self, token: Token, reason: Reason) -> io::Result<()>;

    /// Removes what an ended attempt has left, its output included.
    ///
    /// # Errors
    /// What the system says.
    fn remove(&self, token: Token) -> io::Result<()>;

    /// Notes how far somebody has read the output of an attempt that was launched with [`Launch::is_read`]; `None`: nobody reads any more.
    /// A program that is further ahead than output is kept waits for its reader.
    ///
    /// # Errors
    /// What the system says.
    fn note_reader(&self, _token: Token, _offset: Option<u64>) -> io::Result<()> {
        Ok(())
    }

    /// Bytes that the output of an ended attempt takes; 0 if that is not known.
    fn output_bytes(&self, _token: Token) -> u64 {
        0
    }

    /// Has everything of an attempt dead at `deadline`, if its own is later; what [lasts](Launch::lasts) keeps its own.
    ///
    /// # Errors
    /// What the system says; then the old deadline holds.
    fn hasten(&self, _token: Token, _deadline: Monotonic) -> io::Result<()> {
        Ok(())
    }

    /// The output of an attempt from an offset on, about `bytes` of it. What has been rotated away is left out.
    ///
    /// # Errors
    /// Not found: there is no such attempt here. Else what the system says.
    fn read_log(&self, token: Token, offset: u64, bytes: usize) -> io::Result<LogPiece>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_declared_ports_are_put_into_a_command() {
        let ports = [("http".to_owned(), 80), ("http-2".to_owned(), 81)];
        for (text, wanted) in [
            ("--port=$PORT_HTTP", "--port=80"),
            ("${PORT_HTTP}0 $PORT_HTTP_2.", "800 81."),
            ("$PORT_HTTPS $HOME $$ ${x", "$PORT_HTTPS $HOME $$ ${x"),
            ("${PORT_X} 100$", "${PORT_X} 100$"),
        ] {
            assert_eq!(with_ports(text, &ports), wanted);
        }
    }
}
