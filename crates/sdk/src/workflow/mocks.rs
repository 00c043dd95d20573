//! What surrounds the handlers of a test: mocked steps, their faults, and virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;

use bytes::Bytes;
use cairn_model::io::{Clock, RngStream};
use cairn_model::time::{Monotonic, WallTime};
use futures_util::future::BoxFuture;

use crate::workflow::step::{Failure, Step};

/// The start of virtual time, in Unix milliseconds: 2026-01-01 00:00 UTC.
pub const BEGINS_MS: u64 = 1_767_225_600_000;

/// A step's mock.
pub type Effect = Box<dyn FnMut(&Step) -> Result<Bytes, Failure> + Send>;

/// The fault injected into one attempt of a step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    FailsBefore,
    FailsAfter,
    DiesBefore,
    DiesAfter,
}

/// A step that is not to start.
pub struct Hold {
    pub workflow: String,
    pub id: String,
    pub step: String,
    pub is_reached: bool,
}

pub struct Mocks {
    pub effects: BTreeMap<String, Effect>,
    /// The attempts that took effect.
    pub done: Vec<(String, Step)>,
    pub faults: bool,
    /// Whether the host crashes before its next action.
    pub dies: bool,
    pub hold: Option<Hold>,
    rng: RngStream,
}

/// The simulated outside world: step mocks and fault injection.
pub struct World(Mutex<Mocks>);

impl World {
    pub fn new(rng: RngStream) -> Self {
        Self(Mutex::new(Mocks {
            effects: BTreeMap::new(),
            done: Vec::new(),
            faults: true,
            dies: false,
            hold: None,
            rng,
        }))
    }

    pub fn mocks(&self) -> MutexGuard<'_, Mocks> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Whether a step must not start yet.
    pub(in crate::workflow) fn holds(&self, workflow: &str, id: &str, step: &str) -> bool {
        let mut mocks = self.mocks();
        let hold = mocks.hold.as_mut().filter(|it| (&*it.workflow, &*it.id, &*it.step) == (workflow, id, step));
        hold.map(|hold| hold.is_reached = true).is_some()
    }

    /// Runs the step's mock, with faults. Returns `None` if there is no mock; the step's own code then runs.
    pub(in crate::workflow) fn attempt(&self, name: &str, step: &Step) -> Option<Result<Bytes, Failure>> {
        use self::Fault::{DiesAfter, DiesBefore, FailsAfter, FailsBefore, None};
        let Mocks { effects, done, faults, dies, rng, .. } = &mut *self.mocks();
        let effect = effects.get_mut(name)?;
        // Faults are bounded so that every run can finish.
        let fault = match *faults && step.attempt < 4 && done.len() < 1_000 {
            true => *rng.pick(&[None, None, None, None, FailsBefore, FailsAfter, DiesBefore, DiesAfter]),
            false => None,
        };
        *dies |= matches!(fault, DiesBefore | DiesAfter);
        let injected = |when| Failure { why: format!("injected failure {when} the step took effect"), may_retry: true };
        if matches!(fault, FailsBefore | DiesBefore) {
            return Some(Err(injected("before")));
        }
        let result = effect(step);
        if result.is_ok() {
            done.push((name.into(), step.clone()));
        }
        Some(if matches!(fault, FailsAfter | DiesAfter) { Err(injected("after")) } else { result })
    }
}

/// Virtual time, which advances only when nothing else can make progress.
#[derive(Default)]
pub struct Time {
    now: Mutex<(Monotonic, BTreeSet<Monotonic>)>,
}

impl Time {
    pub fn lock(&self) -> MutexGuard<'_, (Monotonic, BTreeSet<Monotonic>)> {
        self.now.lock().expect("no code panics while it holds the time")
    }
}

pub struct TestClock(pub Arc<Time>);

impl Clock for TestClock {
    fn now(&self) -> Monotonic {
        self.0.lock().0
    }

    fn wall(&self) -> WallTime {
        WallTime(BEGINS_MS + self.now().since(Monotonic::default()).as_millis() as u64)
    }

    fn sleep_until(&self, at: Monotonic) -> BoxFuture<'static, ()> {
        let time = self.0.clone();
        time.lock().1.insert(at);
        // No waker is needed: the test cluster polls every handler after time advances.
        Box::pin(std::future::poll_fn(move |_| if time.lock().0 >= at { Poll::Ready(()) } else { Poll::Pending }))
    }
}
