//! Writes the routes as a configuration for Traefik's file provider.
//!
//! Traefik reads that file as a Go template, and then as YAML, of which JSON is a part. One bad character would cost all
//! sites their updates, so only texts of known characters go into it.

use bytes::Bytes;
use cairn_model::io::{lookup, variable};
use cairn_model::proto::v1::{RouteClaim, RouteTarget, RoutingTable};
use cairn_model::rules::namespace;
use cairn_model::rules::route::{CHALLENGE_PATH, CHALLENGE_PORT, covers};
use serde_json::{Value, json};

/// The file, in the directory of the proxy's templates.
pub const FILE: &str = "routes.yml";
/// The header in which the responder gets the account's thumbprint.
pub const THUMBPRINT_HEADER: &str = "Cairn-Thumbprint";
/// It answers once the file is loaded, whatever the host.
const HEALTH_PATH: &str = "/.well-known/cairn-proxy";

/// An exact host comes before a wildcard, and then a longer path before a shorter one. Cairn's own paths come first.
const EXACT_PRIORITY: usize = 1_000;
const OWN_PRIORITY: usize = 2_000;
/// Traefik repeats a request only if no instance has got it.
const ATTEMPTS: usize = 4;

/// `env` has the proxy's ports.
pub(crate) fn configuration(table: &RoutingTable, certificates: &[Bytes], env: &[(String, String)]) -> String {
    let port = |name| lookup(env, &variable("PORT", name)).unwrap_or_default();
    let responder = format!("http://127.0.0.1:{}", port(CHALLENGE_PORT));
    let mut http = json!({
        "routers": {
            "cairn-health": {
                "entryPoints": ["http"],
                "rule": format!("Path(`{HEALTH_PATH}`)"),
                "priority": OWN_PRIORITY,
                "service": "ping@internal",
            },
        },
        "services": { "cairn-challenges": { "loadBalancer": { "servers": [{ "url": responder }] } } },
        "middlewares": {
            "cairn-redirect": { "redirectScheme": { "scheme": "https", "port": port("https"), "permanent": true } },
            "cairn-retry": { "retry": { "attempts": ATTEMPTS } },
            "cairn-account": { "headers": { "customRequestHeaders": { THUMBPRINT_HEADER: table.thumbprint } } },
        },
        // An instance that closes an idle connection may lose the next request on it. gunicorn does so after two seconds.
        "serversTransports": {
            "cairn": {
                "forwardingTimeouts": { "dialTimeout": "1s", "idleConnTimeout": "1500ms" },
                "maxIdleConnsPerHost": 200,
            },
        },
    });
    for target in &table.routes {
        if let Some(claim) = &target.claim {
            let service = add_service(&mut http, claim, target);
            add_routers(&mut http, claim, &service, table);
        }
    }
    let mut configuration = json!({ "http": http });
    if !certificates.is_empty() {
        let pairs =
            certificates.iter().map(|pem| json!({ "certFile": blocks(pem, false), "keyFile": blocks(pem, true) }));
        configuration["tls"] = json!({ "certificates": Vec::from_iter(pairs) });
    }
    format!("{configuration:#}\n")
}

fn add_routers(http: &mut Value, claim: &RouteClaim, service: &str, table: &RoutingTable) {
    let RouteClaim { host, path, .. } = claim;
    // Traefik's log and metrics show the name, which must have neither a dot nor an @.
    let words = claim.name().replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let name = format!("{words}-{:x}", xxhash_rust::xxh3::xxh3_64(claim.name().as_bytes()));
    let (of_host, priority) = match host.strip_prefix("*.") {
        Some(parent) => {
            // The other paths of another namespace's host would bring its cookies here.
            let others = table.routes.iter().flat_map(|route| &route.claim).filter(|other| {
                other.host != *host
                    && covers(host, &other.host)
                    && namespace::of(&other.job) != namespace::of(&claim.job)
            });
            let exceptions = String::from_iter(others.map(|other| format!(" && !Host(`{}`)", other.host)));
            (format!("HostRegexp(`^[^.]+[.]{}$`){exceptions}", parent.replace('.', "[.]")), path.len() + 1)
        }
        None => (format!("Host(`{host}`)"), path.len() + EXACT_PRIORITY),
    };
    let rule = if path.is_empty() {
        of_host.clone()
    } else {
        format!("{of_host} && (Path(`{path}`) || PathPrefix(`{path}/`))")
    };
    let router = |port: &str, middleware: &str| {
        json!({
            "entryPoints": [port],
            "rule": rule,
            "priority": priority,
            "service": service,
            "middlewares": [middleware],
        })
    };
    http["routers"][format!("{name}-http")] =
        router("http", if claim.is_plain { "cairn-retry" } else { "cairn-redirect" });
    // A plain route has one, too. Otherwise another job's route for the same host would get its requests.
    http["routers"][&name] = router("https", "cairn-retry");
    http["routers"][&name]["tls"] = json!({});
    if claim.is_ordered() {
        http["routers"][format!("{name}-challenges")] = json!({
            "entryPoints": ["http"],
            "rule": format!("{of_host} && PathPrefix(`{CHALLENGE_PATH}`)"),
            "priority": OWN_PRIORITY,
            "service": "cairn-challenges",
            "middlewares": ["cairn-account"],
        });
    }
}

fn is_plain(text: &str, also: &[u8]) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || also.contains(&byte))
}

/// Returns the service's name. The routes to one port of a job share it. Without servers, Traefik answers 503.
fn add_service(http: &mut Value, claim: &RouteClaim, target: &RouteTarget) -> String {
    let RouteTarget { backends, health_path, health_timeout_ms, .. } = target;
    let name = format!("{}__{}", namespace::flat(&claim.job), claim.ports.join("_"));
    let addresses = backends.iter().map(|backend| &backend.address).filter(|address| is_plain(address, b"-._:[]"));
    let servers = Vec::from_iter(addresses.map(|address| json!({ "url": format!("http://{address}") })));
    let mut service = json!({ "loadBalancer": { "serversTransport": "cairn" } });
    if !servers.is_empty() {
        service["loadBalancer"]["servers"] = json!(servers);
    }
    // Traefik's own check works while the servers are away. It takes an instance out after one failure, so if that leaves
    // none, the cluster's verdict holds.
    if servers.len() > 1 && is_plain(health_path, b"-._~/?=&") {
        let [checked, all] = ["checked", "all"].map(|kind| format!("{name}__{kind}"));
        let timeout = if *health_timeout_ms == 0 { "5s".into() } else { format!("{health_timeout_ms}ms") };
        http["services"][&all] = service.clone();
        service["loadBalancer"]["healthCheck"] =
            json!({ "path": health_path, "interval": "2s", "timeout": timeout, "followRedirects": false });
        http["services"][&checked] = service;
        service = json!({ "failover": { "service": checked, "fallback": all } });
    }
    http["services"][&name] = service;
    name
}

/// The private keys in PEM, or the other blocks, without the text between them.
fn blocks(pem: &[u8], are_keys: bool) -> String {
    let mut kept = String::new();
    let mut is_inside = false;
    for line in String::from_utf8_lossy(pem).split(['\r', '\n', '\u{feff}']).map(str::trim) {
        is_inside |= line.starts_with("-----BEGIN ") && line.contains("PRIVATE KEY") == are_keys;
        if is_inside && is_plain(line, b"+/=- ") {
            kept.extend([line, "\n"]);
        }
        is_inside &= !line.starts_with("-----END ");
    }
    kept
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::Backend;

    use super::*;

    #[test]
    fn no_text_of_a_user_reaches_the_template_engine() {
        let backends = ["a:1", "b:1", "{{x}}:1"].map(|address| Backend { address: address.into(), worker: 1 }).into();
        let claim = Some(RouteClaim { host: "shop.test".into(), ..RouteClaim::default() });
        let routes = vec![RouteTarget { claim, backends, health_path: "/{{env}}".into(), health_timeout_ms: 0 }];
        let pem = "\u{feff}-----BEGIN CERTIFICATE-----\r\nQQ==\r\n-----END CERTIFICATE-----\r\nsubject={{\u{7f}}}\n";
        let text = configuration(&RoutingTable { routes, thumbprint: String::new() }, &[pem.into()], &[]);
        assert!(!text.contains("{{") && text.is_ascii(), "{text}");
        assert!(text.contains(r#""-----BEGIN CERTIFICATE-----\nQQ==\n-----END CERTIFICATE-----\n""#), "{text}");
    }
}
