//! The files of the dashboard, from `ui/`, and which page may call a member.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, ORIGIN, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{StatusCode, Uri};
use tonic::Status;

use crate::io::{DASHBOARD, Shown};
use crate::server::Server;

/// The page loads and calls nothing but its member, is in no frame, and cannot turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Name and text of each file; `build.rs` lists them.
const FILES: &[(&str, &str)] = &include!(concat!(env!("OUT_DIR"), "/ui.rs"));

/// Gives the text of a file by its name, in place of the embedded ones.
pub(crate) type Pages = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

pub(super) fn routes(pages: Option<Pages>) -> Router {
    let embedded = |name: &str| FILES.iter().find(|(known, _)| *known == name).map(|(_, text)| (*text).to_owned());
    Router::new()
        .route(DASHBOARD, get(async || Redirect::temporary("/ui/")))
        .route("/ui/", get(file))
        .route("/ui/{name}", get(file))
        .with_state(pages.unwrap_or_else(|| Arc::new(embedded)))
}

async fn file(State(pages): State<Pages>, uri: Uri) -> Response {
    // One segment, which is not decoded: it cannot lead out of a directory.
    let name = uri.path().rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("index.html");
    let kinds = [
        (".html", "text/html; charset=utf-8"),
        (".js", "text/javascript"),
        (".css", "text/css"),
        (".svg", "image/svg+xml"),
    ];
    let kind = kinds.into_iter().find(|(end, _)| name.ends_with(end));
    let Some((kind, text)) = kind.and_then(|(_, kind)| Some((kind, pages(name)?))) else {
        return (StatusCode::NOT_FOUND, "the dashboard has no such file\n").into_response();
    };
    let headers = [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}

/// Refuses the request of a page other than this member's own: any page that a person looks at could call in that person's name.
///
/// The origin must be the host that is called. That alone does not do where a caller needs no token: the owner of a name can point it at
/// this member after its page has loaded (DNS rebinding). There the host must be one that no stranger owns.
pub(super) fn check_origin(server: &Server, parts: &Parts) -> Result<(), Status> {
    let Some(origin) = parts.headers.get(ORIGIN) else { return Ok(()) };
    let origin = Uri::try_from(origin.as_bytes()).unwrap_or_default();
    let called = parts.uri.authority().map(|host| host.as_str()).or_else(|| parts.headers.get(HOST)?.to_str().ok());
    let is_downgrade = server.io.network.scheme() == "https" && origin.scheme_str() != Some("https");
    let Some(page) = origin.authority().filter(|page| Some(page.as_str()) == called && !is_downgrade) else {
        return Err(Status::permission_denied("requests from web pages are refused"));
    };
    let host = page.host().trim_matches(['[', ']']);
    let is_safe = parts.extensions.get::<Shown>().is_some()
        || host == "localhost"
        || host.parse::<IpAddr>().is_ok()
        || server.address_of(server.identity.id)?.is_some_and(|own| own.host().eq_ignore_ascii_case(host));
    match is_safe {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "requests from web pages are refused at {host}: in a cluster without a token, open the \
             dashboard at the member's own address"
        ))),
    }
}
