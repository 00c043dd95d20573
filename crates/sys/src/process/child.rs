//! Child processes: one that inherits this process's standard streams and dies with it, and one that outlives it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getppid};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

use crate::own_binary;
use crate::terminal::stderr;

/// Execs `command`, which Linux kills when `parent` dies. Returns an exit status only on failure.
pub fn become_program(parent: i32, command: &[String]) -> i32 {
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
    // The parent may have died before the death signal was set.
    if getppid().as_raw() != parent {
        return 1;
    }
    let error = Command::new(&command[0]).args(&command[1..]).exec();
    stderr::tell(format_args!("error: start {}: {error}", command[0]));
    127
}

/// A command whose arguments are a program that dies with this thread. Cairn's `binary` runs first, for [`become_program`].
pub fn tied(binary: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(binary);
    command.arg("beside").arg(std::process::id().to_string()).arg("--");
    command
}

/// Starts this binary in a process group of its own, and gives it `input`.
pub fn detach(arguments: Vec<OsString>, input: &[u8]) -> io::Result<()> {
    let mut command = Command::new(own_binary());
    command.args(arguments).process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn()?.stdin.take().expect("it is piped").write_all(input)
}

/// Runs a program for at most `timeout`, and returns its standard output. If it fails, the error is the end of its
/// standard error.
pub fn output_within(command: &mut Command, timeout: Duration) -> io::Result<Vec<u8>> {
    const OUTPUT_BYTES_MAX: u64 = 8 << 20;
    const ERROR_CHARS: usize = 600;
    let program = command.get_program().display().to_string();
    // Files cannot fill up as pipes do.
    let mut files = [memory_file()?, memory_file()?];
    command.stdout(files[0].try_clone()?).stderr(files[1].try_clone()?);
    let mut child = command.spawn().map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    let began = Instant::now();
    while child.try_wait()?.is_none() && began.elapsed() < timeout {
        std::thread::sleep((began.elapsed() / 10).clamp(Duration::from_millis(1), Duration::from_millis(50)));
    }
    let Some(status) = child.try_wait()? else {
        child.kill().and_then(|()| child.wait())?;
        return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{program} has not ended within {timeout:?}")));
    };
    let (file, mut bytes) = (&mut files[usize::from(!status.success())], Vec::new());
    file.rewind().and_then(|()| file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes))?;
    if status.success() {
        return Ok(bytes);
    }
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().rfind(|line| !line.trim().is_empty()).map(|line| line.trim_start_matches("error: "));
    Err(io::Error::other(line.map_or(format!("{program}: {status}"), |line| line.chars().take(ERROR_CHARS).collect())))
}

/// A file that is never written to a disk.
#[cfg(target_os = "linux")]
pub fn memory_file() -> io::Result<File> {
    use nix::sys::memfd::{MFdFlags, memfd_create};
    Ok(memfd_create("cairn", MFdFlags::MFD_CLOEXEC)?.into())
}

/// A file without a name. Only Linux can keep it off the disk.
#[cfg(not(target_os = "linux"))]
pub fn memory_file() -> io::Result<File> {
    tempfile::tempfile()
}

/// A running program.
pub struct Child {
    pid: Pid,
    ended: JoinHandle<io::Result<ExitStatus>>,
}

impl Child {
    /// Starts `command` with additional environment variables. If the exec fails, the child prints the error and exits
    /// with status 127.
    ///
    /// # Errors
    /// An I/O error.
    ///
    /// # Panics
    /// If `command` is empty.
    pub fn start(command: &[String], environment: &[(&str, String)]) -> io::Result<Self> {
        assert!(!command.is_empty(), "the command line demands a program");
        // Ignore Ctrl-Z: the child would keep running while this process is stopped.
        drop(signal(SignalKind::from_raw(Signal::SIGTSTP as i32))?);
        let environment = environment.iter().map(|(name, value)| (name, value));
        let mut binary = tied(own_binary());
        binary.args(command);
        // A separate process group lets signals reach the child's descendants too.
        let mut child = binary.envs(environment).process_group(0).spawn()?;
        let pid = Pid::from_raw(i32::try_from(child.id()).map_err(io::Error::other)?);
        let guard =
            cfg!(target_os = "macos").then(|| start_guard(pid)).transpose().inspect_err(|_| drop(child.kill()))?;
        let wait = move || {
            let status = child.wait();
            if let Some(mut guard) = guard {
                guard.kill().and_then(|()| guard.wait())?;
            }
            status
        };
        Ok(Self { pid, ended: tokio::task::spawn_blocking(wait) })
    }

    /// Waits for the child and returns its exit status, or 128 plus the signal number, as shells do.
    ///
    /// # Errors
    /// An I/O error.
    pub async fn wait(&mut self) -> io::Result<i32> {
        let status = (&mut self.ended).await.map_err(io::Error::other)??;
        Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1))
    }

    /// Sends SIGTERM to the child's process group, then SIGCONT in case it is stopped on terminal access. Does nothing
    /// if the group has exited.
    pub fn terminate(&self) {
        let _ = killpg(self.pid, Signal::SIGTERM);
        let _ = killpg(self.pid, Signal::SIGCONT);
    }

    /// Sends SIGKILL to the child's process group. Returns false if that is denied because it runs as another user.
    pub fn kill(&self) -> bool {
        killpg(self.pid, Signal::SIGKILL) != Err(Errno::EPERM)
    }
}

/// Takes the place of the parent-death signal: a shell that kills `pid` when its pipe from this process closes.
fn start_guard(pid: Pid) -> io::Result<std::process::Child> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &format!("read -r line; kill -KILL {pid}")]).process_group(0);
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guard_kills_its_program_when_its_pipe_closes() {
        let mut program = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let mut guard = start_guard(Pid::from_raw(program.id().cast_signed())).unwrap();
        // `wait` closes the pipe first.
        guard.wait().unwrap();
        assert_eq!(program.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
    }
}
