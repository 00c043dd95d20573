//! The limits that a case may make very small. The product reads them with `limit!`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use cairn_model::io::{Rng, RngStream};

/// The share of seeds that have small limits, and of their limits that are small, in thousandths.
const SEEDS_PERMILLE: u64 = 400;
const LIMITS_PERMILLE: u64 = 300;

/// The names of all those limits. A test compares this list with the sources.
pub const NAMES: &[&str] = &[
    "ACTOR_CLAIMS_AT_ONCE",
    "ANSWERS_BYTES_MAX",
    "ASSIGN_TASKS_MAX",
    "BACKUPS_AT_ONCE_MAX",
    "BACKUP_COMMANDS_MAX",
    "BATCHER_ITEMS_MAX",
    "BATCH_COMMANDS_MAX",
    "DEFRAGMENT_ROUNDS_MAX",
    "DEPLOYMENT_ATTEMPTS_MAX",
    "DOWNLOADS_MAX",
    "EXECUTOR_EVENTS_BYTES_MAX",
    "EXECUTOR_PAGE_BYTES_MAX",
    "EXPIRE_LEASES_MAX",
    "EXPIRE_SESSIONS_MAX",
    "EXPIRE_TUPLES_MAX",
    "EXPIRE_WORKERS_MAX",
    "FEED_CHANGES_MAX",
    "FRAME_MESSAGES_MAX",
    "HEALTH_CHANGES_MAX",
    "JOBS_PAGE_MAX",
    "JOB_DEPLOYMENTS_MAX",
    "KEEP_ALIVES_MAX",
    "OUTPUT_PIECE_BYTES",
    "PACING_WINDOW_MIN",
    "PAGED_RANGES_KEPT",
    "PASS_INSTANCES_MAX",
    "RANGE_PAGE_KEYS",
    "RANGE_STREAM_KEYS_MAX",
    "RENEWALS_KEPT",
    "ROUND_DECISIONS_MAX",
    "RUNS_PAGE_MAX",
    "RUN_NEWS_MAX",
    "RUN_PAGE_BYTES",
    "RUN_RECORDS_MAX",
    "SELECT_KEYS_MAX",
    "SUBSCRIPTION_TASKS_MAX",
    "SWEEP_KEYS_MAX",
    "SWEEP_ROWS_MAX",
    "TASKS_PAGE_MAX",
    "TURN_ENTRIES_MAX",
    "TURN_RUNS_MAX",
    "VOLUME_REPORTS_MAX",
];

thread_local! {
    /// Each run has a thread of its own.
    static SMALL: RefCell<BTreeMap<String, u8>> = const { RefCell::new(BTreeMap::new()) };
}

/// Draws the small limits of a seed. Most seeds have none.
pub(crate) fn draw(rng: &Rng) -> BTreeMap<String, u8> {
    let mut small = BTreeMap::new();
    if rng.stream("small limits").chance(SEEDS_PERMILLE) {
        for name in NAMES {
            let mut rng = rng.child("limits").stream(name);
            if rng.chance(LIMITS_PERMILLE) {
                small.insert((*name).to_owned(), value(name, &mut rng));
            }
        }
    }
    small
}

/// A small value for a limit.
pub(crate) fn value(name: &str, rng: &mut RngStream) -> u8 {
    *rng.pick(if name.contains("BYTES") { &[1, 30, 200] } else { &[1, 2, 3] })
}

/// Makes these limits small in the run on this thread.
pub(crate) fn set(small: BTreeMap<String, u8>) {
    SMALL.set(small);
}

/// The value of a limit in the run on this thread, if it is small there.
pub(crate) fn small(path: &'static str) -> Option<u8> {
    SMALL.with_borrow(|small| small.get(path.rsplit(':').next()?).copied())
}
