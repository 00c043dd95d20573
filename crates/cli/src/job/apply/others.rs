//! Notices what other commands do to a folder's jobs while it is applied. A later command wins, as a later apply does.

use cairn_jobs::change::{is_same, keep_count};
use cairn_jobs::status::newest;
use cairn_model::proto::v1::{GetJobReply, JobSpec};
use cairn_sdk::client::Client;

use super::plan::{Action, Item};
use super::record::Record;
use super::{Results, is_ready};
use crate::Failure;

/// Refuses to undo a stop or a deploy of the job that has come since this apply began.
pub(super) async fn check_not_overtaken(record: &Record, item: &Item, now: &GetJobReply) -> Result<(), Failure> {
    let skipped = |why: String| Err(Failure::Refused(format!("skipped, because {why}; to undo that, apply again")));
    if was_stopped(now) && item.at_start.job.as_ref().is_some_and(|job| !job.stopped) {
        return skipped("it was stopped after this apply began".into());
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

/// Warns of the jobs that were ready, and were changed while this apply waited for others.
pub(super) async fn warn_of_changes(client: &Client, items: &[Item], results: &Results) -> Result<(), Failure> {
    if items.iter().all(|item| item.action == Action::Keep) {
        return Ok(());
    }
    for item in items.iter().filter(|item| is_ready(&results[item.name()])) {
        let now = client.get_job(item.name()).await?;
        if was_stopped(&now) || differs(&item.local.draft.spec, &now) {
            tell!(
                "warning: {0} has been stopped or changed since it was ready; see: cairn job status {0}",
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
fn differs(spec: &JobSpec, now: &GetJobReply) -> bool {
    let mut spec = spec.clone();
    keep_count(&mut spec, now);
    !is_same(&spec, &newest(now))
}
