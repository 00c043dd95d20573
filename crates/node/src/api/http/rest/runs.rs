//! `/v1/runs`; docs/reference/workflow-operations.md lists them.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    CancelRun, ChangeRun, ChangeRunReply, ConfigureWorkflow, DeleteRun, GetRun, GetRunReply, ListRuns, PauseRun,
    ResetRun, ResumeRun, RetryRun, Run, RunEntry, RunName, RunState, SignalRun, StartRun, query_reply, query_request,
    reply,
};
use cairn_model::rules::workflow::object::parse_deployment;
use cairn_model::rules::workflow::{is_ended, state_name};
use cairn_model::spans::{self, Context};
use cairn_sdk::workflow::{describe, history};
use cairn_server::Server;
use cairn_state::workflow;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::{Answer, Call, Refusal, answer, invalid, unexpected};
use super::route::{Empty, Outcome, Reply};

/// How long `…/result` waits by default, and at most, in seconds.
const WAIT_SECONDS: u64 = 30;
const WAIT_SECONDS_MAX: u64 = 3_600;
/// One read of a long wait. It is shorter than a request's deadline.
const POLL: Duration = Duration::from_secs(2);
/// A position beyond every journal.
const NO_ENTRIES: u64 = u64::MAX - 1;

/// The first routes of workflows. They ignore parameters, and their ids may contain slashes, which OpenAPI cannot say.
pub(super) fn older_routes(server: Arc<Server>) -> Router {
    let start = async |call: Call| start(call, Empty {}).await.map(Reply::respond);
    Router::new().route("/v1/workflows/{workflow}/{*id}", get(show).post(start)).with_state(server)
}

/// A document that the command line prints too. `T` describes its main fields.
pub(super) struct Described<T>(Value, PhantomData<T>);

fn described<T>(document: Value) -> Outcome<Described<T>> {
    Ok(Described(document, PhantomData))
}

impl<T: JsonSchema> Reply for Described<T> {
    fn respond(self) -> Response {
        answer(StatusCode::OK, &self.0)
    }

    fn schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<T>()
    }
}

#[derive(JsonSchema)]
#[expect(dead_code, reason = "it describes `describe::run_json`")]
pub(super) struct WorkflowRun {
    workflow: String,
    id: String,
    version: u32,
    state: String,
    waits_for: String,
    /// Its last error, if it is failing or stuck.
    trouble: String,
    cancelled: bool,
    paused: bool,
    started_at_ms: u64,
    ended_at_ms: u64,
}

/// An answer with the run's name and these fields.
fn about(call: &Call, status: StatusCode, mut document: Value) -> Response {
    document["workflow"] = json!(call.segment("workflow"));
    document["id"] = json!(call.segment("id"));
    answer(status, &document)
}

#[derive(JsonSchema, Serialize)]
pub(super) struct RunChanged {
    /// Whether a signal has started the run.
    started: bool,
    /// False if the run was in that state already.
    changed: bool,
    workflow: String,
    id: String,
}

async fn change(call: &Call, change: Change) -> Outcome<RunChanged> {
    let ChangeRunReply { started, is_repeat, .. } = call.change(change).await?;
    Ok(RunChanged { started, changed: !is_repeat, workflow: call.segment("workflow"), id: call.segment("id") })
}

#[derive(JsonSchema, Serialize)]
struct RunStarted {
    /// False if the run exists with the same input.
    started: bool,
    workflow: String,
    id: String,
}

pub(super) struct Started(RunStarted);

impl Reply for Started {
    const MAY_CREATE: bool = true;

    fn respond(self) -> Response {
        answer(if self.0.started { StatusCode::CREATED } else { StatusCode::OK }, &json!(self.0))
    }

    fn schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<RunStarted>()
    }
}

pub(super) async fn start(call: Call, _: Empty) -> Outcome<Started> {
    let started = call.change(Change::Start(StartRun { input: call.value() })).await?.started;
    Ok(Started(RunStarted { started, workflow: call.segment("workflow"), id: call.segment("id") }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Signal {
    /// If the run does not exist, start it with this JSON as its input.
    start: Option<String>,
}

pub(super) async fn signal(call: Call, Signal { start }: Signal) -> Outcome<RunChanged> {
    let idempotency_key = match call.header("idempotency-key")? {
        Some("") => return Err(invalid("the header Idempotency-Key is empty")),
        key => key.unwrap_or_default().into(),
    };
    let signal =
        SignalRun { name: call.segment("name"), value: call.value(), start: start.map(Into::into), idempotency_key };
    change(&call, Change::Signal(signal)).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Cancel {
    /// End the run at once, without its compensation.
    #[serde(default)]
    force: bool,
}

pub(super) async fn cancel(call: Call, Cancel { force }: Cancel) -> Outcome<RunChanged> {
    change(&call, Change::Cancel(CancelRun { force })).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Retry {
    /// Move a deployment's call to this deployment.
    deployment: Option<String>,
    /// Move a run of a Rust workflow to this version.
    to_version: Option<u32>,
}

pub(super) async fn retry(call: Call, Retry { deployment, to_version }: Retry) -> Outcome<RunChanged> {
    let deployment = deployment.map(|it| parse_deployment(&it)).transpose().map_err(invalid)?;
    if deployment.is_none() && to_version.is_none() {
        return change(&call, Change::Retry(RetryRun {})).await;
    }
    change(&call, Change::Resume(ResumeRun { deployment, version: to_version })).await
}

pub(super) async fn pause(call: Call, _: Empty) -> Outcome<RunChanged> {
    change(&call, Change::Pause(PauseRun {})).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Reset {
    /// The first step to run again.
    #[serde(default)]
    to: String,
}

pub(super) async fn reset(call: Call, Reset { to }: Reset) -> Outcome<RunChanged> {
    change(&call, Change::Reset(ResetRun::to(&to))).await
}

pub(super) async fn delete(call: Call, _: Empty) -> Outcome<RunChanged> {
    change(&call, Change::Delete(DeleteRun {})).await
}

pub(super) async fn status(call: Call, _: Empty) -> Outcome<Described<WorkflowRun>> {
    let found = call.get(NO_ENTRIES, 0).await?;
    let mut document = describe::run_json(&found.run.unwrap_or_default());
    document["host"] = json!(found.host);
    described(document)
}

/// A run, and its last entry if it has ended.
async fn outcome(call: &Call, wait: Duration) -> Result<(Run, Option<RunEntry>), Refusal> {
    let (mut from, mut wait_ms) = (NO_ENTRIES, wait.as_millis() as u64);
    loop {
        let mut found = call.get(from, std::mem::take(&mut wait_ms)).await?;
        let run = found.run.unwrap_or_default();
        let last = run.entries.saturating_sub(1);
        if !is_ended(&run) || from == last {
            let end = if is_ended(&run) { found.entries.pop() } else { None };
            return Ok((run, end));
        }
        from = last;
    }
}

async fn show(call: Call) -> Answer {
    let (run, end) = outcome(&call, Duration::ZERO).await?;
    let result = end.as_ref().and_then(|end| serde_json::from_slice::<Value>(&end.value).ok());
    let error = end.as_ref().map_or(&run.trouble, |end| &end.error);
    Ok(about(&call, StatusCode::OK, json!({ "state": state_name(run.state()), "result": result, "error": error })))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WaitForRun {
    /// Seconds to wait for the run's end. Default: 30.
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    wait: Option<u64>,
}

/// A run's result as it is, or else its state.
pub(super) struct RunResult(Response);

impl Reply for RunResult {
    const MAY_BE_PENDING: bool = true;

    fn respond(self) -> Response {
        self.0
    }

    fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "description": "With the status 200, the run's result" })
    }
}

pub(super) async fn result(call: Call, WaitForRun { wait }: WaitForRun) -> Outcome<RunResult> {
    let seconds = wait.unwrap_or(WAIT_SECONDS);
    if seconds > WAIT_SECONDS_MAX {
        return Err(invalid(format!("wait={seconds}; at most {WAIT_SECONDS_MAX} seconds")));
    }
    let clock = call.server.io.clock.clone();
    let until = clock.now() + Duration::from_secs(seconds);
    loop {
        let (run, end) = match outcome(&call, until.since(clock.now()).min(POLL)).await {
            // An election does not end the wait.
            Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, _)) if clock.now() < until => {
                clock.sleep(cairn_model::limits::TICK).await;
                continue;
            }
            found => found?,
        };
        let document = |error: &str| json!({ "state": state_name(run.state()), "error": error });
        return Ok(RunResult(match (run.state(), end) {
            (RunState::Succeeded, Some(end)) => ([(CONTENT_TYPE, "application/json")], end.value).into_response(),
            (_, Some(end)) => about(&call, StatusCode::UNPROCESSABLE_ENTITY, document(&end.error)),
            (RunState::Stuck, None) => about(&call, StatusCode::CONFLICT, document(&run.trouble)),
            (_, None) if clock.now() < until => continue,
            (_, None) => about(&call, StatusCode::ACCEPTED, document(&run.trouble)),
        }));
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Position {
    /// `next` of the previous page.
    #[serde(default)]
    from: u64,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Journal {
    #[schemars(with = "Vec<serde_json::Map<String, Value>>")]
    entries: Vec<Value>,
    next: Option<u64>,
}

pub(super) async fn journal(call: Call, Position { from }: Position) -> Outcome<Journal> {
    let mut found = call.get(from, 0).await?;
    let run = found.run.unwrap_or_default();
    workflow::add_origin(&run, &mut found.entries);
    let next = Some(from + found.entries.len() as u64).filter(|next| *next < run.entries);
    Ok(Journal { entries: found.entries.iter().map(history::to_json).collect(), next })
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RunFilter {
    /// Only runs in this state.
    state: Option<String>,
    /// Only runs of this version.
    version: Option<u32>,
    /// Only runs that started at this time or later, in Unix milliseconds.
    #[serde(default)]
    since_ms: u64,
    /// Only runs that started before this time.
    #[serde(default)]
    until_ms: u64,
    /// `next` of the previous page, even if that page was empty.
    after: Option<String>,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Runs {
    #[schemars(with = "Vec<WorkflowRun>")]
    runs: Vec<Value>,
    next: Option<String>,
}

pub(super) async fn list(call: Call, filter: RunFilter) -> Outcome<Runs> {
    let RunFilter { state, version, since_ms, until_ms, after } = filter;
    let state = state.map(|name| workflow::parse_state(&name)).transpose().map_err(invalid)?.unwrap_or_default().into();
    let after = after.map(|text| match text.split_once('/') {
        Some((workflow, id)) => Ok(RunName { workflow: workflow.into(), id: id.into() }),
        None => Err(invalid(format!("after={text:?} is not WORKFLOW/ID"))),
    });
    let asked =
        ListRuns { workflow: call.segment("workflow"), state, after: after.transpose()?, version, since_ms, until_ms };
    let query_reply::Kind::ListRuns(page) = call.query(query_request::Kind::ListRuns(asked)).await? else {
        return Err(unexpected());
    };
    let next = page.next.map(|next| format!("{}/{}", next.workflow, next.id));
    Ok(Runs { runs: page.runs.iter().map(describe::run_json).collect(), next })
}

/// 0 restores a default.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "WorkflowSettings")]
pub(super) struct Settings {
    max_runs: Option<u64>,
    retention_ms: Option<u64>,
}

#[derive(JsonSchema)]
#[expect(dead_code, reason = "it describes `describe::workflow_json`")]
pub(super) struct Workflow {
    workflow: String,
    max_runs: u64,
    retention_ms: u64,
    under_way: u64,
    queued: u64,
}

pub(super) async fn configure(call: Call, _: Empty) -> Outcome<Described<Workflow>> {
    let Settings { max_runs, retention_ms } =
        serde_json::from_slice(&call.body).map_err(|error| invalid(format!("the settings: {error}")))?;
    let configure = ConfigureWorkflow { workflow: call.segment("workflow"), max_runs, retention_ms };
    match call.execute(Kind::ConfigureWorkflow(configure)).await? {
        reply::Kind::ConfigureWorkflow(row) => described(describe::workflow_json(&row)),
        _ => Err(unexpected()),
    }
}

impl Call {
    /// Changes the run that the path names.
    async fn change(&self, change: Change) -> Result<ChangeRunReply, Refusal> {
        // An invalid trace context must not fail the request.
        let trace = self.header(spans::HEADER).ok().flatten().and_then(Context::parse);
        let trace = trace.map(|context| context.to_string()).unwrap_or_default();
        let (workflow, id) = (self.segment("workflow"), self.segment("id"));
        match self
            .execute(Kind::ChangeRun(ChangeRun { workflow, id, change: Some(change), key: Bytes::new(), trace }))
            .await?
        {
            reply::Kind::ChangeRun(reply) => Ok(reply),
            _ => Err(unexpected()),
        }
    }

    /// Reads the run that the path names. The reply has it.
    async fn get(&self, from: u64, wait_ms: u64) -> Result<GetRunReply, Refusal> {
        let (workflow, id) = (self.segment("workflow"), self.segment("id"));
        let missing = Refusal(StatusCode::NOT_FOUND, format!("run {workflow}/{id} does not exist"));
        match self.query(query_request::Kind::GetRun(GetRun { workflow, id, from, wait_ms })).await? {
            query_reply::Kind::GetRun(reply) if reply.run.is_some() => Ok(reply),
            query_reply::Kind::GetRun(_) => Err(missing),
            _ => Err(unexpected()),
        }
    }
}
