//! Which web pages may call the ingress (CORS). Any other page could act in its visitor's name.

use cairn_server::Server;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;

use super::route::Refusal;
use super::{Port, unserved};
use crate::api::origin::check_host;

/// Checks that a text is an origin as browsers send it.
pub(crate) fn check_origin(text: &str) -> Result<(), String> {
    let url: http::Uri = text.parse().unwrap_or_default();
    let has_default_port =
        matches!((url.scheme_str(), url.port_u16()), (Some("http"), Some(80)) | (Some("https"), Some(443)));
    let plain = url.scheme().zip(url.authority()).map(|(scheme, host)| format!("{scheme}://{host}"));
    if plain.as_deref() == Some(text) && !has_default_port && !text.contains(['*', '@']) {
        return Ok(());
    }
    Err(format!("{text:?} is not an origin such as https://shop.example, without a path, a wildcard or a default port"))
}

/// The request's origin, if the operator has allowed it.
pub(super) fn allowed<'a>(port: &Port, parts: &'a Parts) -> Option<&'a HeaderValue> {
    let Port::Calls { origins } = port else { return None };
    parts
        .headers
        .get(header::ORIGIN)
        .filter(|page| origins.iter().any(|it| it.as_bytes().eq_ignore_ascii_case(page.as_bytes())))
}

/// Refuses the request of any web page. A URL typed into the browser is allowed.
pub(super) fn refuse(server: &Server, parts: &Parts) -> Result<(), Refusal> {
    if parts.headers.get("sec-fetch-site").is_some_and(|site| site != "none")
        || parts.headers.contains_key(header::ORIGIN)
    {
        return Err((403, "requests from web pages are refused; --ingress-origin lets a page call handlers".into()));
    }
    check_host(parts, || server.address_of(server.identity.id)).map_err(unserved)
}

/// Lets an allowed page read a response. It may send a token, but no cookie and no client certificate.
pub(super) fn share(page: &HeaderValue, parts: &Parts, headers: &mut HeaderMap) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, page.clone());
    headers.insert(header::VARY, header::ORIGIN.into());
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    if let Some(asked) = parts.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, asked.clone());
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, 600.into());
    }
}
