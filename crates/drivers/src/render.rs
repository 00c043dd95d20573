//! Renders templates in a child process with limits of time, stack and memory. A template is its author's program: the
//! engine counts its instructions, but one instruction can take any amount of all three.

use std::io::{self, Read as _, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Command, Stdio};

use cairn_model::limits::{RENDER_CPU_TIME, RENDER_MEMORY_BYTES, RENDER_TIME, TEMPLATES_BYTES_MAX};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;

const STACK_BYTES: usize = 4 << 20;
/// The status of a binary before version 0.4, which does not know the command.
const USAGE: i32 = 2;

/// See [`Launcher::render_isolated`](cairn_model::io::Launcher::render_isolated).
pub(crate) fn in_child(binary: &Path, job: &[u8]) -> io::Result<Vec<u8>> {
    let mut command = Command::new(binary);
    // The allocator would map 1 GiB before the child sets its limit.
    command.arg("shim-render").env("MIMALLOC_ARENA_RESERVE", "32MiB").process_group(0);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    // The child reads everything before it writes. If it has ended early, its status says why.
    let _ = child.stdin.take().map(|mut input| input.write_all(job));
    let output = child.wait_with_output()?;
    let exceeded =
        |what| Err(io::Error::new(io::ErrorKind::InvalidData, format!("template: rendering needs more than {what}")));
    match (output.status.code(), output.status.signal().and_then(|number| Signal::try_from(number).ok())) {
        (Some(0), _) => Ok(output.stdout),
        (Some(USAGE), _) => Err(io::ErrorKind::Unsupported.into()),
        (_, Some(Signal::SIGXCPU)) => exceeded(format!("{RENDER_CPU_TIME:?} of CPU time")),
        (_, Some(Signal::SIGABRT | Signal::SIGSEGV)) => {
            exceeded(format!("{} MiB of memory or {} MiB of stack", RENDER_MEMORY_BYTES >> 20, STACK_BYTES >> 20))
        }
        // The machine may only be busy, but a retry without a backoff would keep it so.
        (_, Some(Signal::SIGALRM)) => exceeded(format!("{RENDER_TIME:?}")),
        _ => Err(io::Error::other(format!("the process that renders templates has ended with {}", output.status))),
    }
}

/// The child: reads a job from standard input, and writes its result to standard output.
///
/// # Errors
/// A limit cannot be set, or the parent is gone.
pub fn serve() -> io::Result<()> {
    nix::unistd::alarm::set(RENDER_TIME.as_secs() as u32);
    // A core dump would hold the values of keys.
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_dumpable(false)?;
    let mut limits = vec![(Resource::RLIMIT_CPU, RENDER_CPU_TIME.as_secs())];
    // On macOS only the command line renders, and the templates are its user's own.
    if cfg!(target_os = "linux") {
        limits.push((Resource::RLIMIT_DATA, RENDER_MEMORY_BYTES));
    }
    for (resource, most) in limits {
        let (_, hard) = getrlimit(resource)?;
        setrlimit(resource, most.min(hard), hard)?;
    }
    let mut job = Vec::new();
    io::stdin().read_to_end(&mut job)?;
    let thread =
        std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || cairn_worker::template::run_job(&job))?;
    let answer = thread.join().unwrap_or_else(|_| std::process::abort())?;
    io::stdout().write_all(&answer).and_then(|()| io::stdout().flush())
}

/// Renders a step's templates with placeholders in a child of this program, and returns the warnings.
pub fn try_out(step: &cairn_model::proto::v1::JobStep) -> Vec<String> {
    cairn_worker::template::trial::warnings(step, &|job| in_child(&std::env::current_exe()?, job))
}

/// Parses a template. The parser recurses, at worst for each byte.
///
/// # Errors
/// If the template is too long, or has a syntax error.
pub fn check_syntax(name: &str, text: &str) -> Result<(), String> {
    if text.len() > TEMPLATES_BYTES_MAX {
        return Err(format!("it has {} bytes; at most {TEMPLATES_BYTES_MAX}", text.len()));
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES + text.len() * 4_096);
        let parser = thread
            .spawn_scoped(scope, || cairn_worker::template::check_syntax(name, text))
            .map_err(|error| error.to_string())?;
        parser.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
