//! Gives a program its user, directory and environment, as cron does. It runs in the shim's child, just before `exec`.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_model::headers::TOKEN_VARIABLE;
use cairn_model::rules::task::START_VARIABLES;
use cairn_sys::process::notify::NOTIFY_SOCKET;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::{SFlag, fstat};
use nix::unistd::{Uid, User, getppid, setgid, setgroups, setuid};

use crate::attempt::user::{WRAPPED_VARIABLE, secret_variable};
use crate::attempt::{LaunchFile, MARK, MOUNT_POINT, WORK};
use crate::driver::Attempt;

/// Variables that are the node's own, or may hold the credentials of the user who started it.
const NOT_INHERITED: [&str; 6] =
    ["CAIRN_JOIN_TOKEN", "CAIRN_USER", "CAIRN_PASSWORD", "CAIRN_TOKEN_FILE", TOKEN_VARIABLE, NOTIFY_SOCKET];
/// All that a confined attempt inherits.
const INHERITED: [&str; 5] = ["PATH", "LANG", "LC_ALL", "TZ", "TERM"];

/// Changes this process's user and directory, and sets the environment of `program`.
pub(super) fn enter(program: &mut Command, attempt: &Attempt, is_probe: bool) -> Result<(), String> {
    let launch = &attempt.launch;
    let is_set = |name: &str| launch.env.iter().map(|(other, _)| other).chain(&launch.secrets).any(|it| it == name);
    if launch.is_sandboxed {
        confine_environment(program, launch, false);
        wrap_variables(program, launch);
    } else if launch.confinement.is_some() {
        confine_environment(program, launch, is_probe || attempt.driver.takes_variables());
    }
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if (NOT_INHERITED.contains(&&*name) || name.starts_with(START_VARIABLES)) && !is_set(&name) {
            program.env_remove(name);
        }
    }
    let mut work = attempt.dir.join(WORK);
    if let Some(user) = launch.user()? {
        let (home, shell) = (user.dir.display().to_string(), user.shell.display().to_string());
        let account = [("HOME", &home), ("USER", &user.name), ("LOGNAME", &user.name), ("SHELL", &shell)];
        program.envs(account.into_iter().filter(|(name, _)| !is_set(name)));
        if !launch.run_as.is_empty() && user.uid != Uid::effective() {
            work = directory(launch, &user);
            become_user(attempt, &user, is_probe)
                .map_err(|error| format!("run as {}: {error}; the node must run as root", user.name))?;
        }
    }
    if !launch.dir.is_empty() && !launch.is_sandboxed {
        work = launch.dir.clone().into();
    }
    std::env::set_current_dir(&work).map_err(|error| format!("run in {}: {error}", work.display()))?;
    if !is_set("PWD") {
        program.env("PWD", work);
    }
    Ok(())
}

fn confine_environment(program: &mut Command, launch: &LaunchFile, takes_variables: bool) {
    program.env_clear().envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
    let secrets = launch.secrets.iter().enumerate().filter(|_| takes_variables);
    program.envs(secrets.filter_map(|(index, name)| Some((name, std::env::var_os(secret_variable(index))?))));
    let variables = launch.env.iter().filter(|(name, _)| takes_variables || name == MARK);
    program.envs(variables.map(|(name, value)| (name, value)));
}

/// Gives a runtime its program's variables under other names. Later ones take precedence.
fn wrap_variables(runtime: &mut Command, launch: &LaunchFile) {
    let secrets = launch.secrets.iter().enumerate();
    let secrets = secrets.filter_map(|(index, name)| Some((name.clone(), std::env::var(secret_variable(index)).ok()?)));
    let variables = secrets.chain(launch.env.iter().filter(|(name, _)| name != MARK).cloned());
    for (index, (name, value)) in variables.enumerate() {
        runtime.env(format!("{WRAPPED_VARIABLE}{index}"), format!("{name}={value}"));
    }
}

/// Other users cannot enter the attempt's directory. System users often have no home.
fn directory(launch: &LaunchFile, user: &User) -> PathBuf {
    match launch.has_mounts {
        true => Path::new(MOUNT_POINT).join(WORK),
        false if user.dir.is_dir() => user.dir.clone(),
        false => "/".into(),
    }
}

fn become_user(attempt: &Attempt, user: &User, is_probe: bool) -> io::Result<()> {
    // nginx and others open /dev/stderr, which takes permission on the pipe.
    for stream in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
        let is_pipe = SFlag::from_bits_truncate(fstat(stream)?.st_mode) & SFlag::S_IFMT == SFlag::S_IFIFO;
        if attempt.launch.has_mounts && (is_pipe || stream.is_terminal()) {
            fchown(stream, Some(user.uid.as_raw()), None)?;
        }
    }
    let mut groups = attempt.launch.groups(user)?;
    groups.extend(attempt.driver.device_group().filter(|_| !is_probe));
    let shim = getppid();
    setgroups(&groups).and_then(|()| setgid(user.gid)).and_then(|()| setuid(user.uid))?;
    // A change of user clears the parent-death signal.
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    if getppid() == shim { Ok(()) } else { Err(io::Error::other("its shim has ended")) }
}
