//! `cairn compose up`: checks every job, and only then runs them, each after its dependencies.

use std::collections::BTreeMap;

use cairn_drivers::source::build::Builder;
use cairn_jobs::change::keep_count;
use cairn_model::error::Context as _;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, JobSpec, RunPhase, TaskOptions};
use cairn_model::rules::service::lender;
use cairn_sdk::client::{Client, ClientError};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::application::{Stored, assign_volumes};
use super::cluster::{Cluster, POLL};
use super::load::Project;
use super::secrets::Secrets;
use super::service::Service;
use super::{job_file, parse};
use crate::{Connection, Failure, Output, job, output, upload};

/// How many polls the creation of a volume may take, with the download of its image: ten minutes.
const CREATION_POLLS: u32 = 3_000;

/// `builder` is `None` if nothing is to be built. Returns the exit status.
pub(super) async fn up(
    connection: &Connection,
    project: &Project,
    mut services: Vec<Service>,
    builder: Option<Builder>,
    removes_orphans: bool,
) -> Result<i32, Failure> {
    let cluster = Cluster::read(connection, &project.name).await?;
    let client = &cluster.client;
    let stored = cluster.stored().await?;
    assign_volumes(&mut services, &stored).map_err(Failure::Refused)?;
    let orphans = cluster.orphans(project);
    check_neighbours(&cluster, &services, &stored, &orphans, removes_orphans)?;
    let secrets = Secrets::plan(client, cluster.secrets_prefixes(), &services).await?;
    let read = |it| parse(it, &job_file::text(it, &project.name, &project.dir, &secrets.places), &project.dir);
    let files = services.iter().map(read).collect::<Result<Vec<_>, _>>()?;
    for service in &services {
        if let Some((builder, arguments)) = builder.zip(service.build.as_ref()) {
            builder.build(arguments).context(|| format!("build the service {}", service.name))?;
        }
    }
    let mut specs = Vec::new();
    for (service, mut local) in services.iter().zip(files) {
        local.draft.qualify(super::namespace(connection))?;
        local.pin(Some(client)).await.map_err(|failure| failure.about(format_args!("service {}", service.name)))?;
        let (mut spec, sources) = (local.draft.spec, local.sources);
        let stored = client.get_job(&spec.name).await?;
        if local.draft.keeps_count {
            keep_count(&mut spec, &stored);
        }
        // A renamed service gets its routes once the old job is removed.
        let mut planned = spec.clone();
        if let Some(service) = planned.service.as_mut().filter(|it| removes_orphans && !it.routes.is_empty()) {
            let claims = client.list_routes().await?.routes.into_iter().flat_map(|route| route.claim);
            for freed in claims.filter(|claim| orphans.iter().any(|name| client.qualified(name) == claim.job)) {
                for route in service.routes.iter_mut().filter(|route| route.path == freed.path) {
                    route.hosts.retain(|host| *host != freed.host);
                }
            }
            service.routes.retain(|route| !route.hosts.is_empty());
        }
        if let Some(why) = job::plan::objection(client, &planned, &stored).await? {
            return Err(Failure::Refused(format!("service {}: {why}; nothing is changed", service.name)));
        }
        specs.push(spec);
        // The next service then pulls no layer again.
        upload::send(client, &sources).await?;
    }

    if let Some(why) = crate::route::conflict(specs.iter()) {
        return Err(Failure::Refused(format!("{why}; nothing is changed")));
    }
    secrets.store(client).await?;
    if removes_orphans {
        cluster.remove(&orphans).await?;
    }
    for (_, spec) in services.iter().zip(&specs).filter(|(it, _)| needs_early_volume(it, &services, &stored)) {
        create_volume(&cluster, spec).await?;
    }
    let failed = run_all(connection, client, &services, &specs).await?;
    secrets.prune(client, cluster.own().map(|(name, _)| name)).await?;
    match failed.is_empty() {
        true => Ok(0),
        false => Err(Failure::Refused(format!("project {} is not up to date: {}", project.name, failed.join("; ")))),
    }
}

/// Whether a service's volume must exist before it runs, for a job that runs once and cannot create it.
fn needs_early_volume(owner: &Service, all: &[Service], stored: &Stored) -> bool {
    !stored.owners.contains(&owner.job) && all.iter().any(|it| it.runs_once && it.volume_owner == owner.job)
}

/// Refuses what would harm the cluster's other jobs, and warns of what is left behind.
fn check_neighbours(
    cluster: &Cluster,
    services: &[Service],
    stored: &Stored,
    orphans: &[String],
    removes_orphans: bool,
) -> Result<(), Failure> {
    for service @ Service { name, job, volume_owner, .. } in services {
        let refuse = |why: String| Err(Failure::Refused(format!("service {name}: {why}")));
        if cluster.jobs.contains_key(job) && cluster.own().all(|(own, _)| own != job) {
            return refuse(format!("the job {job} exists, and is not of this project; choose another name with -p"));
        }
        if cluster.jobs.get(job).is_some_and(|it| it.service.is_some()) && needs_early_volume(service, services, stored)
        {
            return refuse(format!(
                "its new volume must be created while it does not run; first: cairn job stop --remove {job}"
            ));
        }
        // Two databases must not open the same files.
        let shares = |orphan: &&String| lender(&cluster.jobs[*orphan]).is_some_and(|(owner, _)| owner == volume_owner);
        if let Some(orphan) =
            orphans.iter().find(shares).filter(|_| !removes_orphans && !cluster.jobs.contains_key(job))
        {
            return refuse(format!("{orphan} has left the file, and still uses its volume; add --remove-orphans"));
        }
    }
    if !orphans.is_empty() && !removes_orphans {
        tell!("warning: the file has no service for {}; to remove such jobs, add --remove-orphans", orphans.join(", "));
    }
    Ok(())
}

/// Only an instance creates a volume. This starts one whose program does nothing, and removes its job again.
async fn create_volume(cluster: &Cluster, owner: &JobSpec) -> Result<(), Failure> {
    let (client, name) = (&cluster.client, lender(owner).map_or("", |(job, _)| job));
    let service = Some(v1::Service { count: 1, ..v1::Service::default() });
    let mut spec = JobSpec { name: owner.name.clone(), steps: owner.steps.clone(), service, ..JobSpec::default() };
    for step in &mut spec.steps {
        step.task.iter_mut().for_each(|task| task.command = ["/dev/init", "--version"].map(String::from).into());
        step.options = step.options.take().map(|options| TaskOptions { health: None, ..options });
    }
    tell!("creating the volume of {name}/0");
    client.put_job(spec, None).await?;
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
            _ => client.pause(POLL).await,
        }
    }
    cluster.remove(&[name.into()]).await?;
    Err(Failure::Refused(format!("cannot create the volume of {name}/0: {why}")))
}

async fn deploy(client: &Client, spec: &JobSpec) -> Result<job::Report, Failure> {
    let earlier = client.get_job(&spec.name).await?.runs.pop().filter(|it| it.phase() == RunPhase::Running);
    // A run that has not begun gives way to the new one.
    if let Some(run) = earlier
        .filter(|it| spec.schedule.is_empty() && it.steps.iter().any(|step| step.phase() == v1::TaskPhase::Running))
    {
        tell!("{0}: an earlier run comes first; to end it: cairn job stop {0}", spec.name);
        job::await_run(client, &spec.name, run.run).await?;
    }
    job::deploy(client, spec.clone(), None).await
}

/// Runs each job as soon as its dependencies are healthy or complete. Returns what has failed.
async fn run_all(
    connection: &Connection,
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
        let is_up = report.is_success;
        match connection.output {
            Output::Json => drop(documents.insert(services[at].name.clone(), report.document)),
            output => drop(report.print(output)),
        }
        results.insert(&services[at].name, if is_up { Ok(()) } else { Err(report.words) });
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
    if connection.output == Output::Json {
        output::json(&serde_json::json!({ "services": documents }));
    }
    let failure = |Service { name, .. }: &Service| match results.get(name) {
        Some(Ok(())) => None,
        Some(Err(why)) => Some(format!("{name}: {why}")),
        None => Some(format!("{name} is unchanged, because a dependency is not up")),
    };
    Ok(services.iter().filter_map(failure).collect())
}
