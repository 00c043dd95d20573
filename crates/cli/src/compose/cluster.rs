//! What a cluster has of a project, and its removal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_jobs::status::Health;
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
use super::binds::BOUND;
use super::defaults::Defaults;
use super::load::{Project, job_name};
use super::secrets::{Prefixes, Secrets};
use super::volumes::{EXTERNAL, Held};
use crate::progress::Stderr;
use crate::{Connection, Failure, Output, job, output};
use cairn_operate::volume::backups;

pub(super) const POLL: Duration = Duration::from_millis(200);
/// How many polls a worker has to report a volume: half a minute.
const REPORT_POLLS: u32 = 150;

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
        let specs = cairn_operate::job::all(&client).await?.into_iter().flat_map(|summary| summary.spec);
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
            self.client.execute(Kind::PutProject(PutProject { project: Some(row), ..PutProject::default() })).await?;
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

    /// Like [`Self::volumes`], once it is known which directories the project's have. The worker reports those of a
    /// restored volume a moment after the restore, and until then the project would take its data for missing.
    async fn reported_volumes(&self, project: &Project) -> Result<Vec<(String, Volume)>, Failure> {
        let is_unknown = |(job, it): &&(String, Volume)| {
            project.has_job(job) && it.is_made && it.manifest.is_none() && it.directories.is_empty()
        };
        let mut polls = 0;
        loop {
            let volumes = self.volumes().await?;
            match volumes.iter().find(is_unknown) {
                None => return Ok(volumes),
                Some(_) if polls < REPORT_POLLS => polls += 1,
                Some((_, volume)) => {
                    return Err(Failure::Refused(format!(
                        "worker {} has not reported what the volume of {} has; see: cairn volume list",
                        crate::admin::worker::title(&self.client, volume.home).await,
                        volume.owner()
                    )));
                }
            }
            self.client.pause(POLL).await;
        }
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
        let volumes = self.reported_volumes(project).await?;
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
            let is_global = self.jobs.get(&job).and_then(|it| it.service.as_ref()).is_some_and(|it| it.on_all_workers)
                || project.services().any(|(name, it)| self.job_of(name) == job && it["deploy"]["mode"] == "global");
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
                    Some(_)
                        if !live.is_empty()
                            && live.iter().all(|task| job::service::health(task) == Health::Unreachable) =>
                    {
                        cairn_operate::job::verbs::report_unreachable(&self.client, &Stderr, name).await?;
                        break;
                    }
                    Some(_) => self.client.pause(POLL).await,
                }
            }
        }
        Ok(())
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
        let workers = self.client.list_workers().await.unwrap_or_default();
        for volume in volumes {
            let owner = volume.owner();
            if workers.iter().any(|it| it.id == volume.home && it.status() == v1::WorkerStatus::Offline) {
                tell!("warning: no backup of {owner} precedes the next up, because its worker is offline");
                continue;
            }
            tell!("backing {owner} up, because the next up may be an update");
            if let Err(failure) = backups::store(&self.client, &Stderr, &owner, false).await {
                tell!("warning: no backup of {owner} precedes the next up: {failure}");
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

    /// Deletes the project's row if nothing needs it. With `forgets`, its defaults and images count for nothing.
    async fn forget(&self, forgets: bool, has_data: bool) -> Result<(), Failure> {
        let Some(stored) = &self.stored_row else { return Ok(()) };
        if !forgets && (has_data || stored.has_docker_defaults || !stored.images.is_empty()) {
            return Ok(());
        }
        // Volumes without a row would be taken for those of a project of 0.4.
        let row = v1::Project { has_docker_defaults: false, images: Vec::new(), ..stored.clone() };
        self.client
            .execute(Kind::PutProject(PutProject { project: Some(row), deletes: !has_data, deploy: String::new() }))
            .await?;
        Ok(())
    }

    /// `cairn compose down`.
    pub(super) async fn down(&self, deletes_volumes: bool, forgets: bool, output: Output) -> Result<(), Failure> {
        let secrets = Secrets::plan(&self.client, self.secrets_prefixes(), &[]).await?;
        let jobs: Vec<String> = self.own().map(|(name, _)| name.clone()).collect();
        // Databases go last, so that their clients can finish.
        let (clients, stores): (Vec<_>, Vec<_>) =
            jobs.iter().cloned().partition(|it| options(&self.jobs[it]).is_some_and(|it| it.volumes.is_empty()));
        let backed_up = if deletes_volumes { Vec::new() } else { self.backed_up_before_updates().await? };
        for some in [&clients, &stores].into_iter().filter(|some| !some.is_empty()) {
            tell!("stopping {}", some.join(", "));
            self.stop(some, backed_up.is_empty()).await?;
        }
        if !backed_up.is_empty() {
            self.back_up(backed_up).await;
            self.remove(&jobs).await?;
        }
        secrets.prune(&self.client, jobs.iter()).await?;
        let mut own = self.volumes().await?;
        own.retain(|(job, volume)| volume.project == self.project || jobs.contains(job));
        let mut volumes = Vec::new();
        for (_, volume) in &own {
            let owner = volume.owner();
            let held = Held::of(volume, true);
            if held.imported.iter().any(|name| name.starts_with(EXTERNAL)) {
                tell!("the external volume of {owner} is kept");
            } else if !deletes_volumes {
                volumes.push(owner);
            } else if let Some(why) = self.reason_to_keep(&held, &owner, &jobs) {
                tell!("warning: the volume of {owner} is kept, because {why}");
            } else {
                self.client.delete_volume(&volume.name, false).await?;
                volumes.push(owner);
            }
        }
        let all = if deletes_volumes { self.client.list_volumes().await?.volumes } else { Vec::new() };
        for old in all.iter().filter(|it| it.is_replaced && volumes.contains(&it.owner())) {
            tell!(
                "warning: the copy {} that a restore has replaced is kept; see: cairn volume discard --help",
                old.name
            );
        }
        let has_data = own.len() > if deletes_volumes { volumes.len() } else { 0 };
        self.forget(forgets, has_data).await?;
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
