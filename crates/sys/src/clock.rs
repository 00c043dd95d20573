//! The system's clocks.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_model::io::Clock;
use cairn_model::time::{Monotonic, WallTime};
use futures_util::future::BoxFuture;
use nix::time::{ClockId, clock_gettime};

/// The longest sleep before the clock is read again, because timers do not advance while the machine is suspended.
const UNWATCHED_MAX: Duration = Duration::from_secs(2);

#[cfg(target_os = "linux")]
const UPTIME: ClockId = ClockId::CLOCK_BOOTTIME;
/// On macOS this clock goes on while the machine sleeps, according to clock_gettime(3).
#[cfg(target_os = "macos")]
const UPTIME: ClockId = ClockId::CLOCK_MONOTONIC;

/// Reads a clock that advances during suspend for deadlines, and sleeps on tokio's timers.
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Monotonic {
        let now = clock_gettime(UPTIME).expect("Linux has this clock since 2.6.39, and macOS since 10.12");
        Monotonic::from_nanos(u64::try_from(Duration::from(now).as_nanos()).expect("uptime fits 584 years"))
    }

    fn wall(&self) -> WallTime {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        WallTime(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    fn sleep_until(&self, at: Monotonic) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let left = at.since(Self.now());
                tokio::time::sleep(left.min(UNWATCHED_MAX)).await;
                if left <= UNWATCHED_MAX {
                    return;
                }
            }
        })
    }
}

/// The wall-clock time, in milliseconds since the Unix epoch.
pub fn wall_ms() -> u64 {
    SystemClock.wall().0
}
