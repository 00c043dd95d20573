//! Reads the recorded problems, their history, and the webhook.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Problem, ProblemChange, ProblemLog};
use cairn_model::table::Read;

use crate::schema::{OPEN_PROBLEMS, PROBLEM_CHANGES, PROBLEM_LOG};

/// The problems that have begun and not ended.
pub fn open(rows: &impl Read) -> Result<Vec<Problem>, Fault> {
    OPEN_PROBLEMS.all().values(rows)
}

/// Whether the problem with this id has begun and not ended.
pub fn is_open(rows: &impl Read, id: &str) -> Result<bool, Fault> {
    OPEN_PROBLEMS.contains(rows, id)
}

/// The starts and ends that are kept, the oldest first.
pub fn changes(rows: &impl Read) -> Result<Vec<ProblemChange>, Fault> {
    PROBLEM_CHANGES.all().values(rows)
}

/// The webhook with its whole URL, and how far it has been told.
pub fn log(rows: &impl Read) -> Result<ProblemLog, Fault> {
    Ok(PROBLEM_LOG.get(rows, 0)?.unwrap_or_default())
}

/// The oldest change that the webhook is still to get.
pub fn undelivered(rows: &impl Read, log: &ProblemLog) -> Result<Option<ProblemChange>, Fault> {
    if log.url.is_empty() {
        return Ok(None);
    }
    PROBLEM_CHANGES.get(rows, log.delivered + 1)
}
