//! Validates routes and the proxy's job, and matches host names.
//!
//! Hosts and paths have so few characters that they are plain text in a proxy's rules.

pub mod rule;

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::task::cut;
use super::{namespace, secret};
use crate::error::Reject;
use crate::limits::{CERTIFICATE_BYTES_MAX, JOB_ROUTES_MAX, ROUTE_PATH_BYTES_MAX};
use crate::proto::v1::change_routes::Change;
use crate::proto::v1::{AcmeSettings, ChangeRoutes, JobSpec, PortClaim, Route, RouteClaim, SecretRow, TaskOptions};
use crate::rules::invalid;

/// The namespace of the proxy, and of the secrets that hold ordered certificates.
pub const PROXY_NAMESPACE: &str = "cairn-proxy";
/// The proxy's job.
pub const PROXY_JOB: &str = "cairn-proxy:traefik";
/// The proxy's public ports, in the order of the sockets that it inherits.
pub const PUBLIC_PORTS: [&str; 2] = ["http", "https"];
/// The proxy's port on which its shim answers a CA's challenges.
pub const CHALLENGE_PORT: &str = "challenges";
/// Where a CA fetches the answer to a challenge (RFC 8555, section 8.3).
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// The secret with the key of the cluster's account at its CA.
pub const ACCOUNT_SECRET: &str = "cairn-proxy:account";

/// The secret with a host's ordered certificate and its key.
pub fn certificate_secret(host: &str) -> String {
    secret_of("certificate", host)
}

/// The secret with the key of a host's open order.
pub fn order_secret(host: &str) -> String {
    secret_of("order", host)
}

fn secret_of(kind: &str, host: &str) -> String {
    // A host may be longer than the name of a secret, and has no underscore.
    if host.len() > 180 {
        return format!("{PROXY_NAMESPACE}:{kind}.{host:.150}_{:032x}", xxhash_rust::xxh3::xxh3_128(host.as_bytes()));
    }
    format!("{PROXY_NAMESPACE}:{kind}.{host}")
}

/// A warning for a secret whose chain lacks the certificate of its issuer. That is right only for a root's own issue.
pub fn chain_warning(row: &SecretRow) -> Option<String> {
    let issuer = row.certificate.as_ref().map(|facts| &facts.missing_issuer).filter(|name| !name.is_empty())?;
    Some(format!(
        "the secret {} lacks the certificate of its issuer {issuer:?}. Unless clients trust that issuer itself, they will refuse \
         the site; store the full chain: cat fullchain.pem privkey.pem | cairn secret set {0}",
        row.name
    ))
}

/// Whether a name is a domain, or is below it.
pub fn is_within(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether a name means the client's own machine (RFC 6761). No CA issues a certificate for it.
pub fn is_local(host: &str) -> bool {
    is_within(host, "localhost")
}

/// Whether a name, which may be a wildcard, matches a host.
pub fn covers(name: &str, host: &str) -> bool {
    name == host || host.split_once('.').is_some_and(|(_, parent)| name.strip_prefix("*.") == Some(parent))
}

impl RouteClaim {
    /// Whether the cluster orders its certificate.
    #[doc(hidden)]
    pub fn is_ordered(&self) -> bool {
        !self.is_plain && self.certificate.is_empty()
    }

    /// The secret with its certificate, unless it needs none.
    #[doc(hidden)]
    pub fn secret(&self) -> Option<String> {
        if self.is_ordered() {
            return Some(certificate_secret(&self.host));
        }
        (!self.is_plain).then(|| self.certificate.clone())
    }

    /// Its host and path, which no other claim has.
    #[doc(hidden)]
    pub fn name(&self) -> String {
        format!("{}{}", self.host, self.path)
    }
}

/// The options of a job's first step, which is a service's only one.
pub fn options_of(spec: &JobSpec) -> Option<&TaskOptions> {
    spec.steps.first()?.options.as_ref()
}

/// A job's routes.
pub fn of(spec: &JobSpec) -> &[Route] {
    spec.service.as_ref().map_or(&[], |service| &service.routes)
}

/// One claim for each host of each route.
pub fn claims(spec: &JobSpec) -> Vec<RouteClaim> {
    let mut claims = Vec::new();
    for route in of(spec) {
        let mut port = route.port.clone();
        if port.is_empty()
            && let Some(only) = options_of(spec).and_then(|options| options.ports.first())
        {
            port.clone_from(&only.name);
        }
        let mut certificate = String::new();
        if !route.certificate.is_empty() {
            certificate = namespace::qualify(namespace::of(&spec.name), &route.certificate);
        }
        claims.extend(route.hosts.iter().map(|host| RouteClaim {
            host: host.clone(),
            path: route.path.clone(),
            job: spec.name.clone(),
            ports: vec![port.clone()],
            is_plain: route.is_plain || is_local(host) && certificate.is_empty(),
            certificate: certificate.clone(),
            has_raw_path: route.has_raw_path,
            ..RouteClaim::default()
        }));
    }
    claims
}

/// The ports that a job opens on every worker.
pub fn port_claims(spec: &JobSpec) -> Vec<PortClaim> {
    let Some(options) = options_of(spec) else { return Vec::new() };
    let claims = options.ports.iter().filter_map(|port| {
        let mapping = options.mapping(&port.name).filter(|mapping| mapping.is_everywhere)?;
        Some(PortClaim { number: port.number, is_udp: mapping.is_udp, job: spec.name.clone() })
    });
    claims.collect()
}

/// Whether a task's options have one that came with routes.
pub fn is_needed(options: &TaskOptions) -> bool {
    let mut mappings = options.network.iter().flat_map(|network| &network.ports);
    options.proxy.is_some() || mappings.any(|mapping| mapping.is_everywhere || mapping.has_ipv6)
}

/// Whether a job has a `rule` or a fixed port, so that its plan may have warnings.
pub fn may_conflict(spec: &JobSpec) -> bool {
    let mut ports = spec.steps.iter().flat_map(|step| &step.options).flat_map(|options| &options.ports);
    spec.service.as_ref().is_some_and(|service| !service.rule.is_empty()) || ports.any(|port| port.number > 0)
}

/// Whether a task is a proxy that leaves the cleaning of paths to the routes.
pub fn has_raw_paths(options: &TaskOptions) -> bool {
    options.proxy.as_ref().is_some_and(|proxy| proxy.has_raw_paths)
}

/// Checks a DNS name without a wildcard.
pub fn check_domain(field: &str, name: &str) -> Result<(), Reject> {
    let is_label = |label: &str| {
        let is_plain = label.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
        is_plain && (1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
    };
    let rule = if name.parse::<IpAddr>().is_ok() {
        "write a name, and not an address"
    } else if name.contains([':', '/']) {
        "write only the name, without a scheme, a port or a path"
    } else if !name.is_ascii() {
        "write an international name in its xn-- form"
    } else if name.len() > 253 || !name.split('.').all(is_label) {
        "a name has up to 253 bytes, in labels of 1 to 63 lower-case letters, digits or inner hyphens"
    } else {
        return Ok(());
    };
    invalid(field, format!("{:?}; {rule}", cut(name, 300)))
}

fn check_path(path: &str) -> Result<(), Reject> {
    let is_segment = |segment: &str| {
        !["", ".", ".."].contains(&segment)
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~@".contains(&byte))
    };
    let is_plain = path.is_empty() || path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment));
    if is_plain && path.len() <= ROUTE_PATH_BYTES_MAX {
        return Ok(());
    }
    let rule = format!("up to {ROUTE_PATH_BYTES_MAX} letters, digits or any of - . _ ~ @, with slashes between");
    invalid("route.path", format!("{:?}; write a prefix such as \"/api\", of {rule}", cut(path, 300)))
}

fn check_port(name: &str, options: &TaskOptions) -> Result<(), Reject> {
    let names = Vec::from_iter(options.ports.iter().map(|port| &*port.name));
    let name = match (name, &names[..]) {
        (_, []) => return invalid("route", "the job has no port; write ports = [\"http\"]".into()),
        ("", [only]) => only,
        ("", _) => return invalid("route.port", format!("missing; write one of {}", names.join(", "))),
        _ if names.contains(&name) => name,
        _ => return invalid("route.port", format!("{:?}; the job has {}", cut(name, 100), names.join(", "))),
    };
    if options.mapping(name).is_some_and(|mapping| mapping.is_udp || !mapping.address.is_empty()) {
        return invalid("route.port", format!("{name:?}; the proxies need a TCP port without an address"));
    }
    Ok(())
}

fn check_route(route: &Route, options: &TaskOptions) -> Result<(), Reject> {
    if route.hosts.is_empty() {
        return invalid("route.hosts", "missing; write hosts = [\"shop.example.org\"]".into());
    }
    for host in &route.hosts {
        check_domain("route.hosts", host.strip_prefix("*.").unwrap_or(host))?;
        if host.starts_with('*') && !route.is_plain && route.certificate.is_empty() && !is_local(host) {
            let why = "the cluster cannot order a wildcard's certificate; name a secret with route.certificate";
            return invalid("route.hosts", format!("{host:?}; {why}"));
        }
    }
    if !route.certificate.is_empty() {
        secret::check_name(&route.certificate)?;
        if route.is_plain {
            return invalid("route.certificate", "it does not go with tls = false".into());
        }
    }
    check_path(&route.path).and_then(|()| check_port(&route.port, options))
}

/// Checks a job's routes, and the keys of the proxy.
pub(super) fn check_job(spec: &JobSpec) -> Result<(), Reject> {
    let count: usize = of(spec).iter().map(|route| route.hosts.len()).sum();
    if count > JOB_ROUTES_MAX {
        return invalid("route", format!("{count} hosts; at most {JOB_ROUTES_MAX} in all routes of a job"));
    }
    let no_options = TaskOptions::default();
    let options = options_of(spec).unwrap_or(&no_options);
    of(spec).iter().try_for_each(|route| check_route(route, options))?;
    let mut seen = BTreeSet::new();
    if let Some(twice) = claims(spec).iter().find(|claim| !seen.insert(claim.name())) {
        return invalid("route", format!("{} is there twice", twice.name()));
    }
    if spec.acme.is_some() || spec.steps.iter().flat_map(|step| &step.options).any(|it| it.proxy.is_some()) {
        check_proxy(spec, options)?;
    }
    spec.acme.iter().try_for_each(check_acme)
}

fn check_proxy(spec: &JobSpec, options: &TaskOptions) -> Result<(), Reject> {
    let Some(proxy) = options.proxy.as_ref().filter(|_| spec.name == PROXY_JOB && spec.service.is_some()) else {
        return invalid("proxy", format!("only the service {PROXY_JOB} has proxy and acme; see: cairn proxy enable"));
    };
    if !proxy.address.is_empty() && proxy.address.parse::<IpAddr>().is_err() {
        return invalid("proxy.address", format!("{:?}; write an IP address", cut(&proxy.address, 100)));
    }
    let number = |name: &str| options.ports.iter().find(|port| port.name == name).map(|port| port.number);
    if PUBLIC_PORTS.iter().any(|name| number(name).unwrap_or(0) == 0) || number(CHALLENGE_PORT).is_none() {
        return invalid("ports", format!("the proxy needs the fixed ports http and https, and {CHALLENGE_PORT:?}"));
    }
    if options.templates.is_empty() || options.network.is_some() || options.wasm().is_some() {
        return invalid("proxy", "it needs a template with Traefik's settings, and its worker's network".into());
    }
    Ok(())
}

fn check_acme(AcmeSettings { email, directory, authorities }: &AcmeSettings) -> Result<(), Reject> {
    let is_plain = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._+'=".contains(&byte))
    };
    if email.len() > 254 || !email.split_once('@').is_some_and(|(user, domain)| is_plain(user) && is_plain(domain)) {
        return invalid("acme.email", format!("{:?}; write one address, such as ops@example.org", cut(email, 300)));
    }
    if directory.len() > 500 || !directory.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https")) {
        return invalid(
            "acme.directory",
            format!("{:?}; write an https:// URL of up to 500 bytes", cut(directory, 300)),
        );
    }
    if authorities.len() > CERTIFICATE_BYTES_MAX {
        return invalid("acme.ca", format!("{} bytes; at most {CERTIFICATE_BYTES_MAX}", authorities.len()));
    }
    if !authorities.is_empty() && (!authorities.contains("BEGIN CERTIFICATE") || authorities.contains("PRIVATE KEY")) {
        return invalid("acme.ca", "write certificates in PEM, and no private key".into());
    }
    Ok(())
}

/// Checks a command on its way to the log.
pub(super) fn check_change(request: &ChangeRoutes) -> Result<(), Reject> {
    match &request.change {
        Some(Change::Grant(grant) | Change::Revoke(grant)) => {
            if let Some(parent) = grant.domain.strip_prefix("*.") {
                return invalid("domain", format!("write {:?}, which includes all names below it", cut(parent, 300)));
            }
            check_domain("domain", &grant.domain).and_then(|()| namespace::check_name(&grant.namespace))
        }
        Some(Change::Retry(host)) => check_domain("host", host),
        None => invalid("change", "missing, or from a newer version".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_by_whole_labels() {
        assert!(is_within("a.b.example.org", "example.org") && is_within("example.org", "example.org"));
        assert!(!is_within("badexample.org", "example.org"));
        assert!(covers("*.example.org", "a.example.org") && covers("*.example.org", "*.example.org"));
        assert!(!covers("*.example.org", "example.org") && !covers("*.example.org", "a.b.example.org"));
    }

    #[test]
    fn no_host_or_path_has_the_syntax_of_a_rule() {
        for text in ["`", "\"", "{{", ")", " ", "\n", "\\", "*", "%2f", "é"] {
            assert!(check_domain("host", &format!("a{text}b.org")).is_err(), "{text}");
            assert!(check_path(&format!("/a{text}b")).is_err(), "{text}");
        }
        for path in ["api", "/", "/a//b", "/a/../b"] {
            assert!(check_path(path).is_err(), "{path}");
        }
    }

    #[test]
    fn the_longest_host_has_a_secret() {
        secret::check_qualified(&certificate_secret(&"a".repeat(253))).unwrap();
        secret::check_qualified(&certificate_secret(&"a".repeat(180))).unwrap();
    }
}
