//! One process of restic.
//!
//! A restic that is killed leaves its lock, and an exclusive one stalls all backups until it expires. So it is stopped with
//! SIGINT, at which every version removes its lock, and killed only if it outlasts a grace period.

use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStderr, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cairn_model::features::RESTIC;
use cairn_model::io::restic::{Error, Result};
use cairn_model::rules::repository::address;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::messages::{DELETING, Messages};
use super::{Program, Say, encoded, failure};

/// From SIGINT to SIGKILL. It is shorter than a task's own grace period.
const GRACE: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A helper such as ssh may outlive restic, and keep its standard error open.
const MESSAGES_PATIENCE: Duration = Duration::from_secs(2);
/// The rest of a longer line is read as the next one.
const LINE_BYTES_MAX: u64 = 64 * 1024;

/// Stops the commands of one [`Program`] from another thread.
#[derive(Clone, Default)]
pub struct Interrupt(Arc<(Mutex<State>, Condvar)>);

#[derive(Default)]
struct State {
    is_stopped: bool,
    /// The process that runs. It is reaped only under this lock, so its id is not yet another's.
    running: Option<Pid>,
    /// When that process got SIGINT.
    interrupted: Option<Instant>,
}

impl Interrupt {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().expect("no code panics while it holds the state")
    }

    /// Fails the command that runs, and all later ones. It does not block.
    pub fn stop(&self) {
        let mut state = self.lock();
        state.is_stopped = true;
        state.interrupt();
        self.0.1.notify_all();
    }

    /// Returns once the process that was stopped has ended, or has had its time.
    pub fn await_end(&self) {
        drop(self.0.1.wait_timeout_while(self.lock(), GRACE + POLL_INTERVAL * 10, |state| state.running.is_some()));
    }

    /// Whether [`Self::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.lock().is_stopped
    }

    /// Waits.
    ///
    /// # Errors
    /// [`Self::stop`] was called.
    pub fn sleep(&self, duration: Duration) -> Result<()> {
        drop(self.0.1.wait_timeout_while(self.lock(), duration, |state| !state.is_stopped));
        if self.is_stopped() { Err(stopped()) } else { Ok(()) }
    }

    /// Interrupts a process unless it has ended.
    fn interrupt(&self, pid: Pid) {
        let mut state = self.lock();
        if state.running == Some(pid) {
            state.interrupt();
        }
    }

    /// Enforces a process's timeout and its grace period, until it has ended. Returns whether it has timed out.
    fn watch(&self, pid: Pid, timeout: Option<Duration>) -> bool {
        let began = Instant::now();
        let mut has_timed_out = false;
        let mut state = self.lock();
        while state.running == Some(pid) {
            if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
                has_timed_out = true;
                state.interrupt();
            }
            if state.interrupted.is_some_and(|at| at.elapsed() >= GRACE) {
                let _ = kill(pid, Signal::SIGKILL);
            }
            state = self.0.1.wait_timeout(state, POLL_INTERVAL * 5).expect("no code panics while it holds the state").0;
        }
        has_timed_out
    }

    fn reap(&self, child: &mut Child) -> io::Result<ExitStatus> {
        loop {
            let mut state = self.lock();
            if let Some(status) = child.try_wait().transpose() {
                (state.running, state.interrupted) = (None, None);
                self.0.1.notify_all();
                return status;
            }
            drop(state);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl State {
    fn interrupt(&mut self) {
        if let Some(pid) = self.running
            && self.interrupted.is_none()
        {
            self.interrupted = Some(Instant::now());
            let _ = kill(pid, Signal::SIGINT);
        }
    }
}

fn stopped() -> Error {
    failure("stopped")
}

/// One command.
pub(super) struct Call<'a> {
    pub(super) arguments: &'a [&'a str],
    /// The command that executes restic, if there is one.
    pub(super) wrapper: &'a [String],
    pub(super) timeout: Option<Duration>,
    /// Its working directory, if not the usual one.
    pub(super) dir: Option<&'a Path>,
    /// See [`Messages::new`].
    pub(super) impatient_with: &'static [&'static str],
}

impl<'a> Call<'a> {
    pub(super) fn new(arguments: &'a [&'a str]) -> Self {
        Self { arguments, wrapper: &[], timeout: None, dir: None, impatient_with: DELETING }
    }
}

/// Feeds a process and reads its output.
type Serve<'a> = &'a mut dyn FnMut(&mut Child) -> io::Result<()>;

impl Program<'_> {
    pub(super) fn call(&self, call: &Call<'_>, serve: Serve<'_>) -> Result<()> {
        self.call_and_listen(call, serve).0
    }

    /// Like [`Self::call`], and also returns what restic has written to its standard error.
    pub(super) fn call_and_listen(&self, call: &Call<'_>, serve: Serve<'_>) -> (Result<()>, Messages) {
        let mut child = match self.spawn(call) {
            Ok(child) => child,
            Err(error) => return (Err(error), Messages::default()),
        };
        let pid = Pid::from_raw(child.id().cast_signed());
        let messages = Arc::new(Mutex::new(Messages::new(call.impatient_with)));
        let listener = Listener {
            messages: messages.clone(),
            masks: masks(&self.address),
            say: self.say.clone(),
            interrupt: self.interrupt.clone(),
            pid,
        };
        let stderr = child.stderr.take().expect("it is piped");
        let (_listening, listened) = std::sync::mpsc::channel::<()>();
        std::thread::spawn(move || {
            let _listening = _listening;
            listener.listen(stderr);
        });

        let (served, status, has_timed_out) = std::thread::scope(|scope| {
            let watcher = scope.spawn(|| self.interrupt.watch(pid, call.timeout));
            let served = serve(&mut child);
            if served.is_err() {
                self.interrupt.interrupt(pid);
                // A restic that is blocked on its output cannot end, and SIGPIPE would leave its lock.
                if let Some(mut rest) = child.stdout.take() {
                    std::thread::spawn(move || io::copy(&mut rest, &mut io::sink()));
                }
            }
            (served, self.interrupt.reap(&mut child), watcher.join().unwrap_or(false))
        });
        let _ = listened.recv_timeout(MESSAGES_PATIENCE);
        let messages = messages.lock().expect("no code panics while it holds the messages").clone();
        let outcome = match (served, status) {
            (_, Err(error)) => Err(failure(format!("wait for restic: {error}"))),
            (Ok(()), Ok(status)) if status.success() && !messages.has_given_up() && !has_timed_out => {
                if self.interrupt.is_stopped() { Err(stopped()) } else { Ok(()) }
            }
            _ if self.interrupt.is_stopped() => Err(stopped()),
            _ if has_timed_out => Err(messages.timed_out(call.timeout.unwrap_or_default())),
            // When restic fails, the reader of its output fails too, with a less useful error.
            (Err(error), _) if !messages.has_failed() && error.kind() != io::ErrorKind::BrokenPipe => {
                Err(failure(error))
            }
            (_, Ok(status)) => Err(messages.error(status)),
        };
        (outcome, messages)
    }

    fn spawn(&self, call: &Call<'_>) -> Result<Child> {
        let common = [RESTIC, "--cache-dir", &self.cache].into_iter().chain(self.options.iter().map(String::as_str));
        let words = Vec::from_iter(common.chain(call.arguments.iter().copied()).map(String::from));
        let mut command = (self.launch)(&[call.wrapper, &words].concat(), &encoded(&self.address));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        if let Some(dir) = call.dir {
            command.current_dir(dir);
        }
        let mut state = self.interrupt.lock();
        if state.is_stopped {
            return Err(stopped());
        }
        let child = command.spawn().map_err(|error| failure(format!("start restic: {error}")))?;
        state.running = Some(Pid::from_raw(child.id().cast_signed()));
        Ok(child)
    }
}

/// The texts that restic's messages must not show, with what replaces them. restic hides a password only in an address that
/// it can parse.
fn masks(address: &str) -> Vec<(String, String)> {
    let mut masks = Vec::new();
    for address in [address.to_owned(), encoded(address)] {
        masks.push((address.clone(), address::redacted(&address)));
        if let Some(range) = address::password_range(&address) {
            masks.push((format!(":{}@", &address[range]), format!(":{}@", address::MASK)));
        }
    }
    masks
}

/// Reads a process's standard error on a thread of its own.
struct Listener {
    messages: Arc<Mutex<Messages>>,
    masks: Vec<(String, String)>,
    say: Say,
    interrupt: Interrupt,
    pid: Pid,
}

impl Listener {
    fn listen(self, stderr: ChildStderr) {
        let mut stderr = BufReader::new(stderr);
        let mut bytes = Vec::new();
        while stderr.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).is_ok_and(|read| read > 0) {
            let line = String::from_utf8_lossy(&std::mem::take(&mut bytes)).into_owned();
            let line = self.masks.iter().fold(line, |line, (secret, shown)| line.replace(secret, shown));
            let mut messages = self.messages.lock().expect("no code panics while it holds the messages");
            if let Some(warning) = messages.add(&line) {
                (self.say)(&warning);
            }
            if messages.has_given_up() {
                self.interrupt.interrupt(self.pid);
            }
        }
    }
}
