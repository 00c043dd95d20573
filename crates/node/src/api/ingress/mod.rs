//! The ingress: calls of handlers over HTTP, by the routes that Restate's clients use. It has its own listener,
//! because the names of services are at the root of its paths. The admin port is a third listener with the same checks.
//!
//! | file | owns |
//! |---|---|
//! | `mod`, `route` | requests, their bounds and their paths; calls and signals |
//! | `results` | an invocation's result, status and id |
//! | `pages` | which web pages may call |
//! | `admin`, `catalog` | Restate's admin API, and its documents of deployments and services |

mod admin;
mod catalog;
pub(crate) mod pages;
mod results;
mod route;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cairn_model::error::{Fault, Reject};
use cairn_model::ids::Address;
use cairn_model::io::{FORWARDED, Handler, Shown, USER_TOKEN, USER_TOKEN_JSON, hear_out, user_token};
use cairn_model::limits::{INGRESS_BYTES_MAX, INGRESS_REQUESTS_MAX, REQUEST_TIMEOUT, RUN_VALUE_BYTES_MAX};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::durable_service::Kind as ServiceKind;
use cairn_model::proto::v1::{
    CallOutcome, Command, DurableService, HandlerAccess, HandlerName, InvocationName, Invoke, NamedText,
    SignalInvocation, reply,
};
use cairn_server::invoker::commands::{NO_CODE, awakeable};
use cairn_server::{Caller, Server, internal};
use cairn_state::command::{self, Checked};
use cairn_state::table::View;
use cairn_state::workflow::object;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use self::route::{Refusal, Route, Wanted};
use super::{Entered, authorization};

/// How long a request waits for a cluster without a leader.
const PATIENCE: Duration = Duration::from_secs(30);
const IDEMPOTENCY_KEY: &str = "idempotency-key";
const INVOCATION_ID: &str = "x-restate-id";
/// Clients repeat no call whose failure is the handler's.
const ERROR_SOURCE: &str = "x-restate-error-source";
/// Handlers see all headers but these, and those that begin with `x-restate-`.
const WITHHELD: [&str; 9] = [
    "connection",
    "host",
    "te",
    "transfer-encoding",
    "keep-alive",
    IDEMPOTENCY_KEY,
    USER_TOKEN,
    USER_TOKEN_JSON,
    FORWARDED,
];

/// What a listener serves.
pub(crate) enum Port {
    /// The ingress, which the web pages of these origins may call.
    Calls { origins: Vec<String> },
    /// The admin API, which tells its clients where the ingress is.
    Admin { ingress: Option<Address> },
}

struct Ingress {
    server: Arc<Server>,
    health: super::Health,
    port: Port,
    requests: Arc<AtomicUsize>,
    /// Of the bodies that are not committed yet.
    bytes: AtomicUsize,
}

type Answer = Result<Response<Body>, Refusal>;

/// The handler of one of the listeners.
pub(crate) fn handler(server: &Arc<Server>, health: super::Health, port: Port) -> Handler {
    let ingress = Arc::new(Ingress {
        server: server.clone(),
        health,
        port,
        requests: Arc::default(),
        bytes: AtomicUsize::new(0),
    });
    Arc::new(move |request: Request<Body>| {
        let ingress = ingress.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let mut body = Some(body);
            let page = pages::allowed(&ingress.port, &parts);
            let answer = ingress.answer(&parts, &mut body, page.is_some()).await;
            if let Some(unread) = body {
                hear_out(&*ingress.server.io.clock, unread).await;
            }
            let mut response = answer.unwrap_or_else(|(status, why)| match ingress.port {
                Port::Calls { .. } => failure(&object::failure(status.into(), why), "ingress"),
                Port::Admin { .. } => document(status, &json!({ "message": why, "restate_code": null })),
            });
            page.into_iter().for_each(|page| pages::share(page, &parts, response.headers_mut()));
            response
        })
    })
}

fn respond(status: u16, content_type: &str, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body)));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let content_type = HeaderValue::from_str(content_type).ok().filter(|it| !it.is_empty());
    response.headers_mut().extend(content_type.map(|it| (CONTENT_TYPE, it)));
    response
}

fn document(status: u16, document: &Value) -> Response<Body> {
    respond(status, "application/json", document.to_string().into())
}

fn failure(CallOutcome { code, message, details, .. }: &CallOutcome, source: &'static str) -> Response<Body> {
    let mut body = json!({ "code": if *code == NO_CODE { 0 } else { *code }, "message": message, "source": source });
    if !details.is_empty() {
        body["metadata"] = details.iter().map(|it| (it.name.clone(), json!(it.text))).collect();
    }
    let mut response = document(if (400..600).contains(code) { *code as u16 } else { 500 }, &body);
    response.headers_mut().insert(ERROR_SOURCE, HeaderValue::from_static(source));
    response
}

fn with_id(mut response: Response<Body>, id: &str) -> Response<Body> {
    if let Ok(id) = HeaderValue::from_str(id) {
        response.headers_mut().insert(INVOCATION_ID, id);
    }
    response
}

fn parsed<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(|error| (400, format!("the body: {:.300}", error.to_string())))
}

fn refused(reject: Reject) -> Refusal {
    (object::code_of(&reject) as u16, reject.to_string())
}

fn unserved(status: Status) -> Refusal {
    let code = match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition => 400,
        Code::AlreadyExists => 409,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::ResourceExhausted => 429,
        _ => 503,
    };
    (code, status.message().into())
}

/// A request's body, which counts against the ingress's bytes while it lives.
struct Input<'a>(Bytes, Counted<'a>);

struct Counted<'a>(&'a AtomicUsize, usize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Ingress {
    async fn answer(&self, parts: &Parts, body: &mut Option<Body>, is_allowed_page: bool) -> Answer {
        let server = &self.server;
        let busy = || (429, format!("this member serves {INGRESS_REQUESTS_MAX} requests already"));
        let _entered = Entered::among(&self.requests, INGRESS_REQUESTS_MAX).ok_or_else(busy)?;
        match is_allowed_page {
            true if parts.method == http::Method::OPTIONS => return Ok(respond(204, "", Bytes::new())),
            true => {}
            false => pages::refuse(server, parts)?,
        }
        let path = route::segments(parts.uri.path())?;
        if let Port::Admin { ingress } = &self.port {
            return Box::pin(self.administer(parts, &path, body, ingress.as_ref())).await;
        }
        if path == ["restate", "health"] {
            return Box::pin(self.health()).await;
        }
        let caller = authorization::caller_of(server, parts, "/v1/runs").await.map_err(unserved)?;
        let service = self.service(path.first().filter(|name| *name != "restate")).await?;
        match route::parse(&parts.method, &path, service.as_ref().map(|it| it.kind() != ServiceKind::Service))? {
            Route::Health => Box::pin(self.health()).await,
            Route::Deploy | Route::Manage { .. } if is_allowed_page => {
                Err((403, "web pages may not use this route".into()))
            }
            Route::Manage { id, verb } => Box::pin(self.manage(&caller, parts, &id, &verb)).await,
            Route::Deploy => Box::pin(self.deploy(parts, &self.read(body).await?.0)).await,
            Route::Call { target, is_send } => {
                self.call(&caller, parts, (target, &service.unwrap_or_default(), is_send), self.read(body).await?).await
            }
            Route::Read { name: Some(name), wanted } => self.result(&caller, name, (wanted, false)).await,
            Route::Read { name: None, wanted } => {
                let name = results::named(&self.read(body).await?.0)?;
                self.result(&caller, name, (wanted, false)).await
            }
            Route::Awakeable { id, resolves } => {
                let Input(value, _counted) = self.read(body).await?;
                let outcome = match resolves {
                    true => CallOutcome { value: Some(value), ..CallOutcome::default() },
                    false => object::failure(500, String::from_utf8_lossy(&value)),
                };
                self.signal(&caller, awakeable(&id, outcome).map_err(|why| (400, why))?).await
            }
            Route::Cancel { id } => {
                self.signal(&caller, SignalInvocation { id, number: object::CANCEL_SIGNAL, ..Default::default() }).await
            }
        }
    }

    async fn health(&self) -> Answer {
        if self.health.has_ended() {
            return Err((503, "this member is stopping".into()));
        }
        if !self.server.has_caught_up() || self.server.raft.status().leader.is_none() {
            return Err((503, "this member knows no leader".into()));
        }
        // A member whose disk hangs still knows its leader, and completes no call.
        match self.server.read_barrier(self.server.io.clock.now() + super::http::probe::PATIENCE).await {
            Ok(_) => Ok(document(200, &json!({}))),
            Err(_) => Err((503, "this member is not up to date".into())),
        }
    }

    /// Reads this member's own state.
    fn view<T>(&self, read: impl FnOnce(&View) -> Result<T, Fault>) -> Result<T, Refusal> {
        self.server.reader.shared_view().and_then(|view| read(&view.1)).map_err(internal).map_err(unserved)
    }

    /// A member that lacks a service makes sure that it is up to date.
    async fn service(&self, name: Option<&String>) -> Result<Option<DurableService>, Refusal> {
        let Some(name) = name else { return Ok(None) };
        let find = || self.view(|rows| object::service(rows, name));
        if let Some(found) = find()? {
            return Ok(Some(found));
        }
        self.server.read_barrier(self.server.deadline_in(None)).await.map_err(unserved)?;
        find()
    }

    async fn read(&self, body: &mut Option<Body>) -> Result<Input<'_>, Refusal> {
        let (mut body, mut bytes, mut counted) =
            (body.take().unwrap_or_default(), BytesMut::new(), Counted(&self.bytes, 0));
        let read = async {
            while let Some(frame) = body.frame().await {
                let data =
                    frame.map_err(|_| (408, "the body is incomplete".to_owned()))?.into_data().unwrap_or_default();
                counted.1 += data.len();
                if self.bytes.fetch_add(data.len(), Ordering::Relaxed) > INGRESS_BYTES_MAX {
                    return Err((429, format!("this member holds {INGRESS_BYTES_MAX} bytes of requests already")));
                }
                if counted.1 > RUN_VALUE_BYTES_MAX {
                    return Err((413, format!("the body has more than {RUN_VALUE_BYTES_MAX} bytes")));
                }
                bytes.extend_from_slice(&data);
            }
            Ok(())
        };
        let late = |_| (408, format!("the body has not arrived within {REQUEST_TIMEOUT:?}"));
        self.server.io.clock.timeout(REQUEST_TIMEOUT, read).await.map_err(late)??;
        Ok(Input(bytes.freeze(), counted))
    }

    /// Commits a command. If it `is_idempotent`, it is proposed again while its outcome is unknown.
    fn execute(
        &self,
        caller: &Caller,
        kind: Kind,
        is_idempotent: bool,
    ) -> impl Future<Output = Result<reply::Kind, Refusal>> {
        self.execute_boxed(caller, Box::new(caller.command(kind)), is_idempotent)
    }

    async fn execute_boxed(
        &self,
        caller: &Caller,
        mut command: Box<Command>,
        is_idempotent: bool,
    ) -> Result<reply::Kind, Refusal> {
        caller.may_propose().map_err(|reject| (401, reject.to_string()))?;
        let server = &self.server;
        server.fill_in(&mut command).await.map_err(unserved)?;
        let (command, until) = (Checked::of_boxed(command).map_err(refused)?, server.io.clock.now() + PATIENCE);
        let mut unknown = None;
        loop {
            let status = match server.execute_borrowed(&command, server.deadline_in(None)).await.map(|reply| reply.kind)
            {
                Ok(Some(reply::Kind::Rejection(it))) if let Some(reject) = command::reject(&it) => {
                    return Err(refused(reject));
                }
                Ok(reply) => return reply.ok_or_else(|| (500, "the reply is from a newer version".into())),
                Err(status) => status,
            };
            match status.code() {
                Code::Aborted if is_idempotent && server.pause(until).await => unknown = Some(status),
                Code::Unavailable if server.pause(until).await => {}
                _ => return Err(unserved(unknown.unwrap_or(status))),
            }
        }
    }

    async fn signal(&self, caller: &Caller, signal: SignalInvocation) -> Answer {
        // An SDK takes the first completion of an awakeable. A second cancellation would interrupt the compensation.
        let is_idempotent = signal.number != object::CANCEL_SIGNAL;
        self.execute(caller, Kind::SignalInvocation(signal), is_idempotent).await?;
        Ok(respond(202, "", Bytes::new()))
    }

    async fn call(
        &self,
        caller: &Caller,
        parts: &Parts,
        (target, service, is_send): (HandlerName, &DurableService, bool),
        Input(input, counted): Input<'_>,
    ) -> Answer {
        let delay = route::delay(parts.uri.query().unwrap_or_default())?;
        let is_main = object::handler_of(service, &target.handler).is_ok_and(|it| it.access() == HandlerAccess::Main);
        let once = parts.headers.get(IDEMPOTENCY_KEY).map(HeaderValue::to_str).transpose();
        let once = once.map_err(|_| (400, format!("the header {IDEMPOTENCY_KEY} is not ASCII")))?;
        match () {
            () if delay.is_some() && !is_send => return Err((400, "only a call to …/send takes a delay".into())),
            () if parts.headers.contains_key("x-restate-limit-key") => {
                return Err((501, "limit keys are not supported".into()));
            }
            () if once == Some("") => return Err((400, format!("the header {IDEMPOTENCY_KEY} is empty"))),
            () if once.is_some() && is_main => {
                return Err((400, "a workflow runs once for each key, and takes no idempotency key".into()));
            }
            () => {}
        }
        let delay_ms = delay.map_or(0, |delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        let (headers, idempotency_key) = (headers(parts), once.unwrap_or_default().into());
        let needed = object::permission_to_call(&target, Some(service));
        let explain = |(status, why)| match status {
            403 => (status, format!("{why}; it needs {needed}")),
            _ => (status, why),
        };
        let invoke = Invoke { target: Some(target), input, headers, idempotency_key, delay_ms, ..Invoke::default() };
        let reply::Kind::Invoke(reply) = self.execute(caller, Kind::Invoke(invoke), true).await.map_err(explain)?
        else {
            return Err((500, "the reply is from a newer version".into()));
        };
        drop(counted);
        let answer = match (is_send, reply.is_new) {
            (true, is_new) => {
                let status = if is_new { "Accepted" } else { "PreviouslyAccepted" };
                let mut sent = json!({ "invocationId": reply.id, "status": status });
                if delay.is_some()
                    && let Some(due) = self.execution_time(&reply.id)?
                {
                    sent["executionTime"] = json!(catalog::time(due));
                }
                Ok(document(202, &sent))
            }
            (false, false) if is_main => Ok(failure(&object::failure(409, object::ALREADY_INVOKED), "invocation")),
            (false, _) => {
                self.result(
                    caller,
                    InvocationName { id: reply.id.clone(), ..Default::default() },
                    (Wanted::Attach, true),
                )
                .await
            }
        };
        let lost = |(status, why): Refusal| {
            failure(&object::failure(status.into(), format!("{} was accepted: {why}", reply.id)), "ingress")
        };
        Ok(with_id(answer.unwrap_or_else(lost), &reply.id))
    }
}

/// The headers that a handler gets: none that the cluster authenticates by.
fn headers(parts: &Parts) -> Vec<NamedText> {
    let all: &HeaderMap = &parts.headers;
    let is_ours = |value| parts.extensions.get::<Shown>().is_some() || user_token(value).is_some();
    let passed = all.iter().filter(|(name, value)| {
        !(WITHHELD.contains(&name.as_str())
            || name.as_str().starts_with("x-restate-")
            || *name == AUTHORIZATION && is_ours(value))
    });
    let passed = passed.map(|(name, value)| (name.as_str(), String::from_utf8_lossy(value.as_bytes())));
    let path = ("x-restate-ingress-path", parts.uri.path_and_query().map_or("", |it| it.as_str()).into());
    std::iter::once(path).chain(passed).map(|(name, text)| NamedText { name: name.into(), text: text.into() }).collect()
}
