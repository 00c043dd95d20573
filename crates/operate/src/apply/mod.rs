//! `cairn apply`: checks every job file of a folder against the cluster, and only then changes anything.

pub(super) mod order;
mod others;
pub(super) mod plan;
mod record;
mod restarts;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use cairn_jobs::change::keep_count;
use cairn_jobs::rollout::is_held;
use cairn_jobs::status::Health;
use cairn_jobs::status::{health, newest};
use cairn_model::error::Reject;
use cairn_model::proto::v1::{DeployState, StopJob};
use cairn_model::rules::namespace;
use cairn_sdk::client::{Client, ClientError};
use clap::Args;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use serde_json::json;

use self::plan::{Action, Item, Plan};
use self::record::Record;
use super::Report;
use super::deploys::{Note, SUPERSEDED, Tracking};
use super::file::{Pull, Vars};
use crate::{Connection, Failure, Output, output, upload};

/// The exit status of `--check` if something would change.
const CHANGES: i32 = 5;
/// The exit status if the cluster stopped answering after the check.
const UNKNOWN: i32 = 4;

/// Options of `cairn apply`.
#[derive(Args)]
#[group(skip)]
pub struct Apply {
    /// Folder whose *.toml files are jobs; its subfolders are not read
    dir: PathBuf,
    /// Only show what would change
    #[arg(long)]
    check: bool,
    /// Delete the jobs that this folder has applied and no longer has; volumes stay, and a VM is only stopped
    #[arg(long)]
    prune: bool,
    /// Name by which the cluster knows the folder, within the selected namespace [default: the folder's own]
    #[arg(long = "name", value_name = "NAME", value_parser = plan::folder_name)]
    folder: Option<String>,
    /// Take over jobs that another folder has applied, or none
    #[arg(long)]
    adopt: bool,

    /// Stop waiting for the jobs after this long, and exit with 4; what has begun goes on [default: no limit]
    #[arg(long, value_parser = crate::units::span, value_name = "TIME")]
    timeout: Option<std::time::Duration>,
    #[command(flatten)]
    vars: Vars,
    #[command(flatten)]
    pull: Pull,
    #[command(flatten)]
    note: Note,
}

/// The state of a job that is as its file says.
#[derive(Clone, Copy, PartialEq)]
enum Readiness {
    Ready,
    Paused,
    Canary,
    /// It is unchanged, and needs one that is not ready.
    Behind,
}

impl Readiness {
    fn name(self) -> &'static str {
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

type Results = BTreeMap<String, Result<Readiness, Failure>>;

impl Apply {
    /// Returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let files = plan::read(self, connection)?;
        let client = connection.client()?;
        let folder = plan::folder(self, &client).await?;
        if self.check {
            let plan = Plan::new(self, &client, folder, files).await?;
            for name in plan.items.iter().map(Item::name).filter(|name| plan.was_blocked(name)) {
                tell!(
                    "warning: an instance of {name} cannot be replaced, so apply may fail; see: cairn job status {name}"
                );
            }
            print(connection.output, &plan, None, "");
            return Ok(if plan.rows().all(|(_, action, _)| action == Action::Keep) { 0 } else { CHANGES });
        }
        let mut namespaces = BTreeSet::from_iter(files.keys().map(|name| namespace::of(name)));
        if namespaces.is_empty() {
            namespaces.insert(namespace::of(&folder));
        }
        let record = Record::begin(&client, &folder, namespaces, &self.note.note).await?;

        let outcome = self.deploy_folder(&client, &record, folder, files).await;
        if let Ok((plan, results)) = &outcome {
            print(connection.output, plan, Some(results), record.id());
        }
        let status = match &outcome {
            Ok((_, results)) => results.values().filter_map(|it| it.as_ref().err()).map(status_of).max().unwrap_or(0),
            Err(failure) => status_of(failure),
        };
        let result = |namespace: &str| match &outcome {
            Ok((plan, results)) => summary(plan, results, namespace),
            Err(failure) => failure.to_string(),
        };
        let state = match status {
            0 => DeployState::Succeeded,
            UNKNOWN => DeployState::Abandoned,
            _ => DeployState::Failed,
        };
        if record.end(state, result).await { Ok(SUPERSEDED) } else { outcome.map(|_| status) }
    }

    async fn deploy_folder(
        &self,
        client: &Client,
        record: &Record,
        folder: String,
        files: plan::Files,
    ) -> Result<(Plan, Results), Failure> {
        let interruption = async {
            tokio::select! {
                biased;
                why = self.interruption(client) => why.to_owned(),
                why = record.until_ended() => why,
            }
        };
        let interruption = interruption.shared();
        let plan = Plan::new(self, client, folder, files).await?;
        if let Some(ended) = record.proceed().await? {
            return Err(Failure::Refused(format!(
                "deploy {} is {}; nothing is changed",
                ended.id,
                ended.state().name()
            )));
        }
        // An older deploy may have changed jobs since they were compared. From here on it cannot.
        let plan = plan.refreshed(self, client).await?;
        for item in plan.items.iter().filter(|item| item.action != Action::Keep) {
            unless(interruption.clone(), upload::send(client, &item.local.sources)).await?;
        }
        let mut results = deploy_all(client, record, &plan.items, interruption.clone()).await;
        if let Err(failure) = unless(interruption.clone(), restarts::await_all(client, &plan, &mut results)).await
            && results.values().all(Result::is_ok)
        {
            return Err(failure);
        }
        // A job that has left the folder may be what another one is to replace.
        let unready = results.iter().find(|(_, result)| !is_ready(result)).map(|it| it.0.clone());
        let everywhere = client.in_namespace("");
        let _ = unless(interruption.clone(), others::warn_of_changes(&everywhere, &plan.items, &results)).await;
        for (name, action) in &plan.pruned {
            let result = match &unready {
                None => unless(interruption.clone(), prune(&everywhere, record, &plan, name, *action)).await,
                Some(other) => Err(Failure::Refused(format!("skipped, because {other} is not ready"))),
            };
            results.insert(name.clone(), result);
        }
        Ok((plan, results))
    }

    /// Waits for the time limit or a signal, and says which has come.
    async fn interruption(&self, client: &Client) -> &'static str {
        tokio::select! {
            biased;
            Ok(()) = cairn_sys::stop_signal() => "apply was interrupted",
            Some(()) = OptionFuture::from(self.timeout.map(|span| client.pause(span))) => "--timeout has passed",
            else => std::future::pending().await,
        }
    }
}

fn status_of(failure: &Failure) -> i32 {
    match failure {
        Failure::Client(ClientError::Unavailable(_) | ClientError::Unknown(_)) => UNKNOWN,
        _ => 1,
    }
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

async fn unless<T>(
    interruption: impl Future<Output = String>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        why = interruption => Err(ClientError::Unknown(why).into()),
        done = work => done,
    }
}

async fn prune(
    client: &Client,
    record: &Record,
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
    record: &Record,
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
                let result = deploy(client, record, item, unready).await;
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
    let (job, reply) = super::find(client, name).await?;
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

async fn deploy(client: &Client, record: &Record, item: &Item, unready: Option<&String>) -> Result<Readiness, Failure> {
    let client = &client.in_namespace(namespace::of(item.name()));
    let report = match (item.action, unready) {
        (Action::Keep, Some(_)) => return confirm(client, item.name()).await.and(Ok(Readiness::Behind)),
        (_, Some(name)) => return Err(Failure::Refused(format!("skipped, because it needs {name}"))),
        (Action::Keep, _) => return confirm(client, item.name()).await,
        (Action::Wait, _) => match super::find(client, item.name()).await?.0 {
            job if item.local.draft.spec.service.is_none() => super::await_run(client, item.name(), job.runs).await?,
            _ => {
                let after = super::rollout::newest_event(client, item.name()).await?;
                super::rollout::follow(client, item.name(), (item.version, super::Goal::Update), after).await?
            }
        },
        _ => change(client, record, item).await?,
    };
    tell!("{}", report.words);
    if report.is_success { confirm(client, item.name()).await } else { Err(Failure::Refused(report.words)) }
}

/// Gives a job its file's specification, and waits for the result.
async fn change(client: &Client, record: &Record, item: &Item) -> Result<Report, Failure> {
    let name = item.name();
    let mut has_waited = false;
    loop {
        let mut spec = item.local.draft.spec.clone();
        let before = client.get_job(name).await?;
        others::check_not_overtaken(record, item, &before).await?;
        let earlier_run = others::blocking_run(&spec, &before);
        let replaces = if item.local.draft.keeps_count { keep_count(&mut spec, &before) } else { item.version };
        let conflict = match super::deploy(client, spec, Some(replaces), Tracking::Within(record.id_for(name))).await {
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
            tell!("{name} waits for its run {run} to end; to end that: cairn job stop {name}, and apply again");
            has_waited = true;
        }
        others::await_end(client, name, run).await?;
    }
}

fn print(output: Output, plan: &Plan, results: Option<&Results>, deploy: &str) {
    let error = |name: &str| {
        results.and_then(|results| results[name].as_ref().err()).map(|failure| match failure {
            Failure::Client(ClientError::Unavailable(why)) => format!("the outcome is unknown: {why}"),
            failure => failure.to_string(),
        })
    };
    let state = |name: &str| Some(results?[name].as_ref().ok()?.name());
    if output == Output::Json {
        let jobs = plan.rows().map(|(name, action, keys)| {
            let (state, error) = (state(name), error(name));
            json!({ "name": name, "action": action.name(), "changes": keys, "state": state, "error": error })
        });
        let deploy = Some(deploy).filter(|id| !id.is_empty());
        return output::json(&json!({ "folder": plan.folder, "deploy": deploy, "jobs": jobs.collect::<Vec<_>>() }));
    }
    let row = |(name, action, keys): (&str, Action, &[String])| {
        let detail = error(name).or(state(name).map(String::from)).unwrap_or(keys.join(" "));
        vec![name.to_owned(), action.name().into(), detail]
    };
    output::table(
        output,
        &["JOB", "ACTION", if results.is_some() { "RESULT" } else { "CHANGES" }],
        &plan.rows().map(row).collect::<Vec<_>>(),
    );
}
