//! `cairn apply`: checks every job file of a folder against the cluster, and only then changes anything.

pub(super) mod order;
pub(super) mod plan;

use std::collections::BTreeMap;
use std::path::PathBuf;

use cairn_jobs::change::keep_count;
use cairn_jobs::rollout::is_held;
use cairn_jobs::status::{health, newest};
use cairn_model::error::Reject;
use cairn_model::rules::namespace;
use cairn_sdk::client::{Client, ClientError};
use clap::Args;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use serde_json::json;

use self::plan::{Action, Item, Plan};
use super::file::Vars;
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
        let plan = Plan::new(self, &client, files).await?;
        if self.check {
            print(connection.output, &plan, None);
            return Ok(if plan.rows().all(|(_, action, _)| action == Action::Keep) { 0 } else { CHANGES });
        }
        let interruption = self.interruption(&client).shared();
        for item in plan.items.iter().filter(|item| item.action != Action::Keep) {
            unless(interruption.clone(), upload::send(&client, &item.local.sources)).await?;
        }
        let mut results = deploy_all(&client, &plan.items, interruption.clone()).await;
        // A job that has left the folder may be what another one is to replace.
        let unready = results.iter().find(|(_, result)| !is_ready(result)).map(|it| it.0.clone());
        for (name, action) in &plan.pruned {
            let result = match &unready {
                None => unless(interruption.clone(), prune(&client.in_namespace(""), &plan, name, *action)).await,
                Some(other) => Err(Failure::Refused(format!("skipped, because {other} is not ready"))),
            };
            results.insert(name.clone(), result);
        }
        print(connection.output, &plan, Some(&results));
        let status = |failure: Failure| match failure {
            Failure::Client(ClientError::Unavailable(_) | ClientError::Unknown(_)) => UNKNOWN,
            _ => 1,
        };
        Ok(results.into_values().filter_map(Result::err).map(status).max().unwrap_or(0))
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

async fn unless<T>(
    interruption: impl Future<Output = &'static str>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
    biased;
    why = interruption => Err(ClientError::Unknown(why.into()).into()),
    done = work => done,
    }
}

async fn prune(client: &Client, plan: &Plan, name: &str, action: Action) -> Result<Readiness, Failure> {
    let stored = client.get_job(name).await?;
    if stored.job.is_some() {
        if newest(&stored).folder != plan.folder {
            return Err(Failure::Refused("skipped, because it has left this folder meanwhile".into()));
        }
        client.stop_job(name, action == Action::Delete).await?;
    }
    Ok(Readiness::Ready)
}

/// Deploys each job as soon as those before it are ready.
async fn deploy_all(client: &Client, items: &[Item], interruption: impl Future<Output = &'static str>) -> Results {
    let mut interruption = std::pin::pin!(interruption);
    let mut waiting = Vec::from_iter(items);
    let mut running = FuturesUnordered::new();
    let mut results = Results::new();
    let why = loop {
        for item in waiting.extract_if(.., |item| item.after.iter().all(|name| results.contains_key(name))) {
            let unready = item.after.iter().find(|name| !is_ready(&results[*name]));
            running.push(async move { (item, deploy(client, item, unready).await) });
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
    if has_instances && reply.instances.iter().all(|task| health(task) != "healthy") {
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

async fn deploy(client: &Client, item: &Item, unready: Option<&String>) -> Result<Readiness, Failure> {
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
        _ => {
            let mut spec = item.local.draft.spec.clone();
            let replaces = match item.local.draft.keeps_count {
                true => keep_count(&mut spec, &client.get_job(item.name()).await?),
                false => item.version,
            };
            match super::deploy(client, spec, Some(replaces)).await {
                Err(Failure::Client(ClientError::Rejected(Reject::Conflict(_))))
                    if client.get_job(item.name()).await?.job.is_some_and(|job| job.version != replaces) =>
                {
                    return Err(Failure::Refused("another deploy has changed it meanwhile; apply again".into()));
                }
                report => report?,
            }
        }
    };
    tell!("{}", report.words);
    if report.is_success { confirm(client, item.name()).await } else { Err(Failure::Refused(report.words)) }
}

fn print(output: Output, plan: &Plan, results: Option<&Results>) {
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
        return output::json(&json!({ "folder": plan.folder, "jobs": jobs.collect::<Vec<_>>() }));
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
