//! All that comes before jobs run, for `up` and `run`: first every check, and then secrets and volumes.

use std::collections::{BTreeMap, BTreeSet};

use cairn_compose::application::{self, Setting};
use cairn_compose::images::{self, Builder, Policy};
use cairn_compose::imports::{self, Directories};
use cairn_compose::{Project, Service, defaults, job_file, volumes};
use cairn_jobs::change::keep_count;
use cairn_jobs::note;
use cairn_jobs::status::newest;
use cairn_model::error::Context as _;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, JobSpec, SharedDirectory, TaskOptions, UnconfirmedDrop};
use cairn_model::rules::backup::job_of;
use cairn_model::rules::route::options_of;
use cairn_model::rules::volume::sharing;
use cairn_sdk::client::Client;

use super::omissions::{self, Planned};
use super::plan::Change;
use super::ports::Handover;
use super::secrets::Secrets;
use super::{Cluster, parse};
use crate::apply::Action;
use crate::job::POLL_INTERVAL;
use crate::{Failure, Workstation};

/// How many polls the creation of a volume may take, with the download of its image: ten minutes.
const CREATION_POLLS: u32 = 3_000;

/// What `up` and `run` are asked alike.
pub struct Choices<'a> {
    /// The services that the command names; none stands for all.
    pub services: &'a [String],
    /// `--defaults`, if it is given.
    pub has_docker_defaults: Option<bool>,
    /// The program that builds images.
    pub builder: Builder,
    /// Otherwise the images of the last build are used.
    pub builds: bool,
    /// It overrides the services' own.
    pub pull: Option<Policy>,
    /// Removes the project's jobs that have no service in the file.
    pub removes_orphans: bool,
    /// Counts that override the file's.
    pub scale: &'a [(String, u32)],
    /// Reports what the file means otherwise than under Docker.
    pub warns: bool,
}

/// The jobs of some services, which have passed every check.
pub struct Checked {
    /// One for each service, ready to be put.
    pub jobs: Vec<PlannedJob>,
    /// The jobs that have no service, and are to be removed.
    pub(super) removed: Vec<String>,
    pub(super) secrets: Secrets,
    /// See [`Preparation::early_volumes`].
    early: BTreeMap<String, usize>,
}

/// A service's job, and how it is put.
pub struct PlannedJob {
    /// Its name includes its namespace.
    pub spec: JobSpec,
    /// The count is only that of a new service.
    pub(super) keeps_count: bool,
    pub(super) change: Change,
    pub(super) skips_backup: bool,
    pub(super) handover: Handover,
}

impl Checked {
    pub(super) fn changes(&self) -> Vec<Change> {
        let removals = self.removed.iter().map(|job| Change::removal(job));
        self.jobs.iter().map(|job| job.change.clone()).chain(removals).collect()
    }

    /// The project's jobs as they will be.
    pub(super) fn planned<'a>(&'a self, cluster: &'a Cluster<'_>) -> Planned<'a> {
        let kept = cluster.own().filter(|(name, _)| !self.removed.contains(name)).map(|(name, spec)| (&**name, spec));
        kept.chain(self.jobs.iter().map(|job| (&*job.change.job, &job.spec))).collect()
    }
}

/// A project's files, and what the cluster has of it.
pub struct Preparation<'a> {
    pub(super) workstation: &'a dyn Workstation,
    pub(super) project: Project,
    /// What the cluster has.
    pub cluster: Cluster<'a>,
    pub(super) setting: Setting,
    /// The services of all active profiles.
    pub all: Vec<Service>,
    /// `None` if nothing is to be built.
    builder: Option<Builder>,
    pull: Option<Policy>,
    pub(super) removes_orphans: bool,
}

impl<'a> Preparation<'a> {
    /// Reads the services of a project whose named services are [activated](Project::activate).
    pub async fn new(
        mut cluster: Cluster<'a>,
        workstation: &'a dyn Workstation,
        mut project: Project,
        choices: &Choices<'_>,
    ) -> Result<Self, Failure> {
        let Choices { services, has_docker_defaults, builder, builds, pull, removes_orphans, scale, warns } = *choices;
        let mut setting = cluster.setting(&project, has_docker_defaults).await?;
        if setting.is_as_released() {
            project.read_as_released(cluster.progress, services)?;
        }
        scale.iter().try_for_each(|(name, count)| project.scale(name, *count))?;
        let all = application::services(&project, &mut setting, builder, cluster.progress, warns)?;
        let builder = builds.then_some(builder);
        Ok(Self { workstation, project, cluster, setting, all, builder, pull, removes_orphans })
    }

    /// Assigns all volumes, and returns the imports that those of `chosen` need.
    pub fn plan_volumes(&mut self, chosen: &[Service]) -> Result<BTreeMap<String, Directories>, Failure> {
        // The directories of a group are copied together, so that they get one volume.
        let mut filled = imports::filled(&*self.project.checkout, &self.all, &self.setting.stored);
        for group in volumes::groups(&self.all) {
            if !chosen.iter().flat_map(Service::volumes).any(|name| group.contains(name)) {
                filled.retain(|name, _| !group.contains(name));
            }
        }
        let imports = imports::plan(filled, &mut self.all, &mut self.setting).map_err(Failure::Refused)?;
        volumes::pass_backups(self.cluster.progress, &mut self.all).map_err(Failure::Refused)?;
        Ok(imports)
    }

    /// Checks the jobs of some services, and stores what they need. It asks for no confirmation, and stores no deploy.
    pub async fn prepare(
        &mut self,
        services: &[Service],
        imports: &BTreeMap<String, Directories>,
    ) -> Result<Checked, Failure> {
        let checked = self.check(services, true).await?;
        self.commit(&checked, imports, &[]).await?;
        Ok(checked)
    }

    /// Changes nothing in the cluster, but with `uploads` gives it the jobs' blobs.
    pub(super) async fn check(&mut self, services: &[Service], uploads: bool) -> Result<Checked, Failure> {
        let client = &self.cluster.client.clone();
        let orphans = self.cluster.orphans(&self.project);
        let early = self.early_volumes(services)?;
        for service in services {
            let checked = volumes::check(service, &self.setting.stored).and(self.check_neighbours(service, &orphans));
            checked.map_err(|why| Failure::Refused(format!("service {}: {why}", service.name)))?;
        }
        let secrets = Secrets::plan(client, self.cluster.secrets_prefixes(), services).await?;
        let removed = if self.removes_orphans { orphans } else { Vec::new() };
        let jobs = self.specify(services, &secrets, &removed, uploads).await?;
        Ok(Checked { jobs, removed, secrets, early })
    }

    /// Does all that comes before the puts. What they drop becomes a problem, unless it is among `confirmed`.
    pub(super) async fn commit(
        &mut self,
        checked: &Checked,
        imports: &BTreeMap<String, Directories>,
        confirmed: &[UnconfirmedDrop],
    ) -> Result<(), Failure> {
        let (client, progress) = (&self.cluster.client.clone(), self.cluster.progress);
        let Checked { jobs, removed, secrets, early } = checked;
        let specs = Vec::from_iter(jobs.iter().map(|job| job.spec.clone()));
        // An interrupted copy must not leave the next up with other defaults.
        self.cluster.remember(&self.project).await?;
        let drops = omissions::drops(&self.cluster, &checked.planned(&self.cluster));
        let note_drops = |row: &mut v1::Project| {
            row.unconfirmed_drops.retain(|drop| !drops.contains(drop));
            row.unconfirmed_drops.extend(drops.iter().cloned());
            row.unconfirmed_drops.retain(|drop| !confirmed.contains(drop));
        };
        self.cluster.update_history(note_drops).await?;
        for (owner, directories) in imports {
            let worker = match imports::linked_home(directories, &self.all, &self.setting.stored) {
                None => best_worker(client, owner, &specs).await?,
                linked => linked,
            };
            for path in directories.values() {
                note!(progress, "copying {} into the volume of {owner}", path.display());
            }
            let sent = self.workstation.import(client, &client.qualified(owner), directories, worker).await;
            let home = sent.inspect_err(|_| {
                note!(
                    progress,
                    "a copy needs the role root, and sudo -E for files that you cannot read; a directory that the service only \
                     reads needs :ro instead"
                );
            })?;
            self.setting
                .stored
                .volumes
                .iter_mut()
                .filter(|held| held.owner == *owner)
                .for_each(|held| held.home = home);
        }
        secrets.store(client, progress).await?;
        self.cluster.remove(removed).await?;
        for (owner, at) in early {
            create_volume(&self.cluster, job_of(owner), &specs[*at]).await?;
        }
        Ok(())
    }

    /// Builds, pins and checks each job.
    async fn specify(
        &mut self,
        services: &[Service],
        secrets: &Secrets,
        removed: &[String],
        uploads: bool,
    ) -> Result<Vec<PlannedJob>, Failure> {
        let (client, progress) = (&self.cluster.client.clone(), self.cluster.progress);
        let (project, workstation) = (&self.project, self.workstation);
        let mut files = Vec::new();
        for service in services {
            let stored = self.cluster.jobs.get(&service.job).cloned().unwrap_or_default();
            let mut service = service.clone();
            omissions::keep_routes(progress, &mut service, &stored);
            let text = job_file::text(&service, &project.name, &project.dir, &secrets.places);
            let mut local = parse(workstation, &service, &text, &project.dir)?;
            omissions::keep_backup(progress, &service, &mut local.draft.spec, &stored);
            files.push(local);
        }
        // A service may run the image that another builds.
        let images = BTreeSet::from_iter(services.iter().map(|service| service.keys["image"]["name"].as_str()));
        for service in self.all.iter().filter(|service| images.contains(&service.keys["image"]["name"].as_str())) {
            if let Some((builder, arguments)) = self.builder.zip(service.build.as_ref()) {
                workstation.build(builder, arguments).context(|| format!("build the service {}", service.name))?;
            }
        }
        let mut jobs = Vec::new();
        for (service, mut local) in services.iter().zip(files) {
            local.draft.qualify(&self.cluster.namespace)?;
            let policy =
                self.pull.or(service.pull_policy).or(self.setting.has_docker_defaults.then_some(Policy::Missing));
            self.cluster.pin(workstation, service, &mut local, policy).await?;
            let (mut spec, sources) = (local.draft.spec, local.blobs);
            let stored = client.get_job(&spec.name).await?;
            if local.draft.keeps_count {
                keep_count(&mut spec, &stored);
            }
            // A renamed service gets its routes once the old job is removed.
            let mut planned = spec.clone();
            if let Some(service) = planned.service.as_mut().filter(|it| !removed.is_empty() && !it.routes.is_empty()) {
                let claims = client.list_routes().await?.routes.into_iter().flat_map(|route| route.claim);
                for freed in claims.filter(|claim| removed.iter().any(|name| client.qualified(name) == claim.job)) {
                    for route in service.routes.iter_mut().filter(|route| route.path == freed.path) {
                        route.hosts.retain(|host| *host != freed.host);
                    }
                }
                service.routes.retain(|route| !route.hosts.is_empty());
            }
            if let Some(why) = crate::job::check::objection(client, &planned, &stored).await? {
                return Err(Failure::Refused(format!("service {}: {why}; nothing is changed", service.name)));
            }
            defaults::warn_of_update(
                progress,
                service,
                &newest(&stored),
                &spec,
                policy.is_some() || images::is_built(service),
            );
            let mut change = Change::of(&service.job, &spec, &stored);
            if service.runs_once && spec.schedule.is_empty() && change.action == Action::Keep {
                change.action = Action::Start;
            }
            let keeps_count = local.draft.keeps_count;
            jobs.push(PlannedJob { spec, keeps_count, change, skips_backup: false, handover: Handover::default() });
            // The next service then pulls no layer again.
            if uploads {
                crate::workstation::upload(client, progress, &sources).await?;
            }
        }

        if let Some(why) = crate::route::conflict(jobs.iter().map(|job| &job.spec)) {
            return Err(Failure::Refused(format!("{why}; nothing is changed")));
        }
        Ok(jobs)
    }

    /// The new volumes that their owners would create too late, each with the index of a service that mounts it.
    fn early_volumes(&self, services: &[Service]) -> Result<BTreeMap<String, usize>, Failure> {
        let mut early = BTreeMap::new();
        for (at, service) in services.iter().enumerate() {
            for owner in service.owners.values().filter(|owner| self.setting.stored.find(owner).is_none()) {
                let own = services.iter().position(|other| other.first_instance() == *owner);
                if !service.runs_once && own.is_some_and(|own| own <= at) {
                    continue;
                }
                let job = job_of(owner);
                // The creation replaces that job, and only its own deploy would bring it back.
                if self.cluster.jobs.get(job).is_some_and(|it| it.service.is_some() || own.is_none()) {
                    return Err(Failure::Refused(format!(
                        "service {}: its new volume must be created while {job} does not run; first: cairn job stop --remove {job}",
                        service.name
                    )));
                }
                let creator = early.entry(owner.clone()).or_insert(own.unwrap_or(at));
                if volumes::is_bound(service, &self.setting.stored) {
                    *creator = at;
                }
            }
        }
        Ok(early)
    }

    /// Refuses what would harm the cluster's other jobs.
    fn check_neighbours(&self, service: &Service, orphans: &[String]) -> Result<(), String> {
        let cluster = &self.cluster;
        let job = &cluster.job_of(&service.name);
        if cluster.jobs.contains_key(job) && cluster.own().all(|(own, _)| own != job) {
            return Err(format!("the job {job} exists, and is not of this project; choose another name with -p"));
        }
        // Two databases must not open the same files.
        let shares = |orphan: &&String| service.owners.values().any(|owner| uses(&cluster.jobs[*orphan], owner));
        match orphans.iter().find(shares) {
            Some(orphan) if !self.removes_orphans && !cluster.jobs.contains_key(job) => Err(format!(
                "{orphan} has left the file, and still uses its volume; add --remove-orphans, or x-cairn-renamed-from to keep its job"
            )),
            _ => Ok(()),
        }
    }
}

fn uses(spec: &JobSpec, owner: &str) -> bool {
    options_of(spec).into_iter().flat_map(sharing::owners).any(|other| other == owner)
}

/// Where the scheduler would put the services that are going to use a volume, if they had none.
async fn best_worker(client: &Client, owner: &str, specs: &[JobSpec]) -> Result<Option<NodeId>, Failure> {
    let is_free =
        |it: &TaskOptions| it.scheduling.is_none() && cairn_model::rules::host_path::mounts(it).next().is_none();
    let pickiest = specs.iter().min_by_key(|spec| (!uses(spec, owner), options_of(spec).is_none_or(is_free)));
    let mut spec = JobSpec { backup: None, ..pickiest.cloned().unwrap_or_default() };
    for options in spec.steps.iter_mut().flat_map(|step| &mut step.options) {
        (options.volumes, options.volumes_of, options.more_volumes) = Default::default();
        options.package.iter_mut().for_each(|package| package.mounts.retain(|mount| mount.name.is_empty()));
        // The plan leaves out instances that would stay as they are.
        options.project.clear();
    }
    let plan = crate::job::check::placement(client, &spec).await?.unwrap_or_default();
    let mut candidates = plan.tasks.iter().flat_map(|task| &task.choice).flat_map(|choice| &choice.candidates);
    Ok(candidates.next().map(|best| NodeId(best.worker)))
}

/// Only an instance creates a volume. This starts one whose program does nothing, and removes its job again.
async fn create_volume(cluster: &Cluster<'_>, name: &str, user: &JobSpec) -> Result<(), Failure> {
    let client = &cluster.client;
    let service = Some(v1::Service { count: 1, ..v1::Service::default() });
    let mut spec = JobSpec { name: client.qualified(name), steps: user.steps.clone(), service, ..JobSpec::default() };
    for step in &mut spec.steps {
        step.task.iter_mut().for_each(|task| task.command = ["/dev/init", "--version"].map(String::from).into());
        let options = step.options.get_or_insert_default();
        options.health = None;
        let first = std::mem::replace(&mut options.volumes_of, format!("{name}/0"));
        options
            .more_volumes
            .extend(options.volumes.drain(..).map(|name| SharedDirectory { name, owner: first.clone() }));
        let own = options.more_volumes.extract_if(.., |shared| shared.owner == options.volumes_of);
        options.volumes = own.map(|shared| shared.name).collect();
    }
    note!(cluster.progress, "creating the volume of {name}/0");
    client.put_job_within(spec, None, &cluster.deploy).await?;
    let mut why = "no worker has started it; see: cairn job plan".to_owned();
    for _ in 0..CREATION_POLLS {
        let attempts = client.get_job(name).await?.instances.into_iter().flat_map(|task| task.attempts);
        match attempts.filter_map(|attempt| attempt.exit).last() {
            Some(exit) if exit.reason() == Reason::NotStarted => {
                why = exit.message;
                break;
            }
            Some(_) if client.get_volume(&format!("{name}/0")).await?.is_some_and(|volume| volume.is_made) => {
                return cluster.remove(&[name.into()]).await;
            }
            _ => client.pause(POLL_INTERVAL).await,
        }
    }
    cluster.remove(&[name.into()]).await?;
    Err(Failure::Refused(format!("cannot create the volume of {name}/0: {why}")))
}
