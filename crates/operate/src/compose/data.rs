//! Backs up and restores all volumes of a project.
//!
//! The volumes of one `backup.group` are captured together, and their backups have the same time. A restore takes backups
//! of one such moment, and refuses to mix moments unless it is told to.

use std::collections::{BTreeMap, BTreeSet};

use cairn_compose::Project;
use cairn_jobs::{note, warning};
use cairn_model::proto::v1::{BackupVerb, DeployState, JobSpec, RunBackup, Volume, WorkerStatus};
use cairn_model::rules::backup::uses_place;
use cairn_model::rules::namespace;
use cairn_model::rules::volume::sharing::owners_of_job;
use cairn_worker::repository::volume::Listed;

use super::omissions::Planned;
use super::{Cluster, control};
use crate::Failure;
use crate::deploy::{Deployed, Record, unless};
use crate::volume::backups::{self, Listing, Stored};

/// A backup of one of the project's volumes.
#[derive(Clone)]
pub struct Backup {
    /// The volume's instance, with its namespace.
    pub owner: String,
    /// Its job's `backup.group`; empty if it has none.
    pub group: String,
    /// What the repository has.
    pub listed: Listed,
}

/// Which backups a restore takes. By default, those are the newest.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// Only backups up to this calendar time; 0 stands for all.
    pub until_ms: u64,
    /// The start of the id of any one backup, whose moment is meant; empty for none.
    pub id: &'a str,
    /// The moments may differ. Each volume gets its last backup up to that time, or the one that is nearest to `id`.
    pub allows_mix: bool,
}

/// The backups of one volume.
struct Series {
    owner: String,
    group: String,
    listing: Listing,
}

impl Cluster<'_> {
    /// Backs up each volume whose job has `backup`. A backup whose task has lost its output is not returned.
    pub async fn back_up_all(&self) -> Result<Vec<Backup>, Failure> {
        let volumes = self.volumes_with_backups().await?;
        let offline = self.offline_workers().await?;
        let mut stored = Stored::default();
        let mut unreachable = Vec::new();
        for (volume, _) in &volumes {
            if offline.contains(&volume.home) {
                unreachable.push(volume.owner());
            } else if !stored.0.contains_key(&volume.name) {
                note!(self.progress, "backing {} up", volume.owner());
                stored.add(&self.client, self.progress, &volume.owner()).await?;
            }
        }
        if !unreachable.is_empty() {
            return Err(Failure::Refused(format!(
                "{} cannot be backed up, because the worker is offline; the others are. See: cairn volume list",
                unreachable.join(", ")
            )));
        }
        let mut backups = Vec::new();
        for (volume, group) in volumes {
            if let Some(listed) = stored.0.remove(&volume.name) {
                backups.push(Backup { owner: volume.owner(), group, listed });
            }
        }
        if let Some((one, other)) = mixed(&backups) {
            warning!(
                self.progress,
                "{} and {} were captured at different moments; for one moment, they need the same backup.group, repository \
                 and worker",
                one.owner,
                other.owner
            );
        }
        Ok(backups)
    }

    /// Finds the backups that a restore would take, and changes nothing.
    pub async fn choose_backups(&self, choice: Choice<'_>) -> Result<Vec<Backup>, Failure> {
        let mut all = Vec::new();
        let offline = self.offline_workers().await?;
        for (volume, group) in self.volumes_with_backups().await? {
            let owner = volume.owner();
            if self.is_global(&volume) && offline.contains(&volume.home) {
                warning!(self.progress, "{owner} is left out, because it runs only on its worker, which is offline");
                continue;
            }
            self.check_foreign_users(&owner).await?;
            let verb = BackupVerb::List.into();
            let request = RunBackup { owner: owner.clone(), verb, until_ms: choice.until_ms, ..RunBackup::default() };
            let listing = backups::list(&self.client, self.progress, request).await?;
            // In a new cluster, the newest backups may be of a volume that has started empty.
            if let Some(newest) = listing.backups.last().filter(|it| choice.id.is_empty() && it.volume == volume.name)
                && let Some(earlier) = listing.backups.iter().rfind(|it| it.volume != volume.name)
                && newest.bytes < earlier.bytes / 2
            {
                return Err(Failure::Refused(format!(
                    "the newest backup of {owner}, {}, has {} bytes, and the last one of its earlier volume, {}, has {}; \
                     choose one with --backup",
                    newest.id, newest.bytes, earlier.id, earlier.bytes
                )));
            }
            all.push(Series { owner, group, listing });
        }
        choose(&all, choice).map_err(Failure::Refused)
    }

    /// Stops the project, and gives each volume its backup. The project stays stopped, because the data may need another
    /// release. So a repeat of a restore that was interrupted does the same.
    pub async fn restore(&mut self, project: Option<&Project>, backups: &[Backup]) -> Result<Deployed<()>, Failure> {
        let record = self.begin_deploy(&[], "").await?;
        let restore = async {
            record.take_over().await?;
            // An older deploy may have added jobs until now.
            self.refresh().await?;
            unless(record.until_ended(), self.replace_volumes(&record, project, backups)).await
        };
        let result = restore.await;
        Ok(record.finish(result, |()| DeployState::Succeeded, |(), _| "restored its volumes".into()).await)
    }

    async fn replace_volumes(
        &self,
        record: &Record<'_>,
        project: Option<&Project>,
        backups: &[Backup],
    ) -> Result<(), Failure> {
        note!(self.progress, "stopping the project");
        // From here on, no other command starts the project.
        self.update_history(|row| row.is_half_restored = true).await?;
        control::stop(self, project, &[]).await?;
        self.await_downloads().await?;
        let offline = self.offline_workers().await?;
        let mut done = Vec::<(&Backup, u64)>::new();
        for backup in backups {
            record.check_running().await?;
            let is_of_group = |other: &Backup| !backup.group.is_empty() && other.group == backup.group;
            let before = self.client.get_volume(&backup.owner).await?.map_or(0, |volume| volume.home);
            // A volume whose worker is lost goes to the others of its group.
            let others = done.iter().find(|(other, _)| is_of_group(other)).map_or(0, |(_, home)| *home);
            let home = self.replace_volume(backup, if offline.contains(&before) { others } else { 0 }).await?;
            // If that worker is lost only now, so are the volumes that were just restored to it.
            for (other, other_home) in done.iter_mut().filter(|(_, it)| *it == before && home != before) {
                *other_home = self.replace_volume(other, if is_of_group(other) { home } else { 0 }).await?;
            }
            done.push((backup, home));
        }
        self.update_history(|row| row.is_half_restored = false).await
    }

    /// Restores one volume onto a worker, which the cluster chooses if it is 0. Returns that worker.
    async fn replace_volume(&self, Backup { owner, listed, .. }: &Backup, worker: u64) -> Result<u64, Failure> {
        let verb = BackupVerb::Restore.into();
        let request = RunBackup { owner: owner.clone(), verb, id: listed.id.clone(), worker, ..RunBackup::default() };
        note!(self.progress, "restoring {owner}");
        let restored = backups::restore(&self.client, self.progress, request).await.inspect_err(|_| {
            warning!(self.progress, "the project is stopped, and its volumes may not match; run this command again");
        })?;
        Ok(restored.home)
    }

    /// Lets the project start with the volumes that an unfinished restore has left it.
    pub async fn abandon_restore(&mut self) -> Result<Deployed<()>, Failure> {
        if !self.row.is_half_restored {
            return Err(Failure::Refused(format!("project {} has no unfinished restore", self.project)));
        }
        let record = self.begin_deploy(&[], "").await?;
        let abandon = async {
            record.take_over().await?;
            unless(record.until_ended(), self.await_downloads()).await?;
            Ok(self.update_row(|row| row.is_half_restored = false).await?)
        };
        let result = abandon.await;
        Ok(record.finish(result, |()| DeployState::Succeeded, |(), _| "abandoned a restore".into()).await)
    }

    /// Refuses to start a project of which a restore may have replaced only some volumes.
    pub(super) fn check_whole(&self) -> Result<(), Failure> {
        if self.row.is_half_restored {
            return Err(Failure::Refused(format!(
                "a restore of project {0} has not finished, so its volumes may not match. Wait for it, or run it again. To \
                 start with the volumes as they are, first: cairn compose -p {0} restore --abandon",
                self.project
            )));
        }
        Ok(())
    }

    /// Waits for the download that an interrupted restore has left, which replaces a volume when it ends.
    async fn await_downloads(&self) -> Result<(), Failure> {
        for (job, volume) in self.volumes().await? {
            // In a held cluster, no task ends.
            if self.own().any(|(name, _)| *name == job) && !self.client.get_job(&job).await?.is_held {
                backups::await_restore(&self.client, self.progress, &volume.owner()).await?;
            }
        }
        Ok(())
    }

    /// Warns if the volumes of a group are on different workers. The scheduler only prefers to keep them together.
    pub(super) async fn warn_of_split_groups(&self, planned: &Planned<'_>) -> Result<(), Failure> {
        let group_of = |spec: &JobSpec| spec.backup.as_ref().map(|it| it.group.clone()).filter(|it| !it.is_empty());
        if planned.values().all(|spec| group_of(spec).is_none()) {
            return Ok(());
        }
        let mut firsts = BTreeMap::new();
        for (job, volume) in self.volumes().await? {
            if let Some(spec) = planned.get(&*job)
                && let Some(group) = group_of(spec)
                && volume.home != 0
                && volume.place.is_some_and(|place| uses_place(spec, place))
            {
                let owner = volume.owner();
                let (first, home) = firsts.entry(group).or_insert((owner.clone(), volume.home));
                if *home != volume.home {
                    warning!(
                        self.progress,
                        "{first} and {owner} are on different workers, so their backups have different moments; to join them: \
                         cairn volume move {owner} --to {home}"
                    );
                }
            }
        }
        Ok(())
    }

    /// Refuses to take the data back under a job that the restore does not stop.
    async fn check_foreign_users(&self, owner: &str) -> Result<(), Failure> {
        for (name, spec) in &self.jobs {
            let is_foreign = self.own().all(|(own, _)| own != name);
            if is_foreign
                && spec.service.is_some()
                && owners_of_job(spec).contains(owner)
                && self.client.get_job(name).await?.job.is_some_and(|job| !job.stopped)
            {
                return Err(Failure::Refused(format!(
                    "the job {name} uses the volume of {owner}, and is not of this project; first: cairn job stop {}",
                    spec.name
                )));
            }
        }
        Ok(())
    }

    fn is_global(&self, volume: &Volume) -> bool {
        let spec = self.jobs.get(namespace::split(&volume.job).1);
        spec.and_then(|spec| spec.service.as_ref()).is_some_and(|service| service.on_all_workers)
    }

    /// The homes of the namespace's volumes that are offline or removed.
    async fn offline_workers(&self) -> Result<BTreeSet<u64>, Failure> {
        let workers = self.client.list_workers().await?;
        let mut homes = BTreeSet::from_iter(self.volumes().await?.into_iter().map(|(_, volume)| volume.home));
        homes.retain(|home| workers.iter().all(|it| it.id != *home || it.status() == WorkerStatus::Offline));
        Ok(homes)
    }

    /// The volumes of the project's jobs that have `backup`, each with its group.
    async fn volumes_with_backups(&self) -> Result<Vec<(Volume, String)>, Failure> {
        let members = self.client.list_workers().await?;
        let mut found = Vec::new();
        let mounted = BTreeSet::from_iter(self.own().flat_map(|(_, spec)| owners_of_job(spec)));
        for (job, volume) in self.volumes().await?.into_iter().filter(|(_, volume)| volume.is_made) {
            let own = self.own().find(|(name, _)| **name == job).map(|(_, spec)| spec);
            let is_used = own.zip(volume.place).is_some_and(|(spec, place)| uses_place(spec, place));
            // A global service's volume stays behind when its worker is removed.
            let is_abandoned = self.is_global(&volume) && members.iter().all(|it| it.id != volume.home);
            if is_abandoned || !is_used && !mounted.contains(&volume.owner()) {
                continue;
            }
            match own.and_then(|spec| spec.backup.as_ref()) {
                Some(policy) => found.push((volume, policy.group.clone())),
                None => {
                    warning!(self.progress, "{} is left out, because this project does not back it up", volume.owner())
                }
            }
        }
        if found.is_empty() {
            return Err(Failure::Refused(format!(
                "project {} has no volume whose service has x-cairn.backup; add that, and run: cairn compose up",
                self.project
            )));
        }
        Ok(found)
    }
}

/// Two backups of different moments whose data may belong together. Jobs with different groups say that theirs does not.
fn mixed(backups: &[Backup]) -> Option<(&Backup, &Backup)> {
    let are_related =
        |one: &Backup, other: &Backup| one.group == other.group || one.group.is_empty() || other.group.is_empty();
    let mut pairs = backups.iter().flat_map(|one| backups.iter().map(move |other| (one, other)));
    pairs.find(|(one, other)| are_related(one, other) && one.listed.at_ms != other.listed.at_ms)
}

fn choose(all: &[Series], choice: Choice<'_>) -> Result<Vec<Backup>, String> {
    let mut until_ms = u64::MAX;
    if !choice.id.is_empty() {
        until_ms = time_of(all, &choice.id.to_ascii_lowercase())?;
    } else if let Some(Series { owner, .. }) = all.iter().find(|series| series.listing.lacks_newest) {
        return Err(format!(
            "the newest backup of {owner} is gone or cannot be read. To restore an older one, give --backup; see: cairn volume \
             backups {owner}"
        ));
    }
    // The backups of one command are seconds apart, in any order.
    let is_around = choice.allows_mix && !choice.id.is_empty();
    let chosen = if is_around { nearest_of_each(all, until_ms)? } else { last_of_each(all, until_ms)? };
    let Some((one, other)) = mixed(&chosen) else { return Ok(chosen) };
    if choice.allows_mix {
        return Ok(chosen);
    }

    let seconds = one.listed.at_ms.abs_diff(other.listed.at_ms).div_ceil(1_000);
    let mut refusal = format!(
        "the backups of {} and {} are {seconds} s apart, so their data may not match. To restore them all the same, add --mixed",
        one.owner, other.owner
    );
    let times = BTreeSet::from_iter(all.iter().flat_map(|series| &series.listing.backups).map(|it| it.at_ms));
    let mut earlier = times.range(..until_ms).rev().filter_map(|time| last_of_each(all, *time).ok());
    if let Some(whole) = earlier.find(|backups| mixed(backups).is_none())
        && let Some(Backup { listed, .. }) = whole.iter().max_by_key(|backup| backup.listed.at_ms)
    {
        let seconds = (one.listed.at_ms.max(other.listed.at_ms).saturating_sub(listed.at_ms)).div_ceil(1_000);
        refusal +=
            &format!(". The last backups of one moment are {seconds} s older; for those, give --backup {}", listed.id);
    }
    Err(refusal)
}

/// The time of the backup whose id begins with `id`.
fn time_of(all: &[Series], id: &str) -> Result<u64, String> {
    let backups = all.iter().flat_map(|series| &series.listing.backups);
    // A list has short ids, and restic also shows long ones.
    let found = Vec::from_iter(backups.filter(|it| it.id.starts_with(id) || id.starts_with(&it.id)));
    match found[..] {
        [only] => Ok(only.at_ms),
        [] => Err(format!("no volume of the project has a backup with the id {id:?}; see: cairn volume backups")),
        _ => Err(format!("{} backups have an id that begins with {id}", found.len())),
    }
}

fn nearest_of_each(all: &[Series], at_ms: u64) -> Result<Vec<Backup>, String> {
    let mut chosen = Vec::new();
    for Series { owner, group, listing } in all {
        let Some(listed) = listing.backups.iter().min_by_key(|backup| backup.at_ms.abs_diff(at_ms)) else {
            return Err(format!(
                "{owner} has no backup, so nothing is restored. To restore the others: cairn volume restore NAME"
            ));
        };
        chosen.push(Backup { owner: owner.clone(), group: group.clone(), listed: listed.clone() });
    }
    Ok(chosen)
}

fn last_of_each(all: &[Series], until_ms: u64) -> Result<Vec<Backup>, String> {
    let mut chosen = Vec::new();
    for Series { owner, group, listing } in all {
        let Some(listed) = listing.backups.iter().rfind(|backup| backup.at_ms <= until_ms) else {
            return Err(format!(
                "{owner} has no backup up to that time, so nothing is restored. To restore the others: cairn volume restore NAME"
            ));
        };
        chosen.push(Backup { owner: owner.clone(), group: group.clone(), listed: listed.clone() });
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backup's id is its owner and its second.
    fn series(owner: &str, group: &str, seconds: &[u64]) -> Series {
        let listed = |second: &u64| Listed {
            id: format!("{owner}{second}"),
            at_ms: second * 1_000,
            volume: owner.into(),
            cause: "manual".into(),
            bytes: 0,
        };
        let listing = Listing { backups: seconds.iter().map(listed).collect(), maintenance: None, lacks_newest: false };
        Series { owner: owner.into(), group: group.into(), listing }
    }

    fn ids(all: &[Series], choice: Choice<'_>) -> Result<Vec<String>, String> {
        Ok(choose(all, choice)?.into_iter().map(|backup| backup.listed.id).collect())
    }

    #[test]
    fn a_restore_takes_one_moment_and_no_older_one_by_itself() {
        let all = [series("a", "g", &[1, 2, 4]), series("b", "g", &[1, 2, 3])];
        let refusal = ids(&all, Choice::default()).unwrap_err();
        assert!(
            refusal.contains("1 s apart") && refusal.ends_with("2 s older; for those, give --backup b2"),
            "{refusal}"
        );
        assert_eq!(ids(&all, Choice { id: "a1", ..Choice::default() }).unwrap(), ["a1", "b1"]);
        assert_eq!(ids(&all, Choice { allows_mix: true, ..Choice::default() }).unwrap(), ["a4", "b3"]);
        let apart = [series("a", "g", &[10]), series("b", "g", &[1, 12])];
        assert_eq!(ids(&apart, Choice { id: "a10", allows_mix: true, until_ms: 0 }).unwrap(), ["a10", "b12"]);
        assert!(ids(&all, Choice { id: "b3", ..Choice::default() }).is_err());
        assert!(ids(&all, Choice { id: "a", ..Choice::default() }).unwrap_err().starts_with("3 backups"));
    }

    #[test]
    fn only_different_groups_may_have_different_moments() {
        for (groups, is_allowed) in [(["g", "h"], true), (["g", ""], false), (["", ""], false)] {
            let all = [series("a", groups[0], &[1]), series("b", groups[1], &[2])];
            assert_eq!(ids(&all, Choice::default()).is_ok(), is_allowed, "{groups:?}");
        }
    }

    #[test]
    fn a_backup_that_is_gone_or_absent_restores_nothing() {
        let mut all = [series("a", "g", &[1]), series("b", "g", &[1])];
        all[1].listing.lacks_newest = true;
        assert!(ids(&all, Choice::default()).unwrap_err().contains("is gone"));
        assert_eq!(ids(&all, Choice { id: "b1", ..Choice::default() }).unwrap(), ["a1", "b1"]);
        assert!(ids(&[series("a", "g", &[1]), series("b", "g", &[])], Choice::default()).is_err());
    }
}
