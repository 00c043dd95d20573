//! The shim: a small process between the node and one attempt, which keeps running when the node is frozen, killed or
//! replaced.
//!
//! The attempt's supervisor (`cairn_worker::supervisor`) makes every decision; the shim feeds it events and performs its effects.
//! While the program runs, the main thread only sends signals. Files, probes and the hypervisor have other threads, so
//! the deadline holds when any of them hangs.

mod artifacts;
pub(crate) mod capture;
pub(crate) mod cgroup;
pub(crate) mod child;
pub mod command;
mod directories;
mod disk_guard;
mod exec;
mod freezer;
mod probe;
mod program;
pub(crate) mod proxy;
mod reap;
mod restart;
mod surroundings;
mod vm;

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_model::proto::v1::Exit;
use cairn_model::proto::v1::exit::Reason;
use cairn_sys::SystemClock;
use cairn_sys::process::signals::{block_stop_signals, is_pending};
use cairn_sys::terminal::stderr::tell;
use cairn_worker::mask::Masks;
use cairn_worker::supervisor::{Config, Effect, Event, Orders, POLL, Supervisor};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub use self::child::become_program;
use self::program::{Program, was_shim_signalled};
pub(crate) use self::reap::descendants;
use crate::attempt::health::Check;
use crate::attempt::{self, ALIVE, SCRATCH, WORK};
use crate::driver::Attempt;
use crate::storage::removal::remove_all;

/// What the other threads send to the main thread.
enum Message {
    Event(Event),
    Exited(io::Result<ExitStatus>),
}

/// Supervises the attempt in `dir` until it has ended, and returns the shim's own exit status.
pub fn run(dir: &Path) -> i32 {
    // A signal to every process of the node's name or unit is meant for the node. A task must not outlive its shim.
    block_stop_signals();
    // The program must not inherit the descriptors that the node was started with.
    close_fds::set_fds_cloexec(3, &[]);
    // Processes that leave the program's group become the shim's children when their parent exits.
    let _ = prctl::set_child_subreaper(true);
    let (attempt, locked) = match Attempt::open(dir).and_then(|attempt| Ok((attempt, LockedDir::inherit(dir)?))) {
        Ok(opened) => opened,
        Err(error) => {
            tell(format_args!("error: {}: {error}; a shim is started by a node", dir.display()));
            return 1;
        }
    };
    let began = SystemClock.now();
    let exit = supervise(&attempt, &locked).unwrap_or_else(|error| {
        reap::kill_all();
        Exit { reason: Reason::Lost.into(), message: error.to_string(), ..Exit::default() }
    });
    // After an error the attempt ends with its exit, and the restart is left to the cluster.
    let _ = restart::unless_confirmed(&attempt, &locked, &exit, SystemClock.now().since(began));
    let is_recorded = locked.exists() && attempt::write_exit(dir, &exit).is_ok();
    wake_worker();
    // The worker does not wait for this, so the directory may have been replaced by now.
    if locked.exists() {
        [WORK, SCRATCH].into_iter().for_each(|name| drop(remove_all(&dir.join(name))));
        attempt.launch.staging.iter().for_each(|staging| drop(remove_all(&staging.dir)));
    }
    i32::from(!is_recorded)
}

fn supervise(attempt: &Attempt, locked: &LockedDir) -> io::Result<Exit> {
    let config = Config {
        timeout: attempt.launch.timeout_ms.map(Duration::from_millis),
        kill_grace: Duration::from_millis(attempt.launch.kill_grace_ms),
        probes: attempt.launch.check.as_ref().map(Check::timing),
    };
    let mut supervisor = Supervisor::new(config, SystemClock.now());
    let (inbox, messages) = mpsc::channel();
    let mut program: Option<Program> = None;
    let signal = |name: &str| format!("SIG{name}").parse::<Signal>().ok();
    let kill_signal = signal(&attempt.launch.kill_signal).unwrap_or(Signal::SIGTERM);
    let mut main_status = None;
    let mut event = Event::Orders(locked.read_orders());
    loop {
        let (mut start_result, mut kills) = (None, false);
        for effect in supervisor.handle(SystemClock.now(), event) {
            let running = || program.as_ref().expect("the program has started");
            match effect {
                Effect::Start => start_result = Some(Program::start(attempt, &inbox)),
                Effect::Terminate => {
                    running().signal(kill_signal);
                    // A stopped process handles no signal until it continues.
                    running().signal(Signal::SIGCONT);
                }
                Effect::TerminateRest => {
                    [kill_signal, Signal::SIGCONT].into_iter().for_each(|it| running().signal_rest(it))
                }
                Effect::Kill => {
                    kills = true;
                    running().signal(Signal::SIGKILL);
                }
                Effect::Reload => drop(kill(running().pid, signal(&attempt.launch.reload_signal))),
                Effect::SetFrozen(is_frozen) => running().set_frozen(is_frozen),
                Effect::Probe => running().send_to_prober(probe::Job::Probe),
                Effect::PublishHealth(status) => running().send_to_prober(probe::Job::Publish(status)),
                Effect::Vm(effect) => running().send_to_vm(effect),
                Effect::Finish(exit) => return Ok(exit),
            }
        }
        let now = SystemClock.now();
        let timeout = supervisor.wake_at(now).since(now);
        event = match (start_result, &program) {
            (Some(Ok((started, boot))), _) => {
                locked.clone().watch_orders(inbox.clone(), started.is_vm().then_some(started.pid));
                program = Some(started);
                Event::Started(boot)
            }
            (Some(Err(error)), _) => Event::StartFailed {
                is_permanent: matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::ArgumentListTooLong),
                error: error.to_string(),
            },
            // No thread is started before the program: the start may be failing at the thread limit.
            (None, None) => {
                std::thread::sleep(timeout);
                Event::Orders(locked.read_orders())
            }
            (None, Some(program)) if let Some(status) = main_status.filter(|_| kills || is_alone(program.pid)) => {
                Event::Exited(program.clean_up(attempt, status))
            }
            (None, Some(program)) => match messages.recv_timeout(timeout) {
                Ok(Message::Event(event)) => event,
                Ok(Message::Exited(status)) => {
                    Event::MainExited { was_shim_signalled: was_shim_signalled(*main_status.insert(status?)) }
                }
                Err(_) => {
                    reap::exited_orphans(program.pid);
                    Event::Tick
                }
            },
        };
    }
}

/// The write fails if the node is frozen or gone; the worker also polls.
fn wake_worker() {
    let _ = nix::unistd::write(io::stdout(), b"\n");
}

/// The secrets of the attempt's start. The worker masks them too, but does not know them after a restart.
fn masks() -> Masks {
    std::env::var(attempt::MASKS).ok().and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default()
}

/// Whether all processes of a program have exited.
fn is_alone(program: Pid) -> bool {
    reap::exited_orphans(program);
    reap::program_and_orphans().is_empty()
}

/// The attempt's directory, which an operator may remove or recreate while the shim runs.
#[derive(Clone)]
struct LockedDir {
    dir: PathBuf,
    /// The device and inode of the file whose lock this process holds.
    lock: (u64, u64),
}

impl LockedDir {
    /// The lock is this process's standard input.
    fn inherit(dir: &Path) -> io::Result<Self> {
        let lock = File::from(io::stdin().as_fd().try_clone_to_owned()?).metadata()?;
        Ok(Self { dir: dir.to_owned(), lock: (lock.dev(), lock.ino()) })
    }

    /// Whether it still holds that file. After an I/O error it is assumed to: the deadline still applies.
    fn exists(&self) -> bool {
        match fs::metadata(self.dir.join(ALIVE)) {
            Ok(found) => (found.dev(), found.ino()) == self.lock,
            Err(error) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        }
    }

    fn read_orders(&self) -> Orders {
        let deadline = attempt::read_deadline(&self.dir).ok().flatten();
        Orders {
            deadline,
            stop: attempt::read_stop(&self.dir),
            is_listed: self.exists(),
            files: attempt::files::read_hash(&self.dir),
        }
    }

    /// Polls the orders on a thread of its own, and delivers each change. A hypervisor blocks SIGTERM, which would
    /// cut its guest's power; that signal counts as an order to shut the guest down.
    fn watch_orders(self, inbox: Sender<Message>, hypervisor: Option<Pid>) {
        std::thread::spawn(move || {
            let mut delivered = None;
            loop {
                let mut orders = self.read_orders();
                if hypervisor.is_some_and(|pid| is_pending(pid, Signal::SIGTERM as i32)) {
                    orders.stop.get_or_insert(Reason::Drained);
                }
                if delivered.replace(orders) != Some(orders) {
                    let _ = inbox.send(Message::Event(Event::Orders(orders)));
                }
                std::thread::sleep(POLL);
            }
        });
    }
}
