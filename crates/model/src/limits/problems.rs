//! Bounds of problems, their history and the webhook.

/// Problems in one answer, series of each kind in `cairn_problem`, and problems whose starts are stored.
#[doc(hidden)]
pub const PROBLEMS_MAX: usize = 1_000;
/// Length of a problem's text, and of its cause, in bytes.
#[doc(hidden)]
pub const PROBLEM_BYTES_MAX: usize = 1_000;
/// Length of a problem's remedy, in bytes.
#[doc(hidden)]
pub const REMEDY_BYTES_MAX: usize = 600;
/// The starts and ends of problems that are kept. A webhook that is further behind misses the oldest.
#[doc(hidden)]
pub const PROBLEM_CHANGES_KEPT: u64 = 1_000;
/// Starts in one command, ends in one command, and changes in one answer.
#[doc(hidden)]
pub const PROBLEM_CHANGES_PAGE_MAX: usize = 100;
/// Length of a webhook's URL, in bytes.
#[doc(hidden)]
pub const WEBHOOK_BYTES_MAX: usize = 2_000;
