//! Starts, stops and restarts a project's jobs, and pulls its images. None of that changes a job's specification.

use std::collections::BTreeSet;

use cairn_compose::application::{self, select};
use cairn_compose::images::{Builder, Policy, is_built};
use cairn_compose::{Project, job_file};
use cairn_jobs::status::newest;
use cairn_jobs::warning;
use cairn_model::proto::v1::Image;
use cairn_model::rules::route::options_of;
use futures_util::future::try_join_all;
use serde_json::json;

use super::{Cluster, parse};
use crate::job::put::Put;
use crate::{Failure, Workstation};

/// Jobs in groups, each after those that it depends on. Without a file, those with volumes come first.
pub(super) fn stages(cluster: &Cluster<'_>, project: Option<&Project>, mut left: Vec<String>) -> Vec<Vec<String>> {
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

/// Stops services, each before those that it depends on. Returns their jobs.
pub async fn stop(
    cluster: &Cluster<'_>,
    project: Option<&Project>,
    services: &[String],
) -> Result<Vec<String>, Failure> {
    let mut stopped = Vec::new();
    for stage in stages(cluster, project, cluster.named(services)?).into_iter().rev() {
        cluster.stop(&stage, false).await?;
        stopped.extend(stage);
    }
    Ok(stopped)
}

/// Starts the jobs that are stopped, and with `restarts` replaces the instances of the others. Returns those jobs.
pub async fn start(
    cluster: &Cluster<'_>,
    project: Option<&Project>,
    services: &[String],
    restarts: bool,
) -> Result<Vec<String>, Failure> {
    let client = &cluster.client;
    let jobs = cluster.named(services)?;
    if jobs.is_empty() {
        return Err(Failure::Refused(format!("project {} has no jobs; first: cairn compose up", cluster.project)));
    }
    cluster.check_whole()?;
    let start_one = async |name: &String| {
        let reply = client.get_job(name).await?;
        let spec = newest(&reply);
        let runs_once = spec.service.is_none() && spec.schedule.is_empty();
        let report = match reply.job {
            // A migration runs again only if it is named.
            Some(_) if runs_once && services.is_empty() => return Ok(None),
            Some(row) if row.stopped || runs_once => {
                Put { spec, replaces: Some(row.version), ..Put::default() }.deploy(client, cluster.progress).await?
            }
            Some(_) if restarts && spec.service.is_some() => {
                crate::job::verbs::restart(client, cluster.progress, &spec.name).await?
            }
            Some(_) | None => return Ok(None),
        };
        if report.is_success() { Ok(Some(name.clone())) } else { Err(Failure::Refused(report.to_string())) }
    };
    let mut started = Vec::new();
    for stage in stages(cluster, project, jobs) {
        started.extend(try_join_all(stage.iter().map(start_one)).await?.into_iter().flatten());
    }
    Ok(started)
}

/// Which images are pulled.
pub struct Pull<'a> {
    /// The names of services; none stands for all.
    pub services: &'a [String],
    /// Also those of the services that these depend on.
    pub include_deps: bool,
    /// An image that cannot be pulled is only a warning.
    pub ignore_pull_failures: bool,
    /// The program that builds the other images.
    pub builder: Builder,
}

impl Pull<'_> {
    /// Fetches what the tags mean today. The project's named services are [activated](Project::activate).
    pub async fn run(
        &self,
        mut cluster: Cluster<'_>,
        workstation: &dyn Workstation,
        project: Project,
    ) -> Result<Vec<Image>, Failure> {
        cluster.check_format("pull")?;
        let mut setting = cluster.setting(&project, None).await?;
        let all = application::services(&project, &mut setting, self.builder, cluster.progress, false)?;
        let mut seen = BTreeSet::new();
        let mut images = Vec::new();
        for mut service in select(&all, self.services, !self.include_deps) {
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
            let mut local = parse(workstation, &service, &text, &project.dir)?;
            match cluster.pin(workstation, &service, &mut local, Some(Policy::Always)).await {
                Err(failure) if self.ignore_pull_failures => warning!(cluster.progress, "{failure}"),
                pinned => pinned?,
            }
            crate::workstation::upload(&cluster.client, cluster.progress, &local.blobs).await?;
            images.extend(options_of(&local.draft.spec).and_then(|options| options.image()).cloned());
        }
        cluster.remember(&project).await?;
        Ok(images)
    }
}
