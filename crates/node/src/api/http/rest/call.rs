//! One HTTP request below `/v1`: who makes it, its way to the state, and its answer as JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderMap, ORIGIN};
use axum::response::{IntoResponse, Response};
use cairn_model::error::{AuthReject, Reject};
use cairn_model::limits::RUN_VALUE_BYTES_MAX;

use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    Command, NamespacePermission, QueryRequest, Rejection, query_reply, query_request, reply,
};

use cairn_server::{Caller, Server};
use cairn_state::command::{self, Checked};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::api::origin::check_host;

/// An answer that says why nothing was done.
pub(crate) struct Refusal(pub(crate) StatusCode, pub(crate) String);

pub(crate) type Answer = Result<Response, Refusal>;

pub(crate) fn answer(status: StatusCode, document: &Value) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], format!("{document}\n")).into_response()
}

pub(crate) fn invalid(why: impl Into<String>) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, why.into())
}

pub(crate) async fn wrong_method(method: http::Method, uri: http::Uri) -> Refusal {
    Refusal(
        StatusCode::METHOD_NOT_ALLOWED,
        format!("{} does not take {method}; the header Allow lists the methods", uri.path()),
    )
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        answer(self.0, &json!({ "error": self.1 }))
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(code, status.message().into())
    }
}

fn rejected(rejection: &Rejection) -> Refusal {
    let reject = command::reject(rejection);
    let code = match &reject {
        Some(Reject::NotFound(_)) => StatusCode::NOT_FOUND,
        Some(Reject::Conflict(_)) => StatusCode::CONFLICT,
        Some(Reject::Auth(_)) => StatusCode::FORBIDDEN,
        Some(Reject::LimitReached { .. }) => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::BAD_REQUEST,
    };
    Refusal(code, reject.map(|reject| reject.to_string()).unwrap_or_default())
}

pub(crate) fn unexpected() -> Refusal {
    Status::internal("unexpected reply type").into()
}

pub(crate) struct Call {
    pub(crate) server: Arc<Server>,
    pub(crate) caller: Caller,
    headers: HeaderMap,
    /// The decoded segments of the path, by their names in the route.
    path: BTreeMap<String, String>,
    pub(crate) body: Bytes,
}

impl FromRequest<Arc<Server>> for Call {
    type Rejection = Refusal;

    async fn from_request(request: Request, server: &Arc<Server>) -> Result<Self, Refusal> {
        let (parts, body) = request.into_parts();
        // A web page could act in its visitor's name (CSRF). A URL typed into the browser is allowed.
        if parts.headers.get("sec-fetch-site").is_some_and(|site| site != "none") || parts.headers.contains_key(ORIGIN)
        {
            return Err(Status::permission_denied("requests from web pages are refused").into());
        }
        check_host(&parts, || server.address_of(server.identity.id))?;
        let call = Self::without_body(parts, server).await?;
        // A value that is somewhat too large gets the error that names its size.
        let too_long = |_| {
            let why = format!("the body is incomplete, or too large: a value has at most {RUN_VALUE_BYTES_MAX} bytes");
            Refusal(StatusCode::PAYLOAD_TOO_LARGE, why)
        };
        let body = axum::body::to_bytes(body, 2 * RUN_VALUE_BYTES_MAX).await.map_err(too_long)?;
        Ok(Self { body, ..call })
    }
}

impl Call {
    pub(crate) async fn without_body(mut parts: http::request::Parts, server: &Arc<Server>) -> Result<Self, Refusal> {
        let path = Path::from_request_parts(&mut parts, server).await.map_err(|error| invalid(error.body_text()))?.0;
        let caller = parts.extensions.remove().unwrap_or_default();
        Ok(Self { server: server.clone(), caller, headers: parts.headers, path, body: Bytes::new() })
    }

    /// A segment of the path; empty if the route has none of that name.
    pub(crate) fn segment(&self, name: &str) -> String {
        self.path.get(name).cloned().unwrap_or_default()
    }

    pub(crate) fn header(&self, name: &str) -> Result<Option<&str>, Refusal> {
        let value = self.headers.get(name).map(|value| value.to_str()).transpose();
        value.map_err(|_| invalid(format!("the header {name} is not ASCII")))
    }

    /// The body as a value. An empty one is `null`.
    pub(crate) fn value(&self) -> Bytes {
        if self.body.is_empty() { Bytes::from_static(b"null") } else { self.body.clone() }
    }

    pub(crate) async fn execute(&self, kind: Kind) -> Result<reply::Kind, Refusal> {
        self.execute_command(self.caller.command(kind)).await
    }

    pub(crate) async fn execute_command(&self, mut command: Command) -> Result<reply::Kind, Refusal> {
        let denied = |reject: AuthReject| Refusal(StatusCode::FORBIDDEN, reject.to_string());
        self.caller.may_propose().map_err(denied)?;
        self.server.fill_in(&mut command).await?;
        let command = Checked::new(command).map_err(|reject| invalid(reject.to_string()))?;
        crate::api::grpc::blobs::check_sizes(&self.server, command.kind()).await?;
        match self.server.execute_borrowed(&command, self.server.deadline_in(None)).await?.kind {
            Some(reply::Kind::Rejection(rejection)) => Err(rejected(&rejection)),
            Some(reply) => {
                if crate::api::run_spans::is_traced(&self.server, command.kind()) {
                    crate::api::run_spans::record(&self.server, command.kind(), &reply);
                }
                Ok(reply)
            }
            None => Err(unexpected()),
        }
    }

    pub(crate) async fn query(&self, kind: query_request::Kind) -> Result<query_reply::Kind, Refusal> {
        self.ask(QueryRequest { kind: Some(kind), ..QueryRequest::default() }).await
    }

    pub(crate) async fn ask(&self, query: QueryRequest) -> Result<query_reply::Kind, Refusal> {
        match self.server.query(query, &self.caller, self.server.deadline_in(None)).await?.kind {
            Some(query_reply::Kind::Rejection(rejection)) => Err(rejected(&rejection)),
            kind => kind.ok_or_else(unexpected),
        }
    }

    /// Refuses a caller without a permission in a namespace, or with `None` in any.
    pub(crate) async fn authorize(&self, within: Option<&str>, permission: NamespacePermission) -> Result<(), Refusal> {
        let checked = self.server.authorize(self.server.deadline_in(None), |head, rows| {
            Ok(self.caller.rights_in(head, rows)?.in_namespace(within, permission))
        });
        let place = within.map_or("a namespace".into(), |name| format!("the namespace {name}"));
        checked.await?.map_err(|_| {
            Refusal(StatusCode::FORBIDDEN, format!("this needs the permission {} in {place}", permission.name()))
        })
    }
}
