//! The time that a thread's work takes: applying commands by their bytes, and writing to the disk by its bytes.
//!
//! A job runs in one simulated instant. Meanwhile its host's clock runs ahead by the work so far, so that the node can
//! measure it, and the thread's next job waits until that time has come.

use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_simdisk::SimDisk;

/// How long a host takes for its work.
#[derive(Clone, Copy)]
pub(crate) struct Speed {
    pub(crate) command: Duration,
    /// For each byte that a command carries or reads.
    pub(crate) applied_byte: Duration,
    pub(crate) written_byte: Duration,
}

impl Speed {
    pub(crate) const USUAL: Self = Self {
        command: Duration::from_micros(20),
        applied_byte: Duration::from_nanos(5),
        written_byte: Duration::from_nanos(2),
    };
}

thread_local! {
    /// The speed of the job that is running, and the time of its commands so far.
    static JOB: Cell<Option<(Speed, Duration)>> = const { Cell::new(None) };
}

/// A host's speed, which survives reboots, and the disk that its threads write to.
#[derive(Clone)]
pub(crate) struct Work {
    speed: Arc<Mutex<Speed>>,
    disk: SimDisk,
}

impl Work {
    pub(crate) fn new(disk: SimDisk) -> Self {
        cairn_state::meter::observe_work(on_command);
        Self { speed: Arc::new(Mutex::new(Speed::USUAL)), disk }
    }

    #[cfg(test)]
    pub(crate) fn set_speed(&self, speed: Speed) {
        *self.speed.lock().unwrap() = speed;
    }

    /// Runs a job, and returns its result and how long it takes.
    pub(crate) fn measure<T>(&self, job: impl FnOnce() -> T) -> (T, Duration) {
        let (speed, written_before) = (*self.speed.lock().unwrap(), self.disk.bytes_written());
        JOB.set(Some((speed, Duration::ZERO)));
        let result = job();
        let applying = JOB.take().map_or(Duration::ZERO, |(_, spent)| spent);
        (result, applying + times(speed.written_byte, self.disk.bytes_written() - written_before))
    }
}

/// How far the running job is ahead of the simulation's time.
pub(crate) fn ahead() -> Duration {
    JOB.get().map_or(Duration::ZERO, |(_, spent)| spent)
}

fn on_command(bytes: u64) {
    JOB.set(JOB.get().map(|(speed, spent)| (speed, spent + speed.command + times(speed.applied_byte, bytes))));
}

fn times(each: Duration, count: u64) -> Duration {
    Duration::from_nanos(each.as_nanos() as u64 * count)
}
