//! Tasks on one host, for one boot of it.

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::io;
use cairn_model::io::{BlockingLoop, Rng, Spawn, TaskHandle};
use cairn_raft::manager::{APPLY_THREAD, LOG_THREAD, SNAPSHOT_THREAD};
use cairn_simdisk::Files;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use madsim::runtime::NodeHandle;
use madsim::time::TimeHandle;

use crate::host::timer::{Sleep, sleep};
use crate::host::work::Work;
use crate::record::cost;

/// The callback for a node's fail-stop.
pub type FailStop = Arc<dyn Fn(Fault) + Send + Sync>;

/// Blocking work that is waiting out its simulated delay and has not run yet.
type Pending = Arc<Mutex<Option<Box<dyn BlockingLoop>>>>;

/// The files of a host's disk whose I/O is stalled. The setting survives reboots.
#[derive(Clone, Default)]
pub struct Stall(Arc<Mutex<Option<Files>>>);

impl Stall {
    /// Delays new blocking work on these files by up to [`STALLED_MAX`]. `None` ends the stall.
    pub fn set(&self, files: Option<Files>) {
        *self.0.lock().unwrap() = files;
    }

    /// Whether the stall affects this thread.
    fn holds_up(&self, thread: &str) -> bool {
        match *self.0.lock().unwrap() {
            None => false,
            Some(Files::All) => true,
            Some(Files::Log) => thread == LOG_THREAD,
            Some(Files::State) => [APPLY_THREAD, SNAPSHOT_THREAD].contains(&thread),
        }
    }
}

/// The longest delay that a stalled disk adds to blocking work.
pub const STALLED_MAX: Duration = Duration::from_secs(4);

/// Whether a host is starved of CPU. The setting survives reboots.
#[derive(Clone, Default)]
pub struct Crowd(Arc<AtomicBool>);

impl Crowd {
    /// While `crowded`, each wake-up of a task is delayed by up to [`TURN_MAX`].
    pub fn set(&self, crowded: bool) {
        self.0.store(crowded, Ordering::Relaxed);
    }
}

/// The longest scheduling delay on a CPU-starved host.
pub const TURN_MAX: Duration = Duration::from_millis(10);

/// A task whose wake-ups are delayed while its host is starved of CPU.
struct Queued {
    task: BoxFuture<'static, ()>,
    crowd: Crowd,
    rng: Rng,
    lane: u64,
    turns: u64,
    turn: Option<Pin<Box<Sleep>>>,
}

impl Future for Queued {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if this.turn.is_none() && this.crowd.0.load(Ordering::Relaxed) {
            this.turns += 1;
            let draw = this.rng.draw("turn", this.lane, this.turns);
            let micros = if draw.is_multiple_of(2) { 0 } else { io::scale(draw, TURN_MAX.as_micros() as u64) };
            this.turn = (micros > 0).then(|| Box::pin(sleep(Duration::from_micros(micros))));
        }
        if let Some(turn) = &mut this.turn {
            std::task::ready!(turn.as_mut().poll(cx));
            this.turn = None;
        }
        this.task.as_mut().poll(cx)
    }
}

/// Spawns onto one boot of a host.
pub struct SimSpawn {
    node: NodeHandle,
    rng: Rng,
    stall: Stall,
    crowd: Crowd,
    tasks: AtomicU64,
    fail_stop: FailStop,
    pending: Mutex<Vec<Pending>>,
    work: Option<Work>,
}

/// A task that ignores panics while it is dropped. Killing a host drops its tasks and closes their databases, and a
/// corrupted database may panic then. That is not a finding, because the host is dead.
pub struct Guarded<F>(Option<Pin<Box<F>>>);

impl<F: Future> Guarded<F> {
    /// Wraps a future.
    pub fn new(future: F) -> Self {
        Self(Some(Box::pin(future)))
    }
}

impl<F: Future> Future for Guarded<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.0.as_mut().expect("it is there until it is dropped").as_mut().poll(cx)
    }
}

impl<F> Drop for Guarded<F> {
    fn drop(&mut self) {
        drop_quietly(self.0.take());
    }
}

/// Drops a value of a dead host, ignoring panics.
pub fn drop_quietly<T>(held: T) {
    quietly(|| drop(held));
}

thread_local! {
    /// Each run has a thread of its own.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Runs code of a dead host, ignoring panics.
fn quietly(body: impl FnOnce()) {
    catching(true, body);
}

/// Runs code whose panic ends nothing. Unless `is_quiet`, the test kit's panic hook still records that.
pub(crate) fn catching(is_quiet: bool, body: impl FnOnce()) {
    let before = IS_QUIET.replace(is_quiet);
    let _ = std::panic::catch_unwind(AssertUnwindSafe(body));
    IS_QUIET.set(before);
}

/// Whether a panic at this moment is ignored.
pub(crate) fn is_quiet() -> bool {
    IS_QUIET.get()
}

/// How long simulated blocking work takes: mostly around a fast disk's sync, now and then far longer.
fn delay(rng: &Rng, held_up: bool, lane: u64, counter: u64) -> Duration {
    let draw = rng.draw("blocking", lane, counter);
    let micros = match draw % 100 {
        0 => 20_000 + draw / 100 % 80_000,
        1..5 => 4_000 + draw / 100 % 16_000,
        _ => 1_000 + draw / 100 % 1_500,
    };
    let held_up = match held_up {
        true => io::scale(rng.draw("held up", lane, counter), STALLED_MAX.as_micros() as u64),
        false => 0,
    };
    Duration::from_micros(micros + held_up)
}

impl SimSpawn {
    /// Spawns onto `node`. `fail_stop` is called on a fail-stop, and must take the host down.
    pub fn new(node: NodeHandle, rng: Rng, (stall, crowd): (Stall, Crowd), fail_stop: FailStop) -> Self {
        Self {
            node,
            rng,
            stall,
            crowd,
            tasks: AtomicU64::new(0),
            fail_stop,
            pending: Mutex::new(Vec::new()),
            work: None,
        }
    }

    /// Has blocking jobs take time by their work, too.
    pub(crate) fn with_work(self, work: Work) -> Self {
        Self { work: Some(work), ..self }
    }

    /// Runs the blocking work that was under way, now: the caller has arranged for the disk to stop in the middle.
    pub fn run_pending(&self) {
        for slot in self.pending.lock().unwrap().drain(..) {
            let work = slot.lock().unwrap().take();
            if let Some(mut work) = work {
                // The host is dead: a panic because its disk failed is not a finding.
                quietly(|| work.run());
                drop_quietly(work);
            }
        }
    }
}

fn describe(panic: &(dyn std::any::Any + Send)) -> String {
    match (panic.downcast_ref::<&str>(), panic.downcast_ref::<String>()) {
        (Some(text), _) => (*text).to_owned(),
        (_, Some(text)) => text.clone(),
        _ => "a panic without a message".into(),
    }
}

impl Spawn for SimSpawn {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) -> TaskHandle {
        let fail_stop = self.fail_stop.clone();
        let lane = self.tasks.fetch_add(1, Ordering::Relaxed);
        let (crowd, rng) = (self.crowd.clone(), self.rng.clone());
        let queued = Queued { task: future, crowd, rng, lane, turns: 0, turn: None };
        let task = self.node.spawn(Guarded::new(async move {
            if let Err(panic) = AssertUnwindSafe(queued).catch_unwind().await {
                fail_stop(Fault::new(format!("the task {name} panicked: {}", describe(&*panic))));
            }
        }));
        let task = task.abort_handle();
        TaskHandle::new(move || task.abort())
    }

    fn blocking(&self, name: &'static str, mut work: Box<dyn BlockingLoop>) {
        let slot = Pending::default();
        let lane = {
            let mut pending = self.pending.lock().unwrap();
            pending.push(slot.clone());
            pending.len() as u64
        };
        let (rng, stall, fail_stop) = (self.rng.clone(), self.stall.clone(), self.fail_stop.clone());
        let meter = self.work.clone();
        self.node.spawn(Guarded::new(async move {
            let time = TimeHandle::current();
            let mut counter = 0;
            let mut busy_until = Duration::ZERO;
            while work.ready().await {
                counter += 1;
                *slot.lock().unwrap() = Some(work);
                sleep(busy_until.saturating_sub(time.elapsed()) + delay(&rng, stall.holds_up(name), lane, counter))
                    .await;
                // Gone only if the host went down meanwhile, and then this task never runs again.
                let Some(taken) = slot.lock().unwrap().take() else { return };
                work = taken;
                let mut job = || cost::of(name, || std::panic::catch_unwind(AssertUnwindSafe(|| work.run())));
                let (result, takes) = match &meter {
                    Some(meter) => meter.measure(job),
                    None => (job(), Duration::ZERO),
                };
                busy_until = time.elapsed() + takes;
                if let Err(panic) = result {
                    fail_stop(Fault::new(format!("the thread {name} panicked: {}", describe(&*panic))));
                    return;
                }
            }
        }));
    }

    fn fail_stop(&self, fault: Fault) {
        (self.fail_stop)(fault);
    }
}
