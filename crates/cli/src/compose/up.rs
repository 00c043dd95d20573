//! `cairn compose up`: checks every job, and only then runs them, each after its dependencies.

use std::collections::{BTreeMap, BTreeSet};

use cairn_drivers::source::build::Builder;
use cairn_model::proto::v1::{self, JobSpec, RunPhase};
use cairn_model::rules::backup::job_of;
use cairn_model::rules::route::options_of;
use cairn_model::rules::service::is_alike;
use cairn_sdk::client::{Client, ClientError};
use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::application::select;
use super::cluster::Cluster;
use super::defaults::Defaults;
use super::images::Policy;
use super::load::{Files, Source};
use super::prepare::Preparation;
use super::service::Service;
use super::{import, volumes};
use crate::progress::Stderr;
use crate::{Connection, Failure, Output, job, output};
use cairn_operate::job::put::Put;
use cairn_operate::volume::backups;

#[derive(Args)]
pub(crate) struct Up {
    /// Services to bring up, with those that they depend on [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Behaviour where the file says nothing; the project remembers it, and a new one has cairn
    #[arg(long, env = "CAIRN_COMPOSE_DEFAULTS")]
    defaults: Option<Defaults>,
    /// When to ask the registry for a tag, whatever pull_policy says: always, missing or never
    #[arg(long, value_name = "POLICY")]
    pull: Option<Policy>,
    /// Leave the services alone that these depend on
    #[arg(long)]
    no_deps: bool,
    /// Also replace the instances of the named services that are unchanged
    #[arg(long)]
    force_recreate: bool,
    /// Program that builds images: docker, podman or buildah [default: the first that is installed]
    #[arg(long, value_parser = super::builder)]
    builder: Option<Builder>,
    /// Use the images of the last build
    #[arg(long)]
    no_build: bool,
    /// Remove the project's jobs that have no service in the file; their volumes stay
    #[arg(long)]
    remove_orphans: bool,
    /// Run this many instances of a service, whatever the file says; repeatable
    #[arg(long, value_name = "SERVICE=COUNT", value_parser = scale)]
    scale: Vec<(String, u32)>,
    #[command(flatten)]
    timeout: super::Timeout,
    /// Accepted for Docker's sake: this is what the command always does
    #[arg(short, long, aliases = ["build", "wait", "quiet-pull"], action = clap::ArgAction::Count)]
    detach: u8,
}

fn scale(text: &str) -> Result<(String, u32), String> {
    let parsed = text.split_once('=').and_then(|(name, count)| Some((name.into(), count.parse().ok()?)));
    parsed.ok_or_else(|| "write a service and a number, as in web=3".into())
}

impl Up {
    pub(super) async fn run(&self, source: &Source, connection: &Connection) -> Result<(), Failure> {
        let mut project = source.with(&self.files).load()?;
        project.activate(&self.services)?;
        let builder = self.builder.unwrap_or_else(Builder::find);
        let mut cluster = Cluster::read(connection, &project.name).await?;
        let mut setting = cluster.setting(&project, self.defaults).await?;
        if setting.is_as_released() {
            project.read_as_released(&self.services)?;
        }
        self.scale.iter().try_for_each(|(name, count)| project.scale(name, *count))?;
        self.timeout.warn();
        let all = super::services(&project, &mut setting, builder, true)?;
        let mut preparation = Preparation {
            project: &project,
            cluster,
            setting,
            all,
            builder: (!self.no_build).then_some(builder),
            pull: self.pull,
            removes_orphans: self.remove_orphans,
        };
        let imports = preparation.plan_volumes(&select(&preparation.all, &self.services, self.no_deps))?;
        let services = select(&preparation.all, &self.services, self.no_deps);
        warn(&preparation, &services);
        let (specs, secrets) = preparation.prepare(&services, &imports).await?;

        let cluster = &preparation.cluster;
        back_up_what_updates_use(&preparation, &services, &specs).await?;
        let mut failed = run_all(Some(connection.output), &cluster.client, &services, &specs).await?;
        for (service, spec) in services.iter().zip(&specs).filter(|_| self.force_recreate) {
            let is_named = self.services.is_empty() || self.services.contains(&service.name);
            let is_unchanged = cluster.jobs.get(&service.job).is_some_and(|before| is_alike(before, spec));
            let runs = cluster.client.get_job(&spec.name).await?.job.is_some_and(|job| !job.stopped);
            if failed.is_empty() && is_named && is_unchanged && runs && !service.runs_once {
                let report = cairn_operate::job::verbs::restart(&cluster.client, &Stderr, &spec.name).await?;
                failed.extend((!report.is_success()).then_some(report.to_string()));
            }
        }
        secrets.prune(&cluster.client, cluster.own().map(|(name, _)| name)).await?;
        if failed.is_empty() {
            return Ok(());
        }
        Err(Failure::Refused(format!("project {} is not up to date: {}", project.name, failed.join("; "))))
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
            tell!(
                "warning: {0} may write between these backups; for one moment of all, first: cairn compose stop {0}",
                service.name
            );
        }
    }
    for held in setting.stored.volumes.iter().filter(|held| held.is_own && jobs.contains(job_of(&held.owner))) {
        tell!("backing {} up before the update of {}", held.owner, updated.join(", "));
        let stored = backups::store(&cluster.client, &Stderr, &cluster.client.qualified(&held.owner), false).await;
        stored.map_err(|failure| {
            failure.about(format_args!("no service is updated or started, because {} has no backup", held.owner))
        })?;
    }
    Ok(())
}

/// Warns of what is left behind, and of neighbours.
fn warn(preparation: &Preparation<'_>, services: &[Service]) {
    let Preparation { project, cluster, setting, all, removes_orphans, .. } = preparation;
    let orphans = cluster.orphans(project);
    if !orphans.is_empty() && !removes_orphans {
        tell!("warning: the file has no service for {}; to remove such jobs, add --remove-orphans", orphans.join(", "));
    }
    import::warn_of_forgotten(services, &setting.stored);
    volumes::warn_of_unused(&project.name, all, &setting.stored);
    for service in services {
        for owner in service.backed_up_by.iter().filter(|owner| services.iter().all(|it| it.name != **owner)) {
            tell!("warning: a change to the backup of {} takes effect with: cairn compose up {owner}", service.name);
        }
    }
    let networked = cluster.jobs.values().filter_map(options_of).filter(|options| options.network.is_some());
    let others = BTreeSet::from_iter(networked.map(|it| &*it.project).filter(|it| !["", &project.name].contains(it)));
    if !others.is_empty() && services.iter().any(|service| !service.keys["network"].is_null()) {
        tell!(
            "warning: this project shares its network with {}, and each reaches all ports of the other; to separate them, \
             give each a namespace with -n",
            Vec::from_iter(others).join(", ")
        );
    }
}

async fn deploy(client: &Client, spec: &JobSpec) -> Result<cairn_operate::job::Outcome, Failure> {
    let earlier = client.get_job(&spec.name).await?.runs.pop().filter(|it| it.phase() == RunPhase::Running);
    // A run that has not begun gives way to the new one.
    if let Some(run) = earlier
        .filter(|it| spec.schedule.is_empty() && it.steps.iter().any(|step| step.phase() == v1::TaskPhase::Running))
    {
        tell!("{0}: an earlier run comes first; to end it: cairn job stop {0}", spec.name);
        cairn_operate::job::run::await_run(client, &Stderr, &spec.name, run.run).await?;
    }
    Put { spec: spec.clone(), replaces: None, ..Put::default() }.deploy(client, &Stderr).await
}

/// Runs each job as soon as its dependencies are healthy or complete. Returns what has failed. Without `format`, it
/// leaves standard output alone.
pub(super) async fn run_all(
    format: Option<Output>,
    client: &Client,
    services: &[Service],
    specs: &[JobSpec],
) -> Result<Vec<String>, Failure> {
    let run = |at: usize| async move { (at, deploy(client, &specs[at]).await) };
    let mut waiting = Vec::from_iter(0..services.len());
    let (mut running, mut results) = (FuturesUnordered::new(), BTreeMap::<&String, Result<(), String>>::new());
    // First deploys that have failed. They may only lack a service that their `depends_on` does not name.
    let mut failing = Vec::new();
    let mut documents = serde_json::Map::new();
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
        match format {
            Some(Output::Json) => drop(documents.insert(services[at].name.clone(), job::change::document(&report))),
            Some(output) => drop(job::change::print(output, &report)),
            None => tell!("{report}"),
        }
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
    if format == Some(Output::Json) {
        output::json(&serde_json::json!({ "services": documents }));
    }
    let failure = |Service { name, .. }: &Service| match results.get(name) {
        Some(Ok(())) => None,
        Some(Err(why)) => Some(format!("{name}: {why}")),
        None => Some(format!("{name} is unchanged, because a dependency is not up")),
    };
    Ok(services.iter().filter_map(failure).collect())
}
