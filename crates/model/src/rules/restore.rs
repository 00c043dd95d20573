//! Validates the commands of a restored cluster, and names the releases that its workers report.

use xxhash_rust::xxh3::xxh3_64;

use super::volume::copies::GENERATION_MAX;
use super::{backup, job, namespace};
use crate::error::Reject;
use crate::limits::FORMER_WORK_BYTES_MAX;
use crate::proto::v1::change_restore::Verb;
use crate::proto::v1::{ChangeRestore, FormerWork, JobSpec, ReportReturn};
use crate::rules::invalid;
use crate::wire::Wire;

/// The variable that has an instance's [release](release_of), in hexadecimal.
pub const RELEASE_VARIABLE: &str = "CAIRN_RELEASE";
/// The kind of finding for a job with backups.
pub const SHARES_REPOSITORY: &str = "repository_shared";

/// What a job with backups does if the restored cluster is a copy.
pub fn repository_warning(job: &str) -> String {
    format!(
        "it stores backups in the original cluster's repository, and deletes old ones there. If that cluster still runs, \
         keep this copy held until you have stopped the job {job} in the copy"
    )
}

/// Why a task waits in a held cluster.
pub const IS_HELD: &str = "the cluster is held after a restore; see: cairn restore status";

/// A hash of what a service's instances run. It is a stored format, and never 0.
pub fn release_of(spec: &JobSpec) -> u64 {
    xxh3_64(&spec.steps.first().map(Wire::encode_to_vec).unwrap_or_default()).max(1)
}

/// The highest fencing token or generation that a worker has seen.
pub fn last_token(work: &FormerWork) -> u64 {
    work.attempts.iter().map(|it| it.token).chain(work.volumes.iter().map(|it| it.generation)).max().unwrap_or(0)
}

/// Validates a worker's report without reading the state.
pub fn check_return(report: &ReportReturn) -> Result<(), Reject> {
    let Some(work) = &report.work else { return Ok(()) };
    if work.encoded_len() > FORMER_WORK_BYTES_MAX {
        return invalid("work", format!("{} bytes; at most {FORMER_WORK_BYTES_MAX}", work.encoded_len()));
    }
    if last_token(work) > GENERATION_MAX {
        return invalid("token", format!("{}; at most {GENERATION_MAX}", last_token(work)));
    }
    Ok(())
}

/// Validates an operator's decision without reading the state.
pub fn check_change(change: &ChangeRestore) -> Result<(), Reject> {
    match change.verb() {
        Verb::Unspecified => invalid("verb", change.verb.to_string()),
        Verb::Release | Verb::Finish => Ok(()),
        Verb::Accept => job::check_name("name", namespace::check_prefix(backup::job_of(&change.owner))?),
    }
}
