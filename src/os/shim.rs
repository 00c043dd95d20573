//! The shim: a small process between the node and one attempt. It owns the attempt's pipes, its output, its exit record and
//! its deadlines, and goes on when the node is frozen, killed or replaced.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::{Pid, Uid, User, getppid, initgroups, setgid, setuid};

use super::cgroup::{self, GROUP, Group};
use super::clock::SystemClock;
use super::launcher::{
    ALIVE, DEADLINE, INPUT, LAUNCH, LOG_PREFIX, LOOK, LaunchFile, READER, STOP, WORK, read_deadline, read_launch,
    read_reader, remove_all, segments, stop_reason, write_exit,
};
use super::process::signals::signal_mask;
use super::terminal::stderr::tell;
use super::{health, monitor, own_binary};
use crate::io::Clock;
use crate::limits::{LAUNCH_PATIENCE, LEASE_KILL_GRACE, OUTPUT_BYTES_KEPT, OUTPUT_PIECE_BYTES};
use crate::proto::v1::{Exit, exit::Reason};
use crate::time::Monotonic;

/// Where the program could not be started, why.
const NOT_STARTED: &str = "not-started";
/// How long a program waits for a reader to come, or to come back.
const READER_PATIENCE: Duration = Duration::from_secs(10);
/// How long a guest may take to be suspended.
const SUSPEND_GRACE: Duration = Duration::from_secs(600);
/// How long the last output may take to arrive when nothing of the task runs any more.
const LAST_OUTPUT: Duration = Duration::from_secs(1);

/// Watches over the attempt in `dir` until it has ended. The exit status is the shim's own.
pub fn run(dir: &Path) -> i32 {
    let bytes = fs::read(dir.join(LAUNCH));
    let launch: LaunchFile = match bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(launch) => launch,
        Err(error) => {
            tell(format_args!("error: {}: {error}; a shim is started by a node", dir.display()));
            return 1;
        }
    };
    // Whoever ends everything that is called like the node, or all of a service, means the node: without its shim a task would
    // go on unwatched.
    ENDING.iter().copied().collect::<SigSet>().thread_block().expect("signals can be blocked");
    // What the node was started with is not the program's.
    close_fds::set_fds_cloexec(3, &[]);
    // What leaves its process group comes to us when its parent ends.
    let _ = prctl::set_child_subreaper(true);
    let place = match Place::of_lock(dir) {
        Ok(place) => place,
        Err(error) => {
            tell(format_args!("error: the lock of {}: {error}; a shim is started by a node", dir.display()));
            return 1;
        }
    };
    let exit = watch(&place, &launch).unwrap_or_else(|error| {
        // Whatever had been started must not go on unwatched.
        reap_all();
        let reason = if is_its_own(&error) { Reason::NotStarted } else { Reason::Lost };
        Exit { reason: reason.into(), message: error.to_string(), ..Exit::default() }
    });
    let is_told = place.is_there() && write_exit(dir, &exit).is_ok();
    // Nobody waits for this. By now another's may be in its place.
    if place.is_there() {
        let _ = remove_all(&dir.join(WORK));
    }
    i32::from(!is_told)
}

/// Signals that ask a process to end.
const ENDING: [Signal; 4] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT];

/// An attempt's directory, which somebody may remove, or make anew.
#[derive(Clone)]
struct Place {
    dir: PathBuf,
    /// The device and the number of the file whose lock this process holds.
    lock: (u64, u64),
}

impl Place {
    /// The lock is this process's standard input.
    fn of_lock(dir: &Path) -> io::Result<Self> {
        let lock = File::from(io::stdin().as_fd().try_clone_to_owned()?).metadata()?;
        Ok(Self { dir: dir.to_owned(), lock: (lock.dev(), lock.ino()) })
    }

    /// Where that cannot be told, the deadline decides.
    fn is_there(&self) -> bool {
        match fs::metadata(self.dir.join(ALIVE)) {
            Ok(there) => (there.dev(), there.ino()) == self.lock,
            Err(error) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        }
    }
}

/// Becomes `command`, which dies with its shim, the process `shim`. Only returns if that fails; `dir` then says why.
pub fn become_program(dir: &Path, shim: i32, command: &[String]) -> i32 {
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    // The shim may have died before that.
    if getppid().as_raw() != shim {
        return 1;
    }
    // The shim's own are not the program's.
    let _ = SigSet::all().thread_unblock();
    heed_signals();
    // As another user it could not be written.
    let not_started = File::create(dir.join(NOT_STARTED));
    let launch = read_launch(dir);
    let mut program = Command::new(&command[0]);
    let is_guest = std::env::var_os(monitor::ORDERS).is_some();
    let guest = launch.as_ref().and_then(|launch| launch.guest.as_ref()).filter(|_| is_guest);
    let entered = cgroup::enter();
    let told = guest.map_or(Ok(Vec::new()), |guest| guest.prepare(dir, &command[0]));
    let surrounded = entered.and(told).and_then(|told| {
        program.env_remove(GROUP);
        program.args(told).args(&command[1..]);
        launch.map_or(Ok(()), |launch| surround(&mut program, dir, &launch))
    });
    let text = match surrounded {
        Ok(()) => format!("{}: {}", command[0], program.exec()),
        Err(why) => why,
    };
    let _ = not_started.and_then(|file| file.write_all_at(text.as_bytes(), 0));
    127
}

/// Gives signals that the node was started to ignore, as `nohup` does, their usual effect on the program: what is handled here is not
/// ignored there.
fn heed_signals() {
    use tokio::signal::unix::{SignalKind, signal};
    let pipe = 1 << (Signal::SIGPIPE as i32 - 1);
    // A program that is started gets this one's usual effect anyway.
    let ignored = signal_mask("SigIgn:") & !pipe;
    if ignored == 0 {
        return;
    }
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() else { return };
    let _entered = runtime.enter();
    for number in (1..=31).filter(|number| ignored >> (number - 1) & 1 == 1) {
        // The last ones cannot be handled, nor ignored.
        let _ = signal(SignalKind::from_raw(number));
    }
}

/// Variables that may hold secrets of the node, or of who started it.
const SECRETS: [&str; 3] = ["CAIRN_USER", "CAIRN_PASSWORD", "CAIRN_TOKEN_FILE"];

/// Gives a program its user, directory and environment, as cron does.
fn surround(program: &mut Command, dir: &Path, launch: &LaunchFile) -> Result<(), String> {
    let user = match &*launch.run_as {
        // A small container may have no list of users.
        "" => Ok(User::from_uid(Uid::effective()).unwrap_or_default()),
        name => User::from_name(name),
    };
    let user = user.map_err(|error| format!("find user {:?}: {error}", launch.run_as))?;
    let is_set = |name: &str| launch.env.iter().any(|(other, _)| other == name);
    for name in SECRETS.iter().filter(|name| !is_set(name)) {
        program.env_remove(name);
    }
    if user.is_none() && !launch.run_as.is_empty() {
        return Err(format!("there is no user {:?} on this worker", launch.run_as));
    }
    let mut work = dir.join(WORK);
    if let Some(user) = user {
        let (home, shell) = (user.dir.display().to_string(), user.shell.display().to_string());
        for (name, value) in [("HOME", &home), ("USER", &user.name), ("LOGNAME", &user.name), ("SHELL", &shell)] {
            if !is_set(name) {
                program.env(name, value);
            }
        }
        if !launch.run_as.is_empty() && user.uid != Uid::effective() {
            // The attempt's own directory is not for others. Users of services often have no home.
            work = if user.dir.is_dir() { user.dir.clone() } else { "/".into() };
            let groups = CString::new(user.name.clone()).map_err(|error| error.to_string())?;
            let become_user =
                initgroups(&groups, user.gid).and_then(|()| setgid(user.gid)).and_then(|()| setuid(user.uid));
            become_user.map_err(|error| format!("run as {}: {error}; only a node of root can do that", user.name))?;
            // The kernel forgets it with the user.
            let _ = prctl::set_pdeathsig(Signal::SIGKILL);
        }
    }
    if !launch.dir.is_empty() {
        work = launch.dir.clone().into();
    }
    std::env::set_current_dir(&work).map_err(|error| format!("run in {}: {error}", work.display()))?;
    if !is_set("PWD") {
        program.env("PWD", work);
    }
    Ok(())
}

/// The attempt's deadline, if it can be read.
fn deadline(dir: &Path) -> Option<Monotonic> {
    read_deadline(&fs::read_to_string(dir.join(DEADLINE)).ok()?)
}

fn watch(place: &Place, launch: &LaunchFile) -> io::Result<Exit> {
    let dir = &*place.dir;
    if deadline(dir).is_none_or(|deadline| deadline <= SystemClock.now() + LEASE_KILL_GRACE) {
        return Ok(Exit { reason: Reason::LeaseEnded.into(), ..Exit::default() });
    }
    let name = format!("{}-{}", dir.file_name().unwrap_or_default().display(), std::process::id());
    let limits = launch.bounds.map(|bounds| Group::new(&name, bounds)).transpose()?;
    let launch = &LaunchFile { group: limits.as_ref().map(|group| group.path.clone()), ..launch.clone() };
    let log = Arc::new(Mutex::new(Log::open(dir)?));
    let (mut child, mut guest) = start_patiently(dir, launch)?;
    let group = Pid::from_raw(child.id() as i32);
    let pipes: [(u8, Option<Box<dyn Read + Send>>); 2] = [
        (1, child.stdout.take().map(|pipe| Box::new(pipe) as Box<dyn Read + Send>)),
        (2, child.stderr.take().map(|pipe| Box::new(pipe) as Box<dyn Read + Send>)),
    ];
    if let Some(check) = launch.check.clone() {
        let (dir, launch) = (dir.to_owned(), launch.clone());
        std::thread::spawn(move || {
            health::follow(&dir, &check, &|command| {
                let mut command = surrounded(&dir, &launch, command);
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
            });
        });
    }
    let (copied, copies) = mpsc::channel::<()>();
    for (stream, pipe) in pipes.into_iter().filter_map(|(stream, pipe)| Some((stream, pipe?))) {
        let (log, copied) = (log.clone(), copied.clone());
        std::thread::spawn(move || {
            copy(stream, pipe, &log);
            drop(copied);
        });
    }
    drop(copied);
    let (done, ended) = mpsc::channel();
    std::thread::spawn(move || {
        let _ = done.send(child.wait());
    });
    let (status, reason) = wait(place, launch, group, &ended, &mut guest)?;
    // A task is all of its processes.
    let _ = killpg(group, Signal::SIGKILL);
    let left = reap_all();
    // Somebody outside may hold the pipes; nothing of the task does.
    let all_read = loop {
        match copies.recv_timeout(LAST_OUTPUT) {
            Err(RecvTimeoutError::Disconnected) => break true,
            // The reader is behind.
            Err(RecvTimeoutError::Timeout) if log.try_lock().is_err() => {}
            Err(RecvTimeoutError::Timeout) | Ok(()) => break false,
        }
    };
    let mut exit = exit_of(dir, status, reason);
    if guest.is_some() && exit.reason() == Reason::Stopped && exit.signal == Some(Signal::SIGKILL as i32) {
        let grace = Duration::from_millis(launch.kill_grace_ms);
        exit.message = format!("the guest did not power off within {grace:?}, and was cut off");
    }
    if let Some(trouble) = limits.as_ref().and_then(Group::trouble) {
        exit.message = trouble;
    }
    if let Some(trouble) = fs::read_to_string(dir.join(monitor::TROUBLE)).ok().filter(|_| guest.is_some()) {
        exit.message = trouble;
    }
    let (lost, said) = {
        let mut log = log.lock().expect("no code panics while it holds the log");
        (log.lost.take(), log.last_error_line())
    };
    let notes = [
        // Usually why it failed: the output may be gone when somebody asks.
        said.filter(|_| exit.reason() == Reason::Exited && exit.code != Some(0) && exit.message.is_empty()),
        lost.map(|why| format!("output was lost: {why}")),
        (!all_read).then(|| "output that others still hold is missing".to_string()),
        (left > 0).then(|| format!("{left} processes could not be killed")),
    ];
    for note in notes.into_iter().flatten() {
        exit.message = format!("{} {note}", exit.message).trim().into();
    }
    Ok(exit)
}

/// Whether an error says that the program cannot be started anywhere as it is to be.
fn is_its_own(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::ArgumentListTooLong)
}

/// Starts the program as soon as this machine can, or gives up.
fn start_patiently(dir: &Path, launch: &LaunchFile) -> io::Result<(Child, Option<monitor::Guest>)> {
    let until = SystemClock.now() + LAUNCH_PATIENCE;
    loop {
        match start(dir, launch) {
            Err(error) if !is_its_own(&error) && SystemClock.now() < until => std::thread::sleep(LOOK),
            started => return started,
        }
    }
}

/// What becomes a program of an attempt, in a process group of its own.
fn surrounded(dir: &Path, launch: &LaunchFile, program: &[String]) -> Command {
    let mut command = Command::new(own_binary());
    command.arg("shim-exec").arg(dir).arg(std::process::id().to_string()).arg("--").args(program);
    command.envs(launch.env.iter().map(|(name, value)| (name, value))).current_dir(dir.join(WORK)).process_group(0);
    if let Some(group) = &launch.group {
        command.env(GROUP, group);
    }
    command
}

fn start(dir: &Path, launch: &LaunchFile) -> io::Result<(Child, Option<monitor::Guest>)> {
    let mut command = surrounded(dir, launch, &launch.command);
    let input = match File::open(dir.join(INPUT)) {
        Ok(input) => input.into(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Stdio::null(),
        Err(error) => return Err(error),
    };
    command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    let Some(guest) = &launch.guest else { return Ok((command.spawn()?, None)) };
    let (guest, _until_started) = monitor::Guest::connect(dir, guest.dir(), &mut command)?;
    Ok((command.spawn()?, Some(guest)))
}

/// What an attempt's directory says of it.
#[derive(Clone, Copy)]
struct Orders {
    /// The directory is there. If not, nobody would find the attempt any more: what is not listed is taken for dead.
    is_there: bool,
    /// When everything must be dead.
    until: Monotonic,
    stop: Option<Reason>,
}

impl Orders {
    /// A file that cannot be read does not move the deadline, which was `until` before.
    fn read(place: &Place, until: Monotonic) -> Self {
        let stop = File::open(place.dir.join(STOP)).ok().and_then(|file| stop_reason(&file));
        Self { is_there: place.is_there(), until: deadline(&place.dir).unwrap_or(until), stop }
    }

    /// Reads them again and again, on a thread of its own: where files hang, the last deadline must be kept all the same.
    fn follow(place: &Place) -> Arc<Mutex<Self>> {
        let first = Self::read(place, Monotonic::from_nanos(0));
        let (orders, place) = (Arc::new(Mutex::new(first)), place.clone());
        let told = orders.clone();
        std::thread::spawn(move || {
            let mut last = first;
            loop {
                std::thread::sleep(LOOK);
                last = Self::read(&place, last.until);
                *told.lock().expect("no code panics while it holds the orders") = last;
            }
        });
        orders
    }
}

/// Waits until the program has ended, and sees to it that it does when it must. Says why it had to.
fn wait(
    place: &Place,
    launch: &LaunchFile,
    group: Pid,
    ended: &mpsc::Receiver<io::Result<ExitStatus>>,
    guest: &mut Option<monitor::Guest>,
) -> io::Result<(ExitStatus, Option<Reason>)> {
    let (clock, orders) = (SystemClock, Orders::follow(place));
    let timeout = launch.timeout_ms.map(|millis| clock.now() + Duration::from_millis(millis));
    let mut grace = Duration::from_millis(launch.kill_grace_ms);
    let mut asked: Option<(Monotonic, Reason)> = None;
    loop {
        match ended.recv_timeout(LOOK) {
            Ok(status) => return Ok((status?, asked.map(|(_, reason)| reason))),
            Err(RecvTimeoutError::Disconnected) => return Err(io::Error::other("the waiting thread is gone")),
            Err(RecvTimeoutError::Timeout) => {}
        }
        reap_others(group);
        let Orders { is_there, until, stop } = *orders.lock().expect("no code panics while it holds the orders");
        let now = clock.now();
        if !is_there {
            asked = Some((now, Reason::Lost));
        }
        // Who has slept beyond the end has no time left to ask.
        let is_over = !is_there || now >= until || asked.is_some_and(|(at, _)| now >= at + grace);
        if asked.is_none() {
            let lease = (now + LEASE_KILL_GRACE >= until).then_some(Reason::LeaseEnded);
            let timed_out = timeout.is_some_and(|timeout| now >= timeout).then_some(Reason::TimedOut);
            asked = stop.or(timed_out).or(lease).map(|reason| (now, reason));
            if stop == Some(Reason::Suspended) {
                // All of its memory has to be written.
                grace = SUSPEND_GRACE;
            }
            if asked.is_some() && guest.is_none() {
                let _ = killpg(group, Signal::SIGTERM);
            }
        }
        if let (Some(guest), Some((_, reason))) = (guest.as_mut(), asked) {
            guest.end(reason == Reason::Suspended);
        }
        if is_over {
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

fn exit_of(dir: &Path, status: ExitStatus, reason: Option<Reason>) -> Exit {
    let (code, signal) = (status.code(), status.signal());
    let message = fs::read_to_string(dir.join(NOT_STARTED)).ok().filter(|message| !message.is_empty());
    if let (Some(127), Some(message), None) = (code, message, reason) {
        return Exit { reason: Reason::NotStarted.into(), message, ..Exit::default() };
    }
    // Who ends the node and all that it runs with the same signal means no task.
    let by_signal =
        signal.is_some_and(|signal| signal_mask("ShdPnd:") >> (signal - 1) & 1 == 1).then_some(Reason::Drained);
    // Of a program that was asked to end nobody knows whether it had done its work, whatever its code.
    let reason = reason.or(by_signal).unwrap_or(Reason::Exited);
    Exit { reason: reason.into(), code, signal, message: String::new() }
}

/// Reaps what has come to this process from its descendants and has ended; the program itself has somebody who waits for it.
fn reap_others(program: Pid) {
    let Ok(_nobody_waits) = health::WAITING.try_lock() else { return };
    let look = WaitPidFlag::WNOHANG | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
    while let Ok(ended) = waitid(Id::All, look)
        && let Some(pid) = ended.pid().filter(|pid| *pid != program)
        && waitpid(pid, Some(WaitPidFlag::WNOHANG)).is_ok()
    {}
}

/// Kills and reaps what has come to this process from its descendants. Says how many could not be killed in time.
fn reap_all() -> usize {
    for _ in 0..1_000 {
        while matches!(waitpid(None, Some(WaitPidFlag::WNOHANG)), Ok(status) if status != WaitStatus::StillAlive) {}
        let children = children();
        if children.is_empty() {
            return 0;
        }
        for pid in children {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    children().len()
}

fn children() -> Vec<i32> {
    let id = std::process::id();
    let text = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn copy(stream: u8, mut pipe: Box<dyn Read + Send>, log: &Mutex<Log>) {
    let mut buffer = vec![0; OUTPUT_PIECE_BYTES];
    loop {
        match pipe.read(&mut buffer) {
            Ok(0) => return,
            Ok(len) => log.lock().expect("no code panics while it holds the log").write(stream, &buffer[..len]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return,
        }
    }
}

/// The output, in segments of which the oldest go when there is too much.
struct Log {
    dir: PathBuf,
    file: File,
    /// Where the file begins and how long it is.
    start: u64,
    len: u64,
    /// Why something could not be written.
    lost: Option<String>,
    /// The end of what went to standard error.
    errors: Vec<u8>,
}

/// Bytes of standard error in which the last line is looked for.
const LAST_LINE_BYTES: usize = 400;

/// A segment longer than this is followed by another.
const SEGMENT_BYTES: u64 = OUTPUT_BYTES_KEPT / 4;

impl Log {
    fn open(dir: &Path) -> io::Result<Self> {
        let file = File::create(dir.join(format!("{LOG_PREFIX}0")))?;
        Ok(Self { dir: dir.to_owned(), file, start: 0, len: 0, lost: None, errors: Vec::new() })
    }

    /// What cannot be written is lost, and said so at the end: the program goes on.
    fn write(&mut self, stream: u8, data: &[u8]) {
        if stream == 2 {
            self.errors.extend_from_slice(&data[data.len().saturating_sub(LAST_LINE_BYTES)..]);
            let excess = self.errors.len().saturating_sub(LAST_LINE_BYTES);
            self.errors.drain(..excess);
        }
        let mut record = Vec::with_capacity(5 + data.len());
        record.push(stream);
        record.extend_from_slice(&(data.len() as u32).to_le_bytes());
        record.extend_from_slice(data);
        let written = self.rotate().and_then(|()| self.file.write_all_at(&record, self.len));
        match written {
            Ok(()) => self.len += record.len() as u64,
            Err(error) => {
                // Half a record would spoil what follows.
                let _ = self.file.set_len(self.len);
                self.lost.get_or_insert(error.to_string());
            }
        }
    }

    /// The last line on standard error, if it says anything; of a long one the end.
    fn last_error_line(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.errors);
        let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
        Some(line.chars().filter(|char| !char.is_control()).collect())
    }

    fn rotate(&mut self) -> io::Result<()> {
        if self.len < SEGMENT_BYTES {
            return Ok(());
        }
        let start = self.start + self.len;
        self.file = File::create(self.dir.join(format!("{LOG_PREFIX}{start}")))?;
        (self.start, self.len) = (start, 0);
        let starts = segments(&self.dir)?;
        for old in starts.iter().filter(|old| **old + OUTPUT_BYTES_KEPT <= start) {
            let end = starts.iter().find(|next| *next > old).copied().unwrap_or(start);
            self.await_reader(end);
            fs::remove_file(self.dir.join(format!("{LOG_PREFIX}{old}")))?;
        }
        Ok(())
    }

    /// Waits until the reader has had everything before an offset, if the program is to wait for one; not for long if nobody reads.
    fn await_reader(&self, offset: u64) {
        let (mut before, mut changed) = (None, SystemClock.now());
        loop {
            let reader = read_reader(&self.dir);
            let now = SystemClock.now();
            if reader != before {
                (before, changed) = (reader, now);
            }
            match reader {
                Some(reader) if reader.offset >= offset => return,
                Some(reader) if reader.is_there => {}
                // It is being written, or there is none: its connection may have broken.
                _ if now.since(changed) < READER_PATIENCE && self.dir.join(READER).exists() => {}
                _ => return,
            }
            std::thread::sleep(LOOK);
        }
    }
}
