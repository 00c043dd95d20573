//! Clusters through the library's public interface: in memory, and on the test kit's simulated members.

mod calendar;
mod effects;
mod executors;
mod leases;
mod restarts;
mod rows;
mod watches;

use std::time::Duration;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
