//! Profiles a run: the CPU time that each part uses on the run's thread. The simulation cannot observe the
//! measurements.
//!
//! They come from `getrusage`, because within a run the executor intercepts all clocks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};

/// CPU time by part. The remainder is spent in the nodes, the network and the executor.
pub type Costs = BTreeMap<&'static str, Duration>;

thread_local! {
    static COSTS: RefCell<Option<Costs>> = const { RefCell::new(None) };
}

/// Measures from now on, on this thread.
pub fn measure() {
    COSTS.set(Some(Costs::new()));
}

/// Takes the measurements; empty unless `measure` was called.
pub fn take() -> Costs {
    COSTS.take().unwrap_or_default()
}

/// Runs `body` and charges its CPU time to `part`. Time in nested parts counts for both.
pub fn of<T>(part: &'static str, body: impl FnOnce() -> T) -> T {
    if COSTS.with_borrow(Option::is_none) {
        return body();
    }
    let began = used(UsageWho::RUSAGE_THREAD);
    let done = body();
    COSTS.with_borrow_mut(|costs| {
        if let Some(costs) = costs {
            *costs.entry(part).or_default() += used(UsageWho::RUSAGE_THREAD).saturating_sub(began);
        }
    });
    done
}

/// The CPU time used by this thread, or by the process.
pub fn used(who: UsageWho) -> Duration {
    let usage = getrusage(who).expect("everyone may ask about itself");
    let (user, system) = (usage.user_time(), usage.system_time());
    let micros = (user.tv_sec() + system.tv_sec()) * 1_000_000 + user.tv_usec() + system.tv_usec();
    Duration::from_micros(micros.unsigned_abs())
}
