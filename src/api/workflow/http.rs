//! Workflow runs over plain HTTP: `POST /v1/workflows/WORKFLOW/ID` starts a run with the body as its input, and `GET`
//! shows it. Both return JSON.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Extension, Path, Request, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, ORIGIN};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::error::Reject;
use crate::proto::v1::change_run::Change;
use crate::proto::v1::command::Kind;
use crate::proto::v1::{ChangeRun, GetRun, RunState, StartRun, query_reply, query_request, reply};
use crate::proto::v1::{Command, QueryRequest, Rejection};
use crate::server::{Caller, Server};
use crate::state::command::{self, Checked};
use crate::state::workflow;

/// The routes of a member that keeps the state.
pub fn routes(node: Arc<Server>) -> Router {
    let routes = Router::new().route("/v1/workflows/{workflow}/{*id}", get(show).post(start)).with_state(node);
    routes.layer(from_fn(refuse_pages))
}

/// Refuses requests from web pages, which could act in the user's name (CSRF). A URL typed into the browser is allowed.
async fn refuse_pages(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let is_of_page = headers.get("sec-fetch-site").is_some_and(|site| site != "none");
    match is_of_page || headers.contains_key(ORIGIN) {
        true => refused(&Status::permission_denied("requests from web pages are refused")),
        false => next.run(request).await,
    }
}

type Named = Path<(String, String)>;

fn answer(status: StatusCode, document: &Value) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], format!("{document}\n")).into_response()
}

fn refused(status: &Status) -> Response {
    let code = match status.code() {
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    answer(code, &json!({ "error": status.message() }))
}

fn rejected(rejection: &Rejection) -> Response {
    let reject = command::reject(rejection);
    let code = match &reject {
        Some(Reject::NotFound(_)) => StatusCode::NOT_FOUND,
        Some(Reject::Conflict(_)) => StatusCode::CONFLICT,
        Some(Reject::Auth(_)) => StatusCode::FORBIDDEN,
        Some(Reject::LimitReached { .. }) => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::BAD_REQUEST,
    };
    answer(code, &json!({ "error": reject.map(|reject| reject.to_string()).unwrap_or_default() }))
}

async fn start(
    State(node): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Path((workflow, id)): Named,
    body: Bytes,
) -> Response {
    let input = if body.is_empty() { Bytes::from_static(b"null") } else { body };
    let change = Some(Change::Start(StartRun { input }));
    let change = ChangeRun { workflow: workflow.clone(), id: id.clone(), change, key: Bytes::new() };
    let mut command = Command {
        kind: Some(Kind::ChangeRun(change)),
        user: caller.user.to_string(),
        since: caller.since,
        session: None,
    };
    let done = async {
        node.fill_in(&mut command).await?;
        let command = Checked::new(command).map_err(|reject| Status::invalid_argument(reject.to_string()))?;
        node.execute(command, node.deadline_in(None)).await
    };
    match done.await.map(|reply| reply.kind) {
        Ok(Some(reply::Kind::ChangeRun(reply))) => {
            let status = if reply.started { StatusCode::CREATED } else { StatusCode::OK };
            answer(status, &json!({ "workflow": workflow, "id": id, "started": reply.started }))
        }
        Ok(Some(reply::Kind::Rejection(rejection))) => rejected(&rejection),
        Ok(_) => refused(&Status::internal("unexpected reply type")),
        Err(status) => refused(&status),
    }
}

async fn show(
    State(node): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Path((workflow, id)): Named,
) -> Response {
    let get = |from| {
        let get = GetRun { workflow: workflow.clone(), id: id.clone(), from, wait_ms: 0 };
        let query = QueryRequest { serializable: false, kind: Some(query_request::Kind::GetRun(get)) };
        node.query(query, &caller, node.deadline_in(None))
    };
    let mut from = u64::MAX - 1;
    loop {
        let (run, entries) = match get(from).await.map(|reply| reply.kind) {
            Ok(Some(query_reply::Kind::GetRun(reply))) => (reply.run, reply.entries),
            Ok(Some(query_reply::Kind::Rejection(rejection))) => return rejected(&rejection),
            Ok(_) => return refused(&Status::internal("unexpected reply type")),
            Err(status) => return refused(&status),
        };
        let Some(run) = run else {
            return answer(StatusCode::NOT_FOUND, &json!({ "error": format!("run {workflow}/{id} does not exist") }));
        };
        let last = run.entries.saturating_sub(1);
        if workflow::is_ended(&run) && from != last {
            from = last;
            continue;
        }
        let end = entries.last().filter(|_| workflow::is_ended(&run));
        let result = end.and_then(|end| serde_json::from_slice::<Value>(&end.value).ok());
        let state = match run.state() {
            RunState::Stuck => "stuck",
            RunState::Succeeded => "succeeded",
            RunState::Failed => "failed",
            RunState::Cancelled => "cancelled",
            RunState::Running | RunState::Unspecified => "running",
        };
        let error = end.map_or(&*run.trouble, |end| &*end.error);
        let document = json!({ "workflow": workflow, "id": id, "state": state, "result": result, "error": error });
        return answer(StatusCode::OK, &document);
    }
}
