//! The bounds of deploys, and of the receipts that make requests safe to repeat.

use std::time::Duration;

/// The deploys that each namespace keeps.
pub const DEPLOYS_KEPT: u64 = 500;
/// A folder's deploy that has not ended is kept until so many newer ones have begun.
pub const OPEN_DEPLOYS_KEPT: u64 = 10 * DEPLOYS_KEPT;
/// The jobs outside its folder that a job can keep from being pruned.
pub const JOB_NEEDS_MAX: usize = 64;
/// A deploy's note, in bytes.
pub const DEPLOY_NOTE_BYTES_MAX: usize = 500;
/// A deploy's result, in bytes. A longer one is cut.
pub const DEPLOY_RESULT_BYTES_MAX: usize = 2_000;
/// How long a client may check a folder. It may have to pull images.
pub const DEPLOY_CHECK_MAX: Duration = Duration::from_secs(6 * 3_600);
/// How long the client of a running deploy may be silent.
pub const DEPLOY_SILENCE_MAX: Duration = Duration::from_secs(120);
/// How long the leader waits for the result of a job's change.
pub const DEPLOY_WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long the reply under an idempotency key is kept.
pub const RECEIPT_RETENTION: Duration = Duration::from_secs(24 * 3_600);
/// The receipts of one caller. The oldest gives way.
pub const RECEIPTS_PER_CALLER_MAX: usize = 2_000;
/// The length of a receipt's key, in bytes.
pub const RECEIPT_KEY_BYTES: usize = 16;
/// The header `Idempotency-Key`, in bytes.
pub const IDEMPOTENCY_HEADER_BYTES_MAX: usize = 255;
