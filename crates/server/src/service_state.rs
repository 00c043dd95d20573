//! Adds the state of a service to the answers about jobs, so that the dashboard need not compute it.

use cairn_jobs::status::{ServiceState, is_updating};
use cairn_model::error::Fault;
use cairn_model::proto::v1::{GetJobReply, JobSummary};
use cairn_model::rules::publish::healthy_places;
use cairn_state::job;
use cairn_state::table::View;

pub(crate) fn add_to_reply(reply: &mut GetJobReply) {
    if let Some(job) = &reply.job
        && let Some(spec) = reply.versions.last().and_then(|version| version.spec.as_ref())
        && spec.service.is_some()
    {
        let state = ServiceState::of(job, spec, healthy_places(&reply.instances), reply);
        reply.service_state = state.label(job).into();
    }
}

pub(crate) fn add_to_summary(rows: &View, summary: &mut JobSummary) -> Result<(), Fault> {
    if let Some(job) = &summary.job
        && let Some(spec) = &summary.spec
        && spec.service.is_some()
    {
        // The state of any other service follows from its summary, which saves reading its instances again.
        let rollout =
            if is_updating(job) && !job.stopped { job::get(rows, &job.name)? } else { GetJobReply::default() };
        summary.service_state = ServiceState::of(job, spec, summary.healthy, &rollout).label(job).into();
    }
    Ok(())
}
