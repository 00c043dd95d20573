//! What a cluster has of a project, and its removal.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, JobSpec, PutProject, Task, Volume};
use cairn_model::rules::job::check_name;
use cairn_model::rules::route::options_of as options;
use cairn_model::rules::task::is_ended;
use cairn_model::rules::volume::sharing::owners_of_job;
use cairn_model::rules::{format, namespace};
use cairn_sdk::client::Client;
use serde_json::json;

use super::application::Setting;
use super::defaults::Defaults;
use super::load::{Project, job_name};
use super::secrets::{Prefixes, Secrets};
use super::volumes::{EXTERNAL, Held};
use crate::{Connection, Failure, Output, job, output};

pub(super) const POLL: Duration = Duration::from_millis(200);

pub(super) struct Cluster {
    /// It is in the project's namespace.
    pub(super) client: Client,
    pub(super) project: String,
    pub(super) namespace: String,
    /// All jobs of the namespace, by their names in it.
    pub(super) jobs: BTreeMap<String, JobSpec>,
    /// What the project is to remember.
    pub(super) row: v1::Project,
    /// What the cluster has of that.
    stored_row: Option<v1::Project>,
    /// It is before [`format::PROJECTS`].
    is_old: bool,
}

impl Cluster {
    pub(super) async fn read(connection: &Connection, project: &str) -> Result<Self, Failure> {
        check_name("project", project).map_err(Failure::usage)?;
        let namespace = super::namespace(connection).to_owned();
        let client = connection.client()?.in_namespace(&namespace);
        let specs = job::all(&client).await?.into_iter().flat_map(|summary| summary.spec);
        let jobs = specs
            .filter(|it| namespace::of(&it.name) == namespace)
            .map(|it| (namespace::split(&it.name).1.into(), it))
            .collect();
        if client.is_before(format::CONTAINER_NETWORKS).await? {
            return Err(Failure::Refused(format!(
                "Compose needs format {} of the state: upgrade all members",
                format::CONTAINER_NETWORKS
            )));
        }
        let is_old = client.is_before(format::PROJECTS).await?;
        let stored_row = if is_old { None } else { client.get_project(project).await? };
        let row = stored_row.clone().unwrap_or(v1::Project { name: client.qualified(project), ..Default::default() });
        let mut cluster = Self { client, project: project.into(), namespace, jobs, row, stored_row, is_old };
        cluster.row.ignores_restart |= is_old || cluster.stored_row.is_none() && cluster.own().next().is_some();
        Ok(cluster)
    }

    pub(super) fn job_of(&self, service: &str) -> String {
        job_name(&self.project, service)
    }

    pub(super) fn check_format(&self, what: &str) -> Result<(), Failure> {
        if self.is_old {
            let format = format::PROJECTS;
            return Err(Failure::Refused(format!("{what} needs format {format} of the state: upgrade all members")));
        }
        Ok(())
    }

    /// Stores [`Self::row`], without the images that neither the file nor a job names.
    pub(super) async fn remember(&self, project: &Project) -> Result<(), Failure> {
        let mut row = self.row.clone();
        row.images.retain(|image| {
            project.services().any(|(_, service)| service["image"] == image.name)
                || self.own().filter_map(|(_, spec)| options(spec)?.image()).any(|used| used.name == image.name)
        });
        if !self.is_old && self.stored_row.as_ref() != Some(&row) {
            self.client.execute(Kind::PutProject(PutProject { project: Some(row), deletes: false })).await?;
        }
        Ok(())
    }

    /// The project's jobs.
    pub(super) fn own(&self) -> impl Iterator<Item = (&String, &JobSpec)> {
        self.jobs.iter().filter(|(_, spec)| options(spec).is_some_and(|it| it.project == self.project))
    }

    /// The jobs of some services; no names stand for all of the project's.
    pub(super) fn named(&self, services: &[String]) -> Result<Vec<String>, Failure> {
        let all = Vec::from_iter(self.own().map(|(name, _)| name.clone()));
        if let Some(missing) = services.iter().find(|service| !all.contains(&self.job_of(service))) {
            return Err(Failure::Refused(format!(
                "project {} has no job for a service {missing} in the namespace {}; see: cairn compose ps -a",
                self.project, self.namespace
            )));
        }
        Ok(if services.is_empty() { all } else { services.iter().map(|service| self.job_of(service)).collect() })
    }

    /// Those of them that have no service in the file.
    pub(super) fn orphans(&self, project: &Project) -> Vec<String> {
        self.own()
            .map(|(name, _)| name.clone())
            .filter(|name| !project.has_job(name) && !name.contains(super::one_off::INFIX))
            .collect()
    }

    pub(super) fn secrets_prefixes(&self) -> Prefixes {
        Prefixes::new(&self.namespace, &self.project)
    }

    /// The volumes of the namespace's services, each with its job.
    async fn volumes(&self) -> Result<Vec<(String, Volume)>, Failure> {
        let all = self.client.list_volumes().await?.volumes.into_iter();
        let own = all.filter(|it| !it.is_deleted && it.place.is_some() && namespace::of(&it.job) == self.namespace);
        Ok(own.map(|volume| (namespace::split(&volume.job).1.into(), volume)).collect())
    }

    /// Refuses to guess which of two names a project has.
    pub(super) async fn check_name(&self, project: &Project) -> Result<(), Failure> {
        let Project { name, former_name, .. } = project;
        if former_name != name
            && !former_name.is_empty()
            && (self.jobs.values().filter_map(options).any(|it| it.project == *former_name)
                || self.volumes().await?.iter().any(|(_, it)| it.project == *former_name))
            && (self.is_old || self.client.get_project(former_name).await?.is_none_or(|row| row.ignores_restart))
        {
            return Err(Failure::Refused(format!(
                "an environment file names this project {name}, but 0.4 would have called it {former_name}, which exists; \
                 choose one with -p"
            )));
        }
        Ok(())
    }

    /// Reads what a file's meaning depends on. Without `defaults`, the project keeps those that it has.
    pub(super) async fn setting(&mut self, project: &Project, defaults: Option<Defaults>) -> Result<Setting, Failure> {
        if let Some(defaults) = defaults {
            self.row.has_docker_defaults = defaults == Defaults::Docker;
        }
        if self.row.has_docker_defaults {
            self.check_format("--defaults docker")?;
        }
        self.check_name(project).await?;
        let volumes = self.volumes().await?;
        self.row.ignores_restart |=
            self.stored_row.is_none() && volumes.iter().any(|(_, it)| it.project == self.project);
        let mut setting = Setting {
            has_docker_defaults: self.row.has_docker_defaults,
            ignores_restart: self.row.ignores_restart,
            has_proxy: self.client.list_routes().await?.has_proxy,
            jobs: self.jobs.clone(),
            ..Setting::default()
        };
        for (job, volume) in volumes.into_iter().filter(|(_, volume)| volume.is_made) {
            let is_own = volume.project == self.project || volume.project.is_empty() && project.has_job(&job);
            let held = Held::of(&volume, is_own);
            // The other places are those of global services, each of which has all directories.
            let is_global = self.jobs.get(&job).and_then(|it| it.service.as_ref()).is_some_and(|it| it.on_all_workers);
            if volume.place == Some(0) || !held.imported.is_empty() && !is_global {
                setting.stored.volumes.push(held);
            }
        }
        Ok(setting)
    }

    /// Removes jobs, and waits until their tasks have ended or are out of reach.
    pub(super) async fn remove(&self, jobs: &[String]) -> Result<(), Failure> {
        self.stop(jobs, true).await
    }

    pub(super) async fn stop(&self, jobs: &[String], removes: bool) -> Result<(), Failure> {
        for name in jobs {
            if self.client.get_job(name).await?.job.is_some() {
                self.client.stop_job(name, removes).await?;
            }
        }
        for name in jobs {
            loop {
                let reply = self.client.get_job(name).await?;
                let live: Vec<&Task> = reply.instances.iter().filter(|task| !is_ended(task)).collect();
                match reply.job {
                    None => break,
                    Some(job) if !job.stopped || removes && !job.removed => {
                        return Err(Failure::Refused(format!(
                            "the job {name} was started again while it was stopping"
                        )));
                    }
                    Some(_)
                        if !removes
                            && live.is_empty()
                            && reply.runs.iter().all(|it| it.phase() != v1::RunPhase::Running) =>
                    {
                        break;
                    }
                    Some(_) if !live.is_empty() && live.iter().all(|task| job::service::health(task) == "silent") => {
                        job::service::tell_silent(&self.client, name).await?;
                        break;
                    }
                    Some(_) => self.client.pause(POLL).await,
                }
            }
        }
        Ok(())
    }

    /// `cairn compose down`.
    pub(super) async fn down(&self, deletes_volumes: bool, forgets: bool, output: Output) -> Result<(), Failure> {
        let secrets = Secrets::plan(&self.client, self.secrets_prefixes(), &[]).await?;
        let jobs: Vec<String> = self.own().map(|(name, _)| name.clone()).collect();
        // Databases go last, so that their clients can finish.
        let (clients, stores): (Vec<_>, Vec<_>) =
            jobs.iter().cloned().partition(|it| options(&self.jobs[it]).is_some_and(|it| it.volumes.is_empty()));
        for some in [clients, stores].iter().filter(|some| !some.is_empty()) {
            tell!("stopping {}", some.join(", "));
            self.remove(some).await?;
        }
        secrets.prune(&self.client, jobs.iter()).await?;
        let mut volumes = Vec::new();
        for (_, volume) in
            self.volumes().await?.into_iter().filter(|(job, it)| it.project == self.project || jobs.contains(job))
        {
            if Held::of(&volume, true).imported.iter().any(|name| name.starts_with(EXTERNAL)) {
                tell!("the external volume of {} is kept", volume.owner());
                continue;
            }
            let uses_it = |(name, spec): &(&String, &JobSpec)| {
                !jobs.contains(name) && owners_of_job(spec).contains(&volume.owner())
            };
            let is_external = |spec: &JobSpec| options(spec).is_some_and(|options| !options.project.is_empty());
            if deletes_volumes
                && let Some((user, _)) = self.jobs.iter().filter(uses_it).find(|(_, spec)| is_external(spec))
            {
                tell!("warning: the volume of {} is kept, because the job {user} mounts it", volume.owner());
                continue;
            }
            if deletes_volumes {
                self.client.delete_volume(&volume.name, false).await?;
            }
            volumes.push(volume.owner());
        }
        let all = if deletes_volumes { self.client.list_volumes().await?.volumes } else { Vec::new() };
        for old in all.iter().filter(|it| it.is_replaced && volumes.contains(&it.owner())) {
            tell!(
                "warning: the copy {} that a restore has replaced is kept; see: cairn volume discard --help",
                old.name
            );
        }
        // Volumes without a row would be taken for those of a project of 0.4.
        let is_needed =
            self.row.has_docker_defaults || !self.row.images.is_empty() || !deletes_volumes && !volumes.is_empty();
        if self.stored_row.is_some() && (forgets || !is_needed) {
            let project = Some(v1::Project { name: self.row.name.clone(), ..Default::default() });
            self.client.execute(Kind::PutProject(PutProject { project, deletes: true })).await?;
        }
        let project = &self.project;
        let state =
            if jobs.is_empty() { format!("has no jobs in the namespace {}", self.namespace) } else { "is down".into() };
        let fate = if deletes_volumes { "deleted" } else { "kept" };
        let data = if volumes.is_empty() {
            String::new()
        } else {
            format!("; the volumes of {} are {fate}", volumes.join(", "))
        };
        let document =
            json!({ "project": project, "jobs": jobs, "volumes": volumes, "volumes_deleted": deletes_volumes });
        output::told(
            output,
            &document,
            &[project, &jobs.len().to_string()],
            format_args!("project {project} {state}{data}"),
        );
        Ok(())
    }
}
