//! `/v1/deploys`, and the wait for a job's change.

use std::time::Duration;

use axum::response::Response;
use cairn_jobs::deploy::{is_awaited, result, result_text};
use cairn_model::problems::exit_text;
use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    self, BeginDeploy, ChangeDeploy, DeployState, GetJob, GetTask, JobChange, ListDeploys, Task, TaskPhase, reply,
};
use cairn_model::rules::namespace;
use http::StatusCode;
use http::header::LOCATION;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::call::{Refusal, answer, invalid, unexpected};
use super::idempotency::{Part, check_format, has_format};
use super::route::{Outcome, Reply, Request, ask, missing};
use super::views::if_set;

pub(super) const WAIT_SECONDS_MAX: u32 = 3_600;
const POLL: Duration = Duration::from_millis(250);

#[derive(JsonSchema, Serialize)]
pub(super) struct Deploy {
    /// NAMESPACE:NUMBER, or NUMBER in the namespace default.
    id: String,
    author: String,
    note: String,
    /// The folder of `cairn apply`; otherwise it has a job.
    folder: Option<String>,
    job: Option<String>,
    version: Option<u64>,
    run: Option<u64>,
    /// checking, running, succeeded, failed, superseded or abandoned.
    state: &'static str,
    /// How it has ended, in words.
    result: Option<String>,
    /// The same, unless it has succeeded.
    error: Option<String>,
    began_ms: u64,
    ended_ms: Option<u64>,
}

impl Deploy {
    fn new(it: v1::Deploy) -> Self {
        let (state, result) = (it.state(), if_set(result_text(&it)));
        let change = it.change.unwrap_or_default();
        Self {
            id: it.id,
            author: it.author,
            note: it.note,
            folder: if_set(it.folder),
            job: if_set(change.job),
            version: if_set(change.version),
            run: if_set(change.run),
            state: state.name(),
            error: result.clone().filter(|_| state != DeployState::Succeeded),
            result,
            began_ms: it.began_ms,
            ended_ms: if_set(it.ended_ms),
        }
    }
}

/// An answer whose status tells `curl --fail` whether a wait has succeeded.
pub(super) struct Awaited<T> {
    status: StatusCode,
    /// The deploy to ask for the result.
    pending: Option<String>,
    pub(super) body: T,
}

impl<T: Serialize + JsonSchema> Reply for Awaited<T> {
    const MAY_BE_PENDING: bool = true;

    fn respond(self) -> Response {
        let mut response = answer(self.status, &json!(self.body));
        let location = self.pending.and_then(|id| format!("/v1/deploys/{id}").parse().ok());
        response.headers_mut().extend(location.map(|location| (LOCATION, location)));
        response
    }

    fn schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<T>()
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct List {
    /// Only this namespace.
    #[serde(default)]
    namespace: String,
    /// At most so many, up to 500. Default: 20.
    #[serde(default)]
    limit: u32,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Deploys {
    deploys: Vec<Deploy>,
}

pub(super) async fn list(request: Request, List { namespace, limit }: List) -> Outcome<Deploys> {
    let found = ask!(request, ListDeploys(ListDeploys { id: String::new(), limit }), namespace: namespace);
    Ok(Deploys { deploys: found.deploys.into_iter().map(Deploy::new).collect() })
}

async fn find(request: &Request, id: &str) -> Outcome<v1::Deploy> {
    let mut found = ask!(request, ListDeploys(ListDeploys { id: id.into(), limit: 0 })).deploys;
    found.pop().ok_or_else(|| missing(format!("there is no deploy {id}")))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Get {
    /// Seconds to wait for the result. The status is then 202 without one, and 422 unless it has succeeded.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u32>,
}

pub(super) async fn get(request: Request, Get { wait }: Get) -> Outcome<Awaited<Deploy>> {
    check_wait(wait)?;
    let id = request.call.segment("deploy");
    let mut deploy = find(&request, &id).await?;
    let until = deadline(&request, wait);
    while !deploy.state().is_final() && request.call.server.io.clock.now() < until {
        request.call.server.io.clock.sleep(POLL).await;
        deploy = unless_unavailable(find(&request, &id).await)?.unwrap_or(deploy);
    }
    let status = match deploy.state() {
        _ if wait.is_none() => StatusCode::OK,
        DeployState::Succeeded => StatusCode::OK,
        state if state.is_final() => StatusCode::UNPROCESSABLE_ENTITY,
        _ => StatusCode::ACCEPTED,
    };
    Ok(Awaited { status, pending: None, body: Deploy::new(deploy) })
}

fn check_wait(wait: Option<u32>) -> Outcome<()> {
    match wait.filter(|wait| *wait > WAIT_SECONDS_MAX) {
        Some(wait) => Err(invalid(format!("wait={wait}; at most {WAIT_SECONDS_MAX} seconds"))),
        None => Ok(()),
    }
}

fn deadline(request: &Request, wait: Option<u32>) -> cairn_model::time::Monotonic {
    request.call.server.io.clock.now() + Duration::from_secs(wait.unwrap_or(0).into())
}

/// An election does not end a wait.
fn unless_unavailable<T>(outcome: Outcome<T>) -> Outcome<Option<T>> {
    match outcome {
        Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, _)) => Ok(None),
        outcome => outcome.map(Some),
    }
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Changed {
    name: String,
    version: u64,
    /// Whether that version is new.
    changed: bool,
    /// The run of a job that is no service.
    run: Option<u64>,
    /// The id under which the cluster stores the result.
    deploy: Option<String>,
    /// With `wait`: how the update or the run has ended, in words.
    result: Option<String>,
    /// With `wait`: that it has failed or that the wait is over, with the cause.
    error: Option<String>,
    pub(super) warnings: Vec<String>,
}

/// How a request for a job's change is recorded and answered.
pub(super) struct Tracking {
    wait: Option<u32>,
    note: String,
    /// The caller has sent `Prefer: respond-async` (RFC 7240).
    is_async: bool,
}

impl Tracking {
    /// Call it before the change, so that a refusal changes nothing.
    pub(super) async fn new(request: &Request, wait: Option<u32>, note: String) -> Outcome<Self> {
        check_wait(wait)?;
        cairn_model::rules::deploy::check_note(&note).map_err(|reject| invalid(reject.to_string()))?;
        let mut preferences = request.call.header("prefer")?.unwrap_or_default().split([',', ';']);
        let is_async = preferences.any(|it| it.trim().eq_ignore_ascii_case("respond-async"));
        if is_async || !note.is_empty() {
            check_format(&request.call, if is_async { "Prefer: respond-async" } else { "note" }).await?;
        }
        Ok(Self { wait, note, is_async })
    }

    /// The answer to a request that an earlier one with its key has already recorded.
    pub(super) async fn repeat(&self, request: &Request) -> Outcome<Option<Awaited<Changed>>> {
        let Some(reply::Kind::ChangeDeploy(reply)) = request.earlier(Part::Deploy).await? else { return Ok(None) };
        let first = reply.deploy.unwrap_or_default();
        let deploy = match find(request, &first.id).await {
            Err(Refusal(StatusCode::NOT_FOUND, _)) => first,
            found => found?,
        };
        self.answer(request, deploy).await.map(Some)
    }

    /// Records a change that is stored, and waits for it as the command line does.
    pub(super) async fn finish(&self, request: &Request, change: JobChange) -> Outcome<Awaited<Changed>> {
        let unrecorded = v1::Deploy { change: Some(change.clone()), ..v1::Deploy::default() };
        if !has_format(&request.call)? {
            return self.answer(request, unrecorded).await;
        }
        let namespace = namespace::of(&change.job).into();
        let begin = BeginDeploy { namespace, note: self.note.clone(), folder: String::new(), change: Some(change) };
        let begin = Kind::ChangeDeploy(ChangeDeploy { change: Some(Change::Begin(begin)) });
        match request.execute_part(Part::Deploy, begin).await {
            Ok(reply::Kind::ChangeDeploy(reply)) => self.answer(request, reply.deploy.unwrap_or_default()).await,
            Ok(_) => Err(unexpected()),
            Err(Refusal(_, why)) if self.is_async => Err(Refusal(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the change is stored, but not its deploy: {why}"),
            )),
            Err(_) => self.answer(request, unrecorded).await,
        }
    }

    async fn answer(&self, request: &Request, deploy: v1::Deploy) -> Outcome<Awaited<Changed>> {
        let change = deploy.change.clone().unwrap_or_default();
        let mut body = Changed {
            name: change.job.clone(),
            version: change.version,
            changed: change.changed,
            run: if_set(change.run),
            deploy: if_set(deploy.id.clone()),
            result: None,
            error: None,
            warnings: Vec::new(),
        };
        let Some(seconds) = self.wait.filter(|seconds| *seconds > 0 && is_awaited(&change)) else {
            let status = if self.is_async { StatusCode::ACCEPTED } else { StatusCode::OK };
            return Ok(Awaited { status, pending: self.is_async.then_some(deploy.id), body });
        };
        let mut ended = deploy.state().is_final().then(|| (deploy.state(), result_text(&deploy)));
        let until = deadline(request, self.wait);
        while ended.is_none() && request.call.server.io.clock.now() < until {
            ended = unless_unavailable(job(request, &change).await)?.and_then(|now| result(&change, &now));
            if ended.is_none() {
                request.call.server.io.clock.sleep(POLL).await;
            }
        }
        // The leader would find the result only in its next round, when a later change may have hidden it.
        if let Some((state, text)) = ended.as_ref().filter(|_| deploy.state() == DeployState::Running) {
            let change = Some(Change::End(cairn_model::rules::deploy::end(&deploy.id, *state, text)));
            let command = request.call.caller.command(Kind::ChangeDeploy(ChangeDeploy { change }));
            let _ = request.call.execute_command(command).await;
        }
        let status = match &ended {
            Some((DeployState::Succeeded, _)) => StatusCode::OK,
            Some((_, text)) => {
                body.error = Some(with_cause(request, &change, text).await);
                StatusCode::UNPROCESSABLE_ENTITY
            }
            None if self.is_async => StatusCode::ACCEPTED,
            None => {
                let text = format!("version {} is stored, and has no result after {seconds} s", change.version);
                body.error = Some(with_cause(request, &change, &text).await);
                if request.idempotency.is_none() {
                    let advice =
                        "clients repeat a request after 408; send an Idempotency-Key, or Prefer: respond-async";
                    body.warnings.push(advice.into());
                }
                StatusCode::REQUEST_TIMEOUT
            }
        };
        body.result = ended.map(|(_, text)| text);
        Ok(Awaited { status, pending: (status == StatusCode::ACCEPTED).then_some(deploy.id), body })
    }
}

async fn job(request: &Request, change: &JobChange) -> Outcome<v1::GetJobReply> {
    let reply = ask!(request, GetJob(GetJob { name: change.job.clone() }));
    if reply.job.is_some() { Ok(reply) } else { Err(missing(format!("there is no job {}", change.job))) }
}

/// Adds how a task of the change has failed, or why it waits.
async fn with_cause(request: &Request, change: &JobChange, text: &str) -> String {
    match cause(request, change).await {
        Ok(cause) if !text.contains(&cause) => format!("{text}: {cause}"),
        _ => text.into(),
    }
}

async fn cause(request: &Request, change: &JobChange) -> Outcome<String> {
    let now = job(request, change).await?;
    let failure = |task: &Task| {
        let mut exits = task.attempts.iter().rev().filter_map(|it| it.exit.as_ref());
        exits.find(|exit| exit.reason() != Reason::Stopped).map(exit_text)
    };
    let own = now
        .instances
        .iter()
        .filter(|task| task.instance.as_ref().is_some_and(|it| it.version == change.version && !it.healthy));
    let instances = own.filter(|task| task.phase() == TaskPhase::Pending || failure(task).is_some());
    let steps = now.runs.iter().filter(|it| it.run == change.run).flat_map(|run| &run.steps);
    let steps = steps.filter(|step| step.task > 0 && matches!(step.phase(), TaskPhase::Pending | TaskPhase::Failed));
    let Some(id) = instances.map(|task| task.id).chain(steps.map(|step| step.task)).max() else {
        return Ok(String::new());
    };
    let task = ask!(request, GetTask(GetTask { by: Some(By::Id(id)), explain: true }));
    Ok(task.found.as_ref().and_then(failure).unwrap_or(task.waiting_for))
}
