//! Applies a folder of job files: checks every job against the cluster, and only then changes anything.

pub mod order;
mod others;
mod plan;
mod restarts;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use cairn_jobs::change::keep_count;
use cairn_jobs::progress::Progress;
use cairn_jobs::rollout::{Goal, is_held};
use cairn_jobs::status::{Health, health, newest};
use cairn_jobs::{note, warning};
use cairn_model::error::Reject;
use cairn_model::proto::v1::{DeployState, StopJob};
use cairn_model::rules::{format, namespace};
use cairn_sdk::client::{Client, ClientError};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};

use self::plan::Item;
pub use self::plan::{Action, Plan, refuse_any};
use crate::deploy::{Deployed, Record, Tracking, unless};
use crate::job::put::Put;
use crate::job::{self, Outcome, rollout};
use crate::workstation::{self, LocalJob};
use crate::{Failure, Workstation};

/// Each job's file, by the job's name.
pub type Files = BTreeMap<String, (PathBuf, LocalJob)>;

/// How a folder is applied.
pub struct Request<'a> {
    /// The name by which the cluster knows the folder, within the client's namespace.
    pub name: String,
    /// The user has given that name. Otherwise it is the directory's, which other folders may have too.
    pub is_named: bool,
    /// Deletes the jobs that the folder has applied and no longer has.
    pub prunes: bool,
    /// Takes over the jobs that another folder has applied, or none.
    pub adopts: bool,
    /// The folder's files that look like jobs and are not read, by the names of those jobs.
    pub unread: BTreeMap<String, PathBuf>,
    /// The text that is stored with the deploy.
    pub note: String,
    /// The machine that has the files.
    pub workstation: &'a dyn Workstation,
}

/// What an apply has planned, and what has become of each job.
pub struct Applied {
    /// The actions.
    pub plan: Plan,
    /// One for each of the plan's rows.
    pub results: Results,
}

impl Applied {
    /// The result of the whole deploy.
    pub fn state(&self) -> DeployState {
        let mut failures = self.results.values().filter_map(|it| it.as_ref().err()).peekable();
        if failures.peek().is_none() {
            DeployState::Succeeded
        } else if failures.any(Failure::is_outage) {
            DeployState::Abandoned
        } else {
            DeployState::Failed
        }
    }
}

/// The state of a job that is as its file says.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Readiness {
    /// It is healthy, or its run has succeeded.
    Ready,
    /// A user has paused it.
    Paused,
    /// Its update waits for promotion.
    Canary,
    /// It is unchanged, and needs one that is not ready.
    Behind,
}

impl Readiness {
    /// The released words.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ok",
            Self::Paused => "paused",
            Self::Canary => "waits for promotion",
            Self::Behind => "needs a job that is not ready",
        }
    }
}

fn is_ready(result: &Result<Readiness, Failure>) -> bool {
    matches!(result, Ok(Readiness::Ready | Readiness::Paused))
}

/// What has become of each job, by its name.
pub type Results = BTreeMap<String, Result<Readiness, Failure>>;

impl Request<'_> {
    /// Returns what [`Self::run`] would do, and changes nothing.
    pub async fn check(&self, client: &Client, progress: &dyn Progress, files: Files) -> Result<Plan, Failure> {
        let folder = self.folder(client, progress).await?;
        let plan = Plan::new(self, client, progress, folder, files).await?;
        // A deploy reports these itself.
        for item in plan.judged() {
            let (client, spec) = (client.in_namespace(namespace::of(item.name())), &item.local.draft.spec);
            job::check::warn(&client, progress, spec, &client.get_job(&spec.name).await?).await?;
        }
        for name in plan.items.iter().map(Item::name).filter(|name| plan.was_blocked(name)) {
            warning!(
                progress,
                "an instance of {name} cannot be replaced, so apply may fail; see: cairn job status {name}"
            );
        }
        Ok(plan)
    }

    /// Applies the files. If `interruption` ends first, with its reason, what has begun goes on in the cluster. It fails
    /// only if no deploy has begun.
    pub async fn run(
        &self,
        client: &Client,
        progress: &dyn Progress,
        files: Files,
        interruption: impl Future<Output = String>,
    ) -> Result<Deployed<Applied>, Failure> {
        let folder = self.folder(client, progress).await?;
        let mut namespaces = BTreeSet::from_iter(files.keys().map(|name| namespace::of(name)));
        if namespaces.is_empty() {
            namespaces.insert(namespace::of(&folder));
        }
        let record = Record::begin(client, progress, &folder, namespaces, &self.note).await?;
        let interruption = async {
            tokio::select! {
                biased;
                why = interruption => why,
                why = record.until_ended() => why,
            }
        };
        let applied = async {
            let plan = Plan::new(self, client, progress, folder, files).await?;
            record.take_over().await?;
            // An older deploy may have changed jobs since they were compared. From here on it cannot.
            let plan = plan.refreshed(self, client, progress).await?;
            let results = execute(client, progress, &record, &plan, interruption.shared()).await?;
            Ok(Applied { plan, results })
        };
        let applied = applied.await;
        Ok(record.finish(applied, Applied::state, |it, within| summary(&it.plan, &it.results, within)).await)
    }

    /// The folder's name with its namespace; empty before format 8.
    async fn folder(&self, client: &Client, progress: &dyn Progress) -> Result<String, Failure> {
        match client.check_format(format::FOLDERS).await {
            Err(ClientError::Invalid(why)) if !self.prunes && client.is_before(format::FOLDERS).await? => {
                warning!(progress, "a later --prune will not know these jobs: {why}");
                return Ok(String::new());
            }
            checked => checked?,
        }
        Ok(client.qualified(&self.name))
    }
}

/// Uploads, deploys and prunes, in this order.
async fn execute(
    client: &Client,
    progress: &dyn Progress,
    record: &Record<'_>,
    plan: &Plan,
    interruption: impl Future<Output = String> + Clone,
) -> Result<Results, Failure> {
    for item in plan.items.iter().filter(|item| item.action != Action::Keep) {
        unless(interruption.clone(), workstation::upload(client, progress, &item.local.blobs)).await?;
    }
    let mut results = deploy_all(client, progress, record, &plan.items, interruption.clone()).await;
    if let Err(failure) = unless(interruption.clone(), restarts::await_all(client, progress, plan, &mut results)).await
        && results.values().all(Result::is_ok)
    {
        return Err(failure);
    }
    // A job that has left the folder may be what another one is to replace.
    let unready = results.iter().find(|(_, result)| !is_ready(result)).map(|it| it.0.clone());
    let everywhere = client.in_namespace("");
    let _ = unless(interruption.clone(), others::warn_of_changes(&everywhere, progress, &plan.items, &results)).await;
    for (name, action) in &plan.pruned {
        let result = match &unready {
            None => unless(interruption.clone(), prune(&everywhere, record, plan, name, *action)).await,
            Some(other) => Err(Failure::Refused(format!("skipped, because {other} is not ready"))),
        };
        results.insert(name.clone(), result);
    }
    Ok(results)
}

/// The result of a namespace's deploy: its failures, or else its changes.
fn summary(plan: &Plan, results: &Results, within: &str) -> String {
    let own = results.iter().filter(|(name, _)| namespace::of(name) == within);
    let failures = Vec::from_iter(own.filter_map(|(name, it)| Some(format!("{name}: {}", it.as_ref().err()?))));
    let changes = plan.rows().filter(|(name, action, _)| *action != Action::Keep && namespace::of(name) == within);
    let changes = Vec::from_iter(changes.map(|(name, action, _)| match results[name] {
        Ok(state) if state != Readiness::Ready => format!("{} {name} ({})", action.name(), state.name()),
        _ => format!("{} {name}", action.name()),
    }));
    if !failures.is_empty() {
        failures.join("; ")
    } else if results.values().any(Result::is_err) {
        "a job of another namespace has failed".into()
    } else if changes.is_empty() {
        "nothing has changed".into()
    } else {
        changes.join(", ")
    }
}

async fn prune(
    client: &Client,
    record: &Record<'_>,
    plan: &Plan,
    name: &str,
    action: Action,
) -> Result<Readiness, Failure> {
    let stored = client.get_job(name).await?;
    if stored.job.is_some() {
        if newest(&stored).folder != plan.folder {
            return Err(Failure::Refused("skipped, because it has left this folder meanwhile".into()));
        }
        if let Some(users) = plan.other_users(client, name, |_| false).await? {
            return Err(Failure::Refused(format!("skipped, because it is still used by {users}")));
        }
        let (remove, deploy) = (action == Action::Delete, record.id_for(name).into());
        client.stop_job_with(StopJob { name: name.into(), remove, suspend: false, deploy }).await?;
    }
    Ok(Readiness::Ready)
}

/// Deploys each job as soon as those before it are ready.
async fn deploy_all(
    client: &Client,
    progress: &dyn Progress,
    record: &Record<'_>,
    items: &[Item],
    interruption: impl Future<Output = String>,
) -> Results {
    let mut interruption = std::pin::pin!(interruption);
    let mut waiting = Vec::from_iter(items);
    let mut running = FuturesUnordered::new();
    let mut results = Results::new();
    let why = loop {
        for item in waiting.extract_if(.., |item| item.after.iter().all(|name| results.contains_key(name))) {
            let unready = item.after.iter().find(|name| !is_ready(&results[*name]));
            running.push(async move {
                let result = deploy(client, progress, record, item, unready).await;
                let stored = item.at_start.job.as_ref().map_or(&[][..], |job| &job.needs);
                if result.is_ok() && stored != item.outside_needs {
                    record.store_needs(item.name(), &item.outside_needs).await;
                }
                (item, result)
            });
        }
        let next = tokio::select! {
            biased;
            next = running.next() => next,
            why = &mut interruption => break why,
        };
        let Some((item, result)) = next else { return results };
        results.insert(item.name().into(), result);
    };
    results.extend(
        waiting.iter().map(|item| (item.name().into(), Err(Failure::Refused(format!("skipped, because {why}"))))),
    );
    for item in items {
        results
            .entry(item.name().into())
            .or_insert_with(|| Err(ClientError::Unavailable(format!("{why}; it may go on in the cluster")).into()));
    }
    results
}

/// Checks a job that is as its file says.
async fn confirm(client: &Client, name: &str) -> Result<Readiness, Failure> {
    let (job, reply) = job::find(client, name).await?;
    let has_instances = newest(&reply).service.is_some_and(|it| it.count > 0);
    if reply.is_held {
        return Ok(Readiness::Ready);
    }
    if has_instances && reply.instances.iter().all(|task| health(task) != Health::Healthy) {
        return Err(Failure::Refused(format!("has no healthy instance; see: cairn job status {name}")));
    }
    if job.gone_back_from > 0 && !job.stopped && reply.versions.last().is_some_and(|it| job.updated_ms <= it.put_ms) {
        // The file agrees with the rollback. Submitting it changes no instance, and only ends the problem early.
        let _ = client.put_job(newest(&reply), Some(job.version)).await;
    }
    Ok(match () {
        () if is_held(&job, &reply) => Readiness::Canary,
        () if job.paused => Readiness::Paused,
        () => Readiness::Ready,
    })
}

async fn deploy(
    client: &Client,
    progress: &dyn Progress,
    record: &Record<'_>,
    item: &Item,
    unready: Option<&String>,
) -> Result<Readiness, Failure> {
    let client = &client.in_namespace(namespace::of(item.name()));
    let report = match (item.action, unready) {
        (Action::Keep, Some(_)) => return confirm(client, item.name()).await.and(Ok(Readiness::Behind)),
        (_, Some(name)) => return Err(Failure::Refused(format!("skipped, because it needs {name}"))),
        (Action::Keep, _) => return confirm(client, item.name()).await,
        (Action::Wait, _) => match job::find(client, item.name()).await?.0 {
            job if item.local.draft.spec.service.is_none() => {
                job::run::await_run(client, progress, item.name(), job.runs).await?
            }
            _ => {
                let after = rollout::newest_event(client, item.name()).await?;
                rollout::follow(client, progress, item.name(), (item.version, Goal::Update), after).await?
            }
        },
        _ => change(client, progress, record, item).await?,
    };
    note!(progress, "{report}");
    if report.is_success() { confirm(client, item.name()).await } else { Err(Failure::Refused(report.to_string())) }
}

/// Gives a job its file's specification, and waits for the result.
async fn change(
    client: &Client,
    progress: &dyn Progress,
    record: &Record<'_>,
    item: &Item,
) -> Result<Outcome, Failure> {
    let name = item.name();
    let mut has_waited = false;
    loop {
        let mut spec = item.local.draft.spec.clone();
        let before = client.get_job(name).await?;
        others::check_not_overtaken(record, item, &before).await?;
        let earlier_run = others::blocking_run(&spec, &before);
        let replaces = if item.local.draft.keeps_count { keep_count(&mut spec, &before) } else { item.version };
        let put =
            Put { spec, replaces: Some(replaces), tracking: Tracking::Within(record.id_for(name)), ..Put::default() };
        let conflict = match put.deploy(client, progress).await {
            Err(conflict @ Failure::Client(ClientError::Rejected(Reject::Conflict(_)))) => conflict,
            report => return report,
        };
        let now = client.get_job(name).await?;
        if now.job.as_ref().is_some_and(|job| job.version != replaces) {
            // A scale has come between the read and the put.
            if item.local.draft.keeps_count && !others::differs(&newest(&before), &now) {
                continue;
            }
            return Err(Failure::Refused("another deploy has changed it meanwhile; apply again".into()));
        }
        let Some(run) = earlier_run else { return Err(conflict) };
        if !has_waited {
            note!(
                progress,
                "{name} waits for its run {run} to end; to end that: cairn job stop {name}, and apply again"
            );
            has_waited = true;
        }
        others::await_end(client, name, run).await?;
    }
}
