//! Reads the cluster's latest restore, and the reports of the workers that have returned since.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::RELEASE_PATIENCE;
use cairn_model::proto::v1::{FormerWork, Head, RestoreHold, RestoreRecord};
use cairn_model::rules::restore::release_of;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use crate::rows::{job, member, worker};
use crate::schema::{JOB_VERSIONS, RESTORES, RETURNS};

/// Whether no task may be assigned, and no job's controller may run.
pub fn is_held(head: &Head) -> bool {
    head.hold() != RestoreHold::None
}

/// `None` if the cluster was never restored from a backup of format 9 or later.
pub fn record(rows: &impl Read) -> Result<Option<RestoreRecord>, Fault> {
    RESTORES.get(rows, 0)
}

/// The releases of a job that the restored backup had.
pub fn releases_in_backup(rows: &impl Read, record: &RestoreRecord, job: &str) -> Result<Vec<u64>, Fault> {
    let mut versions = JOB_VERSIONS.under(job).values(rows)?;
    versions.retain(|version| version.put_ms <= record.backup_ms);
    Ok(versions.iter().filter_map(|version| version.spec.as_ref()).map(release_of).collect())
}

/// The jobs that would write to repositories of backups, which a copy of a cluster shares with its original.
pub fn backed_up_jobs(rows: &impl Read) -> Result<Vec<String>, Fault> {
    let mut names = Vec::new();
    for row in job::all(rows)?.into_iter().filter(|row| !row.stopped) {
        if job::version(rows, &row.name, row.version)?.is_some_and(|spec| spec.backup.is_some()) {
            names.push(row.name);
        }
    }
    Ok(names)
}

/// Calls `visit` for each worker that has returned, with its new id.
pub fn each_return(
    rows: &impl Read,
    mut visit: impl FnMut(NodeId, FormerWork) -> Result<(), Fault>,
) -> Result<(), Fault> {
    RETURNS.all().for_each(rows, |row| visit(row.key()?, row.value()?))
}

/// Whether a release can end. It waits for all workers that have returned, so that no old instance runs beside a new one,
/// and the first worker to register does not get every replica.
pub fn can_finish(head: &Head, rows: &impl Read, now: ClusterTime) -> Result<bool, Fault> {
    if head.hold() != RestoreHold::Releasing {
        return Ok(false);
    }
    let record = record(rows)?.unwrap_or_default();
    let mut is_ready = true;
    RETURNS.all().for_each(rows, |row| {
        is_ready &= worker::find(rows, row.key()?)?.is_some() || !member::is_live(rows, row.key()?)?;
        Ok(())
    })?;
    // Until their former workers' leases have ended, the old instances count as running.
    for id in record.workers {
        let former = worker::find(rows, NodeId(id))?;
        is_ready &= former.is_none_or(|it| it.status() == cairn_model::proto::v1::WorkerStatus::Offline);
    }
    Ok(is_ready || now.since(ClusterTime(record.released_ms)) >= RELEASE_PATIENCE)
}
