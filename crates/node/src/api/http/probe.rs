//! etcd's plain HTTP endpoints: `GET /health`, `/livez` and `/readyz` for monitoring, and `GET /version`. Also the
//! fallback for unknown paths.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use cairn_model::io::{HEALTH, LIVEZ, READYZ, VERSION, is_grpc};
use cairn_server::Server;
use tonic::Status;

use crate::api::{Entered, Health};
use crate::worker::remote::Remote;

/// The etcd version whose API is implemented. Clients use it to detect features.
pub const ETCD_VERSION: &str = "3.6.17";

/// The version reported for the cluster and its storage.
pub const ETCD_MINOR: &str = "3.6.0";

/// Timeout of a health check's quorum read (also etcd's value).
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);

/// The maximum number of concurrent probes.
const ASKING_MAX: usize = 64;

const JSON: [(axum::http::HeaderName, &str); 1] = [(CONTENT_TYPE, "application/json")];

/// Handler state: the server, and the number of probes in progress.
type Asking = State<(Arc<Server>, Arc<AtomicUsize>)>;

/// The routes of a member that keeps the state.
pub fn routes(node: Arc<Server>, status: &Health) -> Router {
    let routes = Router::new().route(HEALTH, get(health)).route(READYZ, get(readyz));
    let routes = routes.route_layer(from_fn_with_state(status.clone(), unless_stopping));
    routes.route(LIVEZ, get(livez)).route(VERSION, get(version)).with_state((node, Arc::default()))
}

/// The routes of a worker-only node. It is healthy and ready while a server sends it its assignments.
pub(crate) fn worker_routes(remote: Arc<Remote>, status: &Health) -> Router {
    let health = async |State(remote): State<Arc<Remote>>| match remote.trouble() {
        None => (StatusCode::OK, JSON, r#"{"health":"true","reason":""}"#.to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, JSON, format!(r#"{{"health":"false","reason":"{why}"}}"#)),
    };
    let readyz = async |State(remote): State<Arc<Remote>>| told(remote.trouble().map(|_| "assignments"));
    let routes = Router::new().route(HEALTH, get(health)).route(READYZ, get(readyz));
    let routes = routes.route_layer(from_fn_with_state(status.clone(), unless_stopping));
    routes.route(LIVEZ, get(async || told(None))).with_state(remote)
}

/// Fails a probe from the start of a graceful stop, so that load balancers leave the node before its ports close.
async fn unless_stopping(State(status): State<Health>, request: Request, probe: Next) -> Response {
    if !status.has_ended() {
        probe.run(request).await
    } else if request.uri().path() == HEALTH {
        (StatusCode::SERVICE_UNAVAILABLE, JSON, r#"{"health":"false","reason":"the node is stopping"}"#).into_response()
    } else {
        told(Some("shutdown"))
    }
}

/// The request's query parameters. They are not percent-decoded: none that is recognized here needs it.
fn parameters(request: &Request) -> impl Iterator<Item = (&str, &str)> {
    let pairs = request.uri().query().unwrap_or_default().split('&');
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Runs the checks that are not excluded, and returns the name of the first that fails.
async fn ailment(node: &Server, checks: &[Check], excluded: &[&str]) -> Option<&'static str> {
    let head = node.reader.view().map(|(head, _)| head).ok();
    for check in checks.iter().filter(|check| !excluded.contains(&check.name())) {
        let fine = match check {
            Check::Space => head.as_ref().is_none_or(|head| head.alarms_no_space == 0) && !node.is_short_of_space(),
            Check::Corruption(_) => head.as_ref().is_some_and(|head| head.alarms_corrupt == 0),
            Check::State => head.is_some(),
            Check::Majority => node.read_barrier(node.io.clock.now() + PATIENCE).await.is_ok(),
        };
        if !fine {
            return Some(check.name());
        }
    }
    None
}

/// A health check. Its name is the one that etcd uses on the same endpoint.
enum Check {
    Space,
    Corruption(&'static str),
    State,
    Majority,
}

impl Check {
    fn name(&self) -> &'static str {
        match self {
            Self::Space => "NOSPACE",
            Self::Corruption(name) => name,
            Self::State => "serializable_read",
            Self::Majority => "linearizable_read",
        }
    }
}

/// Runs a probe. Concurrency is limited, because the endpoints need no authentication.
async fn probe(
    State((node, asking)): Asking,
    request: Request,
    checks: &[Check],
    answer: impl FnOnce(Option<&'static str>) -> Response,
) -> Response {
    let Some(_entered) = Entered::among(&asking, ASKING_MAX) else {
        return StatusCode::TOO_MANY_REQUESTS.into_response();
    };
    let excluded: Vec<&str> =
        parameters(&request).filter(|(name, _)| *name == "exclude").map(|(_, value)| value).collect();
    answer(ailment(&node, checks, &excluded).await)
}

/// A member is healthy if no alarm is raised and a read succeeds: a linearizable one, or a local one with
/// `serializable=true`.
async fn health(node: Asking, request: Request) -> Response {
    let alone = parameters(&request).any(|parameter| parameter == ("serializable", "true"));
    let checks = [Check::Space, Check::Corruption("CORRUPT"), if alone { Check::State } else { Check::Majority }];
    let short =
        node.0.0.is_short_of_space().then(|| format!(": member {} is short of disk space", node.0.0.identity.id));
    probe(node, request, &checks, |ailment| match ailment {
        None => (JSON, r#"{"health":"true","reason":""}"#).into_response(),
        Some(name) => {
            let alarm = if ["NOSPACE", "CORRUPT"].contains(&name) { "ALARM " } else { "" };
            let cause = short.filter(|_| name == "NOSPACE").unwrap_or_default();
            let text = format!(r#"{{"health":"false","reason":"{alarm}{name}{cause}"}}"#);
            (StatusCode::SERVICE_UNAVAILABLE, JSON, text).into_response()
        }
    })
    .await
}

/// A member is live if it answers. One that cannot read its state stops or heals by itself, and a restart would only
/// interrupt the healing.
async fn livez(node: Asking, request: Request) -> Response {
    probe(node, request, &[], told).await
}

/// A member is ready if a linearizable read succeeds and no corruption alarm is raised.
async fn readyz(node: Asking, request: Request) -> Response {
    probe(node, request, &[Check::Corruption("data_corruption"), Check::State, Check::Majority], told).await
}

fn told(ailment: Option<&'static str>) -> Response {
    match ailment {
        None => "ok\n".into_response(),
        Some(name) => (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{name} failed\n")).into_response(),
    }
}

async fn version() -> Response {
    let text = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_MINOR}","storage":"{ETCD_MINOR}"}}"#);
    (JSON, text).into_response()
}

/// The fallback for unknown paths.
pub(crate) async fn nowhere(request: Request) -> Response {
    let path = request.uri().path();
    match is_grpc(request.headers()) {
        true => Status::unimplemented(format!("unknown service {path}")).into_http(),
        false if path.starts_with("/v1/") => super::rest::call::Refusal(
            StatusCode::NOT_FOUND,
            format!("{path}: there is nothing here; /v1/openapi.json lists the routes"),
        )
        .into_response(),
        false => (StatusCode::NOT_FOUND, format!("{path}: there is nothing here\n")).into_response(),
    }
}
