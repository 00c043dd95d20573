//! `cairn compose start`, `stop`, `restart` and `pull`. None of them changes a job's specification.

use std::collections::BTreeSet;

use cairn_drivers::source::build::Builder;
use cairn_model::rules::route::options_of;
use futures_util::future::try_join_all;
use serde_json::json;

use super::application::select;
use super::cluster::Cluster;
use super::images::{Policy, is_built};
use super::load::Project;
use super::{job_file, parse};
use crate::progress::Stderr;
use crate::{Connection, Failure, Output, output};
use cairn_operate::job::put::Put;

/// Jobs in groups, each after those that it depends on. Without a file, those with volumes come first.
fn stages(cluster: &Cluster, project: Option<&Project>, mut left: Vec<String>) -> Vec<Vec<String>> {
    let has_volumes = |job: &String| options_of(&cluster.jobs[job]).is_some_and(|options| !options.volumes.is_empty());
    let needs = |job: &String, other: &String| {
        let Some(project) = project else { return !has_volumes(job) && has_volumes(other) };
        let own = project.services().filter(|(name, _)| project.job_of(name) == *job);
        own.filter_map(|(_, it)| it["depends_on"].as_object()).flatten().any(|(name, _)| project.job_of(name) == *other)
    };
    let mut stages = Vec::new();
    while !left.is_empty() {
        let (waiting, ready): (Vec<_>, Vec<_>) =
            left.iter().cloned().partition(|job| left.iter().any(|it| needs(job, it)));
        if ready.is_empty() {
            stages.push(waiting);
            break;
        }
        stages.push(ready);
        left = waiting;
    }
    stages
}

fn report(cluster: &Cluster, output: Output, verb: &str, jobs: &[String]) {
    let names = if jobs.is_empty() { "nothing".into() } else { jobs.join(", ") };
    output::told(output, &json!({ "project": cluster.project, "jobs": jobs }), jobs, format_args!("{verb} {names}"));
}

pub(super) async fn stop(
    cluster: &Cluster,
    project: Option<&Project>,
    services: &[String],
    output: Output,
) -> Result<(), Failure> {
    let mut stopped = Vec::new();
    for stage in stages(cluster, project, cluster.named(services)?).into_iter().rev() {
        cluster.stop(&stage, false).await?;
        stopped.extend(stage);
    }
    report(cluster, output, "stopped", &stopped);
    Ok(())
}

/// Starts the jobs that are stopped, and with `restarts` replaces the instances of the others.
pub(super) async fn start(
    cluster: &Cluster,
    project: Option<&Project>,
    services: &[String],
    restarts: bool,
    output: Output,
) -> Result<(), Failure> {
    let client = &cluster.client;
    let jobs = cluster.named(services)?;
    if jobs.is_empty() {
        return Err(Failure::Refused(format!("project {} has no jobs; first: cairn compose up", cluster.project)));
    }
    let start_one = async |name: &String| {
        let reply = client.get_job(name).await?;
        let spec = cairn_jobs::status::newest(&reply);
        let runs_once = spec.service.is_none() && spec.schedule.is_empty();
        let report = match reply.job {
            // A migration runs again only if it is named.
            Some(_) if runs_once && services.is_empty() => return Ok(None),
            Some(row) if row.stopped || runs_once => {
                Put { spec, replaces: Some(row.version), ..Put::default() }.deploy(client, &Stderr).await?
            }
            Some(_) if restarts && spec.service.is_some() => {
                cairn_operate::job::verbs::restart(client, &Stderr, &spec.name).await?
            }
            Some(_) | None => return Ok(None),
        };
        if report.is_success() { Ok(Some(name.clone())) } else { Err(Failure::Refused(report.to_string())) }
    };
    let mut started = Vec::new();
    for stage in stages(cluster, project, jobs) {
        started.extend(try_join_all(stage.iter().map(start_one)).await?.into_iter().flatten());
    }
    report(cluster, output, if restarts { "restarted" } else { "started" }, &started);
    Ok(())
}

#[derive(clap::Args)]
pub(crate) struct Pull {
    /// Names of services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Also pull the images of the services that these depend on
    #[arg(long)]
    include_deps: bool,
    /// Go on after an image that cannot be pulled, and exit with 0
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Do not list the images
    #[arg(short, long)]
    quiet: bool,
    /// Accepted for Docker's sake: this is the default
    #[arg(long)]
    ignore_buildable: bool,
}

impl Pull {
    pub(super) async fn run(&self, connection: &Connection, mut project: Project) -> Result<(), Failure> {
        project.activate(&self.services)?;
        let mut cluster = Cluster::read(connection, &project.name).await?;
        cluster.check_format("pull")?;
        let mut setting = cluster.setting(&project, None).await?;
        let all = super::services(&project, &mut setting, Builder::find(), false)?;
        let mut seen = BTreeSet::new();
        let mut rows = Vec::new();
        for mut service in select(&all, &self.services, !self.include_deps) {
            let image = service.keys["image"].clone();
            let is_new = |seen: &mut BTreeSet<_>| seen.insert(json!([image["name"], image["platform"]]).to_string());
            if is_built(&service) || service.pull_policy == Some(Policy::Never) || !is_new(&mut seen) {
                continue;
            }
            service.keys = json!({ "image": image, "command": ["true"] });
            service.extension.retain(|key, _| key == "image");
            service.mounts.clear();
            service.runs_once = true;
            let text = job_file::text(&service, &project.name, &project.dir, &Default::default());
            let mut local = parse(&service, &text, &project.dir)?;
            match cluster.pin(&service, &mut local, Some(Policy::Always)).await {
                Err(failure) if self.ignore_pull_failures => tell!("warning: {failure}"),
                pinned => pinned?,
            }
            cairn_operate::workstation::upload(&cluster.client, &Stderr, &local.blobs).await?;
            let image = options_of(&local.draft.spec).and_then(|options| options.image());
            rows.extend(image.map(|image| vec![image.name.clone(), image.digest.clone()]));
        }
        cluster.remember(&project).await?;
        match connection.output {
            _ if self.quiet => {}
            Output::Json => {
                output::json(&rows.iter().map(|row| json!({ "image": row[0], "digest": row[1] })).collect())
            }
            format => output::table(format, &["IMAGE", "DIGEST"], &rows),
        }
        Ok(())
    }
}
