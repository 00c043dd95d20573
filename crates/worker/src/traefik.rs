//! Writes the routes as a configuration for Traefik's file provider.
//!
//! Traefik reads that file as a Go template, and then as YAML, of which JSON is a part. One bad character would cost all
//! sites their updates, so only texts of known characters go into it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_model::io::{lookup, variable};
use cairn_model::proto::v1::{Proxy, RouteClaim, RouteTarget, RoutingTable};
use cairn_model::rules::namespace;
use cairn_model::rules::route::{CHALLENGE_PATH, CHALLENGE_PORT, PUBLIC_PORTS, covers};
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

/// What a proxy's routers depend on, besides their routes.
struct Routers<'a> {
    /// The namespaces that route each host.
    routed: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The namespaces of each granted domain.
    granted: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// Traefik does not clean paths itself.
    has_raw_paths: bool,
    /// Clients that ask port 80 come through a forwarded port.
    may_be_forwarded: bool,
}

/// `env` has the proxy's ports.
pub(crate) fn configuration(
    table: &RoutingTable,
    certificates: &[Bytes],
    proxy: &Proxy,
    env: &[(String, String)],
) -> String {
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
            "cairn-redirect-public": { "redirectScheme": { "scheme": "https", "permanent": true } },
            "cairn-retry": { "retry": { "attempts": ATTEMPTS } },
            // Traefik replaces a client's X-Forwarded headers, and passes this one on.
            "cairn-headers": { "headers": { "customRequestHeaders": { "Forwarded": "" } } },
            "cairn-clean": { "replacePathRegex": { "regex": "//+", "replacement": "/" } },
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
    let routers = Routers::new(table, proxy.has_raw_paths, port("http") != "80");
    for target in &table.routes {
        if let Some(claim) = &target.claim {
            let service = add_service(&mut http, claim, target);
            routers.add(&mut http["routers"], claim, &service);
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

impl<'a> Routers<'a> {
    fn new(table: &'a RoutingTable, has_raw_paths: bool, may_be_forwarded: bool) -> Self {
        let mut routers = Self { routed: BTreeMap::new(), granted: BTreeMap::new(), has_raw_paths, may_be_forwarded };
        for claim in table.routes.iter().flat_map(|route| &route.claim) {
            routers.routed.entry(&claim.host).or_default().insert(namespace::of(&claim.job));
        }
        for grant in &table.grants {
            routers.granted.entry(&grant.domain).or_default().insert(&grant.namespace);
        }
        routers
    }

    /// A wildcard leaves out the hosts of other namespaces. Even their unrouted paths would bring their cookies here.
    fn host_rule(&self, RouteClaim { host, job, .. }: &RouteClaim) -> String {
        let Some(parent) = host.strip_prefix("*.") else { return format!("Host(`{host}`)") };
        let own = namespace::of(job);
        let routed = self.routed.iter().filter(|(_, owners)| owners.iter().any(|owner| *owner != own));
        let granted = self.granted.iter().filter(|(_, owners)| !owners.contains(own));
        let foreign =
            routed.chain(granted).map(|(other, _)| *other).filter(|other| other != host && covers(host, other));
        let mut rule = format!("HostRegexp(`^[^.]+[.]{}$`)", parent.replace('.', "[.]"));
        for other in BTreeSet::from_iter(foreign) {
            rule += &format!(" && !Host(`{other}`)");
        }
        rule
    }

    /// It begins with `&&`, unless it is empty.
    fn path_rule(&self, RouteClaim { path, has_raw_path, .. }: &RouteClaim) -> String {
        if !self.has_raw_paths {
            return if path.is_empty() {
                String::new()
            } else {
                format!(" && (Path(`{path}`) || PathPrefix(`{path}/`))")
            };
        }
        // A service that resolves `..` would serve what is outside its route. Browsers resolve it before they send it.
        let without_dots = " && !PathRegexp(`/[.][.]?(/|$)`)";
        if !path.is_empty() {
            return format!(" && PathRegexp(`^{}(/|$)`){without_dots}", path.replace('.', "[.]").replace('/', "/+"));
        }
        if *has_raw_path { String::new() } else { without_dots.into() }
    }

    fn add(&self, routers: &mut Value, claim: &RouteClaim, service: &str) {
        // Traefik's log and metrics show the name, which must have neither a dot nor an @.
        let words = claim.name().replace(|it: char| !it.is_ascii_alphanumeric(), "-");
        let name = format!("{words}-{:x}", xxhash_rust::xxh3::xxh3_64(claim.name().as_bytes()));
        let of_host = self.host_rule(claim);
        let rule = of_host.clone() + &self.path_rule(claim);
        let priority = 2 * claim.path.len() + if claim.host.starts_with('*') { 1 } else { EXACT_PRIORITY };
        let router = |port: &str, rule: &str, priority: usize, service: &str, middlewares: &[&str]| {
            let mut router = json!({
                "entryPoints": [port],
                "rule": rule,
                "priority": priority,
                "service": service,
                "middlewares": middlewares,
            });
            if port == "https" {
                router["tls"] = json!({});
            }
            router
        };
        let mut passes = vec!["cairn-headers", "cairn-retry"];
        if self.has_raw_paths && !claim.has_raw_path {
            passes.insert(0, "cairn-clean");
        }
        // A plain route has one, too. Otherwise another job's route for the same host would get its requests.
        routers[&name] = router("https", &rule, priority, service, &passes);
        let on_http = if claim.is_plain { &passes[..] } else { &["cairn-redirect"] };
        routers[format!("{name}-http")] = router("http", &rule, priority, service, on_http);
        if !claim.is_plain && self.may_be_forwarded {
            // Traefik sets this header to the port that the client has named.
            let rule = format!("{rule} && HeaderRegexp(`X-Forwarded-Port`, `^(80|443)$`)");
            routers[format!("{name}-public")] =
                router("http", &rule, priority + 1, service, &["cairn-redirect-public"]);
        }
        if claim.is_ordered() {
            // A CDN passes the CA's request on by HTTPS.
            let rule = format!("{of_host} && PathPrefix(`{CHALLENGE_PATH}`)");
            for port in PUBLIC_PORTS {
                routers[format!("{name}-challenges-{port}")] =
                    router(port, &rule, OWN_PRIORITY, "cairn-challenges", &["cairn-account"]);
            }
        }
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
        let text = configuration(&RoutingTable { routes, ..Default::default() }, &[pem.into()], &Proxy::default(), &[]);
        assert!(!text.contains("{{") && text.is_ascii(), "{text}");
        assert!(text.contains(r#""-----BEGIN CERTIFICATE-----\nQQ==\n-----END CERTIFICATE-----\n""#), "{text}");
    }
}
