//! Finds the jobs, tasks, runs and objects that are damaged.

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::{Damage, Head, Job};
pub use cairn_model::rules::damage::Subject;
use cairn_model::table::Read;

use crate::rows::job;
use crate::schema::DAMAGE;
use crate::wording::frozen;

/// Why a subject is marked as damaged, if it is.
pub(crate) fn find(head: &Head, rows: &impl Read, subject: &Subject) -> Result<Option<String>, Fault> {
    if head.damaged == 0 {
        return Ok(None);
    }
    Ok(DAMAGE.get(rows, &subject.to_string())?.map(|row| row.why))
}

/// Why a job is damaged, whether or not a command has marked it. Controllers leave such a job as it is.
///
/// # Errors
/// The database failed.
pub fn of_job(head: &Head, rows: &impl Read, job: &Job) -> Result<Option<String>, Fault> {
    Ok(job::lost_version(rows, job)?.or(find(head, rows, &Subject::Job(job.name.clone()))?))
}

/// The subjects that are marked as damaged.
///
/// # Errors
/// The database failed.
pub fn marked(rows: &impl Read) -> Result<Vec<Damage>, Fault> {
    DAMAGE.all().values(rows)
}

pub(crate) fn reject(subject: &Subject, why: &str) -> Reject {
    Reject::Conflict(frozen::damage::is_damaged(subject, why))
}
