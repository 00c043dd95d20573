//! The shim's child: holds the volume and the tap, and runs one Firecracker process at a time.
//!
//! Its standard input is a socket. For each process that it starts, it sends a line with the kernel's path as that
//! process sees it. The shim sends [`RESTART`] or [`QUIT`].

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::chown;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::Command;

use cairn_model::rules::vm::FIRECRACKER;
use cairn_sys::terminal::stderr::tell;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{Uid, getpgrp};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::api::SOCKET;
use super::{Settings, files};
use crate::attempt::WORK;
use crate::driver::Attempt;
use crate::driver::vm::{block_termination, drop_network_capability, inherit, kvm, open_console, volume};
use crate::overlay::tap;
use crate::shim::child;
use crate::storage::volumes::{create_parent, optional};

/// The variable that marks the keeper's child, and gives it the volume's directory.
pub(super) const VOLUME: &str = "CAIRN_FIRECRACKER_VOLUME";
pub(super) const RESTART: u8 = b'r';
pub(super) const QUIT: u8 = b'q';

fn failed(error: io::Error) -> String {
    format!("prepare the VM: {error}")
}

/// Runs the VM to its end, and returns the exit status.
pub(super) fn run(attempt: &Attempt, settings: &Settings) -> Result<i32, String> {
    let vm = &settings.vm;
    let other_user = attempt.launch.user()?.filter(|user| user.uid != Uid::effective());
    if let Some(user) = other_user.as_ref().filter(|_| !kvm::is_open_to_others()) {
        return Err(format!("the user {} cannot open /dev/kvm; give it the group kvm and the mode 660", user.name));
    }
    create_parent(&vm.volumes).map_err(failed)?;
    let (lock, _) = volume::open(attempt, vm, settings, |_| vm.shape(FIRECRACKER.into(), kvm::processor()))?;
    files::write_seed(vm).map_err(failed)?;
    if let Some(user) = &other_user {
        let shared = volume::share(&vm.volume_dir(), user);
        let shared = shared.and_then(|()| chown(attempt.dir.join(WORK), Some(user.uid.as_raw()), None));
        shared.map_err(|error| format!("run as {}: {error}; the node must run as root", user.name))?;
    }
    let kernel = match &settings.kernel {
        Some(path) => File::open(path).and_then(inherit).map_err(|error| format!("{}: {error}", path.display()))?,
        None => vm.kernel.clone().unwrap_or_default().into(),
    };
    let volume = inherit(lock).map_err(failed)?;
    block_termination().map_err(failed)?;
    let unrun = |error: io::Error| format!("run Firecracker: {error}");
    let mut command = child::program(attempt, None);
    command.process_group(getpgrp().as_raw()).env(VOLUME, volume).stdin(open_console(attempt).map_err(unrun)?);
    if let Some(interface) = &vm.interface {
        let user = other_user.map_or(Uid::effective(), |user| user.uid);
        tap::create(interface, user).map_err(|error| format!("create the VM's tap: {error}"))?;
    }
    let status = keep(attempt, command, &kernel).map_err(unrun);
    // After a failure or a kill, the worker deletes it.
    let _ = vm.interface.as_ref().map(tap::delete);
    status
}

fn keep(attempt: &Attempt, mut command: Command, kernel: &Path) -> io::Result<i32> {
    let mut shim = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        let mut child = command.spawn()?;
        shim.write_all(format!("{}\n", kernel.display()).as_bytes())?;
        let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        let mut events = [shim.as_fd(), process.as_fd()].map(|it| PollFd::new(it, PollFlags::POLLIN));
        while poll(&mut events, PollTimeout::NONE) == Err(nix::Error::EINTR) {}
        if let Some(status) = child.try_wait()? {
            status.signal().iter().for_each(|signal| tell(format_args!("Firecracker was killed by signal {signal}")));
            return Ok(status.code().unwrap_or(128 + status.signal().unwrap_or_default()));
        }
        let mut order = [0];
        shim.read_exact(&mut order)?;
        child.kill().and_then(|()| child.wait())?;
        if order == [QUIT] {
            return Ok(0);
        }
        optional(fs::remove_file(attempt.dir.join(WORK).join(SOCKET)))?;
    }
}

/// In the keeper's child: what to execute.
pub(super) fn firecracker(
    attempt: &Attempt,
    settings: &Settings,
    command: &[String],
    volume: &Path,
) -> Result<Command, String> {
    let (program, extra) = command.split_first().ok_or("the command is empty")?;
    // The path of a socket ends at 108 bytes, and other users cannot enter the data directory.
    let work = File::open(attempt.dir.join(WORK)).and_then(inherit).map_err(failed)?;
    block_termination().and_then(|()| drop_network_capability()).map_err(failed)?;
    let mut firecracker = Command::new(if program == FIRECRACKER { &settings.binary } else { Path::new(program) });
    firecracker.current_dir(volume).arg("--api-sock").arg(work.join(SOCKET)).args(extra);
    // Its log goes to the guest's console.
    if extra.iter().all(|word| word != "--level") {
        firecracker.args(["--level", "Error"]);
    }
    Ok(firecracker)
}
