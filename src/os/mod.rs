//! The real implementations of the seams: tokio, sockets, files and threads. Nothing outside this folder touches the
//! operating system.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod cgroup;
pub mod child;
mod clock;
pub mod console;
mod disk;
pub mod file;
mod files;
pub(crate) mod guest;
mod health;
mod launcher;
mod listener;
pub(crate) mod log;
mod monitor;
mod network;
mod ports;
pub mod shim;
mod spawn;
pub mod stderr;
pub mod stdout;
mod tls;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use nix::sys::signal::Signal;

use crate::error::{Context, Fault};
use crate::io::{Io, Rng};
use crate::node::{Node, NodeBuilder, Origin};

pub use clock::SystemClock;
pub use disk::DataDir;
pub use launcher::Shims;
pub use log::start_logging;
pub use network::Sockets;
pub use spawn::Tasks;
pub(crate) use tls::Flaw;
pub use tls::Tls;

/// The real world for one node whose data lies under `dir`, made if it does not exist. Call it within a tokio runtime.
///
/// # Errors
/// The directory cannot be made or written, or another process holds it.
pub fn io(dir: &Path, tls: Option<Tls>) -> Result<Io, Fault> {
    let disk = DataDir::open(dir)?;
    Ok(Io { disk: Arc::new(disk), ..client_io(tls)? })
}

/// How often, and after what pauses, it is looked whether a directory is in use no more.
const CLOSING_LOOKS: u32 = 100;
const CLOSING_LOOK: std::time::Duration = std::time::Duration::from_millis(10);

/// A node in this process with its data under `dir`, which is made if it does not exist: a store that is used without a socket, and that
/// other nodes can join. It runs no tasks; see [`io_with_tasks`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let node = cairn::open(dir.path()).await?;
/// let client = node.client(std::time::Duration::from_secs(5));
/// client.put("greeting", "hello", None).await?;
/// assert_eq!(client.get("greeting").await?.expect("it was put").value, "hello");
/// node.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The directory cannot be used, or another process holds it.
pub async fn open(dir: impl AsRef<Path>) -> Result<Node, Fault> {
    let (dir, listen) = (dir.as_ref(), "127.0.0.1:0".parse().context(|| "read an address".into())?);
    // The last files of a node that was stopped just now close by themselves.
    for _ in 0..CLOSING_LOOKS {
        if !disk::is_in_use(dir) {
            break;
        }
        tokio::time::sleep(CLOSING_LOOK).await;
    }
    let node = NodeBuilder::new(io(dir, None)?, listen).origin(Origin::Bootstrap).start().await?;
    node.wait_ready().await;
    Ok(node)
}

/// The real world for a node that runs tasks, too: `binary` is the path of an installed `cairn`, which watches over each of them.
///
/// # Errors
/// Those of [`io`]; the directory for tasks cannot be made.
pub fn io_with_tasks(dir: &Path, tls: Option<Tls>, binary: &Path) -> Result<Io, Fault> {
    let io = io(dir, tls)?;
    let shims = shims(dir)?.with_binary(binary.to_owned());
    Ok(Io { launcher: Some(Arc::new(shims)), ..io })
}

/// Has a panic on any thread end this process at once: what it was in the middle of is not gone on with.
pub fn end_on_panic() {
    let say = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        say(panic);
        std::process::abort();
    }));
}

/// The processes of a node whose data lies under `dir`. Only for the binary `node`: it is its own shim.
///
/// # Errors
/// The directory for tasks cannot be made.
pub fn shims(dir: &Path) -> Result<Shims, Fault> {
    let dir = std::path::absolute(dir).context(|| format!("find {}", dir.display()))?.join("tasks");
    Shims::open(dir, own_binary).context(|| "make the directory for tasks".into())
}

/// The real world for a program that only talks to a cluster: it has no disk.
///
/// # Errors
/// The operating system gives no randomness.
pub fn client_io(tls: Option<Tls>) -> Result<Io, Fault> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).context(|| "read the operating system's randomness".into())?;
    Ok(Io {
        clock: Arc::new(SystemClock),
        network: Arc::new(Sockets { tls }),
        disk: Arc::new(disk::NoDisk),
        launcher: None,
        spawn: Arc::new(Tasks::current()),
        rng: Rng::from_seed(seed),
    })
}

/// What runs all of this process's asynchronous work, on the thread that calls it. The thread beside it, for what the operating system has
/// no other way to ask (addresses of hosts), is there from the beginning: where tasks have taken all threads that there may be, no
/// other could be made, and that would end the process.
///
/// # Errors
/// What the operating system says.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let forever = std::time::Duration::from_secs(u32::MAX.into());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().thread_keep_alive(forever).build()?;
    drop(runtime.spawn_blocking(|| ()));
    Ok(runtime)
}

/// The number of cores that this process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Lets this process open as many files, connections among them, as it may.
pub fn raise_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised =
        getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "the limit of open files was not raised");
    }
}

/// An empty directory of this process, which is removed when this is dropped.
pub(crate) struct FreshDir(std::path::PathBuf);

impl FreshDir {
    pub(crate) fn new() -> Result<Self, Fault> {
        let dir = std::env::temp_dir().join(format!("cairn-dev-{}", std::process::id()));
        // One of an earlier process of this number that was killed.
        let _ = std::fs::remove_dir_all(&dir);
        let made = std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700).create(&dir);
        made.context(|| format!("make {}", dir.display()))?;
        Ok(Self(dir))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for FreshDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// What this machine is called, for people.
pub(crate) fn host_name() -> String {
    let found = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let found = found.trim();
    if found.is_empty() { "an unnamed machine".into() } else { found.into() }
}

/// Resolves when the user asks the process to stop (SIGINT or SIGTERM).
///
/// # Errors
/// The signal handler cannot be installed.
pub(crate) async fn interrupted() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}

/// Whether the next SIGHUP stops the process.
static HEEDS_HANGUP: LazyLock<AtomicBool> = LazyLock::new(|| AtomicBool::new(!is_ignored(Signal::SIGHUP)));

/// The SIGHUPs of a process without a controlling terminal, which then do not stop it; `None` if it has one.
pub(crate) fn reload_signal() -> Option<tokio::signal::unix::Signal> {
    std::fs::File::open("/dev/tty").err()?;
    HEEDS_HANGUP.store(false, Ordering::Relaxed);
    tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).ok()
}

/// Resolves when the user asks the process to stop, or has left its terminal (SIGHUP, unless that is ignored, as `nohup` has it).
/// The latter once: the shell and the kernel both say so.
///
/// # Errors
/// The signal handler cannot be installed.
pub async fn stop_signal() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let hangup = async {
        match HEEDS_HANGUP.load(Ordering::Relaxed) {
            true => signal(SignalKind::hangup())?.recv().await,
            false => std::future::pending().await,
        };
        HEEDS_HANGUP.store(false, Ordering::Relaxed);
        Ok(())
    };
    tokio::select! {
        biased;
        result = interrupted() => result,
        result = hangup => result,
    }
}

/// Whether this process ignores a signal, because it was started so.
fn is_ignored(signal: Signal) -> bool {
    signals("SigIgn:") >> (signal as i32 - 1) & 1 == 1
}

/// A set of signals that the kernel tells of this process: a bit each, from the first on.
fn signals(name: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

/// The binary of this process, also where another has taken its place, or it was removed.
fn own_binary() -> PathBuf {
    let here = std::env::current_exe().ok().filter(|path| path.exists());
    here.unwrap_or_else(|| "/proc/self/exe".into())
}

/// The time of day, in milliseconds since the Unix epoch.
pub fn wall_ms() -> u64 {
    crate::io::Clock::wall(&SystemClock).0
}

/// Ends the process at once.
pub fn exit(code: i32) -> ! {
    std::process::exit(code)
}

/// How long one durable 4 KiB write to a file in `dir` takes, `count` times: the floor under every durable answer.
///
/// # Errors
/// What the file system says.
pub fn time_syncs(dir: &Path, count: usize) -> std::io::Result<Vec<std::time::Duration>> {
    use std::os::unix::fs::FileExt;
    let path = dir.join(format!(".cairn-sync-{}", std::process::id()));
    let file = std::fs::File::create(&path)?;
    let timed = (0..count).map(|i| {
        let began = std::time::Instant::now();
        file.write_all_at(&[i as u8; 4096], i as u64 % 64 * 4096)?;
        file.sync_data()?;
        Ok(began.elapsed())
    });
    let times = timed.collect();
    std::fs::remove_file(&path)?;
    times
}

/// The text of a file, or of standard input for `-`: UTF-8, or what its byte-order mark says.
///
/// # Errors
/// What the file system says; the bytes are no text.
pub fn read_text(path: &Path) -> std::io::Result<String> {
    use std::io::Read as _;
    let mut bytes = Vec::new();
    match path.to_str() {
        Some("-") => drop(std::io::stdin().lock().read_to_end(&mut bytes)?),
        _ => bytes = std::fs::read(path)?,
    }
    text_of(&bytes)
}

fn text_of(bytes: &[u8]) -> std::io::Result<String> {
    let invalid = |why: &str| std::io::Error::new(std::io::ErrorKind::InvalidData, why.to_owned());
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        String::from_utf16(&units).map_err(|_| invalid("it is marked as UTF-16, and is not"))
    };
    match bytes {
        [0xEF, 0xBB, 0xBF, text @ ..] => text_of(text),
        [0xFF, 0xFE, text @ ..] => wide(text, u16::from_le_bytes),
        [0xFE, 0xFF, text @ ..] => wide(text, u16::from_be_bytes),
        text => {
            let text = std::str::from_utf8(text).map_err(|error| {
                invalid(&format!("it is no UTF-8 from byte {} on; save it as UTF-8", error.valid_up_to()))
            })?;
            Ok(text.to_owned())
        }
    }
}

/// Reads a line that nobody is to see: from a terminal, which asks for it and does not show it, or from whatever standard input is.
///
/// # Errors
/// What the operating system says.
pub fn read_secret(asks: &str) -> std::io::Result<String> {
    use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
    use std::io::{IsTerminal, stdin};
    let mut line = String::new();
    if !stdin().is_terminal() {
        stdin().read_line(&mut line)?;
    } else {
        let _ = stderr::Stderr.write_all(asks.as_bytes());
        let shown = tcgetattr(stdin())?;
        let mut hidden = shown.clone();
        hidden.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(stdin(), SetArg::TCSANOW, &hidden)?;
        let read = stdin().read_line(&mut line);
        tcsetattr(stdin(), SetArg::TCSANOW, &shown)?;
        stderr::tell(format_args!(""));
        read?;
    }
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Makes a directory and those above it, if they are not there.
///
/// # Errors
/// What the file system says.
pub fn make_dir(path: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(path)
}

/// Writes a file that must not be there yet; a secret one only its owner may read.
///
/// # Errors
/// What the file system says; the file is there already.
pub fn write_new(path: &Path, text: &str, secret: bool) -> std::io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mode = if secret { 0o600 } else { 0o644 };
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_what_its_mark_says() {
        let wide = |text: &str| text.encode_utf16().collect::<Vec<u16>>();
        let little: Vec<u8> = wide("\u{feff}né").into_iter().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = wide("\u{feff}né").into_iter().flat_map(u16::to_be_bytes).collect();
        for bytes in ["né".as_bytes(), "\u{feff}né".as_bytes(), &little, &big] {
            assert_eq!(text_of(bytes).unwrap(), "né", "{bytes:?}");
        }
        assert!(text_of(b"n\xE9").unwrap_err().to_string().contains("from byte 1 on"));
    }
}
