//! The running program of an attempt: its process group, its output, and the threads that serve it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::limits::OUTPUT_PIECE_BYTES;
use cairn_sys::process::signals::is_pending;
use cairn_worker::supervisor::{Termination, vm};
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::stat::fstat;
use nix::unistd::{Pid, getpgid};

use super::cgroup::Group;
use super::disk_guard::DiskGuard;
use super::vm::VmThread;
use super::{Message, child, directories, exec, probe, reap};
use crate::attempt::output::{STDERR, STDOUT, Writer};
use crate::attempt::processes::Marks;
use crate::attempt::{NOT_STARTED, processes};
use crate::driver::Attempt;
use crate::storage::prepared::InUse;

/// How long output may still arrive after the attempt's last process has ended.
const LAST_OUTPUT: Duration = Duration::from_secs(1);

pub(super) struct Program {
    pub(super) pid: Pid,
    cgroup: Option<Group>,
    output: Arc<Mutex<Writer>>,
    /// Disconnects when both output pipes have been read to their end.
    copying: Receiver<()>,
    prober: Option<Sender<probe::Job>>,
    vm: Option<VmThread>,
    guard: Option<DiskGuard>,
    _volume_lock: Option<File>,
    _prepared: Vec<InUse>,
}

impl Program {
    /// Starts the program. After an error, nothing of it runs.
    pub(super) fn start(attempt: &Attempt, inbox: &Sender<Message>) -> io::Result<(Self, Option<vm::Boot>)> {
        let name = format!("{}-{}", attempt.token(), std::process::id());
        let volume = match (&attempt.launch.staging, &attempt.launch.volume) {
            (Some(staging), _) => Some(directories::open_staging(&staging.dir)?),
            (None, Some(volume)) => Some(directories::open(attempt, volume)?),
            (None, None) => None,
        };
        let prepared = hold_prepared(attempt)?;
        let cgroup = match attempt.launch.bounds {
            Some(bounds) => Some(Group::new(&name, bounds)?),
            None => Group::below_own(&name),
        };
        let cgroup_path = cgroup.as_ref().map(|group| group.path.clone());
        let output = Arc::new(Mutex::new(Writer::open(&attempt.dir)?));
        let ((stdout, child_stdout), (stderr, child_stderr)) = (io::pipe()?, io::pipe()?);
        let pipes = vec![fstat(stdout.as_fd())?.st_ino, fstat(stderr.as_fd())?.st_ino];
        processes::write(&attempt.dir, &Marks { cgroup: cgroup_path.clone(), pipes });
        let mut command = child::program(attempt, cgroup_path.as_deref());
        let mut hypervisor = attempt.driver.attach(attempt, &mut command)?;
        attempt.launch.proxy.iter().try_for_each(|proxy| proxy.serve_challenges())?;
        let mut child = command.stdout(child_stdout).stderr(child_stderr).spawn()?;
        // It holds the pipes' other ends.
        drop(command);
        let pid = Pid::from_raw(child.id().cast_signed());

        let (is_copying, copying) = mpsc::channel();
        spawn_copy(STDOUT, stdout, output.clone(), is_copying.clone());
        spawn_copy(STDERR, stderr, output.clone(), is_copying);
        let exits = inbox.clone();
        std::thread::spawn(move || drop(exits.send(Message::Exited(child.wait()))));
        if attempt.launch.serves_captures {
            let copier = hypervisor.as_mut().and_then(|hypervisor| hypervisor.take_disk_copier());
            super::freezer::serve(&attempt.dir, cgroup_path.clone(), copier, inbox.clone());
        }
        let boot = hypervisor.as_ref().map(|_| vm::Boot { attempt: attempt.token() });
        let vm = hypervisor.map(|hypervisor| VmThread::spawn(attempt.dir.clone(), hypervisor, inbox.clone()));
        let prober = probe::spawn(attempt.clone(), cgroup_path.clone(), inbox.clone());
        if vm.is_none() {
            exec::serve(attempt.clone(), cgroup_path);
        }
        let guard = attempt.driver.is_sandboxed().then(|| DiskGuard::spawn(attempt.dir.clone(), pid));
        Ok((Self { pid, cgroup, output, copying, prober, vm, guard, _volume_lock: volume, _prepared: prepared }, boot))
    }

    /// Signals the program's process group.
    pub(super) fn signal(&self, signal: Signal) {
        let _ = killpg(self.pid, signal);
    }

    /// Signals the processes that have left that group.
    pub(super) fn signal_rest(&self, signal: Signal) {
        let all =
            reap::program_and_orphans().into_iter().flat_map(|pid| reap::descendants(pid).into_iter().chain([pid]));
        for pid in all.filter(|pid| getpgid(Some(*pid)).is_ok_and(|group| group != self.pid)) {
            let _ = kill(pid, signal);
        }
    }

    pub(super) fn set_frozen(&self, is_frozen: bool) {
        self.cgroup.iter().for_each(|group| group.set_frozen(is_frozen));
    }

    pub(super) fn is_vm(&self) -> bool {
        self.vm.is_some()
    }

    pub(super) fn send_to_prober(&self, job: probe::Job) {
        let _ = self.prober.as_ref().expect("the attempt has a health check").send(job);
    }

    pub(super) fn send_to_vm(&self, effect: vm::Effect) {
        self.vm.as_ref().expect("the attempt is a VM").send(effect);
    }

    /// Kills what the exited program has left, drains its output, and collects the facts of its end.
    pub(super) fn clean_up(&self, attempt: &Attempt, status: ExitStatus) -> Termination {
        self.signal(Signal::SIGKILL);
        let mut survivors = reap::kill_all();
        // No other attempt may use a volume while a process, stuck in the kernel perhaps, can still write to it.
        while survivors > 0 && attempt.launch.volume.is_some() {
            survivors = reap::kill_all();
        }
        let dir = &attempt.dir;
        self.vm.iter().for_each(VmThread::close);
        let is_drained = loop {
            match self.copying.recv_timeout(LAST_OUTPUT) {
                Err(RecvTimeoutError::Disconnected) => break true,
                // The writer waits for a slow reader.
                Err(RecvTimeoutError::Timeout) if self.output.try_lock().is_err() => {}
                Err(RecvTimeoutError::Timeout) | Ok(()) => break false,
            }
        };
        let output = self.output.lock().expect("no code panics while it holds the output");
        let warnings = [
            self.guard.as_ref().and_then(|guard| guard.verdict.get().cloned()),
            output.lost.as_ref().map(|error| format!("output was lost: {error}")),
            (!is_drained).then(|| "output may be missing: a process outside the task holds its pipe".into()),
            (survivors > 0).then(|| format!("{survivors} processes could not be killed")),
        ];
        let exec_error = fs::read_to_string(dir.join(NOT_STARTED)).ok();
        Termination {
            code: status.code(),
            signal: status.signal(),
            was_shim_signalled: was_shim_signalled(status),
            exec_error: exec_error.filter(|error| !error.is_empty() && status.code() == Some(child::EXEC_FAILED)),
            exceeded_limit: self.cgroup.as_ref().and_then(Group::exceeded_limit),
            last_error_line: output.last_error_line(&super::masks()),
            warnings: warnings.into_iter().flatten().collect(),
        }
    }
}

/// Marks the attempt's unpacked image and artifacts as in use.
pub(super) fn hold_prepared(attempt: &Attempt) -> io::Result<Vec<InUse>> {
    let unpacked = attempt.launch.artifacts.iter().filter(|it| it.is_directory).map(|it| &it.from);
    unpacked.chain(&attempt.launch.program).map(|it| InUse::new(it)).collect()
}

/// Whether the shim has received the signal that ended a process. It blocks such signals, so they stay pending.
pub(super) fn was_shim_signalled(status: ExitStatus) -> bool {
    status.signal().is_some_and(|signal| is_pending(Pid::this(), signal))
}

fn spawn_copy(stream: u8, mut pipe: impl Read + Send + 'static, output: Arc<Mutex<Writer>>, is_copying: Sender<()>) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; OUTPUT_PIECE_BYTES];
        loop {
            match pipe.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => break,
                Ok(len) => {
                    output.lock().expect("no code panics while it holds the output").write(stream, &buffer[..len])
                }
            }
        }
        drop(is_copying);
    });
}
