//! Notices what other commands do to a folder's jobs while it is applied. A later command wins, as a later apply does.

use std::time::Duration;

use cairn_jobs::change::{is_same, keep_count};
use cairn_jobs::progress::Progress;
use cairn_jobs::status::newest;
use cairn_jobs::warning;
use cairn_model::proto::v1::{GetJobReply, JobSpec, RunPhase};
use cairn_sdk::client::Client;

use super::plan::{Action, Item};
use super::{Results, is_ready};
use crate::Failure;
use crate::deploy::Record;
use crate::job::POLL_INTERVAL;

/// A put also stops a run that has fitted nowhere for long, so it is repeated this often while that run lives.
const PUT_INTERVAL: Duration = Duration::from_secs(15);

/// Refuses to undo a stop, a revert or a deploy of the job that has come since this apply began.
pub(super) async fn check_not_overtaken(record: &Record<'_>, item: &Item, now: &GetJobReply) -> Result<(), Failure> {
    let skipped = |why: String| Err(Failure::Refused(format!("skipped, because {why}; to undo that, apply again")));
    if was_stopped(now) && item.at_start.job.as_ref().is_some_and(|job| !job.stopped) {
        return skipped("it was stopped after this apply began".into());
    }
    // A revert from the dashboard stores no deploy, but it marks the versions that it leaves.
    let first = item.at_start.job.as_ref().map_or(0, |job| job.version);
    if now.versions.iter().any(|it| it.version >= first && it.was_reverted) {
        return skipped("it was reverted after this apply began".into());
    }
    // An older apply or a rollback may have changed it too, and those give way.
    if now.job.is_some()
        && item.at_start.spec.as_ref().is_none_or(|spec| differs(spec, now))
        && let Some(deploy) = record.later_deploy_of(item.name()).await?
    {
        return skipped(format!("the later deploy {} of {} has changed it", deploy.id, deploy.author));
    }
    Ok(())
}

/// The live run, such as the migration of an older apply, for which the cluster refuses to run this specification.
pub(super) fn blocking_run(spec: &JobSpec, now: &GetJobReply) -> Option<u64> {
    if spec.service.is_some() || !spec.schedule.is_empty() || spec.overlap {
        return None;
    }
    now.runs.iter().find(|run| run.phase() == RunPhase::Running).map(|run| run.run)
}

/// Waits until a run has ended, or it is time for the next put.
pub(super) async fn await_end(client: &Client, job: &str, run: u64) -> Result<(), Failure> {
    for _ in 0..PUT_INTERVAL.as_millis() / POLL_INTERVAL.as_millis() {
        let runs = client.get_job(job).await?.runs;
        if !runs.iter().any(|it| it.run == run && it.phase() == RunPhase::Running) {
            break;
        }
        client.pause(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Warns of the jobs that were ready, and were changed while this apply waited for others.
pub(super) async fn warn_of_changes(
    client: &Client,
    progress: &dyn Progress,
    items: &[Item],
    results: &Results,
) -> Result<(), Failure> {
    if items.iter().all(|item| item.action == Action::Keep) {
        return Ok(());
    }
    for item in items.iter().filter(|item| is_ready(&results[item.name()])) {
        let now = client.get_job(item.name()).await?;
        if was_stopped(&now) || differs(&item.local.draft.spec, &now) {
            warning!(
                progress,
                "{0} has been stopped or changed since it was ready; see: cairn job status {0}",
                item.name()
            );
        }
    }
    Ok(())
}

fn was_stopped(now: &GetJobReply) -> bool {
    now.job.as_ref().is_some_and(|job| job.stopped && !job.removed && job.finished.is_none())
}

/// Whether more than its count differs.
pub(super) fn differs(spec: &JobSpec, now: &GetJobReply) -> bool {
    let mut spec = spec.clone();
    keep_count(&mut spec, now);
    !is_same(&spec, &newest(now))
}
