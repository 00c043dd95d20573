//! `cairn shim-exec`: the child of a shim, which sets itself up and then executes the program, a probe or a user's command.
//!
//! Slow preparation, such as creating a disk, happens here, where the shim can kill it at any time.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use cairn_sys::process::own_binary;
use cairn_sys::process::signals::signal_mask;
use cairn_sys::terminal::stderr::tell;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{getppid, setsid};

use super::cgroup::GROUP;
use super::{artifacts, cgroup, directories, surroundings};
use crate::attempt::{MARK, MASKS, NOT_STARTED, WORK};
use crate::driver::Attempt;

/// The exit status of a child that could not execute its command.
pub(super) const EXEC_FAILED: i32 = 127;
/// The variable that marks a child which runs beside the program: a probe, or a user's command.
const BESIDE: &str = "CAIRN_SHIM_PROBE";
/// Its value if the child's standard input is to be its controlling terminal.
const WITH_TERMINAL: &str = "terminal";
/// The variable in which a child gets the address of a repository, for restic.
const ADDRESS: &str = "CAIRN_SHIM_ADDRESS";

/// The command that starts the attempt's program, in a new process group.
pub(crate) fn program(attempt: &Attempt, cgroup: Option<&Path>) -> Command {
    let mut command = command(attempt, cgroup, &attempt.launch.command);
    command.env_remove(BESIDE).process_group(0);
    command
}

/// The command that runs `words` in the program's surroundings, in a new process group.
pub(crate) fn beside(attempt: &Attempt, cgroup: Option<&Path>, words: &[String], has_terminal: bool) -> Command {
    let mut command = command(attempt, cgroup, words);
    match has_terminal {
        // It starts a session, which the leader of a group cannot.
        true => command.env(BESIDE, WITH_TERMINAL),
        false => command.env(BESIDE, "1").process_group(0),
    };
    command
}

/// Like [`beside`], for restic. The address may have a password, so it is no argument.
pub(crate) fn restic(attempt: &Attempt, words: &[String], address: &str) -> Command {
    let mut command = beside(attempt, None, words, false);
    command.env(ADDRESS, address);
    command
}

fn command(Attempt { dir, launch, .. }: &Attempt, cgroup: Option<&Path>, words: &[String]) -> Command {
    let mut command = Command::new(own_binary());
    command.arg("shim-exec").arg(dir).arg(std::process::id().to_string()).arg("--").args(words);
    // The child of a confined attempt is root until it executes the program.
    let env = launch.env.iter().filter(|(name, _)| !launch.hides_variables() || name == MARK);
    command.env_remove(MASKS).envs(env.map(|(name, value)| (name, value))).current_dir(dir.join(WORK));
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
    let beside = std::env::var_os(BESIDE);
    // This comes before anything else opens a descriptor.
    let attempt = open(dir, beside.is_some());
    restore_ignored_signals();
    if beside.as_ref().is_some_and(|value| value == WITH_TERMINAL) {
        let _ = setsid().map(|_| rustix::process::ioctl_tiocsctty(std::io::stdin()));
    }
    let is_probe = beside.is_some();
    // Created before the user changes.
    let report = (!is_probe).then(|| File::create(dir.join(NOT_STARTED)));
    let error = match attempt.and_then(|attempt| prepare(attempt, command, is_probe)) {
        Ok(mut program) => {
            let error = program.exec();
            format!("{}: {error}{}", command[0], hint(Path::new(program.get_program()), &error))
        }
        Err(error) => error,
    };
    match report {
        Some(file) => drop(file.and_then(|file| file.write_all_at(error.as_bytes(), 0))),
        None => tell(format_args!("error: {error}")),
    }
    EXEC_FAILED
}

/// Why a file that exists could not be executed, where the system's error would mislead.
fn hint(program: &Path, error: &io::Error) -> String {
    let Some(found) = program.metadata().ok().filter(|found| found.is_file()) else { return String::new() };
    match error.kind() {
        io::ErrorKind::NotFound if program.components().count() == 1 => {
            format!("; for the file in the working directory, write ./{}", program.display())
        }
        io::ErrorKind::NotFound => "; its interpreter is missing, or its first line ends with CRLF".into(),
        io::ErrorKind::PermissionDenied if found.mode() & 0o111 == 0 => "; it has no execute bit".into(),
        _ => String::new(),
    }
}

fn open(dir: &Path, is_probe: bool) -> Result<Attempt, String> {
    let attempt = Attempt::open(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    if !is_probe && let Some(proxy) = &attempt.launch.proxy {
        proxy.bind()?;
    }
    Ok(attempt)
}

fn prepare(attempt: Attempt, command: &[String], is_probe: bool) -> Result<Command, String> {
    // Without limits the group only helps to find the processes.
    cgroup::enter().or_else(|error| attempt.launch.bounds.map_or(Ok(()), |_| Err(error)))?;
    if !is_probe {
        artifacts::place_all(&attempt)?;
        super::capture::take_for_program(&attempt)?;
    }
    if attempt.launch.has_mounts {
        directories::mount_for_user(&attempt).map_err(|error| {
            let user = &attempt.launch.run_as;
            format!("show {user} its directories: {error}; the node needs CAP_SYS_ADMIN for that")
        })?;
    }
    let mut program = match is_probe {
        true => attempt.driver.probe(&attempt, command)?,
        false => attempt.driver.prepare(&attempt, command)?,
    };
    program.env_remove(GROUP).env_remove(BESIDE);
    surroundings::enter(&mut program, &attempt, is_probe)?;
    if is_probe && let Some(address) = std::env::var_os(ADDRESS) {
        program.env_remove(ADDRESS).env(crate::storage::restic::ADDRESS_VARIABLE, address);
    }
    if !is_probe && attempt.launch.proxy.is_some() {
        program.envs(super::proxy::variables(std::process::id()));
    }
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
