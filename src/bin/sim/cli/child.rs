//! Runs seeds in child processes, so that a run that crashes, hangs or leaks memory does not take the others down.
//!
//! A child is this executable, with the same planted bug. It reads one job per line and writes one result per line.

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{self, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use cairn_sim::record::cost::used;
use cairn_sim::run::Mode;
use cairn_sim::run::job::{Done, Job};
use nix::sys::resource::{Resource, UsageWho, setrlimit};

use super::{interrupt, panics};

/// The interval at which the watchdog samples CPU time. After `LOOKS_MAX` consecutive samples without progress, the run
/// is considered blocked rather than slowed by a busy machine.
const LOOK: Duration = Duration::from_secs(10);
const LOOKS_MAX: u32 = 30;
/// Less CPU time than this between samples counts as no progress. It exceeds the watchdog's own use.
const NOTHING: Duration = Duration::from_millis(1);
/// The memory of a child that runs a mutant.
const MUTANT_BYTES_MAX: u64 = 6 << 30;
/// Runs leak memory, so a child is replaced after it has used so many CPU seconds.
const CHILD_SECONDS_MAX: f64 = 300.0;
/// The subcommand that starts a process as a child.
pub const WORD: &str = "child";

/// The child's main loop: reads jobs from stdin and writes results to stdout.
///
/// # Errors
/// The parent has sent a malformed job, or a result cannot be written.
pub fn serve(mode: Mode) -> Result<(), String> {
    // A mutant may allocate in an endless loop. The limit may be lower already.
    if mode.mutant.is_some() {
        let _ = setrlimit(Resource::RLIMIT_DATA, MUTANT_BYTES_MAX, MUTANT_BYTES_MAX);
    }
    let (runs, watched) = mpsc::channel();
    thread::spawn(move || watch(&watched));
    let run = |watched: Option<Watched>| runs.send(watched).map_err(|_| "nobody watches over the runs".to_string());
    for line in io::stdin().lines() {
        let line = line.map_err(|error| error.to_string())?;
        let job = Job::decode(&line)?;
        run(Some(Watched::new(job.cpu_max)))?;
        let mut done = job.run(mode);
        run(None)?;
        if let (Some(last), Some(_)) = (panics::take_last(), &done.symptom) {
            done.text = format!("{}\n{last}", done.text);
        }
        match writeln!(io::stdout(), "{}", done.encode()) {
            Ok(()) => {}
            // The parent is gone.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            Err(error) => return Err(format!("write the result of a run: {error}")),
        }
    }
    Ok(())
}

/// The watchdog's record of the current run.
struct Watched {
    cpu_max: Duration,
    /// The process's CPU time at the start of the run; `last` is that of the latest sample.
    began: Duration,
    last: Duration,
    /// Consecutive samples without progress.
    still: u32,
}

impl Watched {
    fn new(cpu_max: Duration) -> Self {
        let now = used(UsageWho::RUSAGE_SELF);
        Self { cpu_max, began: now, last: now, still: 0 }
    }

    /// Records the CPU time sample `now` and returns whether the run is blocked or over its limit.
    fn is_endless(&mut self, now: Duration) -> bool {
        let is_still = now.saturating_sub(self.last) < NOTHING;
        (self.last, self.still) = (now, if is_still { self.still + 1 } else { 0 });
        self.still >= LOOKS_MAX || now.saturating_sub(self.began) >= self.cpu_max
    }
}

/// The watchdog: aborts the process if a run hangs, as it would if virtual time stopped advancing. Receives
/// `Some` when a run starts and `None` when it ends.
fn watch(runs: &Receiver<Option<Watched>>) {
    let mut running: Option<Watched> = None;
    loop {
        let next = match running {
            None => runs.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(_) => runs.recv_timeout(LOOK),
        };
        match (next, &mut running) {
            (Ok(next), _) => running = next,
            (Err(RecvTimeoutError::Timeout), Some(watched)) => {
                if watched.is_endless(used(UsageWho::RUSAGE_SELF)) {
                    eprintln!("a run does not end: it is given up");
                    process::abort();
                }
            }
            (Err(_), _) => return,
        }
    }
}

struct Child {
    process: process::Child,
    jobs: ChildStdin,
    answers: BufReader<ChildStdout>,
    seconds: f64,
}

/// A pool of child processes, one per concurrent run.
pub struct Pool {
    /// Absent: this executable.
    simulator: Option<PathBuf>,
    arguments: Vec<String>,
    idle: Mutex<Vec<Child>>,
}

impl Pool {
    /// Creates an empty pool whose children run in `mode`.
    pub fn new(mode: Mode) -> Self {
        Self {
            simulator: None,
            arguments: Vec::from_iter(mode.mutant.map(|name| format!("--mutant={name}"))),
            idle: Mutex::default(),
        }
    }

    /// Like [`Self::new`], with another build of the simulator.
    pub fn of(simulator: &Path, mode: Mode) -> Self {
        let mut pool = Self::new(mode);
        pool.simulator = Some(simulator.into());
        pool
    }

    /// Runs a job and waits for its result. If the child dies, the result is a crash.
    ///
    /// # Errors
    /// No child could be started.
    pub fn run(&self, job: &Job) -> Result<Done, String> {
        let idle = self.idle().pop();
        let mut child = match idle {
            Some(child) => child,
            None => self.start().map_err(|error| format!("start a process for runs: {error}"))?,
        };
        let line = job.encode();
        let mut answer = String::new();
        let exchanged = writeln!(child.jobs, "{line}").and_then(|()| child.answers.read_line(&mut answer));
        let done = exchanged.ok().and_then(|_| Done::decode(&answer));
        child.seconds += done.as_ref().map_or(0.0, |done| done.seconds);
        match done {
            Some(done) if child.seconds < CHILD_SECONDS_MAX => {
                self.idle().push(child);
                Ok(done)
            }
            done => {
                let how = child.end();
                Ok(done.unwrap_or_else(|| Done::of_death(job, &how)))
            }
        }
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<Child>> {
        super::lock(&self.idle)
    }

    fn start(&self) -> io::Result<Child> {
        let mut command = Command::new(self.simulator.clone().map_or_else(std::env::current_exe, Ok)?);
        command.args(&self.arguments).arg(WORD).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn()?;
        let (jobs, answers) = (process.stdin.take(), process.stdout.take());
        let (Some(jobs), Some(answers)) = (jobs, answers) else { return Err(io::ErrorKind::BrokenPipe.into()) };
        Ok(Child { process, jobs, answers: BufReader::new(answers), seconds: 0.0 })
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for child in std::mem::take(&mut *self.idle()) {
            child.end();
        }
    }
}

impl Child {
    /// Closes the child's stdin, waits for it to exit, and returns its exit status as text.
    fn end(self) -> String {
        let Self { mut process, jobs, .. } = self;
        drop(jobs);
        match process.wait() {
            Ok(status) => {
                interrupt::note_end_of_child(status);
                status.to_string()
            }
            Err(error) => error.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_sim::run::job::RUN_MAX;

    use super::*;

    #[test]
    fn a_run_is_given_up_when_it_takes_nothing_or_far_too_much() {
        let new = || Watched { cpu_max: RUN_MAX, began: Duration::ZERO, last: Duration::ZERO, still: 0 };
        // On a busy machine a run makes slow progress.
        let mut slow = new();
        assert!((1..=10_000).all(|look| !slow.is_endless(look * 2 * NOTHING)));
        let (still, gets_on) = (slow.last, slow.last + NOTHING);
        assert!((1..LOOKS_MAX).all(|_| !slow.is_endless(still)));
        assert!(!slow.is_endless(gets_on), "it only waited");
        assert_eq!((1..=LOOKS_MAX).filter(|_| slow.is_endless(gets_on)).count(), 1);
        assert!(!new().is_endless(RUN_MAX - NOTHING) && new().is_endless(RUN_MAX));
    }
}
