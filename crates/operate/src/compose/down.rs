//! Removes a project, and on request its volumes.

use std::collections::BTreeSet;

use cairn_compose::binds::BOUND;
use cairn_compose::volumes::{EXTERNAL, Held};
use cairn_jobs::{note, warning};
use cairn_model::proto::v1::{self, DeployState, JobSpec, Volume};
use cairn_model::rules::restore::IS_HELD;
use cairn_model::rules::route::options_of as options;
use cairn_model::rules::volume::sharing::owners_of_job;

use super::Cluster;
use super::secrets::Secrets;
use crate::Failure;
use crate::deploy::{Deployed, Record, unless};
use crate::volume::backups;

/// What was taken down.
pub struct Down {
    /// The jobs that are removed.
    pub jobs: Vec<String>,
    /// The owners of the volumes that are deleted if that was asked for, and otherwise kept.
    pub volumes: Vec<String>,
}

impl Cluster<'_> {
    /// Removes the project's jobs and secrets. With `forgets`, the project also loses its defaults and its images.
    pub async fn down(&mut self, deletes_volumes: bool, forgets: bool) -> Result<Deployed<Down>, Failure> {
        let record = self.begin_deploy(&[], "").await?;
        let down = async {
            record.take_over().await?;
            // An older deploy may have added jobs until now.
            self.refresh().await?;
            unless(record.until_ended(), self.remove_all(&record, deletes_volumes, forgets)).await
        };
        let down = down.await;
        let words = if deletes_volumes { "down, with its volumes" } else { "down" };
        Ok(record.finish(down, |_| DeployState::Succeeded, |_, _| words.into()).await)
    }

    async fn remove_all(&self, record: &Record<'_>, deletes_volumes: bool, forgets: bool) -> Result<Down, Failure> {
        let secrets = Secrets::plan(&self.client, self.secrets_prefixes(), &[]).await?;
        let jobs: Vec<String> = self.own().map(|(name, _)| name.clone()).collect();
        // Databases go last, so that their clients can finish.
        let (clients, stores): (Vec<_>, Vec<_>) =
            jobs.iter().cloned().partition(|it| options(&self.jobs[it]).is_some_and(|it| it.volumes.is_empty()));
        let backed_up = if deletes_volumes { Vec::new() } else { self.backed_up_before_updates().await? };
        for some in [&clients, &stores].into_iter().filter(|some| !some.is_empty()) {
            note!(self.progress, "stopping {}", some.join(", "));
            self.stop(some, backed_up.is_empty()).await?;
        }
        if !backed_up.is_empty() {
            self.back_up(backed_up).await;
            self.remove(&jobs).await?;
        }
        // The cluster refuses a superseded deploy's changes of jobs, but not its deletions of secrets and volumes.
        record.check_running().await?;
        secrets.prune(&self.client, jobs.iter()).await?;
        let mut own = self.volumes().await?;
        own.retain(|(job, volume)| volume.project == self.project || jobs.contains(job));
        let mut volumes = Vec::new();
        for (_, volume) in &own {
            let owner = volume.owner();
            let held = Held::of(volume, true);
            if held.imported.iter().any(|name| name.starts_with(EXTERNAL)) {
                note!(self.progress, "the external volume of {owner} is kept");
            } else if !deletes_volumes {
                volumes.push(owner);
            } else if let Some(why) = self.reason_to_keep(&held, &owner, &jobs) {
                warning!(self.progress, "the volume of {owner} is kept, because {why}");
            } else {
                self.client.delete_volume(&volume.name, false).await?;
                volumes.push(owner);
            }
        }
        let all = if deletes_volumes { self.client.list_volumes().await?.volumes } else { Vec::new() };
        for old in all.iter().filter(|it| it.is_replaced && volumes.contains(&it.owner())) {
            warning!(
                self.progress,
                "the copy {} that a restore has replaced is kept; see: cairn volume discard --help",
                old.name
            );
        }
        let has_data = own.len() > if deletes_volumes { volumes.len() } else { 0 };
        self.forget(forgets, has_data).await?;
        Ok(Down { jobs, volumes })
    }

    /// The volumes whose jobs have `backup.before = "update"`.
    async fn backed_up_before_updates(&self) -> Result<Vec<Volume>, Failure> {
        let asks = |job: &String| {
            self.own().any(|(name, spec)| name == job && spec.backup.as_ref().is_some_and(|it| it.precedes_updates))
        };
        let all = self.volumes().await?.into_iter();
        Ok(all.filter(|(job, volume)| volume.is_made && asks(job)).map(|(_, volume)| volume).collect())
    }

    /// The next `up` may be an upgrade, and has no job whose backup could precede it. A failure does not stop `down`.
    async fn back_up(&self, volumes: Vec<Volume>) {
        if let Some(volume) = volumes.first()
            && self.client.get_job(&volume.job).await.is_ok_and(|reply| reply.is_held)
        {
            warning!(self.progress, "no backup precedes the next up, because {IS_HELD}");
            return;
        }
        let workers = self.client.list_workers().await.unwrap_or_default();
        let mut stored = backups::Stored::default();
        for volume in volumes {
            let owner = volume.owner();
            if stored.0.contains_key(&volume.name) {
                continue;
            }
            if workers.iter().any(|it| it.id == volume.home && it.status() == v1::WorkerStatus::Offline) {
                warning!(self.progress, "no backup of {owner} precedes the next up, because its worker is offline");
                continue;
            }
            note!(self.progress, "backing {owner} up, because the next up may be an update");
            if let Err(failure) = stored.add(&self.client, self.progress, &owner).await {
                warning!(self.progress, "no backup of {owner} precedes the next up: {failure}");
            }
        }
    }

    /// Why `down --volumes` spares a volume, once `jobs` are removed.
    fn reason_to_keep(&self, held: &Held, owner: &str, jobs: &[String]) -> Option<String> {
        let is_of_project = |spec: &JobSpec| options(spec).is_some_and(|options| !options.project.is_empty());
        let mut others = self.jobs.iter().filter(|(name, spec)| !jobs.contains(name) && is_of_project(spec));
        if let Some((user, _)) = others.find(|(_, spec)| owners_of_job(spec).contains(owner)) {
            return Some(format!("the job {user} mounts it"));
        }
        let directories = BTreeSet::from_iter(held.directories().map(String::as_str));
        directories.iter().any(|name| name.starts_with(BOUND)).then(|| {
            format!(
                "it has the only current files of a mounted directory; to delete it with {}: cairn volume delete {owner}",
                Vec::from_iter(directories).join(", ")
            )
        })
    }

    /// Deletes the project's history, and its row if nothing needs that. With `forgets`, its defaults and images count for
    /// nothing.
    async fn forget(&self, forgets: bool, has_data: bool) -> Result<(), Failure> {
        let Some(stored) = &self.stored_row else { return Ok(()) };
        if !forgets && (has_data || stored.has_docker_defaults || !stored.images.is_empty()) {
            let clear = |row: &mut v1::Project| {
                row.checkpoints.clear();
                row.is_unsettled = false;
                row.unconfirmed_drops.clear();
                row.is_half_restored &= has_data;
            };
            return self.update_history(clear).await;
        }
        // Volumes without a row would be taken for those of a project of 0.4.
        let v1::Project { name, ignores_restart, is_half_restored, .. } = stored.clone();
        let row = v1::Project { name, ignores_restart, is_half_restored, ..Default::default() };
        Ok(self.put_row(row, !has_data).await?)
    }
}
