//! Waits for the services that restart because their templates read the addresses of a service that has changed.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_jobs::progress::Progress;
use cairn_jobs::rollout::Goal;
use cairn_jobs::warning;
use cairn_model::proto::v1::JobSummary;
use cairn_model::rules::namespace;
use cairn_model::rules::service::wanted;
use cairn_model::rules::template::restarted_by;
use cairn_sdk::client::Client;
use futures_util::future::join_all;

use super::plan::{Action, Plan};
use super::{Results, is_ready};
use crate::Failure;
use crate::job::{self, rollout};

/// How long workers may take to report that their templates have changed.
const RENDERING: Duration = Duration::from_secs(3);

/// A failed restart becomes the result of a job of the folder, and a warning for any other.
pub(super) async fn await_all(
    client: &Client,
    progress: &dyn Progress,
    plan: &Plan,
    results: &mut Results,
) -> Result<(), Failure> {
    let deployed = plan.items.iter().filter(|item| item.action != Action::Keep);
    let services = deployed.clone().filter(|item| item.local.draft.spec.service.is_some());
    let mut changed = BTreeSet::from_iter(services.map(|item| item.name().to_owned()));
    // A job that was deployed after another has started with that one's new addresses.
    let mut followed = BTreeSet::from_iter(deployed.flat_map(|it| it.after.iter().map(|other| (it.name(), &**other))));
    // An earlier apply may have failed at a restart. Repeating it must not report success.
    let mut blocked = BTreeSet::from_iter(plan.items.iter().map(|item| item.name()).filter(|it| plan.was_blocked(it)));
    if changed.is_empty() && blocked.is_empty() {
        return Ok(());
    }
    let jobs = job::all(&client.in_namespace("")).await?;
    // The cluster refuses cycles of restarts, so this ends.
    while !changed.is_empty() || !blocked.is_empty() {
        let is_affected = |summary: &JobSummary| {
            let (job, spec) = summary.job.as_ref().zip(summary.spec.as_ref())?;
            let mut read = restarted_by(spec).into_iter();
            let is_affected = blocked.contains(&*job.name)
                || read.any(|other| changed.contains(&other) && !followed.contains(&(&*job.name, &*other)));
            let is_sound = match results.get(&job.name) {
                Some(result) if !is_ready(result) => false,
                Some(_) if plan.items.iter().any(|it| it.name() == job.name && it.action != Action::Keep) => true,
                // One that lacked instances before might never get them.
                _ => plan.healthy_before(&job.name) >= wanted(job, spec).max(1),
            };
            (is_affected && is_sound && !job.stopped && !job.paused).then(|| (job.name.clone(), job.version))
        };
        let affected = Vec::from_iter(jobs.iter().filter_map(is_affected));
        if !affected.is_empty() {
            client.pause(RENDERING).await;
        }
        blocked.clear();
        changed.clear();
        followed.clear();
        let waits = affected.iter().map(|(name, version)| await_one(client, progress, name, *version));
        for ((name, _), failure) in affected.iter().zip(join_all(waits).await) {
            match (failure?, results.get_mut(name)) {
                (None, _) => drop(changed.insert(name.clone())),
                (Some(why), Some(result)) => *result = Err(Failure::Refused(why)),
                (Some(why), None) => warning!(progress, "{why}"),
            }
        }
    }
    Ok(())
}

/// Returns why the restart has failed, if it has.
async fn await_one(
    client: &Client,
    progress: &dyn Progress,
    name: &str,
    version: u64,
) -> Result<Option<String>, Failure> {
    let client = client.in_namespace(namespace::of(name));
    let after = rollout::newest_event(&client, name).await?;
    let report = rollout::follow(&client, progress, name, (version, Goal::NewFiles), after).await?;
    Ok((!report.is_success()).then(|| report.to_string()))
}
