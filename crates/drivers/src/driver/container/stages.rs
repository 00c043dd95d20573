//! `cairn shim-container`: the processes between a shim and runc.
//!
//! ```text
//!   shim ──► run ──► runc ──► init ──► program        runc is process 1 of an outer PID namespace
//!     └────► enter ──► runc exec ──► init ──► command
//!              └─────► sweep
//! ```
//!
//! runc alone would leave its container running when it is killed. Here each process dies with its parent, the kernel
//! kills a PID namespace with its first process, and a mount namespace goes with its last.

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use cairn_sys::terminal::stderr::tell;
use clap::Subcommand;
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Gid, Pid, Uid, getppid, getsid};

use super::ids::Ids;
use super::mounts::BUNDLE;
use super::network::Network;
use super::{INIT, Plan, SELF, Settings, config, mounts, stage};
use crate::attempt::user::WRAPPED_VARIABLE;

/// The exit status when the container, not its program, has failed. Docker uses the same.
const FAILED: i32 = 125;
/// The container's name in runc's state, which is its own.
const ID: &str = "cairn";
/// The file in the bundle that runc writes once the container runs.
const STARTED: &str = "pid";
/// How often a command in a running container is polled.
const EXIT_POLL_MS: u8 = 50;
/// How often the processes of a command that has ended are searched for, if each search finds new ones.
const SWEEPS_MAX: usize = 100;

/// A step between a shim and runc, which runs as a process of its own.
#[derive(Subcommand)]
pub enum Stage {
    /// Create the outer namespaces, and pass signals on to runc
    Run {
        /// The container's plan, as JSON.
        plan: String,
        /// The program to run in the container, and its arguments.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Become runc, as the first process of those namespaces
    Runc {
        /// The process id of the `run` stage; this stage fails if that is not its parent.
        parent: i32,
        /// The path of the runc executable.
        runc: PathBuf,
    },
    /// Run a command in the container of a `run` process
    Enter {
        /// The process id of the container's `run` stage.
        pid: i32,
        /// The path of the runc executable.
        runc: PathBuf,
        /// Further options of `runc exec`.
        #[arg(long = "option")]
        options: Vec<String>,
        /// The program to run in the container, and its arguments.
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Kill that command's processes when it has exited, or standard input ends
    Sweep {
        /// The file to which runc writes the command's process id; the sweep removes it.
        pid_file: PathBuf,
    },
}

impl Stage {
    /// Returns the exit status. This process must have one thread.
    pub fn run(&self) -> i32 {
        let ended = match self {
            Self::Run { plan, command } => run(plan, command),
            Self::Runc { parent, runc } => become_runc(*parent, runc),
            Self::Enter { pid, runc, options, command } => enter(*pid, runc, options, command),
            Self::Sweep { pid_file } => sweep(pid_file),
        };
        match ended {
            Ok(status) => status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(FAILED),
            Err(error) => {
                tell(format_args!("error: the container: {error}"));
                FAILED
            }
        }
    }
}

/// Whether the container of a `run` stage has started.
pub(super) fn has_started(pid: &str) -> bool {
    Path::new(&format!("/proc/{pid}/root{BUNDLE}/state/{ID}/state.json")).exists()
}

pub(super) fn during<E: Into<io::Error>>(what: impl std::fmt::Display) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::other(format!("{what}: {}", error.into()))
}

/// A process's parent, as `/proc` numbers them.
pub(super) fn parent_of(process: &str) -> Option<i32> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

fn run(plan: &str, words: &[String]) -> io::Result<ExitStatus> {
    let plan: Plan = serde_json::from_str(plan)?;
    let parent = getppid();
    if plan.settings.ids == Ids::Single {
        become_root_of_new_namespace().map_err(during("create a user namespace"))?;
    }
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid() != parent {
        return Err(io::Error::other("its shim has ended"));
    }
    // This starts threads, which a process with a new PID namespace cannot.
    let _ports =
        plan.settings.network.as_ref().map(Network::enter).transpose().map_err(during("set up its network"))?;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID).map_err(during("create namespaces"))?;
    let binds = mounts::create(&plan)?;
    let wrapped = (0..).map_while(|index| std::env::var(format!("{WRAPPED_VARIABLE}{index}")).ok());
    config::write(&plan, words, wrapped.collect(), &binds).map_err(during("write config.json"))?;

    let signals = SigSet::all();
    signals.thread_block()?;
    let mut command = stage(Path::new(SELF), "runc");
    // In this process's group, runc would get each signal twice.
    command.arg(std::process::id().to_string()).arg(&plan.settings.tools.runc).process_group(0);
    let mut child = command.spawn().map_err(during("start runc"))?;
    loop {
        match (signals.wait(), child.try_wait()?) {
            // runc has printed why.
            (_, Some(status)) if status.code() == Some(1) && !Path::new(BUNDLE).join(STARTED).exists() => {
                return Ok(ExitStatus::from_raw(FAILED << 8));
            }
            (_, Some(status)) => return Ok(status),
            (Ok(Signal::SIGCHLD) | Err(_), None) => {}
            (Ok(Signal::SIGTERM), None) if send_stop_signal(&plan.settings) => {}
            (Ok(signal), None) => drop(kill(Pid::from_raw(child.id().cast_signed()), signal)),
        }
    }
}

/// Returns false if the image has no stop signal of its own, or the container does not run yet.
fn send_stop_signal(settings: &Settings) -> bool {
    let mut command = runc(&settings.tools.runc);
    command.args(["kill", ID, &settings.stop_signal.to_string()]).stdin(Stdio::null()).stderr(Stdio::null());
    settings.stop_signal > 0 && command.status().is_ok_and(|status| status.success())
}

fn become_root_of_new_namespace() -> io::Result<()> {
    let (user, group) = (Uid::effective(), Gid::effective());
    unshare(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("0 {group} 1"))
}

fn runc(path: &Path) -> Command {
    let mut command = Command::new(path);
    // `--rootless` lets it run without a cgroup of its own, which would outlive a kill.
    command.env_clear().arg("--rootless=true").arg("--root").arg(Path::new(BUNDLE).join("state"));
    command
}

fn become_runc(parent: i32, path: &Path) -> io::Result<ExitStatus> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    // `getppid` is 0 for the first process of a namespace, and /proc is still the worker's.
    if parent_of("self") != Some(parent) {
        return Err(io::Error::other("its shim has ended"));
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, None::<&str>).map_err(during("mount /proc"))?;
    SigSet::all().thread_unblock()?;
    // `--keep` saves the time for a clean-up that the namespaces make needless.
    let mut command = runc(path);
    // Only the proxy's shim sets this variable: the stages get none of the task's.
    command.arg("run").args(std::env::var("LISTEN_FDS").map(|count| format!("--preserve-fds={count}")));
    command.args(["--keep", "--no-new-keyring", "--bundle", BUNDLE, "--pid-file"]);
    Err(during("start runc")(command.arg(Path::new(BUNDLE).join(STARTED)).arg(ID).exec()))
}

fn enter(pid: i32, path: &Path, options: &[String], words: &[String]) -> io::Result<ExitStatus> {
    let open = |name: &str| File::open(format!("/proc/{pid}/ns/{name}")).map_err(during("it does not run"));
    let (user, processes, mounts) = (open("user")?, open("pid_for_children")?, open("mnt")?);
    if user.metadata()?.ino() != fs::metadata("/proc/self/ns/user")?.ino() {
        setns(user, CloneFlags::CLONE_NEWUSER).map_err(during("enter its user namespace"))?;
    }
    if let network = open("net")?
        && network.metadata()?.ino() != fs::metadata("/proc/self/ns/net")?.ino()
    {
        setns(network, CloneFlags::CLONE_NEWNET).map_err(during("enter its network namespace"))?;
    }
    setns(processes, CloneFlags::CLONE_NEWPID).map_err(during("enter its PID namespace"))?;
    setns(mounts, CloneFlags::CLONE_NEWNS).map_err(during("enter its mount namespace"))?;
    if !Path::new(BUNDLE).join("state").join(ID).join("state.json").exists() {
        return Err(io::Error::other("it is still starting"));
    }
    // The command gets a session of its own, which the shim's kill of this process group does not reach.
    let pid_file = Path::new(BUNDLE).join(format!("exec-{}", std::process::id()));
    let mut sweeper = stage(Path::new(SELF), "sweep");
    sweeper.arg(&pid_file).process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut sweeper = sweeper.spawn()?;
    let mut command = runc(path);
    command.arg("exec").args(options).arg("--env").arg(mark(&pid_file)).arg("--pid-file").arg(pid_file);
    if io::stdin().is_terminal() {
        command.arg("--tty").args(std::env::var("TERM").map(|term| format!("--env=TERM={term}")));
    }
    let status = command.args([ID, INIT, "-s", "--"]).args(words).status();
    sweeper.wait().and(status)
}

/// The variable by which a command's processes are found after they have left its session.
fn mark(pid_file: &Path) -> String {
    format!("CAIRN_COMMAND={}", pid_file.file_name().unwrap_or_default().display())
}

fn sweep(pid_file: &Path) -> io::Result<ExitStatus> {
    let leader = || fs::read_to_string(pid_file)?.trim().parse().map(Pid::from_raw).map_err(io::Error::other);
    // runc outlasts the command for as long as any process holds its output open.
    let has_exited = || leader().is_ok_and(|pid| kill(pid, None) == Err(nix::Error::ESRCH));
    let input = io::stdin();
    while !has_exited() && poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], EXIT_POLL_MS)? == 0 {}
    // runc writes the file after it has started the command, and may have been killed in between.
    let session = leader().ok();
    let mark = mark(pid_file);
    let is_marked = |pid: Pid| {
        fs::read(format!("/proc/{pid}/environ"))
            .is_ok_and(|all| all.split(|byte| *byte == 0).any(|it| it == mark.as_bytes()))
    };
    let is_in_session = |pid: Pid| session.is_some_and(|session| getsid(Some(pid)) == Ok(session));
    // A process may fork between the listing and its kill. One that was killed stays listed until it is reaped.
    let mut killed = std::collections::BTreeSet::new();
    for _ in 0..SWEEPS_MAX {
        let before = killed.len();
        let pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        for pid in pids.map(Pid::from_raw).filter(|pid| is_in_session(*pid) || is_marked(*pid)) {
            let _ = kill(pid, Signal::SIGKILL);
            killed.insert(pid);
        }
        if killed.len() == before {
            break;
        }
    }
    fs::remove_file(pid_file).map(|()| ExitStatus::default())
}
