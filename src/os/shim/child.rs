//! `cairn shim-exec`: the child of a shim, which sets itself up and then executes the program, a probe or a user's command.
//!
//! Slow preparation, such as creating a disk, happens here, where the shim can kill it at any time.

use std::ffi::CString;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Uid, User, getppid, initgroups, setgid, setsid, setuid};

use super::cgroup::{self, GROUP};
use super::directories;
use crate::os::attempt::{LaunchFile, MOUNT_POINT, NOT_STARTED, WORK};
use crate::os::driver::Attempt;
use crate::os::process::notify::NOTIFY_SOCKET;
use crate::os::process::own_binary;
use crate::os::process::signals::signal_mask;
use crate::os::terminal::stderr::tell;

/// The exit status of a child that could not execute its command.
pub(super) const EXEC_FAILED: i32 = 127;
/// The variable that marks a child which runs beside the program: a probe, or a user's command.
const BESIDE: &str = "CAIRN_SHIM_PROBE";
/// Its value if the child's standard input is to be its controlling terminal.
const WITH_TERMINAL: &str = "terminal";
/// Variables that are the node's own, or may hold the credentials of the user who started it.
const NOT_INHERITED: [&str; 4] = ["CAIRN_USER", "CAIRN_PASSWORD", "CAIRN_TOKEN_FILE", NOTIFY_SOCKET];

/// The command that starts the attempt's program, in a new process group.
pub(super) fn program(attempt: &Attempt, cgroup: Option<&Path>) -> Command {
    let mut command = command(attempt, cgroup, &attempt.launch.command);
    command.env_remove(BESIDE).process_group(0);
    command
}

/// The command that runs `words` in the program's surroundings, in a new process group.
pub(super) fn beside(attempt: &Attempt, cgroup: Option<&Path>, words: &[String], has_terminal: bool) -> Command {
    let mut command = command(attempt, cgroup, words);
    match has_terminal {
        // It starts a session, which the leader of a group cannot.
        true => command.env(BESIDE, WITH_TERMINAL),
        false => command.env(BESIDE, "1").process_group(0),
    };
    command
}

fn command(Attempt { dir, launch, .. }: &Attempt, cgroup: Option<&Path>, words: &[String]) -> Command {
    let mut command = Command::new(own_binary());
    command.arg("shim-exec").arg(dir).arg(std::process::id().to_string()).arg("--").args(words);
    command.envs(launch.env.iter().map(|(name, value)| (name, value))).current_dir(dir.join(WORK));
    command.env_remove(GROUP).envs(cgroup.map(|path| (GROUP, path)));
    command
}

/// Executes `command` as part of the attempt in `dir`, so that it dies with the process `shim`.
///
/// Returns an exit status only on failure, whose cause it records in `dir`.
pub fn become_program(dir: &Path, shim: i32, command: &[String]) -> i32 {
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    // The shim may have died before that.
    if getppid().as_raw() != shim {
        return 1;
    }
    // The program must not inherit the shim's signal mask.
    let _ = SigSet::all().thread_unblock();
    restore_ignored_signals();
    let beside = std::env::var_os(BESIDE);
    if beside.as_ref().is_some_and(|value| value == WITH_TERMINAL) {
        let _ = setsid().map(|_| rustix::process::ioctl_tiocsctty(std::io::stdin()));
    }
    let is_probe = beside.is_some();
    // Created before the user changes.
    let report = (!is_probe).then(|| File::create(dir.join(NOT_STARTED)));
    let error = match prepare(dir, command, is_probe) {
        Ok(mut program) => format!("{}: {}", command[0], program.exec()),
        Err(error) => error,
    };
    match report {
        Some(file) => drop(file.and_then(|file| file.write_all_at(error.as_bytes(), 0))),
        None => tell(format_args!("error: {error}")),
    }
    EXEC_FAILED
}

fn prepare(dir: &Path, command: &[String], is_probe: bool) -> Result<Command, String> {
    let attempt = Attempt::open(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    // Without limits the group only helps to find the processes.
    cgroup::enter().or_else(|error| attempt.launch.bounds.map_or(Ok(()), |_| Err(error)))?;
    if attempt.launch.has_mounts {
        directories::mount_for_user(&attempt).map_err(|error| {
            let user = &attempt.launch.run_as;
            format!("show {user} its volumes and templates: {error}; the node needs CAP_SYS_ADMIN for that")
        })?;
    }
    let mut program = match is_probe {
        true => attempt.driver.probe(&attempt, command),
        false => attempt.driver.prepare(&attempt, command)?,
    };
    program.env_remove(GROUP).env_remove(BESIDE);
    set_user_and_directory(&mut program, dir, &attempt.launch)?;
    Ok(program)
}

/// Restores the default action of signals that the node ignores, as under `nohup`: `exec` resets a handled signal, but
/// keeps an ignored one.
fn restore_ignored_signals() {
    use tokio::signal::unix::{SignalKind, signal};
    let pipe = 1 << (Signal::SIGPIPE as i32 - 1);
    // The standard library resets SIGPIPE itself.
    let ignored = signal_mask("SigIgn:") & !pipe;
    if ignored == 0 {
        return;
    }
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() else { return };
    let _entered = runtime.enter();
    for number in (1..=31).filter(|number| ignored >> (number - 1) & 1 == 1) {
        // Some signals cannot be handled.
        let _ = signal(SignalKind::from_raw(number));
    }
}

/// Gives a program its user, directory and environment, as cron does.
fn set_user_and_directory(program: &mut Command, dir: &Path, launch: &LaunchFile) -> Result<(), String> {
    let user = match &*launch.run_as {
        // A small container may have no user database.
        "" => Ok(User::from_uid(Uid::effective()).unwrap_or_default()),
        name => User::from_name(name),
    };
    let user = user.map_err(|error| format!("find user {:?}: {error}", launch.run_as))?;
    let is_set = |name: &str| launch.env.iter().map(|(other, _)| other).chain(&launch.secrets).any(|it| it == name);
    for name in NOT_INHERITED.iter().filter(|name| !is_set(name)) {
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
            // Other users cannot enter the attempt's directory. System users often have no home.
            work = match launch.has_mounts {
                true => Path::new(MOUNT_POINT).join(WORK),
                false if user.dir.is_dir() => user.dir.clone(),
                false => "/".into(),
            };
            let groups = CString::new(user.name.clone()).map_err(|error| error.to_string())?;
            let become_user =
                initgroups(&groups, user.gid).and_then(|()| setgid(user.gid)).and_then(|()| setuid(user.uid));
            become_user.map_err(|error| format!("run as {}: {error}; the node must run as root", user.name))?;
            // A change of user clears the parent-death signal.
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
