//! Standard output for a task that may be retried. Where possible, a new attempt discards the previous one's output.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd as _;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// Where a task's output goes.
pub struct TaskOutput {
    out: File,
    kind: Kind,
    /// Bytes written by the current attempt.
    written: u64,
    begun: bool,
}

enum Kind {
    /// A terminal or pipe, whose output cannot be discarded.
    Stream,
    /// A regular file, which is truncated to where the attempt began.
    File { start: u64 },
    /// Output is buffered in a temporary file until the final attempt ends.
    Held(File),
}

/// What happened to the previous attempt's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Before {
    /// There was none.
    Nothing,
    /// It was discarded.
    TakenBack,
    /// It remains in the output.
    Stays,
}

impl TaskOutput {
    /// Opens standard output. With `holds`, output to anything but a file or terminal is buffered until [`Self::end`].
    ///
    /// # Errors
    /// An I/O error.
    pub fn open(holds: bool) -> io::Result<Self> {
        let stdout = io::stdout();
        let is_shown = stdout.is_terminal();
        let out = File::from(stdout.as_fd().try_clone_to_owned()?);
        let kind = match out.metadata()?.file_type().is_file() {
            true => Kind::File { start: 0 },
            false if holds && !is_shown => Kind::Held(temporary()?),
            false => Kind::Stream,
        };
        Ok(Self { out, kind, written: 0, begun: false })
    }

    /// Begins the output of an attempt.
    ///
    /// # Errors
    /// An I/O error.
    pub fn begin(&mut self) -> io::Result<Before> {
        let is_first = !std::mem::replace(&mut self.begun, true);
        let written = std::mem::take(&mut self.written);
        let before = match &mut self.kind {
            Kind::Stream => Before::Stays,
            Kind::Held(held) => {
                held.set_len(0)?;
                held.rewind()?;
                Before::TakenBack
            }
            Kind::File { start } => {
                let appends = OFlag::from_bits_truncate(fcntl(&self.out, FcntlArg::F_GETFL)?).contains(OFlag::O_APPEND);
                let length = self.out.metadata()?.len();
                // Truncate only if no other process has written to the file since.
                let is_ours = !is_first && length == *start + written;
                if is_ours {
                    self.out.set_len(*start)?;
                    self.out.seek(SeekFrom::Start(*start))?;
                } else {
                    *start = if appends { length } else { self.out.stream_position()? };
                }
                if is_ours { Before::TakenBack } else { Before::Stays }
            }
        };
        Ok(if is_first || written == 0 { Before::Nothing } else { before })
    }

    /// Writes output of the current attempt.
    ///
    /// # Errors
    /// An I/O error; `BrokenPipe` if the reader has exited.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.written += bytes.len() as u64;
        match &mut self.kind {
            Kind::Held(held) => held.write_all(bytes),
            Kind::Stream | Kind::File { .. } => self.out.write_all(bytes),
        }
    }

    /// Flushes buffered output after the final attempt.
    ///
    /// # Errors
    /// An I/O error.
    pub fn end(&mut self) -> io::Result<()> {
        let Kind::Held(held) = &mut self.kind else { return Ok(()) };
        held.rewind()?;
        let mut piece = vec![0; 64 * 1024];
        loop {
            match held.read(&mut piece)? {
                0 => return Ok(()),
                bytes => self.out.write_all(&piece[..bytes])?,
            }
        }
    }
}

/// Creates an unlinked temporary file, which disappears with this process.
fn temporary() -> io::Result<File> {
    let path = std::env::temp_dir().join(format!(".cairn-output-{}", std::process::id()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    std::fs::remove_file(path)?;
    Ok(file)
}

/// Whether standard input has unread data.
pub enum Unread {
    /// No data can be detected without reading.
    Nothing,
    /// Data is waiting.
    Something,
}

/// Checks for data on standard input without consuming it.
pub fn unread() -> Unread {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    let stdin = io::stdin();
    if stdin.is_terminal() {
        return Unread::Nothing;
    }
    let Ok(file) = stdin.as_fd().try_clone_to_owned().map(File::from) else { return Unread::Nothing };
    let Ok(metadata) = file.metadata() else { return Unread::Nothing };
    let waits = match metadata.file_type() {
        kind if kind.is_file() => (&file).stream_position().is_ok_and(|at| at < metadata.len()),
        kind if std::os::unix::fs::FileTypeExt::is_fifo(&kind) => {
            let mut fds = [PollFd::new(file.as_fd(), PollFlags::POLLIN)];
            let ready = poll(&mut fds, PollTimeout::ZERO).is_ok_and(|count| count > 0);
            ready && fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLIN))
        }
        _ => false,
    };
    if waits { Unread::Something } else { Unread::Nothing }
}

/// Whether standard input is a pipe.
pub fn input_is_pipe() -> bool {
    let input = io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let metadata = input.and_then(|input| input.metadata());
    metadata.is_ok_and(|metadata| std::os::unix::fs::FileTypeExt::is_fifo(&metadata.file_type()))
}

/// Reads standard input to its end, if it has no more than `most` bytes.
///
/// # Errors
/// An I/O error; `FileTooLarge` if the input exceeds `most` bytes.
pub fn read_input(most: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    io::stdin().lock().take(most as u64 + 1).read_to_end(&mut bytes)?;
    match bytes.len() > most {
        true => Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {most} bytes"))),
        false => Ok(bytes),
    }
}
