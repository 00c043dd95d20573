//! What a cluster has of a project.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_compose::Project;
use cairn_compose::application::Setting;
use cairn_compose::load::job_name;
use cairn_compose::secrets::Prefixes;
use cairn_compose::volumes::Held;
use cairn_jobs::note;
use cairn_jobs::progress::Progress;
use cairn_jobs::status::{Health, health};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, JobSpec, PutProject, StopJob, Task, Volume};
use cairn_model::rules::job::check_name;
use cairn_model::rules::route::options_of as options;
use cairn_model::rules::task::is_ended;
use cairn_model::rules::{format, namespace};
use cairn_sdk::client::{Client, ClientError};

use crate::Failure;
use crate::job::{self, POLL_INTERVAL};

/// How many polls a worker has to report a volume: half a minute.
const REPORT_POLLS: u32 = 150;
/// A run that is still pending after this time fits on no worker.
const PLACEMENT_PATIENCE: Duration = Duration::from_secs(3);

/// What a cluster had of a project when it was read.
pub struct Cluster<'a> {
    pub(super) progress: &'a dyn Progress,
    /// It is in the project's namespace.
    pub client: Client,
    /// The project's name.
    pub project: String,
    pub(super) namespace: String,
    /// All jobs of the namespace, by their names in it.
    pub jobs: BTreeMap<String, JobSpec>,
    /// What the project is to remember.
    pub(super) row: v1::Project,
    /// What the cluster has of that.
    pub(super) stored_row: Option<v1::Project>,
    /// It is before [`format::PROJECTS`].
    is_old: bool,
    /// It is in [`format::PLANNED_DEPLOYS`] or later.
    pub(super) has_history: bool,
    /// The id of the stored deploy that its changes belong to; empty if there is none.
    pub(super) deploy: String,
    /// The job of each service of the files, if there are files.
    job_names: BTreeMap<String, String>,
}

impl<'a> Cluster<'a> {
    /// Reads a project of the client's namespace, or of the default one.
    pub async fn read(client: &Client, progress: &'a dyn Progress, project: &str) -> Result<Self, Failure> {
        check_name("project", project).map_err(Failure::usage)?;
        let namespace = namespace::of(&client.qualified(project)).to_owned();
        let client = client.in_namespace(&namespace);
        let jobs = jobs_of(&client, &namespace).await?;
        if client.is_before(format::CONTAINER_NETWORKS).await? {
            return Err(Failure::Refused(format!(
                "Compose needs format {} of the state: upgrade all members",
                format::CONTAINER_NETWORKS
            )));
        }
        let is_old = client.is_before(format::PROJECTS).await?;
        let has_history = !client.is_before(format::PLANNED_DEPLOYS).await?;
        let stored_row = if is_old { None } else { client.get_project(project).await? };
        let row = stored_row.clone().unwrap_or(v1::Project { name: client.qualified(project), ..Default::default() });
        let mut cluster = Self {
            progress,
            client,
            project: project.into(),
            namespace,
            jobs,
            row,
            stored_row,
            is_old,
            has_history,
            deploy: String::new(),
            job_names: BTreeMap::new(),
        };
        cluster.row.ignores_restart |= is_old || cluster.stored_row.is_none() && cluster.own().next().is_some();
        Ok(cluster)
    }

    /// Reads the jobs and the project's history again.
    pub(super) async fn refresh(&mut self) -> Result<(), Failure> {
        self.jobs = jobs_of(&self.client, &self.namespace).await?;
        if self.has_history {
            let stored = self.client.get_project(&self.project).await?.unwrap_or_default();
            self.row.checkpoints = stored.checkpoints;
            self.row.is_unsettled = stored.is_unsettled;
            self.row.is_half_restored = stored.is_half_restored;
        }
        Ok(())
    }

    /// The job of a service.
    pub fn job_of(&self, service: &str) -> String {
        self.job_names.get(service).cloned().unwrap_or_else(|| job_name(&self.project, service))
    }

    /// Refuses `what` if the cluster has no rows of projects yet.
    pub fn check_format(&self, what: &str) -> Result<(), Failure> {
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
            self.update_row(|stored| {
                stored.has_docker_defaults = row.has_docker_defaults;
                stored.ignores_restart = row.ignores_restart;
                stored.images = row.images;
            })
            .await?;
        }
        Ok(())
    }

    /// Changes the row as it is now, because other commands write other parts of it.
    pub(super) async fn update_row(&self, change: impl FnOnce(&mut v1::Project)) -> Result<(), ClientError> {
        let stored = self.client.get_project(&self.project).await?;
        let mut row = stored.clone().unwrap_or_else(|| self.row.clone());
        change(&mut row);
        if stored.as_ref() == Some(&row) { Ok(()) } else { self.put_row(row, false).await }
    }

    pub(super) async fn put_row(&self, row: v1::Project, deletes: bool) -> Result<(), ClientError> {
        let deploy = if self.has_history { self.deploy.clone() } else { String::new() };
        self.client.execute(Kind::PutProject(PutProject { project: Some(row), deletes, deploy })).await.map(drop)
    }

    /// Waits for the run of a job that runs once, if that has begun, and returns whether it has. With `cancels`, a run that
    /// has not begun is stopped.
    pub(super) async fn finish_run(
        &self,
        name: &str,
        stored: &v1::GetJobReply,
        cancels: bool,
    ) -> Result<bool, Failure> {
        let live =
            |reply: &v1::GetJobReply| reply.runs.last().filter(|run| run.phase() == v1::RunPhase::Running).cloned();
        let has_step = |run: &v1::JobRun, phase| run.steps.iter().any(|step| step.phase() == phase);
        let Some(mut run) = live(stored) else { return Ok(false) };
        // The cluster lets only a run that fits nowhere give way, so one that is about to begin comes first, too.
        let mut waited = Duration::ZERO;
        while !cancels && has_step(&run, v1::TaskPhase::Pending) && waited < PLACEMENT_PATIENCE {
            self.client.pause(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
            let Some(later) = live(&self.client.get_job(name).await?) else { return Ok(true) };
            run = later;
        }
        let has_begun = has_step(&run, v1::TaskPhase::Running) || !cancels && has_step(&run, v1::TaskPhase::Assigned);
        if has_begun {
            let job = self.client.qualified(name);
            note!(self.progress, "{job}: an earlier run comes first; to end it: cairn job stop {job}");
            job::run::await_run(&self.client, self.progress, &job, run.run).await?;
        } else if cancels {
            self.stop(&[name.into()], false).await?;
        }
        Ok(has_begun)
    }

    /// The project's jobs.
    pub(super) fn own(&self) -> impl Iterator<Item = (&String, &JobSpec)> {
        self.jobs.iter().filter(|(_, spec)| options(spec).is_some_and(|it| it.project == self.project))
    }

    /// The jobs of some services; no names stand for all of the project's.
    pub fn named(&self, services: &[String]) -> Result<Vec<String>, Failure> {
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
            .filter(|name| !project.has_job(name) && !name.contains(super::ONE_OFF_INFIX))
            .collect()
    }

    pub(super) fn secrets_prefixes(&self) -> Prefixes {
        Prefixes::new(&self.namespace, &self.project)
    }

    /// The volumes of the namespace's services, each with its job.
    pub(super) async fn volumes(&self) -> Result<Vec<(String, Volume)>, Failure> {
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
                        crate::worker::title(&self.client, volume.home).await,
                        volume.owner()
                    )));
                }
            }
            self.client.pause(POLL_INTERVAL).await;
        }
    }

    /// Takes the names of jobs from a project's files. It refuses to guess which of two names the project has.
    pub async fn use_files(&mut self, project: &Project) -> Result<(), Failure> {
        self.job_names = project.services().map(|(name, _)| (name.clone(), project.job_of(name))).collect();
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

    /// Reads what a file's meaning depends on. Without a choice of defaults, the project keeps those that it has.
    pub async fn setting(&mut self, project: &Project, has_docker_defaults: Option<bool>) -> Result<Setting, Failure> {
        if let Some(choice) = has_docker_defaults {
            self.row.has_docker_defaults = choice;
        }
        if self.row.has_docker_defaults {
            self.check_format("--defaults docker")?;
        }
        self.use_files(project).await?;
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
    pub async fn remove(&self, jobs: &[String]) -> Result<(), Failure> {
        self.stop(jobs, true).await
    }

    pub(super) async fn stop(&self, jobs: &[String], removes: bool) -> Result<(), Failure> {
        for name in jobs {
            if self.client.get_job(name).await?.job.is_some() {
                let stop = StopJob { name: name.clone(), remove: removes, suspend: false, deploy: self.deploy.clone() };
                self.client.stop_job_with(stop).await?;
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
                    Some(_) if !live.is_empty() && live.iter().all(|task| health(task) == Health::Unreachable) => {
                        crate::job::verbs::report_unreachable(&self.client, self.progress, name).await?;
                        break;
                    }
                    Some(_) => self.client.pause(POLL_INTERVAL).await,
                }
            }
        }
        Ok(())
    }
}

async fn jobs_of(client: &Client, within: &str) -> Result<BTreeMap<String, JobSpec>, Failure> {
    let specs = job::all(client).await?.into_iter().flat_map(|summary| summary.spec);
    Ok(specs
        .filter(|it| namespace::of(&it.name) == within)
        .map(|it| (namespace::split(&it.name).1.into(), it))
        .collect())
}
