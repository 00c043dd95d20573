//! A route: the decoding of its request, its handler, and the types that describe it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use axum::extract::FromRequest as _;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodFilter, on};
use cairn_model::io::hear_out;
use cairn_model::limits::{JOB_SPEC_BYTES_MAX, REQUEST_TIMEOUT};
use cairn_server::Server;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::StatusCode;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::call::{Answer, Call, Refusal, answer, invalid};
use super::idempotency::Idempotency;
use crate::api::origin::check_origin;
use crate::api::problem_survey::Surveyor;

/// The text of a job's or a task's file.
const FILE_BYTES_MAX: usize = 2 * JOB_SPEC_BYTES_MAX;

/// Makes a query of one kind, and unwraps its answer. Further fields are those of the `QueryRequest`.
macro_rules! ask {
    ($request:expr, $kind:ident($asked:expr) $(, $field:ident: $value:expr)?) => {{
        use cairn_model::proto::v1::{QueryRequest, query_reply, query_request};
        let kind = Some(query_request::Kind::$kind($asked));
        match $request.call.ask(QueryRequest { kind, $($field: $value,)? ..QueryRequest::default() }).await? {
            query_reply::Kind::$kind(reply) => reply,
            _ => return Err(super::call::unexpected()),
        }
    }};
}
pub(super) use ask;

pub(super) type Outcome<T> = Result<T, Refusal>;

pub(super) fn missing(what: String) -> Refusal {
    Refusal(StatusCode::NOT_FOUND, what)
}

pub(super) fn conflict(why: impl ToString) -> Refusal {
    Refusal(StatusCode::CONFLICT, why.to_string())
}

/// No parameters, or an answer without fields.
#[derive(Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Empty {}

pub(super) struct Request {
    pub(super) call: Call,
    pub(super) surveyor: Arc<Surveyor>,
    pub(super) idempotency: Option<Idempotency>,
    /// It is read only after the caller's permission is checked.
    body: Arc<Mutex<Body>>,
}

fn take(body: &Mutex<Body>) -> Body {
    std::mem::take(&mut body.lock().expect("no code panics while it holds the body"))
}

impl Request {
    pub(super) fn body(&self) -> Body {
        take(&self.body)
    }

    /// The whole body, which may have up to `bytes_max` bytes.
    pub(super) async fn bytes(&self, bytes_max: usize) -> Outcome<bytes::Bytes> {
        let read =
            self.call.server.io.clock.timeout(REQUEST_TIMEOUT, axum::body::to_bytes(self.body(), bytes_max)).await;
        let late =
            |_| Refusal(StatusCode::REQUEST_TIMEOUT, format!("the body did not arrive within {REQUEST_TIMEOUT:?}"));
        let large = |_| {
            Refusal(StatusCode::PAYLOAD_TOO_LARGE, format!("the body is incomplete, or has over {bytes_max} bytes"))
        };
        read.map_err(late)?.map_err(large)
    }

    /// The body as the text of a file.
    pub(super) async fn text(&self) -> Outcome<String> {
        let bytes = self.bytes(FILE_BYTES_MAX).await?;
        // A route without a body takes `{}` for none.
        self.idempotency
            .iter()
            .filter(|_| !matches!(bytes.trim_ascii(), b"" | b"{}"))
            .for_each(|it| it.add_body(&bytes));
        Ok(str::from_utf8(&bytes)
            .map_err(|error| invalid(format!("the body: {error}")))?
            .trim_start_matches('\u{feff}')
            .into())
    }
}

/// What a handler returns.
pub(super) trait Reply {
    /// Whether its status can be 202.
    const MAY_BE_PENDING: bool = false;
    /// Whether its status can be 201.
    const MAY_CREATE: bool = false;

    fn respond(self) -> Response;
    fn schema(generator: &mut SchemaGenerator) -> Schema;
}

impl<T: Serialize + JsonSchema> Reply for T {
    fn respond(self) -> Response {
        answer(StatusCode::OK, &json!(self))
    }

    fn schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<T>()
    }
}

/// The body of a request.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Takes {
    Nothing,
    Job,
    Task,
    Bytes,
    /// Any JSON, as the input of a run is.
    Value,
    Settings,
}

/// The text is the URL's query.
type Handle<T> = Arc<dyn Fn(T, &str) -> Outcome<BoxFuture<'static, Answer>> + Send + Sync>;

#[derive(Clone)]
enum Handler {
    Request(Handle<Request>),
    /// A route of runs refuses all web pages, reads its body at once, and has no receipts.
    Run(Handle<Call>),
}

pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) name: &'static str,
    pub(super) summary: &'static str,
    pub(super) takes: Takes,
    pub(super) parameters: fn(&mut SchemaGenerator) -> Schema,
    pub(super) reply: fn(&mut SchemaGenerator) -> Schema,
    pub(super) may_be_pending: bool,
    pub(super) may_create: bool,
    handler: Handler,
}

impl Route {
    pub(super) fn new<P, R, F>(
        call: &'static str,
        name: &'static str,
        summary: &'static str,
        handler: impl Fn(Request, P) -> F + Send + Sync + 'static,
    ) -> Self
    where
        P: DeserializeOwned + JsonSchema,
        R: Reply,
        F: Future<Output = Outcome<R>> + Send + 'static,
    {
        let handle: Handle<Request> = Arc::new(move |request, query| {
            let parameters =
                parameters(query).map_err(|error| invalid(format!("the query ?{query} is invalid: {error}")))?;
            Ok(handler(request, parameters).map(|reply| reply.map(R::respond).map_err(with_hint)).boxed())
        });
        Self::with::<P, R>(call, name, summary, Handler::Request(handle))
    }

    pub(super) fn of_runs<P, R, F>(
        call: &'static str,
        name: &'static str,
        summary: &'static str,
        handler: impl Fn(Call, P) -> F + Send + Sync + 'static,
    ) -> Self
    where
        P: DeserializeOwned + JsonSchema,
        R: Reply,
        F: Future<Output = Outcome<R>> + Send + 'static,
    {
        let handle: Handle<Call> = Arc::new(move |call, query| {
            // Of a repeated parameter, the last value counts.
            let pairs = BTreeMap::from_iter(form_urlencoded::parse(query.as_bytes()));
            let last = form_urlencoded::Serializer::new(String::new()).extend_pairs(&pairs).finish();
            let parameters = parameters(&last).map_err(|error| invalid(explain::<P>(&pairs, error.path())))?;
            Ok(handler(call, parameters).map(|reply| reply.map(R::respond)).boxed())
        });
        Self::with::<P, R>(call, name, summary, Handler::Run(handle))
    }

    fn with<P: JsonSchema, R: Reply>(
        call: &'static str,
        name: &'static str,
        summary: &'static str,
        handler: Handler,
    ) -> Self {
        let (method, path) = call.split_once(' ').expect("a method and a path");
        Self {
            method,
            path,
            name,
            summary,
            takes: Takes::Nothing,
            parameters: P::json_schema,
            reply: R::schema,
            may_be_pending: R::MAY_BE_PENDING,
            may_create: R::MAY_CREATE,
            handler,
        }
    }

    pub(super) fn takes(self, takes: Takes) -> Self {
        Self { takes, ..self }
    }

    pub(super) fn add_to(self, router: Router, server: Arc<Server>, surveyor: Arc<Surveyor>) -> Router {
        let Self { method, path, takes, handler, .. } = self;
        let filter =
            method.parse::<http::Method>().ok().and_then(|it| MethodFilter::try_from(it).ok()).expect("a method");
        let serve = move |request: axum::extract::Request| async move {
            let handler = match handler {
                Handler::Request(handler) => handler,
                Handler::Run(handler) => {
                    let query = request.uri().query().unwrap_or_default().to_owned();
                    let answer = async { handler(Call::from_request(request, &server).await?, &query)?.await };
                    return answer.await.into_response();
                }
            };
            let (parts, body) = request.into_parts();
            let body = Arc::new(Mutex::new(body));
            let answer = async {
                check_origin(&server, &parts)?;
                let uri = parts.uri.clone();
                let call = Call::without_body(parts, &server).await?;
                let idempotency = Idempotency::of(&call, method, &uri).await?;
                let request = Request { call, surveyor, idempotency, body: body.clone() };
                // A setting that is sent there must not be ignored.
                if takes == Takes::Nothing && !["", "{}"].contains(&request.text().await?.trim()) {
                    return Err(invalid("this route takes no body; its parameters go into the URL"));
                }
                handler(request, uri.query().unwrap_or_default())?.await
            };
            let response = answer.await.into_response();
            hear_out(&*server.io.clock, take(&body)).await;
            response
        };
        router.route(path, on(filter, serve))
    }
}

fn parameters<P: DeserializeOwned>(query: &str) -> Result<P, serde_path_to_error::Error<serde_urlencoded::de::Error>> {
    serde_path_to_error::deserialize(serde_urlencoded::Deserializer::new(form_urlencoded::parse(query.as_bytes())))
}

/// Why `P` does not take the parameter at `path`. Any text is a string, so only numbers and flags can be malformed.
fn explain<P: JsonSchema>(pairs: &BTreeMap<Cow<'_, str>, Cow<'_, str>>, path: &serde_path_to_error::Path) -> String {
    let name = path.to_string();
    let schema = P::json_schema(&mut SchemaGenerator::default()).to_value();
    let (Some(known), Some(value)) = (schema["properties"].get(&name), pairs.get(&*name)) else {
        return format!("this route has no parameter {name:?}");
    };
    let what = if known["type"] == "boolean" { "true or false" } else { "a whole number in its range" };
    format!("{name}={value:?} is not {what}")
}

/// The cluster's plain refusal names nothing, because etcd's clients compare its text.
fn with_hint(Refusal(status, mut why): Refusal) -> Refusal {
    if status == StatusCode::FORBIDDEN && !why.contains("namespace") {
        why += "; a name without NAMESPACE: is in the namespace default. See your permissions: cairn namespace list";
    }
    Refusal(status, cairn_jobs::change::with_remedy(why))
}
