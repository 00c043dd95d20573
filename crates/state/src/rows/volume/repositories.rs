//! What the cluster knows of the repositories in which volumes have backups.
//!
//! Each namespace has its own rows, because its jobs control what restic reports. An address that is a path has a row for each
//! worker: it may be a mount that all share, or each worker's own disk.

use cairn_model::error::Fault;
use cairn_model::features::RESTIC;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{ExpectedRepository, Maintenance, Repository, Task, Worker};
use cairn_model::rules::repository::address;
use cairn_model::rules::{namespace, task as task_rules};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use crate::rows::{task, worker};
use crate::schema::{REPOSITORIES, RepositoryKey};

/// The key of the row for a job's address, as one worker sees it.
pub(crate) fn key_for<'a>(job: &'a str, address: &str, worker: u64) -> RepositoryKey<'a> {
    let worker = if address::is_path(address) { worker } else { 0 };
    RepositoryKey { namespace: namespace::of(job), key: address::key(job, address), worker }
}

pub(crate) fn key_of(row: &Repository) -> RepositoryKey<'_> {
    RepositoryKey { namespace: &row.namespace, key: row.key, worker: row.worker }
}

/// The rows of an address, for all workers.
fn of_address(rows: &impl Read, key: RepositoryKey<'_>) -> Result<Vec<Repository>, Fault> {
    REPOSITORIES.between(RepositoryKey { worker: 0, ..key }, RepositoryKey { worker: u64::MAX, ..key }).values(rows)
}

/// The repository that a job's address leads to on a worker. If that worker has never used the path, it is the one that was
/// used last on another.
pub fn find(rows: &impl Read, job: &str, address: &str, worker: u64) -> Result<Option<Repository>, Fault> {
    let key = key_for(job, address, worker);
    match REPOSITORIES.get(rows, key)? {
        Some(own) => Ok(Some(own)),
        None => Ok(of_address(rows, key)?.into_iter().max_by_key(|row| row.last_task)),
    }
}

/// Whether two rows of a namespace are known to be of one repository.
pub fn is_same(one: &Repository, other: &Repository) -> bool {
    key_of(one) == key_of(other) || one.namespace == other.namespace && !one.id.is_empty() && one.id == other.id
}

/// What a task on a worker must find at a job's address.
pub fn expected(rows: &impl Read, job: &str, address: &str, worker: u64) -> Result<ExpectedRepository, Fault> {
    let key = key_for(job, address, worker);
    let mut known = of_address(rows, key)?;
    if known.is_empty() {
        return Ok(ExpectedRepository {
            is_known: is_known_elsewhere(rows, address)?,
            ..ExpectedRepository::default()
        });
    }
    // A repository that was accepted later on another worker may be on a shared mount. An older one has been replaced.
    if let Some(own) = known.iter().find(|row| row.worker == key.worker).cloned() {
        known.retain(|row| row.worker == own.worker || !row.id.is_empty() && row.first_task > own.first_task);
    }
    if known.iter().any(|row| row.id.is_empty()) {
        return Ok(ExpectedRepository { is_known: true, ids: Vec::new(), has_backups: true });
    }
    let mut ids = Vec::from_iter(known.into_iter().map(|row| row.id));
    ids.sort();
    ids.dedup();
    Ok(ExpectedRepository { is_known: true, ids, has_backups: false })
}

/// Whether another namespace has found a repository at this address. Its word is enough not to create one, and no more.
fn is_known_elsewhere(rows: &impl Read, address: &str) -> Result<bool, Fault> {
    let place = address::place(address);
    if address::has_placeholders(&place) {
        return Ok(false);
    }
    Ok(REPOSITORIES.all().values(rows)?.iter().any(|row| row.address == place))
}

/// The state of a repository's maintenance.
pub fn maintenance(row: &Repository) -> Maintenance {
    row.maintenance.clone().unwrap_or_default()
}

/// The task that maintains a repository, unless it has ended.
pub fn live_maintenance(rows: &impl Read, row: &Repository) -> Result<Option<Task>, Fault> {
    live(rows, maintenance(row).task)
}

/// The tasks that restore backups from a repository.
pub fn live_restores(rows: &impl Read, row: &Repository) -> Result<Vec<u64>, Fault> {
    let mut restores = Vec::new();
    for id in maintenance(row).restores {
        restores.extend(live(rows, id)?.map(|task| task.id));
    }
    Ok(restores)
}

fn live(rows: &impl Read, id: u64) -> Result<Option<Task>, Fault> {
    Ok(task::find(rows, TaskId(id))?.filter(|task| !task::is_ended(task)))
}

/// The worker that maintains a repository: a volume's home if it can, because that is known to have access.
pub fn maintainer(rows: &impl Read, row: &Repository, home: u64, now: ClusterTime) -> Result<Option<u64>, Fault> {
    let can_maintain = |worker: &Worker| {
        worker::is_available(worker, now)
            && worker.understands >= task_rules::REPOSITORIES
            && worker.features.iter().any(|feature| feature == RESTIC)
    };
    // The row of a removed worker looks available until its lease ends.
    let workers = worker::of_members(rows)?;
    if workers.iter().any(|worker| worker.id == home && can_maintain(worker)) {
        return Ok(Some(home));
    }
    let sharers = of_address(rows, key_of(row))?;
    let reaches = |worker: &Worker| sharers.iter().any(|it| is_same(it, row) && [0, worker.id].contains(&it.worker));
    Ok(workers.iter().find(|worker| can_maintain(worker) && reaches(worker)).map(|worker| worker.id))
}
