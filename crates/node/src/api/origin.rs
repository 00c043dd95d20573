//! Which web pages may call a node. Any page that a person opens could otherwise call in that person's name.

use std::net::IpAddr;

use cairn_model::ids::Address;
use cairn_model::io::Shown;
use cairn_server::Server;
use http::Uri;
use http::header::{ACCEPT_LANGUAGE, HOST, HeaderMap, ORIGIN, USER_AGENT};
use http::request::Parts;
use http::uri::Authority;
use tonic::Status;

const REFUSED: &str = "requests from web pages are refused";

/// Refuses a page's request to anything but the JSON gateway: a page can send the bytes of a gRPC call.
pub(super) fn refuse_pages(parts: &Parts) -> Result<(), Status> {
    match parts.headers.contains_key(ORIGIN) && parts.method != http::Method::GET {
        true => Err(Status::permission_denied(REFUSED)),
        false => Ok(()),
    }
}

/// Refuses the request of a page other than this member's own: its origin must be the host that it calls.
pub(super) fn check_origin(server: &Server, parts: &Parts) -> Result<(), Status> {
    if let Some(origin) = parts.headers.get(ORIGIN) {
        let origin = Uri::try_from(origin.as_bytes()).unwrap_or_default();
        let is_downgrade = server.io.network.scheme() == "https" && origin.scheme_str() != Some("https");
        if is_downgrade || origin.authority().is_none_or(|page| Some(page.as_str()) != called(parts)) {
            return Err(Status::permission_denied(REFUSED));
        }
    }
    check_host(parts, || server.address_of(server.identity.id))
}

/// Refuses a browser's request to a foreign host name, on a node without a token. The owner of that name can point it
/// at this node after its page has loaded (DNS rebinding), and the page's requests then count as same-origin.
pub(super) fn check_host(parts: &Parts, own: impl FnOnce() -> Result<Option<Address>, Status>) -> Result<(), Status> {
    if parts.extensions.get::<Shown>().is_some() || !is_browser(&parts.headers) {
        return Ok(());
    }
    // Without a host the call comes from within this process.
    let Some(called) = called(parts) else { return Ok(()) };
    let authority = called.parse::<Authority>().map_err(|_| Status::permission_denied(REFUSED))?;
    let host = authority.host().trim_matches(['[', ']']);
    let is_safe = host == "localhost"
        || host.parse::<IpAddr>().is_ok()
        || own()?.is_some_and(|own| own.host().eq_ignore_ascii_case(host));
    match is_safe {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "{REFUSED} at {host}: in a cluster without a token, open the dashboard at the member's own address"
        ))),
    }
}

fn called(parts: &Parts) -> Option<&str> {
    parts.uri.authority().map(Authority::as_str).or_else(|| parts.headers.get(HOST)?.to_str().ok())
}

/// Whether a request may come from a browser. A same-origin GET has no `Origin`, and over plain HTTP no `Sec-Fetch-*`
/// either. A page can change `Accept-Language`, but cannot remove it.
fn is_browser(headers: &HeaderMap) -> bool {
    let has = |name: &str| headers.contains_key(name);
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let has_browser_agent = agent.starts_with("Mozilla/") && !agent.contains("PowerShell");
    // Node.js's `fetch` sends the mode alone, which no browser does and no page can.
    let is_node = has("sec-fetch-mode") && !has("sec-fetch-site");
    has(ORIGIN.as_str()) || has("sec-fetch-site") || !is_node && (has(ACCEPT_LANGUAGE.as_str()) || has_browser_agent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(host: &str, headers: &[(&str, &str)]) -> bool {
        let request = headers.iter().fold(http::Request::get("/metrics"), |it, (name, value)| it.header(*name, *value));
        let (parts, ()) = request.header(HOST, host).body(()).unwrap().into_parts();
        check_host(&parts, || Ok("n1.example:7400".parse().ok())).is_ok()
    }

    #[test]
    fn only_browsers_are_refused_a_foreign_name() {
        let browsers: [&[_]; 3] = [
            &[("user-agent", "Mozilla/5.0 (X11; Linux x86_64)")],
            &[("user-agent", "curl/8"), ("accept-language", "*")],
            &[("sec-fetch-site", "same-origin"), ("sec-fetch-mode", "cors")],
        ];
        for headers in browsers {
            assert!(!passes("other.example:7400", headers), "{headers:?}");
            assert!(["localhost:1", "127.0.0.1:1", "[::1]:1", "N1.example"].iter().all(|host| passes(host, headers)));
        }
        let programs: [&[_]; 3] = [
            &[("user-agent", "Prometheus/2.42")],
            &[("user-agent", "node"), ("accept-language", "*"), ("sec-fetch-mode", "cors")],
            &[("user-agent", "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4")],
        ];
        assert!(programs.iter().all(|headers| passes("other.example:7400", headers)));
    }
}
