//! Tells the user of a run whose virtual time stands still. It fails nothing, because a debugger looks the same.

// This runs outside any simulation.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::io::Write as _;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// In this much real time, a healthy run advances by many minutes.
const PERIOD: Duration = Duration::from_secs(20);
const ADVANCE_MIN: Duration = Duration::from_secs(10);

/// What a run tells the watchdog.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) elapsed: Mutex<Duration>,
    /// The machine whose code runs, or has run last.
    pub(super) machine: Mutex<Arc<str>>,
}

impl Progress {
    /// Calls `run`, and warns meanwhile whenever it is too slow.
    pub(super) fn watch<T>(&self, name: &str, run: impl FnOnce() -> T) -> T {
        let (running, ended) = channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let mut before = Duration::ZERO;
                while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
                    if let Some(warning) = self.warning(&mut before) {
                        print_at_once(&format!("warning: {name} {warning}"));
                    }
                }
            });
            let _running = running;
            run()
        })
    }

    fn warning(&self, before: &mut Duration) -> Option<String> {
        let elapsed = *self.elapsed.lock().unwrap();
        let advance = elapsed - std::mem::replace(before, elapsed);
        (advance < ADVANCE_MIN).then(|| {
            format!(
                "has advanced by only {advance:.1?} in {PERIOD:?} of real time, to {elapsed:.1?}. The machine {} has run \
                 last. All machines share one thread: look for a std Mutex that is held over an await, a blocking call, or \
                 a loop that never sleeps.",
                self.machine.lock().unwrap()
            )
        })
    }
}

/// The test runner would hold `eprintln!` back until the test ends.
pub(super) fn print_at_once(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

#[test]
fn only_a_run_that_hardly_advances_is_reported() {
    let progress = Progress { elapsed: Mutex::new(60 * ADVANCE_MIN), machine: Mutex::new("shop".into()) };
    let mut before = Duration::ZERO;
    assert_eq!(progress.warning(&mut before), None);
    assert!(progress.warning(&mut before).unwrap().contains("to 600.0s. The machine shop has run last"));
}
