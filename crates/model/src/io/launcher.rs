//! Starts and observes attempts, which run under shims that outlive the node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};

use super::{Blobs, Overlay, Volumes};
use crate::ids::{TaskId, Token};
use crate::proto::v1::exit::Reason;
use crate::proto::v1::health_check::Way;
use crate::proto::v1::task::LocalRestart;
use crate::proto::v1::volume_order::Verb;
use crate::proto::v1::{
    BackupReport, ExecInput, ExecOutput, Exit, File, Guest, HealthCheck, Interface, Limits, OrderResult, Placement,
    Resources, Snapshot, TaskOptions, TemplateInputs, VmStatus, VolumeOrder, WorkerReading,
};
use crate::time::Monotonic;

/// An attempt to be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    /// The attempt's fencing token.
    pub token: Token,
    /// The attempt's task.
    pub task: TaskId,
    /// The task's name.
    pub name: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Variables added to the environment that the node was started in.
    pub env: Vec<(String, String)>,
    /// The reserved resources, which are not enforced.
    pub resources: Resources,
    /// How long it may run.
    pub timeout: Option<Duration>,
    /// The time between the request to stop and the kill.
    pub kill_grace: Duration,
    /// The directory that it runs in; empty for a temporary one.
    pub dir: String,
    /// The user that it runs as; empty: the node's.
    pub run_as: String,
    /// Its standard input.
    pub input: Bytes,
    /// A client reads the output while the program runs, so unread output must not be dropped.
    pub is_read: bool,
    /// Variables that must never be written to disk.
    pub secrets: Vec<(String, String)>,
    /// The requested ports; 0 for any free one.
    pub ports: Vec<NamedPort>,
    /// The health check. An empty check passes while the program runs.
    pub health: Option<HealthCheck>,
    /// The host at which its ports are published.
    pub host: String,
    /// It keeps running when its worker has no lease: only [`Launcher::extend`] moves its deadline.
    pub lasts: bool,
    /// Resource limits, enforced where the worker can.
    pub limits: Option<Limits>,
    /// The VM, if it is one; `command` is then the emulator.
    pub guest: Option<Guest>,
    /// The name of the VM's volume.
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
    /// What the cluster knows of the attempt's volume, from format 7 on.
    pub placement: Option<Placement>,
    /// What the task's templates read; `None` if it has none, or while that is not known.
    pub inputs: Option<TemplateInputs>,
    /// The interface of a VM or a container in a private network.
    pub interface: Option<Interface>,
    /// The name of the volume for each of the options' `more_volumes`.
    pub more_volumes: Vec<String>,
    /// After which exits the program is started again, unless [`Launcher::confirm_crash`] comes first.
    pub local_restart: LocalRestart,
}

impl LaunchRequest {
    #[doc(hidden)]
    pub fn new(
        launch: Launch,
        options: TaskOptions,
        placement: Option<Placement>,
        inputs: Option<TemplateInputs>,
        interface: Option<Interface>,
    ) -> Self {
        Self {
            launch,
            options,
            placement,
            inputs,
            interface,
            more_volumes: Vec::new(),
            local_restart: LocalRestart::Never,
        }
    }
}

/// The rendered templates of an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rendered {
    /// The names and texts of the files that are replaced while the program runs.
    pub replaceable: Vec<(String, String)>,
    /// The names and texts of the files whose change needs a new attempt.
    pub fixed: Vec<(String, String)>,
    /// A hash of the files whose change sends the program a signal.
    pub signalled_hash: u64,
    /// A hash of the fixed files.
    pub fixed_hash: u64,
    /// The contents of those of the files that hold a binary secret. Their texts are empty.
    pub binary: Vec<(String, Vec<u8>)>,
}

impl Rendered {
    /// What to write for one of the files.
    pub fn contents<'a>(&'a self, (name, text): &'a (String, String)) -> &'a [u8] {
        self.binary.iter().find(|(other, _)| other == name).map_or(text.as_bytes(), |(_, bytes)| bytes)
    }
}

/// The input and result of the first rendering of a running attempt's templates.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct FirstRendering {
    /// The attempt's variables, without secrets.
    pub env: Vec<(String, String)>,
    /// Its [`Rendered::fixed_hash`].
    pub fixed_hash: u64,
}

impl FirstRendering {
    #[doc(hidden)]
    pub fn new(env: Vec<(String, String)>, fixed_hash: u64) -> Self {
        Self { env, fixed_hash }
    }
}

impl From<Launch> for LaunchRequest {
    fn from(launch: Launch) -> Self {
        let options = TaskOptions { guest: launch.guest.clone(), ..TaskOptions::default() };
        Self {
            options,
            launch,
            placement: None,
            inputs: None,
            interface: None,
            more_volumes: Vec::new(),
            local_restart: LocalRestart::Never,
        }
    }
}

/// Whether the files of an attempt are ready on its worker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// It can start.
    Ready,
    /// These blobs must be fetched first.
    Lacks(Vec<File>),
    /// What is being unpacked or compiled.
    Preparing(String),
    /// Why it cannot start.
    Failed(String),
}

/// A port with its name.
pub type NamedPort = (String, u16);

/// The name of the environment variable for a port or a volume, such as `PORT_HTTP`.
pub fn variable(kind: &str, name: &str) -> String {
    format!("{kind}_{}", name.to_ascii_uppercase().replace('-', "_"))
}

/// One `PORT_<NAME>` variable for each port, with the name in upper case and `-` as `_`.
pub fn port_variables(ports: &[NamedPort]) -> Vec<(String, String)> {
    ports.iter().map(|(name, number)| (variable("PORT", name), number.to_string())).collect()
}

/// The value of the first variable with this name.
pub fn lookup(variables: &[(String, String)], name: &str) -> Option<String> {
    variables.iter().find(|(other, _)| other == name).map(|(_, value)| value.clone())
}

/// Splits the text after a placeholder's opening into its name and the rest. The search ends at the next opening
/// brace, so that a text full of them takes linear time.
pub fn split_placeholder(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = text.split_at(text.find(['{', '}'])?);
    Some((name, rest.strip_prefix('}')?))
}

/// Replaces each `$NAME` and `${NAME}` that has a value.
pub fn substitute(text: &str, mut value: impl FnMut(&str) -> Option<String>) -> String {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        result.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        let is_word = |char: char| char.is_ascii_alphanumeric() || char == '_';
        let (name, len) = match after.strip_prefix('{').and_then(|inner| split_placeholder(inner)) {
            Some((name, _)) => (name, name.len() + 2),
            None => {
                let len = after.find(|char| !is_word(char)).unwrap_or(after.len());
                (&after[..len], len)
            }
        };
        // What is not replaced may hold another variable, as `${X:-$PORT_HTTP}` does.
        let (text, len) = value(name).map_or(("$".into(), 0), |value| (value, len));
        result.push_str(&text);
        rest = &after[len..];
    }
    result + rest
}

impl Launch {
    /// Substitutes the allocated ports into the command, the environment and the health check, and adds them to the
    /// environment.
    #[must_use]
    pub fn on_ports(self, ports: Vec<NamedPort>) -> Self {
        Self { ports: ports.clone(), ..self.with_variables(&port_variables(&ports)) }
    }

    /// Substitutes and adds arbitrary variables, in the same way as ports.
    #[doc(hidden)]
    pub fn with_variables(mut self, variables: &[(String, String)]) -> Self {
        let check = match self.health.as_mut().and_then(|health| health.way.as_mut()) {
            Some(Way::Exec(program)) => &mut program.command[..],
            _ => &mut [],
        };
        for word in self.command.iter_mut().chain(check).chain(self.env.iter_mut().map(|(_, value)| value)) {
            *word = substitute(word, |name| lookup(variables, name));
        }
        self.env.extend_from_slice(variables);
        self
    }
}

/// Whether an attempt that may be a VM has its blobs.
pub fn vm_readiness(blobs: &dyn Blobs, request: &LaunchRequest) -> Readiness {
    match request.options.guest.as_ref().map(|guest| blobs.lacks(guest, &request.launch.volume)) {
        None | Some(Ok(None)) => Readiness::Ready,
        Some(Ok(Some(file))) => Readiness::Lacks(vec![file]),
        Some(Err(error)) => Readiness::Failed(format!("cannot check for the VM's blobs: {error}")),
    }
}

/// A running or ended attempt on this worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The attempt's fencing token.
    pub token: Token,
    /// How it ended; `None` while it runs. One whose shim is gone without a record of its exit is lost.
    pub exit: Option<Exit>,
    /// The ports that it has.
    pub ports: Vec<NamedPort>,
    /// Whether it is healthy, and what is wrong if it is not; `None` without a health check.
    pub health: Option<(bool, String)>,
}

impl Found {
    /// An attempt without ports or health.
    pub fn new(token: Token, exit: Option<Exit>) -> Self {
        Self { token, exit, ports: Vec::new(), health: None }
    }
}

/// An operation on a VM's snapshots, each of which holds its memory and disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotOrder {
    /// Take one.
    Save(String),
    /// Restore one.
    Load(String),
    /// Delete one.
    Delete(String),
    /// List them.
    List,
}

impl From<SnapshotOrder> for VolumeOrder {
    fn from(order: SnapshotOrder) -> Self {
        let (verb, snapshot) = match order {
            SnapshotOrder::Save(name) => (Verb::Snapshot, name),
            SnapshotOrder::Load(name) => (Verb::Restore, name),
            SnapshotOrder::Delete(name) => (Verb::Forget, name),
            SnapshotOrder::List => (Verb::Unspecified, String::new()),
        };
        Self { verb: verb.into(), snapshot, ..Self::default() }
    }
}

/// A piece of an attempt's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPiece {
    /// Its offset, which is beyond the requested one if output was dropped.
    pub begin: u64,
    /// Where the next piece begins.
    pub next: u64,
    /// What the program wrote, in order: whether to standard error, and the bytes.
    pub records: Vec<(bool, Bytes)>,
    /// This is the end of the output.
    pub ended: bool,
}

/// Runs attempts on this machine. Each runs under a shim, a process of its own that survives the node and holds the
/// attempt's deadlines even while the node is frozen or gone. Calls block briefly: make them on a dedicated thread.
pub trait Launcher: Send + Sync + 'static {
    /// The machine's detected resources.
    fn resources(&self) -> Resources;

    /// Whether the disk of attempts has too little space left to receive an image, an artifact or a volume.
    fn is_disk_short(&self) -> bool {
        false
    }

    /// Whether the disk of attempts has so little space left that new ones would fail.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// The name of an attempt's task, if that is known. A worker keeps the output of each job's last failure by it.
    fn task_name(&self, _token: Token) -> Option<String> {
        None
    }

    /// Measures the CPU time and memory of the machine and of each running attempt.
    ///
    /// # Errors
    /// An I/O error, or this launcher does not measure.
    fn read_meters(&self) -> io::Result<WorkerReading> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The machine's detected features.
    fn features(&self) -> Vec<String> {
        Vec::new()
    }

    /// Whether [`Self::features`] is complete. The worker registers only then.
    fn is_probed(&self) -> bool {
        true
    }

    /// Checks whether an attempt has its files, and begins to unpack or compile them in the background. The worker
    /// repeats the call until the attempt is ready or has failed.
    fn prepare(&self, request: &LaunchRequest) -> Readiness {
        match request.options.package {
            Some(_) => Readiness::Failed("this worker's launcher supports no artifacts, images or wasm".into()),
            None => self.files().map_or(Readiness::Ready, |blobs| vm_readiness(&*blobs, request)),
        }
    }

    /// The blob store, if there is one.
    fn files(&self) -> Option<Arc<dyn Blobs>> {
        None
    }

    /// The names of this worker's volumes.
    fn volumes(&self) -> Vec<String> {
        Vec::new()
    }

    /// Removes a volume, if it exists.
    fn discard(&self, _volume: &str) {}

    /// The volumes with their manifests. A launcher that has them also implements [`Self::give_order`] and
    /// [`Self::vm_status`], and honours [`LaunchRequest::placement`].
    fn volume_store(&self) -> Option<Arc<dyn Volumes>> {
        None
    }

    /// The private networks. A launcher that has them honours [`LaunchRequest::interface`].
    fn overlay(&self) -> Option<Arc<dyn Overlay>> {
        None
    }

    /// Probes network paths and forwards ports; `None` if this machine does neither.
    #[doc(hidden)]
    fn paths(&self) -> Option<Arc<dyn super::paths::Paths>> {
        None
    }

    /// Gives a running VM an order from the log, and returns its result once there is one. The order is executed once,
    /// however often it is given.
    ///
    /// # Errors
    /// Not found: the attempt has not started here. Otherwise an I/O error.
    fn give_order(&self, _token: Token, _order: &VolumeOrder) -> io::Result<Option<OrderResult>> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// What the hypervisor of an attempt last reported.
    fn vm_status(&self, _token: Token) -> Option<VmStatus> {
        None
    }

    /// What an attempt that runs restic has last reported. After its exit, this is its final report.
    #[doc(hidden)]
    fn backup_report(&self, _token: Token) -> Option<BackupReport> {
        None
    }

    /// Tells an attempt that runs restic that the cluster has its report with this number.
    ///
    /// # Errors
    /// An I/O error.
    #[doc(hidden)]
    fn confirm_backup_report(&self, _token: Token, _number: u64) -> io::Result<()> {
        Ok(())
    }

    /// Sends input to a VM's console.
    ///
    /// # Errors
    /// Not found: none runs here under this token. Otherwise an I/O error.
    fn type_keys(&self, _token: Token, _keys: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// Submits a snapshot order, and returns the number of its [answer](Self::answer).
    ///
    /// # Errors
    /// Not found: it does not run here. Otherwise an I/O error.
    fn order(&self, _token: Token, _order: &SnapshotOrder) -> io::Result<u64> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// The result of an order: the VM's snapshots, or why it failed. `None` while it is pending.
    ///
    /// # Errors
    /// Not found: the virtual machine has ended. Otherwise an I/O error.
    fn answer(&self, _token: Token, _number: u64) -> io::Result<Option<Result<Vec<Snapshot>, String>>> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// Starts an attempt. All its processes are dead by `deadline`, unless that is extended. Once this returns, the
    /// attempt is listed even after a power failure, so it is never started twice.
    ///
    /// # Errors
    /// This machine could not start the attempt, and none of its processes run. `TimedOut`: the deadline has passed.
    /// `AddrInUse`: another process holds a required port. `InvalidData`: a template cannot be rendered. A problem with
    /// the program itself is not an error: the attempt then ends immediately.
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

    /// All attempts that were not removed, sorted by token. An error in one attempt hides no other.
    ///
    /// # Errors
    /// An I/O error.
    fn list(&self) -> io::Result<Vec<Found>>;

    /// Returns whether an attempt's program has exited, and waits for a [local restart](LaunchRequest::local_restart). If
    /// the cluster was still reachable after that exit, at `reached_at`, the attempt ends instead.
    fn confirm_crash(&self, _token: Token, _reached_at: Monotonic) -> bool {
        false
    }

    /// Resolves when an attempt may have ended since the last such call resolved. It only shortens the worker's wait
    /// for its next [`Self::list`], so it need not resolve at all.
    fn exited(&self) -> futures_util::future::BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// One attempt, whose launch has returned; `None` if it was removed. It touches no other, so another process may be
    /// launching meanwhile.
    ///
    /// # Errors
    /// An I/O error.
    fn find(&self, token: Token) -> io::Result<Option<Found>> {
        Ok(self.list()?.into_iter().find(|found| found.token == token))
    }

    /// What a running attempt's templates were first rendered with.
    ///
    /// # Errors
    /// An I/O error.
    fn first_rendering(&self, _token: Token) -> io::Result<FirstRendering> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Replaces a running attempt's [replaceable](Rendered::replaceable) files, each atomically. Afterwards the program
    /// gets its signal if [`Rendered::signalled_hash`] has changed.
    ///
    /// # Errors
    /// An I/O error; then the call is repeated.
    fn replace_files(&self, _token: Token, _files: &Rendered) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether an attempt's exit and health come with all secrets masked that it has ever had. A worker asks this of the
    /// attempts that began before its node, and otherwise does not quote their programs.
    fn masks_all_secrets(&self, _token: Token) -> bool {
        false
    }

    /// Runs a command as part of an attempt, and kills it when the result is dropped. This call does not block. The
    /// stream fails with `NotFound` if the attempt does not run, and with `Unsupported` if it cannot run commands.
    fn exec(&self, _token: Token, _input: BoxStream<'static, ExecInput>) -> BoxStream<'static, io::Result<ExecOutput>> {
        Box::pin(stream::iter([Err(io::ErrorKind::Unsupported.into())]))
    }

    /// Kills the remaining processes of an attempt whose directory was removed.
    fn end_unlisted(&self, token: Token);

    /// Moves an attempt's deadline.
    ///
    /// # Errors
    /// An I/O error; then the old deadline holds.
    fn extend(&self, token: Token, deadline: Monotonic) -> io::Result<()>;

    /// Asks an attempt to stop, and kills it after its grace period or at its deadline, whichever is first. Its exit
    /// reports `reason`.
    ///
    /// # Errors
    /// An I/O error.
    fn stop(&self, token: Token, reason: Reason) -> io::Result<()>;

    /// Removes an ended attempt's files, including its output.
    ///
    /// # Errors
    /// An I/O error.
    fn remove(&self, token: Token) -> io::Result<()>;

    /// Records how far a client has read the output of an attempt launched with [`Launch::is_read`]; `None` if the
    /// client has disconnected. The program blocks while its unread output exceeds the retention limit.
    ///
    /// # Errors
    /// An I/O error.
    fn note_reader(&self, _token: Token, _offset: Option<u64>) -> io::Result<()> {
        Ok(())
    }

    /// The size of an ended attempt's output, in bytes; 0 if unknown.
    fn output_bytes(&self, _token: Token) -> u64 {
        0
    }

    /// Shortens an attempt's deadline to `deadline`, unless the attempt [lasts](Launch::lasts).
    ///
    /// # Errors
    /// An I/O error; then the old deadline holds.
    fn hasten(&self, _token: Token, _deadline: Monotonic) -> io::Result<()> {
        Ok(())
    }

    /// Reads about `bytes` of an attempt's output from `offset`. Skips output that was rotated away.
    ///
    /// # Errors
    /// Not found: there is no such attempt here. Otherwise an I/O error.
    fn read_log(&self, token: Token, offset: u64, bytes: usize) -> io::Result<LogPiece>;

    /// When each record of a piece was written, in seconds since the Unix epoch. Empty if that is not known.
    fn log_times(&self, _token: Token, _piece: &LogPiece) -> Vec<u32> {
        Vec::new()
    }

    /// What [`Self::store_log_cursors`] last stored. Without it, a restarted node ships all output again.
    #[doc(hidden)]
    fn log_cursors(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Stores how far the attempts' output is shipped. That includes unfinished lines, so tasks must not read it.
    #[doc(hidden)]
    fn store_log_cursors(&self, _cursors: &[u8]) -> io::Result<()> {
        Ok(())
    }

    /// Runs an encoded job of the template engine in a process with limits. `Unsupported` leaves it to the caller's
    /// process, and `InvalidData` blames the templates.
    #[doc(hidden)]
    fn render_isolated(&self, _job: &[u8]) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }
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
            ("${X:-$PORT_HTTP}", "${X:-80}"),
        ] {
            assert_eq!(substitute(text, |name| lookup(&port_variables(&ports), name)), wanted);
        }
    }
}
