//! What the cluster would say to a job, and the warnings before it is put.

use std::collections::BTreeSet;

use cairn_jobs::change::{harms, with_remedy};
use cairn_jobs::progress::{Progress, one_line};
use cairn_jobs::status::newest;
use cairn_jobs::warning;
use cairn_model::error::Reject;
use cairn_model::error_text::Cause;
use cairn_model::proto::v1::{ConfigureWorkflow, GetJobReply, JobSpec, Package, PlanJobReply, Unplaceable};
use cairn_model::rules::service::{check_change, lender};
use cairn_model::rules::task::is_ended;
use cairn_sdk::client::{Client, ClientError};

use crate::Failure;

/// Whether a job would be refused, and how a service's instances would be placed; `None` from a server that is too old
/// to say.
pub async fn placement(client: &Client, spec: &JobSpec) -> Result<Option<PlanJobReply>, Failure> {
    match client.plan_job(spec.clone()).await {
        Err(ClientError::Invalid(_)) => Ok(None),
        reply => Ok(Some(reply?)),
    }
}

/// Why the cluster would refuse a job, or could never run it.
pub(crate) async fn objection(
    client: &Client,
    spec: &JobSpec,
    stored: &GetJobReply,
) -> Result<Option<String>, Failure> {
    if let Err(reject) = check_change(&newest(stored), spec, stored.instances.iter().any(|task| !is_ended(task))) {
        return Ok(Some(reject.to_string()));
    }
    let plan = placement(client, spec).await?.unwrap_or_default();
    let never = plan.unplaceable.iter().find(|it| it.is_permanent).map(|it| {
        let remedy = match Cause::of_unplaceable(it) {
            Some(Cause::HostPathNotAllowed) => {
                let namespace = cairn_model::rules::namespace::of(&spec.name);
                format!("; root can allow a path: cairn worker allow-path WORKER PATH --for {namespace}")
            }
            Some(Cause::NoContainerNetwork) => {
                "; a network for containers needs a worker that runs as root, with iproute2 and nftables".into()
            }
            _ => String::new(),
        };
        format!("it fits on no worker ({}){remedy}", it.why)
    });
    Ok(Some(with_remedy(plan.refusal)).filter(|why| !why.is_empty()).or(never))
}

/// One line for each reason why instances cannot be placed.
pub fn unplaceable_lines(job: &str, unplaceable: &[Unplaceable]) -> Vec<String> {
    let line = |same: &[Unplaceable]| {
        let Unplaceable { place, why, .. } = &same[0];
        let more = if same.len() > 1 { format!(" and {} more", same.len() - 1) } else { String::new() };
        format!("{job}/{place}{more} cannot be placed: {why}")
    };
    unplaceable.chunk_by(|one, other| one.why == other.why).map(line).collect()
}

/// Warns of what would do harm, and of names that the cluster does not know, which are probably mistyped.
pub async fn warn(
    client: &Client,
    progress: &dyn Progress,
    spec: &JobSpec,
    reply: &GetJobReply,
) -> Result<(), Failure> {
    harms(spec, reply).iter().for_each(|text| warning!(progress, "{text}"));
    for options in spec.steps.iter().flat_map(|step| &step.options).filter(|it| !it.volumes_of.is_empty()) {
        // The jobs of a project start together.
        let is_coming =
            !options.project.is_empty() || lender(spec).is_some_and(|(job, _)| client.qualified(job) == spec.name);
        let owner = &options.volumes_of;
        match client.get_volume(owner).await {
            _ if is_coming => {}
            Ok(None) => warning!(progress, "{owner} has no volume, so the job waits; see: cairn volume list"),
            Ok(Some(volume)) if volume.attempt > 0 && spec.service.is_none() && options.capture.is_none() => warning!(
                progress,
                "{owner} runs, so its files change while this job reads them; for a consistent copy write capture = true"
            ),
            Ok(Some(_)) | Err(_) => {}
        }
    }
    if cairn_model::rules::route::may_conflict(spec)
        && let Ok(Some(plan)) = placement(client, spec).await
    {
        plan.warnings.iter().for_each(|text| warning!(progress, "{}", one_line(text)));
    }
    crate::volume::backups::warn(client, progress, spec).await?;
    if let Some(label) = spec.service.as_ref().map(|service| &service.spread).filter(|label| !label.is_empty()) {
        let workers = client.list_workers().await?;
        let mut labels = workers.iter().flat_map(|worker| &worker.features).filter_map(|it| it.split_once('='));
        if !labels.any(|(name, _)| name == label) {
            warning!(
                progress,
                "no worker has a label {label}, so instances are only spread over workers; see: cairn worker list"
            );
        }
    }
    for workflow in spec.steps.iter().flat_map(|step| &step.workflow).map(|workflow| workflow.name.clone()) {
        let unchanged = ConfigureWorkflow { workflow, ..ConfigureWorkflow::default() };
        if let Err(ClientError::Rejected(reject @ Reject::NotFound(_))) = client.configure_workflow(unchanged).await {
            warning!(progress, "{reject}; until one does, the job's runs fail");
        }
    }
    for step in &spec.steps {
        crate::task::warn(client, progress, Some(&spec.name), step.task.as_ref(), step.options.as_ref()).await;
    }
    let templates = spec.steps.iter().flat_map(|step| &step.options).flat_map(|options| &options.templates);
    let read: BTreeSet<&String> = templates.flat_map(|template| &template.services).collect();
    for service in read.into_iter().filter(|service| client.qualified(service) != spec.name) {
        // A deployer may read the addresses of a job that it may not view.
        if client.get_job(service).await.is_ok_and(|reply| reply.job.is_none()) {
            warning!(progress, "a template reads the service {service}, and there is no such job yet");
        }
    }
    Ok(())
}

/// Refuses a version from a job's history whose files were evicted.
pub(crate) async fn check_stored(client: &Client, spec: &JobSpec) -> Result<(), Failure> {
    let packages = spec.steps.iter().filter_map(|step| step.options.as_ref()?.package.as_ref());
    for file in packages.flat_map(Package::files) {
        if !client.restore_file(file).await? {
            let (job, name) = (&spec.name, &file.name);
            return Err(Failure::Refused(format!(
                "no majority of the servers has {name}; run job {job} from its file"
            )));
        }
    }
    Ok(())
}
