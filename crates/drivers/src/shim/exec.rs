//! Runs users' commands beside the program, each on threads of its own: `cairn task exec`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{Builder, sleep};
use std::time::Duration;

use cairn_model::limits::{EXEC_PIECE_BYTES, EXECS_MAX};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{ExecOutput, Exit, OutputRecord, TerminalSize};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use super::cgroup::Group;
use super::child;
use crate::attempt::exec::{frame, listen, read_input};
use crate::driver::Attempt;

/// How often a command's process is polled, in milliseconds.
const EXIT_POLL: u8 = 20;
/// How long a process that has escaped the command's kill may keep its output open.
const LAST_OUTPUT: Duration = Duration::from_secs(1);
/// The pause after a connection could not be accepted, for lack of descriptors perhaps.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Ctrl-D, which is the end of input on a terminal.
const END_OF_INPUT: u8 = 4;

/// The way to the caller.
type Caller = Arc<Mutex<UnixStream>>;

/// Accepts commands until the shim exits. An attempt for which that cannot be arranged runs without.
pub(super) fn serve(attempt: Attempt, cgroup: Option<PathBuf>) {
    let Ok(listener) = listen(&attempt.dir) else { return };
    let shared = Arc::new((attempt, cgroup));
    let _ = Builder::new().spawn(move || {
        let accepted = listener.incoming().filter_map(|socket| socket.inspect_err(|_| sleep(ACCEPT_PAUSE)).ok());
        for (number, socket) in accepted.enumerate() {
            let shared = shared.clone();
            let is_full = Arc::strong_count(&shared) > EXECS_MAX + 1;
            let _ = Builder::new().spawn(move || {
                let Ok(caller) = socket.try_clone().map(|socket| Arc::new(Mutex::new(socket))) else { return };
                let ended = match is_full {
                    true => {
                        Err(io::Error::other(format!("{EXECS_MAX} commands run in this attempt, which is the limit")))
                    }
                    false => run(&shared.0, shared.1.as_deref(), number, &socket, &caller),
                };
                let exit = match ended {
                    Ok(status) => status.map(|status| Exit {
                        reason: Reason::Exited.into(),
                        code: status.code(),
                        signal: status.signal(),
                        ..Exit::default()
                    }),
                    Err(error) => {
                        Some(Exit { reason: Reason::NotStarted.into(), message: error.to_string(), ..Exit::default() })
                    }
                };
                let _ = exit.map(|exit| send(&caller, &ExecOutput { record: None, exit: Some(exit) }));
                let _ = socket.shutdown(Shutdown::Both);
            });
        }
    });
}

fn send(caller: &Caller, message: &ExecOutput) -> io::Result<()> {
    caller.lock().expect("no code panics while it writes").write_all(&frame(message))
}

/// Runs a command. An error means that it was not started, and `None` that its exit status is not known.
fn run(
    attempt: &Attempt,
    cgroup: Option<&Path>,
    number: usize,
    socket: &UnixStream,
    caller: &Caller,
) -> io::Result<Option<ExitStatus>> {
    let mut reader = socket.try_clone()?;
    let mut start = read_input(&mut reader)?.start.unwrap_or_default();
    let is_container = attempt.driver.name() == cairn_model::rules::package::CONTAINER;
    if let Some(settings) = &mut start.in_container {
        if !is_container {
            return Err(io::Error::other("only a container takes another user, directory or variable"));
        }
        start.command = std::mem::take(&mut settings.command);
    }
    if start.command.is_empty() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // The caller confirms that it has this call's answer, and will not repeat it.
    read_input(&mut reader)?;
    let group = cgroup.and_then(|parent| Group::below(parent, &format!("exec-{number}")));
    let cgroup = group.as_ref().map(|group| &*group.path).or(cgroup);
    let mut command = child::beside(attempt, cgroup, &start.command, start.terminal.is_some());
    if is_container {
        let settings = &start.in_container.unwrap_or_default();
        command.env(
            crate::driver::container::EXEC_SETTINGS,
            serde_json::to_string(&(&settings.user, &settings.dir, &settings.env))?,
        );
    }
    let terminal = start.terminal.map(|size| attach_terminal(&mut command, size, &start.term)).transpose()?;
    if terminal.is_none() {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    }
    let mut child = command.spawn()?;
    // It holds the other end of the terminal.
    drop(command);
    let ended =
        relay(&mut child, terminal, reader, caller).and_then(|copying| Ok((wait(&mut child, socket)?, copying)));
    let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
    let _ = child.kill().and_then(|()| child.wait());
    drop(group);
    let Ok((status, copying)) = ended else { return Ok(None) };
    // A slow reader holds the lock, and gets all the time that it needs.
    while copying.recv_timeout(LAST_OUTPUT) != Err(mpsc::RecvTimeoutError::Disconnected) && caller.try_lock().is_err() {
    }
    Ok(Some(status))
}

fn attach_terminal(command: &mut Command, size: TerminalSize, term: &str) -> io::Result<File> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = File::from(openpt(flags)?);
    unlockpt(&master)?;
    resize(&master, size);
    let slave = ioctl_tiocgptpeer(&master, flags)?;
    command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
    command.envs((!term.is_empty()).then_some(("TERM", term)));
    Ok(master)
}

fn resize(terminal: &File, TerminalSize { rows, columns }: TerminalSize) {
    let _ = tcsetwinsize(terminal, Winsize { ws_row: rows as u16, ws_col: columns as u16, ws_xpixel: 0, ws_ypixel: 0 });
}

/// Starts to copy input and output. The result disconnects when all output is copied.
fn relay(
    child: &mut Child,
    terminal: Option<File>,
    mut reader: UnixStream,
    caller: &Caller,
) -> io::Result<mpsc::Receiver<()>> {
    let has_terminal = terminal.is_some();
    let file = |fd: Option<OwnedFd>| fd.map(File::from);
    let (mut input, outputs) = match terminal {
        Some(terminal) => (Some(terminal.try_clone()?), [Some(terminal), None]),
        None => {
            let outputs = [file(child.stdout.take().map(Into::into)), file(child.stderr.take().map(Into::into))];
            (file(child.stdin.take().map(Into::into)), outputs)
        }
    };
    let (is_copying, copying) = mpsc::channel::<()>();
    for (mut output, stderr) in
        outputs.into_iter().zip([false, true]).filter_map(|(output, stderr)| Some((output?, stderr)))
    {
        let (caller, is_copying) = (caller.clone(), is_copying.clone());
        Builder::new().spawn(move || {
            let mut buffer = vec![0; EXEC_PIECE_BYTES];
            while let Ok(len @ 1..) = output.read(&mut buffer) {
                let record = Some(OutputRecord { stderr, data: buffer[..len].to_vec().into(), at_s: 0 });
                if send(&caller, &ExecOutput { record, exit: None }).is_err() {
                    break;
                }
            }
            drop(is_copying);
        })?;
    }
    Builder::new().spawn(move || {
        while let Ok(message) = read_input(&mut reader) {
            let Some(file) = &mut input else { continue };
            message.size.iter().for_each(|size| resize(file, *size));
            let _ = file.write_all(&message.data);
            match (message.is_end, has_terminal) {
                (true, true) => drop(file.write_all(&[END_OF_INPUT])),
                (true, false) => input = None,
                (false, _) => {}
            }
        }
    })?;
    Ok(copying)
}

/// Waits for the command's exit, or until the caller has gone.
fn wait(child: &mut Child, socket: &UnixStream) -> io::Result<ExitStatus> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        // Without any event of interest, only a hang-up is reported.
        if poll(&mut [PollFd::new(socket.as_fd(), PollFlags::empty())], EXIT_POLL).is_ok_and(|ready| ready > 0) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
    }
}
