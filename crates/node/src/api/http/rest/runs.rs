//! The HTTP routes of workflows; docs/reference/workflow-operations.md lists them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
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
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Answer, Call, Refusal, answer, invalid, unexpected};

/// How long `…/result` waits by default, and at most, in seconds.
const WAIT_SECONDS: u64 = 30;
const WAIT_SECONDS_MAX: u64 = 3_600;
/// One read of a long wait. It is shorter than a request's deadline.
const POLL: Duration = Duration::from_secs(2);
/// A position beyond every journal.
const NO_ENTRIES: u64 = u64::MAX - 1;

/// The routes of a member that keeps the state.
pub fn routes(node: Arc<Server>) -> Router {
    const RUN: &str = "/v1/runs/{workflow}/{id}";
    Router::new()
        .route("/v1/workflows/{workflow}/{*id}", get(show).post(start))
        .route("/v1/runs", get(list))
        .route("/v1/runs/{workflow}", get(list).patch(configure))
        .route(RUN, get(status).post(start_strictly).delete(delete))
        .route(&format!("{RUN}/signal/{{name}}"), post(signal))
        .route(&format!("{RUN}/cancel"), post(cancel))
        .route(&format!("{RUN}/retry"), post(retry))
        .route(&format!("{RUN}/pause"), post(pause))
        .route(&format!("{RUN}/reset"), post(reset))
        .route(&format!("{RUN}/result"), get(result))
        .route(&format!("{RUN}/history"), get(journal))
        .with_state(node)
}

/// An answer with the run's name and these fields.
fn about(call: &Call, status: StatusCode, mut document: Value) -> Response {
    document["workflow"] = json!(call.segment("workflow"));
    document["id"] = json!(call.segment("id"));
    answer(status, &document)
}

/// Changes the run, if the request has no parameter left.
async fn change(call: &Call, change: Change) -> Answer {
    call.no_more_parameters()?;
    let reply = call.change(change).await?;
    Ok(about(call, StatusCode::OK, json!({ "started": reply.started, "changed": !reply.is_repeat })))
}

async fn start(call: Call) -> Answer {
    let started = call.change(Change::Start(StartRun { input: call.value() })).await?.started;
    Ok(about(&call, if started { StatusCode::CREATED } else { StatusCode::OK }, json!({ "started": started })))
}

async fn start_strictly(call: Call) -> Answer {
    call.no_more_parameters()?;
    start(call).await
}

async fn signal(mut call: Call) -> Answer {
    let start = call.parameter::<String>("start", "JSON")?.map(Into::into);
    let idempotency_key = match call.header("idempotency-key")? {
        Some("") => return Err(invalid("the header Idempotency-Key is empty")),
        key => key.unwrap_or_default().into(),
    };
    change(&call, Change::Signal(SignalRun { name: call.segment("name"), value: call.value(), start, idempotency_key }))
        .await
}

async fn cancel(mut call: Call) -> Answer {
    let force = call.parameter("force", "true or false")?.unwrap_or(false);
    change(&call, Change::Cancel(CancelRun { force })).await
}

async fn retry(mut call: Call) -> Answer {
    let to = call.parameter::<String>("deployment", "a deployment")?;
    let deployment = to.map(|it| parse_deployment(&it)).transpose().map_err(invalid)?;
    let version = call.parameter("to_version", "a version")?;
    if deployment.is_none() && version.is_none() {
        return change(&call, Change::Retry(RetryRun {})).await;
    }
    change(&call, Change::Resume(ResumeRun { deployment, version })).await
}

async fn pause(call: Call) -> Answer {
    change(&call, Change::Pause(PauseRun {})).await
}

async fn reset(mut call: Call) -> Answer {
    let to: String = call.parameter("to", "a step")?.unwrap_or_default();
    change(&call, Change::Reset(ResetRun::to(&to))).await
}

async fn delete(call: Call) -> Answer {
    change(&call, Change::Delete(DeleteRun {})).await
}

async fn status(call: Call) -> Answer {
    call.no_more_parameters()?;
    let found = call.get(NO_ENTRIES, 0).await?;
    let mut document = describe::run_json(&found.run.unwrap_or_default());
    document["host"] = json!(found.host);
    Ok(answer(StatusCode::OK, &document))
}

/// A run, and its last entry if it has ended.
async fn outcome(call: &Call, wait: Duration) -> Result<(Run, Option<RunEntry>), Refusal> {
    let (mut from, mut wait_ms) = (NO_ENTRIES, wait.as_millis() as u64);
    loop {
        let mut found = call.get(from, std::mem::take(&mut wait_ms)).await?;
        let run = found.run.unwrap_or_default();
        let last = run.entries.saturating_sub(1);
        if !is_ended(&run) || from == last {
            let end = found.entries.pop().filter(|_| is_ended(&run));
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

async fn result(mut call: Call) -> Answer {
    let seconds = call.parameter("wait", "a whole number of seconds")?.unwrap_or(WAIT_SECONDS);
    call.no_more_parameters()?;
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
        return Ok(match (run.state(), end) {
            (RunState::Succeeded, Some(end)) => ([(CONTENT_TYPE, "application/json")], end.value).into_response(),
            (_, Some(end)) => about(&call, StatusCode::UNPROCESSABLE_ENTITY, document(&end.error)),
            (RunState::Stuck, None) => about(&call, StatusCode::CONFLICT, document(&run.trouble)),
            (_, None) if clock.now() < until => continue,
            (_, None) => about(&call, StatusCode::ACCEPTED, document(&run.trouble)),
        });
    }
}

async fn journal(mut call: Call) -> Answer {
    let from: u64 = call.parameter("from", "a position")?.unwrap_or(0);
    call.no_more_parameters()?;
    let mut found = call.get(from, 0).await?;
    let run = found.run.unwrap_or_default();
    workflow::add_origin(&run, &mut found.entries);
    let next = Some(from + found.entries.len() as u64).filter(|next| *next < run.entries);
    let entries: Vec<Value> = found.entries.iter().map(history::to_json).collect();
    Ok(answer(StatusCode::OK, &json!({ "entries": entries, "next": next })))
}

async fn list(mut call: Call) -> Answer {
    let state = call.parameter::<String>("state", "a state")?.map(|name| workflow::parse_state(&name));
    let after = call.parameter::<String>("after", "a run")?.map(|text| match text.split_once('/') {
        Some((workflow, id)) => Ok(RunName { workflow: workflow.into(), id: id.into() }),
        None => Err(invalid(format!("after={text:?} is not WORKFLOW/ID"))),
    });
    let asked = ListRuns {
        workflow: call.segment("workflow"),
        state: state.transpose().map_err(invalid)?.unwrap_or_default().into(),
        after: after.transpose()?,
        version: call.parameter("version", "a version")?,
        since_ms: call.parameter("since_ms", "a time in Unix milliseconds")?.unwrap_or(0),
        until_ms: call.parameter("until_ms", "a time in Unix milliseconds")?.unwrap_or(0),
    };
    call.no_more_parameters()?;
    let query_reply::Kind::ListRuns(page) = call.query(query_request::Kind::ListRuns(asked)).await? else {
        return Err(unexpected());
    };
    let runs: Vec<Value> = page.runs.iter().map(describe::run_json).collect();
    let next = page.next.map(|next| format!("{}/{}", next.workflow, next.id));
    Ok(answer(StatusCode::OK, &json!({ "runs": runs, "next": next })))
}

async fn configure(call: Call) -> Answer {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Settings {
        max_runs: Option<u64>,
        retention_ms: Option<u64>,
    }
    call.no_more_parameters()?;
    let Settings { max_runs, retention_ms } =
        serde_json::from_slice(&call.body).map_err(|error| invalid(format!("the settings: {error}")))?;
    let configure = ConfigureWorkflow { workflow: call.segment("workflow"), max_runs, retention_ms };
    match call.execute(Kind::ConfigureWorkflow(configure)).await? {
        reply::Kind::ConfigureWorkflow(row) => Ok(answer(StatusCode::OK, &describe::workflow_json(&row))),
        _ => Err(unexpected()),
    }
}

impl Call {
    /// Changes the run that the path names.
    async fn change(&self, change: Change) -> Result<ChangeRunReply, Refusal> {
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
