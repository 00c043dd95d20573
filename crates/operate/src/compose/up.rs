//! Checks every job of a project, and only then runs them, each after its dependencies.

use std::collections::{BTreeMap, BTreeSet};

use cairn_compose::application::select;
use cairn_compose::{Project, Service, imports, volumes};
use cairn_jobs::progress::Progress;
use cairn_jobs::{note, warning};
use cairn_model::proto::v1::{self, JobSpec, RunPhase};
use cairn_model::rules::backup::job_of;
use cairn_model::rules::route::options_of;
use cairn_model::rules::service::is_alike;
use cairn_sdk::client::{Client, ClientError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::Cluster;
use super::prepare::{Choices, Preparation};
use crate::job::Outcome;
use crate::job::put::Put;
use crate::volume::backups;
use crate::{Failure, Workstation};

/// How a project is brought up.
pub struct Up<'a> {
    /// The services, and how they are read and built.
    pub choices: Choices<'a>,
    /// Leaves the services alone that the named ones depend on.
    pub no_deps: bool,
    /// Also replaces the instances of the named services that are unchanged.
    pub force_recreate: bool,
    /// The machine that has the project's files.
    pub workstation: &'a dyn Workstation,
    /// Receives the outcome of each service, by its name, as soon as that is known.
    pub on_outcome: &'a dyn Fn(&str, &Outcome),
}

impl Up<'_> {
    /// Returns what has failed once the checks had passed.
    pub async fn run(
        &self,
        client: &Client,
        progress: &dyn Progress,
        mut project: Project,
    ) -> Result<Vec<String>, Failure> {
        project.activate(self.choices.services)?;
        let cluster = Cluster::read(client, progress, &project.name).await?;
        let mut preparation = Preparation::new(cluster, self.workstation, project, &self.choices).await?;
        let imports = preparation.plan_volumes(&select(&preparation.all, self.choices.services, self.no_deps))?;
        let services = select(&preparation.all, self.choices.services, self.no_deps);
        warn(&preparation, &services);
        let (specs, secrets) = preparation.prepare(&services, &imports).await?;

        let cluster = &preparation.cluster;
        back_up_what_updates_use(&preparation, &services, &specs).await?;
        let mut failed = run_all(cluster, self.on_outcome, &services, &specs).await?;
        for (service, spec) in services.iter().zip(&specs).filter(|_| self.force_recreate) {
            let is_named = self.choices.services.is_empty() || self.choices.services.contains(&service.name);
            let is_unchanged = cluster.jobs.get(&service.job).is_some_and(|before| is_alike(before, spec));
            let runs = cluster.client.get_job(&spec.name).await?.job.is_some_and(|job| !job.stopped);
            if failed.is_empty() && is_named && is_unchanged && runs && !service.runs_once {
                let report = crate::job::verbs::restart(&cluster.client, progress, &spec.name).await?;
                failed.extend((!report.is_success()).then_some(report.to_string()));
            }
        }
        secrets.prune(&cluster.client, cluster.own().map(|(name, _)| name)).await?;
        Ok(failed)
    }
}

/// An application migrates its database, and a sharer its owner's files. So those get the backup that they ask for before
/// their own updates.
async fn back_up_what_updates_use(
    preparation: &Preparation<'_>,
    services: &[Service],
    specs: &[JobSpec],
) -> Result<(), Failure> {
    let Preparation { cluster, setting, all, .. } = preparation;
    let progress = cluster.progress;
    let is_updated =
        |(it, spec): &(&Service, &JobSpec)| cluster.jobs.get(&it.job).is_some_and(|old| !is_alike(old, spec));
    let updated =
        Vec::from_iter(services.iter().zip(specs).filter(is_updated).map(|(service, _)| service.name.clone()));
    if updated.is_empty() {
        return Ok(());
    }
    let used = select(all, &updated, false);
    let mut jobs =
        BTreeSet::from_iter(used.iter().flat_map(|service| service.owners.values()).map(|owner| job_of(owner)));
    jobs.retain(|job| {
        let policy = cluster.jobs.get(*job).and_then(|spec| spec.backup.as_ref());
        // The cluster backs up those that are updated themselves, but holds back no other service for that.
        let is_updated = updated.iter().any(|name| cluster.job_of(name) == *job);
        let writes_early = |other: &Service| {
            let mounts_it = other.job != *job && other.owners.values().any(|owner| job_of(owner) == *job);
            mounts_it && (other.runs_once || updated.contains(&other.name))
        };
        policy.is_some_and(|policy| policy.precedes_updates) && (!is_updated || services.iter().any(writes_early))
    });
    for service in services
        .iter()
        .filter(|it| !jobs.is_empty() && updated.contains(&it.name) && it.extension.contains_key("backup"))
    {
        if cluster.client.get_job(&service.job).await?.job.is_some_and(|job| !job.stopped) {
            warning!(
                progress,
                "{0} may write between these backups; for one moment of all, first: cairn compose stop {0}",
                service.name
            );
        }
    }
    for held in setting.stored.volumes.iter().filter(|held| held.is_own && jobs.contains(job_of(&held.owner))) {
        note!(progress, "backing {} up before the update of {}", held.owner, updated.join(", "));
        let stored = backups::store(&cluster.client, progress, &cluster.client.qualified(&held.owner), false).await;
        stored.map_err(|failure| {
            failure.about(format_args!("no service is updated or started, because {} has no backup", held.owner))
        })?;
    }
    Ok(())
}

/// Warns of what is left behind, and of neighbours.
fn warn(preparation: &Preparation<'_>, services: &[Service]) {
    let Preparation { project, cluster, setting, all, removes_orphans, .. } = preparation;
    let progress = cluster.progress;
    let orphans = cluster.orphans(project);
    if !orphans.is_empty() && !removes_orphans {
        warning!(
            progress,
            "the file has no service for {}; to remove such jobs, add --remove-orphans",
            orphans.join(", ")
        );
    }
    imports::warn_of_forgotten(progress, &*project.checkout, services, &setting.stored);
    volumes::warn_of_unused(progress, &project.name, all, &setting.stored);
    for service in services {
        for owner in service.backed_up_by.iter().filter(|owner| services.iter().all(|it| it.name != **owner)) {
            warning!(
                progress,
                "a change to the backup of {} takes effect with: cairn compose up {owner}",
                service.name
            );
        }
    }
    let networked = cluster.jobs.values().filter_map(options_of).filter(|options| options.network.is_some());
    let others = BTreeSet::from_iter(networked.map(|it| &*it.project).filter(|it| !["", &project.name].contains(it)));
    if !others.is_empty() && services.iter().any(|service| !service.keys["network"].is_null()) {
        warning!(
            progress,
            "this project shares its network with {}, and each reaches all ports of the other; to separate them, \
             give each a namespace with -n",
            Vec::from_iter(others).join(", ")
        );
    }
}

async fn deploy(client: &Client, progress: &dyn Progress, spec: &JobSpec) -> Result<Outcome, Failure> {
    let earlier = client.get_job(&spec.name).await?.runs.pop().filter(|it| it.phase() == RunPhase::Running);
    // A run that has not begun gives way to the new one.
    if let Some(run) = earlier
        .filter(|it| spec.schedule.is_empty() && it.steps.iter().any(|step| step.phase() == v1::TaskPhase::Running))
    {
        note!(progress, "{0}: an earlier run comes first; to end it: cairn job stop {0}", spec.name);
        crate::job::run::await_run(client, progress, &spec.name, run.run).await?;
    }
    Put { spec: spec.clone(), ..Put::default() }.deploy(client, progress).await
}

/// Runs each job as soon as its dependencies are healthy or complete. Returns what has failed.
pub async fn run_all(
    cluster: &Cluster<'_>,
    on_outcome: &dyn Fn(&str, &Outcome),
    services: &[Service],
    specs: &[JobSpec],
) -> Result<Vec<String>, Failure> {
    let (client, progress) = (&cluster.client, cluster.progress);
    let run = |at: usize| async move { (at, deploy(client, progress, &specs[at]).await) };
    let mut waiting = Vec::from_iter(0..services.len());
    let (mut running, mut results) = (FuturesUnordered::new(), BTreeMap::<&String, Result<(), String>>::new());
    // First deploys that have failed. They may only lack a service that their `depends_on` does not name.
    let mut failing = Vec::new();
    loop {
        let is_ready = |at: &mut usize| {
            services[*at]
                .dependencies
                .iter()
                .all(|it| results.get(&it.service).is_some_and(|result| result.is_ok() || !it.is_required))
        };
        running.extend(waiting.extract_if(.., is_ready).map(run));
        let Some((at, report)) = running.next().await else { break };
        // The project's jobs may fit into a quota one by one, and not together.
        if let Err(Failure::Client(ClientError::Rejected(reject))) = &report {
            results.insert(&services[at].name, Err(reject.to_string()));
            continue;
        }
        let report = report?;
        let is_up = report.is_success();
        on_outcome(&services[at].name, &report);
        results.insert(&services[at].name, if is_up { Ok(()) } else { Err(report.to_string()) });
        if is_up {
            waiting.append(&mut failing);
        } else if !services[at].runs_once
            && client
                .get_job(&services[at].job)
                .await?
                .job
                .is_some_and(|it| it.good_version == 0 && it.version == 1 && !it.stopped)
        {
            failing.push(at);
        }
    }
    let failure = |Service { name, .. }: &Service| match results.get(name) {
        Some(Ok(())) => None,
        Some(Err(why)) => Some(format!("{name}: {why}")),
        None => Some(format!("{name} is unchanged, because a dependency is not up")),
    };
    Ok(services.iter().filter_map(failure).collect())
}
