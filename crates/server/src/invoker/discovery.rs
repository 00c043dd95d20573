//! Asks a program for its manifest, and reads its services from that.

use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_model::limits::DISCOVERY_BYTES_MAX;
use cairn_model::proto::v1::durable_service::Kind;
use cairn_model::proto::v1::{Deployment, DurableHandler, DurableService, HandlerAccess, PutDeployment};
use cairn_model::rules::task::cut;
use cairn_model::time::WallTime;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use serde::Deserialize;

use super::endpoint::{Endpoint, Signer, refusal, root_cause};
use crate::Server;

const PROTOCOLS: RangeInclusive<u32> = 6..=7;
const ACCEPTED: &str = "application/vnd.restate.endpointmanifest.v4+json, application/vnd.restate.endpointmanifest.v3+json, \
                        application/vnd.restate.endpointmanifest.v2+json, application/vnd.restate.endpointmanifest.v1+json";
/// The timeout for each HTTP version that is tried.
const TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    protocol_mode: Option<String>,
    min_protocol_version: u32,
    max_protocol_version: u32,
    services: Vec<Service>,
}

#[derive(Deserialize)]
struct Service {
    name: String,
    ty: String,
    handlers: Vec<Handler>,
    #[serde(flatten)]
    options: Options,
}

#[derive(Deserialize)]
struct Handler {
    name: String,
    ty: Option<String>,
    output: Option<Output>,
    #[serde(flatten)]
    options: Options,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Output {
    content_type: Option<String>,
    set_content_type_if_empty: Option<bool>,
}

/// A handler's settings override its service's. Times are in milliseconds.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Options {
    inactivity_timeout: Option<u64>,
    abort_timeout: Option<u64>,
    journal_retention: Option<u64>,
    idempotency_retention: Option<u64>,
    workflow_completion_retention: Option<u64>,
    enable_lazy_state: Option<bool>,
    ingress_private: Option<bool>,
    retry_policy_initial_interval: Option<u64>,
    retry_policy_max_interval: Option<u64>,
    retry_policy_max_attempts: Option<u64>,
    retry_policy_exponentiation_factor: Option<f64>,
    retry_policy_on_max_attempts: Option<String>,
}

/// Why a program's services are not known.
pub struct NotDiscovered {
    /// The error message, with the cause.
    pub why: String,
    /// It has answered, and would answer the same again.
    pub has_answered: bool,
}

/// Describes the program at a URL. It tries HTTP/2 first, unless told otherwise.
pub async fn discover(
    server: &Server,
    signer: &Signer,
    url: &str,
    is_http1: bool,
    headers: &http::HeaderMap,
) -> Result<PutDeployment, NotDiscovered> {
    let io = &server.io;
    let mut first_failure = None;
    for is_http1 in [false, true].into_iter().skip(is_http1.into()) {
        let ask = || fetch(Endpoint::new(io, url, is_http1), signer, server.agreed_wall(), headers.clone());
        // One broken connection shows neither that the program is down, nor that it lacks this version of HTTP.
        let ask_twice = async {
            match ask().await {
                Err(_) => ask().await,
                answer => answer,
            }
        };
        match io.clock.timeout(TIMEOUT, ask_twice).await {
            Ok(Ok(found)) => {
                return found
                    .map_err(|why| NotDiscovered { why: format!("{url}/discover: {why}"), has_answered: true });
            }
            Ok(Err(why)) => first_failure = first_failure.or(Some(why)),
            Err(_) => first_failure = first_failure.or(Some(format!("no answer within {TIMEOUT:?}"))),
        }
    }
    let why = format!("this member cannot reach {url}: {}", first_failure.unwrap_or_default());
    Err(NotDiscovered { why, has_answered: false })
}

/// The outer error says that there was no answer.
async fn fetch(
    endpoint: Endpoint,
    signer: &Signer,
    now: WallTime,
    headers: http::HeaderMap,
) -> Result<Result<PutDeployment, String>, String> {
    let (parts, body) = endpoint
        .request((&endpoint.connection(), signer), now, ("/discover", ACCEPTED), headers, None)
        .await
        .map_err(|error| super::endpoint::root_cause(&error))?
        .into_parts();
    match parts.status {
        status if status.is_server_error() => return Err(refusal(status)),
        status if !status.is_success() => return Ok(Err(refusal(status))),
        _ => {}
    }
    let body = match Limited::new(body, DISCOVERY_BYTES_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => {
            return Ok(Err(format!("a manifest has at most {DISCOVERY_BYTES_MAX} bytes")));
        }
        Err(error) => return Err(root_cause(&*error)),
    };
    let sdk = parts.headers.get("x-restate-server").and_then(|it| it.to_str().ok()).unwrap_or_default();
    let (url, is_http1) = (endpoint.url.clone(), endpoint.is_http1);
    Ok(read(&body, Deployment { url, is_http1, sdk: cut(sdk, 100).into(), ..Deployment::default() }))
}

/// Reads a manifest.
///
/// # Errors
/// It is malformed, or of no protocol that this version speaks.
pub fn read(manifest: &[u8], deployment: Deployment) -> Result<PutDeployment, String> {
    let malformed =
        |error: serde_json::Error| format!("this is not a manifest of Restate's SDKs: {:.300}", error.to_string());
    let manifest: Manifest = serde_json::from_slice(manifest).map_err(malformed)?;
    let offered = manifest.min_protocol_version..=manifest.max_protocol_version;
    let protocol = PROTOCOLS.rev().find(|it| offered.contains(it));
    let protocol =
        protocol.ok_or_else(|| format!("its SDK speaks the protocols {offered:?}; supported are {PROTOCOLS:?}"))?;
    let is_streaming = !deployment.is_http1 && manifest.protocol_mode.as_deref() != Some("REQUEST_RESPONSE");
    let services = manifest.services.iter().map(service).collect::<Result<_, _>>()?;
    Ok(PutDeployment { deployment: Some(Deployment { protocol, is_streaming, ..deployment }), services, force: false })
}

fn service(service: &Service) -> Result<DurableService, String> {
    let (kind, usual) = match &*service.ty {
        "SERVICE" => (Kind::Service, HandlerAccess::Stateless),
        "VIRTUAL_OBJECT" => (Kind::Object, HandlerAccess::Exclusive),
        "WORKFLOW" => (Kind::Workflow, HandlerAccess::Main),
        other => return Err(format!("services of the type {other:.100} are not supported")),
    };
    let handlers = service.handlers.iter().map(|it| {
        let access = match it.ty.as_deref().filter(|_| kind != Kind::Service) {
            None => usual,
            Some("SHARED") => HandlerAccess::Shared,
            Some("EXCLUSIVE") => HandlerAccess::Exclusive,
            Some("WORKFLOW") => HandlerAccess::Main,
            Some(other) => return Err(format!("handlers of the type {other:.100} are not supported")),
        };
        Ok(handler(it, access, &service.options))
    });
    let handlers = handlers.collect::<Result<_, _>>()?;
    Ok(DurableService { name: service.name.clone(), kind: kind.into(), handlers, ..DurableService::default() })
}

fn handler(
    Handler { name, output, options: own, .. }: &Handler,
    access: HandlerAccess,
    shared: &Options,
) -> DurableHandler {
    let number = |of: fn(&Options) -> Option<u64>| of(own).or(of(shared));
    let is_set = |of: fn(&Options) -> Option<bool>| of(own).or(of(shared)) == Some(true);
    let factor = own.retry_policy_exponentiation_factor.or(shared.retry_policy_exponentiation_factor);
    DurableHandler {
        name: name.clone(),
        access: access.into(),
        is_private: is_set(|it| it.ingress_private),
        has_lazy_state: is_set(|it| it.enable_lazy_state),
        content_type: output
            .as_ref()
            .map_or("application/json".into(), |it| it.content_type.clone().unwrap_or_default()),
        always_has_type: output.as_ref().is_some_and(|it| it.set_content_type_if_empty == Some(true)),
        inactivity_ms: number(|it| it.inactivity_timeout),
        abort_ms: number(|it| it.abort_timeout),
        retention_ms: match access {
            HandlerAccess::Main => number(|it| it.workflow_completion_retention),
            _ => number(|it| it.journal_retention),
        },
        idempotency_ms: number(|it| it.idempotency_retention),
        retry_first_ms: number(|it| it.retry_policy_initial_interval),
        retry_most_ms: number(|it| it.retry_policy_max_interval),
        retry_factor: factor.map(|factor| (factor * 1_000.0) as u64),
        attempts: number(|it| it.retry_policy_max_attempts),
        gives_up: is_set(|it| it.retry_policy_on_max_attempts.as_ref().map(|it| it == "KILL")),
    }
}
