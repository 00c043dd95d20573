//! Per-host clocks, each with its own offset and drift. Faults can change a clock's speed, freeze it, or step its wall
//! time.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::io::{Clock, RngStream};
use cairn_model::time::{Monotonic, WallTime};
use futures_util::future::BoxFuture;
use madsim::time::TimeHandle;

use crate::host::timer::sleep;
use crate::host::work;

/// A host's clock. It shows its reading at the last speed change, plus the time since then scaled by the current speed.
#[derive(Clone)]
pub struct SimClock(Arc<Inner>);

struct Inner {
    time: TimeHandle,
    offset: Duration,
    pace: Mutex<Pace>,
    /// The wall time at the start of the simulation.
    wall_ms: AtomicU64,
}

/// How fast a clock runs.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    /// When the speed last changed, in simulation time.
    since: Duration,
    /// The clock's elapsed time at `since`.
    ran: Duration,
    /// The current rate error in parts per million; positive is fast.
    ppm: i64,
    /// The natural drift in parts per million, without faults.
    drift_ppm: i64,
}

impl Pace {
    /// Draws the pace of a clock that starts with the simulation and drifts by at most `drift_ppm_max` either way.
    pub(crate) fn draw(rng: &mut RngStream, drift_ppm_max: u64) -> Self {
        let drift_ppm = rng.range(0, 2 * drift_ppm_max + 1) as i64 - drift_ppm_max as i64;
        Self { since: Duration::ZERO, ran: Duration::ZERO, ppm: drift_ppm, drift_ppm }
    }

    /// The clock's elapsed time at the simulation time `world`.
    pub(crate) fn ran(&self, world: Duration) -> Duration {
        let passed = world.saturating_sub(self.since).as_nanos() * (MILLION + self.ppm) as u128 / MILLION as u128;
        self.ran + Duration::from_nanos(passed as u64)
    }

    /// The simulation time in which the clock advances by `own`; rounded up, so that no timer fires early.
    pub(crate) fn takes(&self, own: Duration) -> Duration {
        match (MILLION + self.ppm) as u128 {
            0 => LOOK,
            speed => Duration::from_nanos((own.as_nanos() * MILLION as u128 / speed + 1) as u64),
        }
    }

    /// Sets the rate error from the time `world` on. `None` restores the natural drift; [`FROZEN_PPM`] freezes the
    /// clock.
    pub(crate) fn set_speed(&mut self, world: Duration, ppm: Option<i64>) {
        (self.ran, self.since) = (self.ran(world), world);
        self.ppm = ppm.unwrap_or(self.drift_ppm).max(FROZEN_PPM);
    }
}

const MILLION: i64 = 1_000_000;

/// The rate error of a frozen clock, in parts per million.
pub const FROZEN_PPM: i64 = -MILLION;

/// How often a timer on a frozen clock checks whether the clock has resumed.
const LOOK: Duration = Duration::from_millis(50);

/// 2026-01-01, where the wall clocks of simulated hosts start, give or take.
const WALL_START_MS: u64 = 1_767_225_600_000;

/// The hosts' wall clocks begin closer together than this, in milliseconds.
const WALL_SPREAD_MS: u64 = 120_000;

thread_local! {
    /// Each run has a thread of its own.
    static WRONG_DATES: Cell<u64> = const { Cell::new(0) };
}

/// How often a wall clock of this run was stepped by more than the clocks differ anyway.
pub(crate) fn wrong_dates() -> u64 {
    WRONG_DATES.get()
}

impl SimClock {
    /// A clock drawn from `rng` that drifts by at most `drift_ppm_max` either way.
    pub fn draw(rng: &mut RngStream, drift_ppm_max: u64) -> Self {
        let pace = Pace::draw(rng, drift_ppm_max);
        Self(Arc::new(Inner {
            time: TimeHandle::current(),
            offset: Duration::from_millis(rng.range(0, 1_000_000_000)),
            pace: Mutex::new(pace),
            wall_ms: AtomicU64::new(WALL_START_MS + rng.range(0, WALL_SPREAD_MS)),
        }))
    }

    /// Sets the rate error, in parts per million. `None` restores the natural drift; [`FROZEN_PPM`] freezes the clock.
    pub fn set_speed(&self, ppm: Option<i64>) {
        self.0.pace.lock().unwrap().set_speed(self.0.time.elapsed(), ppm);
    }

    /// Steps the wall time forward, or back if `millis` is negative. Monotonic time is unaffected.
    pub fn step_wall(&self, millis: i64) {
        if millis.unsigned_abs() > WALL_SPREAD_MS {
            WRONG_DATES.set(WRONG_DATES.get() + 1);
        }
        self.0.wall_ms.fetch_add(millis.cast_unsigned(), Ordering::Relaxed);
    }

    /// Steps the wall time to that of another clock.
    pub(crate) fn sync_with(&self, other: &Self) {
        self.step_wall(other.wall().0.cast_signed() - self.wall().0.cast_signed());
    }

    fn ran(&self) -> Duration {
        self.0.pace.lock().unwrap().ran(self.0.time.elapsed() + work::ahead())
    }
}

impl Clock for SimClock {
    fn now(&self) -> Monotonic {
        Monotonic::from_nanos((self.0.offset + self.ran()).as_nanos() as u64)
    }

    fn wall(&self) -> WallTime {
        WallTime(self.0.wall_ms.load(Ordering::Relaxed) + self.ran().as_millis() as u64)
    }

    fn sleep_until(&self, at: Monotonic) -> BoxFuture<'static, ()> {
        let clock = self.clone();
        Box::pin(async move {
            loop {
                let left = at.since(clock.now());
                let takes = clock.0.pace.lock().unwrap().takes(left);
                sleep(takes).await;
                // The clock may have slowed down or frozen meanwhile.
                if clock.now() >= at {
                    return;
                }
            }
        })
    }
}
