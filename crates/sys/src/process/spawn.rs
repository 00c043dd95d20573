//! Tasks on the current tokio runtime, and threads.

use std::panic::AssertUnwindSafe;

use cairn_model::error::Fault;
use cairn_model::io::{BlockingLoop, Process, Spawn, TaskHandle};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

/// The exit status after a fail-stop (`EX_SOFTWARE`).
pub const FAIL_STOP: i32 = 70;

/// Spawns on one tokio runtime.
pub struct Tasks(Handle);

impl Tasks {
    /// Spawns on the runtime of the caller.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn current() -> Self {
        Self(Handle::current())
    }
}

impl Spawn for Tasks {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) -> TaskHandle {
        let task = self.0.spawn(async move {
            if AssertUnwindSafe(future).catch_unwind().await.is_err() {
                stop(&Fault::new(format!("the task {name} panicked")));
            }
        });
        TaskHandle::new(move || task.abort())
    }

    fn blocking(&self, name: &'static str, mut work: Box<dyn BlockingLoop>) {
        let runtime = self.0.clone();
        let body = move || {
            let run = AssertUnwindSafe(|| {
                while runtime.block_on(work.ready()) {
                    work.run();
                }
            });
            if std::panic::catch_unwind(run).is_err() {
                stop(&Fault::new(format!("the thread {name} panicked")));
            }
        };
        let thread = std::thread::Builder::new().name(name.into()).spawn(body);
        if let Err(error) = thread {
            stop(&Fault::because(format!("start the thread {name}"), error));
        }
    }

    fn process(&self) -> Option<Process> {
        process()
    }

    fn fail_stop(&self, fault: Fault) {
        stop(&fault);
    }
}

/// Reads resource usage from `/proc`. Returns `None` if it is unavailable.
fn process() -> Option<Process> {
    // `USER_HZ` is 100 on every supported Linux target.
    const TICKS: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The program's name may have spaces.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let number = |at: usize| fields.get(at)?.parse::<f64>().ok();
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix(" kB")?;
    let system = std::fs::read_to_string("/proc/stat").ok()?;
    let booted: f64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?;
    Some(Process {
        memory_bytes: kibibytes.parse::<u64>().ok()? << 10,
        cpu_seconds: (number(11)? + number(12)?) / TICKS,
        open_files: std::fs::read_dir("/proc/self/fd").ok()?.count() as u64,
        max_files: nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE).ok()?.0,
        started: booted + number(19)? / TICKS,
    })
}

fn stop(fault: &Fault) -> ! {
    tracing::error!(%fault, "this node cannot go on safely and stops");
    crate::terminal::stderr::tell(format_args!("error: this node cannot go on safely and stops: {fault}"));
    std::process::exit(FAIL_STOP)
}
