//! The running program of an attempt: its process group, its output, and the threads that serve it.

use std::fs;
use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::cgroup::Group;
use super::vm::VmThread;
use super::{Message, exec, probe, reap};
use crate::limits::OUTPUT_PIECE_BYTES;
use crate::os::attempt::NOT_STARTED;
use crate::os::attempt::output::{STDERR, STDOUT, Writer};
use crate::os::driver::Attempt;
use crate::os::process::signals::signal_mask;
use crate::supervisor::{Termination, vm};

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
}

impl Program {
    /// Starts the program. After an error, nothing of it runs.
    pub(super) fn start(attempt: &Attempt, inbox: &Sender<Message>) -> io::Result<(Self, Option<vm::Boot>)> {
        let name = format!("{}-{}", attempt.token(), std::process::id());
        let cgroup = attempt.launch.bounds.map(|bounds| Group::new(&name, bounds)).transpose()?;
        let cgroup_path = cgroup.as_ref().map(|group| group.path.clone());
        let output = Arc::new(Mutex::new(Writer::open(&attempt.dir)?));
        let mut command = exec::command(attempt, cgroup_path.as_deref(), None);
        let hypervisor = attempt.driver.attach(attempt, &mut command)?;
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let pid = Pid::from_raw(child.id().cast_signed());

        let (is_copying, copying) = mpsc::channel();
        spawn_copy(STDOUT, child.stdout.take().expect("it is piped"), output.clone(), is_copying.clone());
        spawn_copy(STDERR, child.stderr.take().expect("it is piped"), output.clone(), is_copying);
        let exits = inbox.clone();
        std::thread::spawn(move || drop(exits.send(Message::Exited(child.wait()))));
        let boot = hypervisor.as_ref().map(|_| vm::Boot { attempt: attempt.token() });
        let vm = hypervisor.map(|hypervisor| VmThread::spawn(attempt.dir.clone(), hypervisor, inbox.clone()));
        let prober = probe::spawn(attempt.clone(), cgroup_path, inbox.clone());
        Ok((Self { pid, cgroup, output, copying, prober, vm }, boot))
    }

    pub(super) fn signal(&self, signal: Signal) {
        let _ = killpg(self.pid, signal);
    }

    pub(super) fn send_to_prober(&self, job: probe::Job) {
        let _ = self.prober.as_ref().expect("the attempt has a health check").send(job);
    }

    pub(super) fn send_to_vm(&self, effect: vm::Effect) {
        self.vm.as_ref().expect("the attempt is a VM").send(effect);
    }

    /// Kills what the exited program has left, drains its output, and collects the facts of its end.
    pub(super) fn clean_up(&self, dir: &Path, status: ExitStatus) -> Termination {
        self.signal(Signal::SIGKILL);
        let survivors = reap::kill_all();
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
            output.lost.as_ref().map(|error| format!("output was lost: {error}")),
            (!is_drained).then(|| "output may be missing: a process outside the task holds its pipe".into()),
            (survivors > 0).then(|| format!("{survivors} processes could not be killed")),
        ];
        let exec_error = fs::read_to_string(dir.join(NOT_STARTED)).ok();
        Termination {
            code: status.code(),
            signal: status.signal(),
            // The shim blocks the signals that stop a process, so they stay pending.
            was_shim_signalled: status.signal().is_some_and(|signal| signal_mask("ShdPnd:") >> (signal - 1) & 1 == 1),
            exec_error: exec_error.filter(|error| !error.is_empty() && status.code() == Some(exec::EXEC_FAILED)),
            exceeded_limit: self.cgroup.as_ref().and_then(Group::exceeded_limit),
            last_error_line: output.last_error_line(),
            warnings: warnings.into_iter().flatten().collect(),
        }
    }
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
