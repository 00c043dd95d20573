//! The backups that a deploy takes before it updates services.
//!
//! The cluster backs up a job that is updated itself, but holds back no other service for that. An application migrates its
//! database, and a sharer its owner's files. So those get the backup that they ask for before the others' updates.

use std::collections::BTreeSet;

use cairn_compose::Service;
use cairn_compose::application::select;
use cairn_jobs::status::newest;
use cairn_jobs::{note, warning};
use cairn_model::proto::v1::{JobSpec, UnconfirmedDrop};
use cairn_model::rules::backup::job_of;
use cairn_model::rules::restore::IS_HELD;
use cairn_model::rules::service::is_alike;

use super::Cluster;
use super::prepare::{Checked, Preparation};
use crate::Failure;
use crate::deploy::Tracking;
use crate::job::find;
use crate::job::put::Put;
use crate::volume::backups;

pub(super) async fn precede_updates(
    preparation: &Preparation<'_>,
    services: &[Service],
    checked: &Checked,
    confirmed: &[UnconfirmedDrop],
) -> Result<(), Failure> {
    let Preparation { cluster, setting, all, .. } = preparation;
    let (client, progress, planned) = (&cluster.client, cluster.progress, checked.planned(cluster));
    let is_updated =
        |job: &str| cluster.jobs.get(job).zip(planned.get(job)).is_some_and(|(old, new)| !is_alike(old, new));
    let updated = Vec::from_iter(services.iter().filter(|it| is_updated(&it.job)).map(|service| service.name.clone()));
    if updated.is_empty() {
        return Ok(());
    }
    let used = select(all, &updated, false);
    let mut jobs =
        BTreeSet::from_iter(used.iter().flat_map(|service| service.owners.values()).map(|owner| job_of(owner)));
    jobs.retain(|job| {
        let policy = planned.get(job).and_then(|spec| spec.backup.as_ref());
        if policy.is_none() && planned.contains_key(job) {
            // The files may lack the settings by mistake, and this is the last chance to use the stored ones.
            let stored = cluster.jobs.get(*job).and_then(|spec| spec.backup.as_ref());
            let is_confirmed = confirmed.iter().any(|drop| drop.job == *job && drop.route.is_empty());
            return !is_confirmed && stored.is_some_and(|policy| policy.precedes_updates);
        }
        let writes_early = |other: &Service| {
            let mounts_it = other.job != *job && other.owners.values().any(|owner| job_of(owner) == *job);
            mounts_it && (other.runs_once || updated.contains(&other.name))
        };
        let is_asked = cluster.jobs.contains_key(*job) && policy.is_some_and(|policy| policy.precedes_updates);
        is_asked && (!is_updated(job) || services.iter().any(writes_early))
    });
    let Some(any) = jobs.first() else { return Ok(()) };
    if client.get_job(any).await?.is_held {
        warning!(progress, "no backup precedes the update of {}, because {IS_HELD}", updated.join(", "));
        return Ok(());
    }
    for service in services.iter().filter(|it| updated.contains(&it.name) && it.extension.contains_key("backup")) {
        let policy = cluster.jobs.get(&service.job).and_then(|spec| spec.backup.as_ref());
        let has_group = policy.is_some_and(|policy| !policy.group.is_empty());
        if !has_group && client.get_job(&service.job).await?.job.is_some_and(|job| !job.stopped) {
            warning!(
                progress,
                "{0} may write between these backups; for one moment of all, first: cairn compose stop {0}",
                service.name
            );
        }
    }
    for job in jobs.iter().filter(|job| planned[**job].backup.is_some()) {
        apply_settings(cluster, job, planned[job]).await?;
    }
    let mut stored = backups::Stored::default();
    for held in setting.stored.volumes.iter().filter(|held| held.is_own && jobs.contains(job_of(&held.owner))) {
        // A job that gets its first settings only with its own update cannot be backed up before.
        if newest(&client.get_job(job_of(&held.owner)).await?).backup.is_none() {
            continue;
        }
        let owner = client.qualified(&held.owner);
        if stored.has(client, &owner).await? {
            continue;
        }
        note!(progress, "backing {} up before the update of {}", held.owner, updated.join(", "));
        match stored.add(client, progress, &owner).await {
            Ok(()) => {}
            Err(failure) if failure.is_outage() => return Err(failure),
            Err(failure) => {
                return Err(Failure::Refused(format!(
                    "no service is updated or started, because {} has no backup: {failure}; to deploy without one, add --skip-backup",
                    held.owner
                )));
            }
        }
    }
    Ok(())
}

/// Gives a job its new settings for backups, and nothing else. They may be what repairs its backups.
async fn apply_settings(cluster: &Cluster<'_>, name: &str, planned: &JobSpec) -> Result<(), Failure> {
    let (job, stored) = find(&cluster.client, name).await?;
    let present = newest(&stored);
    // A put starts a stopped job, and the version that is being replaced must not run on data that was restored meanwhile.
    if present.backup == planned.backup || job.stopped && !is_alike(&present, planned) {
        return Ok(());
    }
    let spec = JobSpec { backup: planned.backup.clone(), ..present };
    let put = Put { spec, replaces: Some(job.version), tracking: Tracking::Within(&cluster.deploy), ..Put::default() };
    put.submit(&cluster.client, cluster.progress, &stored).await.map(drop)
}
