//! Remembers which repository is at each address, so that no worker takes a missing mount or a refused read for a first backup.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::UNUSED_REPOSITORIES_KEPT;
use cairn_model::proto::v1::{BackupWork, Maintenance, Repository, Volume};
use cairn_model::rules::backup::{job_of, repository_hash, work};
use cairn_model::rules::namespace;
use cairn_model::rules::repository::address;

use super::catalogs;
use crate::apply::Apply;
use crate::rows::volume::all;
use crate::rows::volume::backups::status;
use crate::rows::volume::repositories::{is_same, key_for, key_of, maintenance};
use crate::rows::{calendar, job, task};
use crate::schema::{CATALOGS, JOB_VERSIONS, REPOSITORIES, RepositoryKey};

/// What an attempt has found at its address.
pub(super) struct Sighting<'a> {
    pub(super) task: u64,
    pub(super) worker: u64,
    /// Empty if a worker before 0.6 has stored a backup there.
    pub(super) id: &'a str,
}

/// Records a repository. An attempt reports only one that it was allowed to use.
pub(super) fn remember(apply: &mut Apply<'_>, work: &BackupWork, found: &Sighting<'_>) -> Result<(), Fault> {
    let key = key_for(job_of(&work.source), &work.repository, found.worker);
    let before = REPOSITORIES.get(&apply.rows, key)?;
    let mut row = before.clone().unwrap_or_else(|| new_row(apply, key));
    // A report can be late, and an operator may have accepted another repository meanwhile.
    let is_expected = work.expected.iter().any(|expected| expected.ids.contains(&row.id));
    if !found.id.is_empty() && row.id != found.id && (row.id.is_empty() || is_expected || work.accepts_repository) {
        sometimes!(!row.id.is_empty(), "another repository was accepted at an address");
        if !row.id.is_empty() {
            row = new_row(apply, key);
        }
        row.id = found.id.into();
        row.first_task = found.task;
        if let Some(twin) = of_namespace(apply, key.namespace)?.into_iter().find(|other| other.id == row.id) {
            row.first_task = if work.accepts_repository { found.task } else { twin.first_task };
            row.maintenance = Some(merged(maintenance(&row), maintenance(&twin)));
        }
    }
    row.address = address::place(&work.repository);
    row.last_task = row.last_task.max(found.task);
    REPOSITORIES.put(&mut apply.rows, key, &row)?;
    if before.as_ref().is_none_or(|before| before.id != row.id) {
        store_maintenance(apply, &row, &maintenance(&row))?;
    }
    match before {
        None => forget_unused(apply, key.namespace),
        Some(before) if before.id != row.id => catalogs::on_given_up(apply, &before),
        Some(_) => Ok(()),
    }
}

pub(crate) fn new_row(apply: &Apply<'_>, key: RepositoryKey<'_>) -> Repository {
    Repository {
        namespace: key.namespace.into(),
        key: key.key,
        worker: key.worker,
        maintenance: Some(Maintenance::first(calendar::now(&apply.head).unwrap_or_default())),
        ..Repository::default()
    }
}

/// The maintenance of two rows that have turned out to be of one repository.
fn merged(own: Maintenance, twin: Maintenance) -> Maintenance {
    let restores = BTreeSet::from_iter(own.restores.iter().chain(&twin.restores).copied());
    let later = if own.task > twin.task { own } else { twin };
    Maintenance { restores: restores.into_iter().collect(), ..later }
}

pub(super) fn of_namespace(apply: &Apply<'_>, namespace: &str) -> Result<Vec<Repository>, Fault> {
    REPOSITORIES.under(namespace).values(&apply.rows)
}

/// Stores the state of a repository's maintenance in all of its rows.
pub(super) fn store_maintenance(apply: &mut Apply<'_>, of: &Repository, state: &Maintenance) -> Result<(), Fault> {
    for mut row in of_namespace(apply, &of.namespace)?.into_iter().filter(|row| is_same(row, of)) {
        row.maintenance = Some(state.clone());
        REPOSITORIES.put(&mut apply.rows, key_of(&row), &row)?;
    }
    Ok(())
}

/// Deletes the oldest rows beyond the bound, among those that the last backup of no volume went to.
fn forget_unused(apply: &mut Apply<'_>, within: &str) -> Result<(), Fault> {
    let mut unused = of_namespace(apply, within)?;
    if unused.len() <= UNUSED_REPOSITORIES_KEPT {
        return Ok(());
    }
    let mut used = BTreeSet::new();
    for volume in all(&apply.rows)?.iter().filter(|volume| namespace::of(&volume.job) == within) {
        if let Some((key, _)) = last_destination(apply, volume)? {
            used.extend([(key, 0), (key, volume.home)]);
        }
    }
    unused.retain(|row| !used.contains(&(row.key, row.worker)));
    unused.sort_by_key(|row| std::cmp::Reverse(row.last_task));
    for row in unused.iter().skip(UNUSED_REPOSITORIES_KEPT) {
        REPOSITORIES.remove(&mut apply.rows, key_of(row))?;
        catalogs::on_given_up(apply, row)?;
    }
    Ok(())
}

/// The key of the repository that has a volume's last backup, and its address if a row still has that.
pub(crate) fn last_destination(apply: &Apply<'_>, volume: &Volume) -> Result<Option<(u64, Option<String>)>, Fault> {
    let status = status(volume);
    if let Some(stored) = status.stored {
        return Ok(Some((stored.repository, None)));
    }
    if status.stored_task == 0 {
        return Ok(None);
    }
    // Format 9 keeps only a hash, and that of the latest task. If that task failed at a new address, taking the address for
    // known errs on the safe side.
    let of_task = task::find(&apply.rows, TaskId(status.stored_task))?;
    let mut found = of_task.as_ref().and_then(work).map(|work| work.repository.clone());
    if found.is_none() && job::find(&apply.rows, &volume.job)?.is_some() {
        let versions = JOB_VERSIONS.under(&volume.job).values(&apply.rows)?;
        let mut addresses = versions.into_iter().filter_map(|version| Some(version.spec?.backup?.repository));
        found = addresses.find(|address| repository_hash(&volume.job, address) == status.repository);
    }
    Ok(Some((found.as_ref().map_or(status.repository, |address| address::key(&volume.job, address)), found)))
}

pub(crate) fn on_namespace_deleted(apply: &mut Apply<'_>, name: &str) -> Result<(), Fault> {
    CATALOGS.under(name).clear(&mut apply.rows)?;
    REPOSITORIES.under(name).clear(&mut apply.rows).map(drop)
}
