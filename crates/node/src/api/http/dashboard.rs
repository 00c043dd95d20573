//! The files of the dashboard, from `ui/`.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use cairn_model::io::DASHBOARD;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use http::{StatusCode, Uri};

/// Content security policy: the page contacts only its own member, cannot be framed, and cannot turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Name and text of each file; `build.rs` lists them.
const FILES: &[(&str, &str)] = &include!(concat!(env!("OUT_DIR"), "/ui.rs"));

/// Looks up a file's text by name; replaces the embedded files.
pub type Pages = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

pub(crate) fn routes(pages: Option<Pages>) -> Router {
    let embedded = |name: &str| FILES.iter().find(|(known, _)| *known == name).map(|(_, text)| (*text).to_owned());
    Router::new()
        .route(DASHBOARD, get(async || Redirect::temporary("/ui/")))
        .route("/", get(async || Redirect::temporary("/ui/")))
        .route("/ui/", get(file))
        .route("/ui/{name}", get(file))
        .with_state(pages.unwrap_or_else(|| Arc::new(embedded)))
}

async fn file(State(pages): State<Pages>, uri: Uri) -> Response {
    // A single path segment, not percent-decoded, so path traversal is impossible.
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
