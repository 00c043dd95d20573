//! Bounds of routes, certificates and the probes of network paths.

/// Pairs of a host and a path in a cluster.
pub const ROUTES_MAX: usize = 2_500;
/// The routes of a cluster before format 10, and while a proxy runs on a worker of an earlier version.
pub const OLD_ROUTES_MAX: usize = 250;
/// The most that one namespace has of the routes, and of the ports on every worker, whatever its share.
pub const ROUTES_PERCENT_MAX: u64 = 80;
/// Those of one job.
pub const JOB_ROUTES_MAX: usize = 50;
/// The path of a route.
pub const ROUTE_PATH_BYTES_MAX: usize = 200;
/// The addresses of one route's instances, encoded. The largest service fits if no address is longer than IPv6's.
pub const ROUTE_BACKENDS_BYTES_MAX: usize = 36 * 1024;
/// Those of all routes. Beyond this, each route gets an equal part.
pub const TABLE_BACKENDS_BYTES_MAX: usize = OLD_ROUTES_MAX * ROUTE_BACKENDS_BYTES_MAX;
/// A message to a worker. A proxy gets all routes and certificates in one.
pub const WORKER_MESSAGE_BYTES_MAX: usize = 96 * 1024 * 1024;
/// The dropped hosts that their namespaces may route again without a grant.
pub const FORMER_HOSTS_MAX: usize = 1_000;
/// Grants of domains.
pub const DOMAIN_GRANTS_MAX: usize = 1_000;
/// Ports that are open on every worker. The default share of a namespace is as many as a whole cluster had before.
pub const FORWARDED_PORTS_MAX: usize = 4 * OLD_FORWARDED_PORTS_MAX;
/// The addresses behind all those ports. Beyond this, each port gets an equal part.
pub const FORWARDS_BACKENDS_BYTES_MAX: usize = OLD_FORWARDED_PORTS_MAX * ROUTE_BACKENDS_BYTES_MAX;
/// Such ports before format 10.
pub const OLD_FORWARDED_PORTS_MAX: usize = 64;
/// A certificate chain with its key, in PEM.
pub const CERTIFICATE_BYTES_MAX: usize = 24 * 1024;
/// Hosts whose ordered certificates are kept, including those that have no route any more.
pub const CERTIFICATES_MAX: usize = ROUTES_MAX + 200;
/// Such hosts before format 10.
pub const OLD_CERTIFICATES_MAX: usize = OLD_ROUTES_MAX + 200;
/// The secrets of the proxy's namespace, from format 10 on. Each host has up to two.
pub const PROXY_SECRETS_MAX: u64 = 2 * CERTIFICATES_MAX as u64 + 100;
/// Their size together.
pub const PROXY_SECRETS_BYTES_MAX: u64 = (CERTIFICATES_MAX * (CERTIFICATE_BYTES_MAX + 2_048)) as u64;
/// The quote of a CA's error.
pub const CA_ERROR_BYTES_MAX: usize = 500;
/// The broken paths that a worker reports.
pub const PATH_FAULTS_MAX: usize = 8;
/// The tunnels, and the instances, that a worker probes.
pub const PROBED_PATHS_MAX: usize = 64;

const _: () = assert!((2 * OLD_CERTIFICATES_MAX as u64) < super::NAMESPACE_SECRETS_MAX);
// A route's names and its health check take less than 4 KiB.
const _: () = assert!(
    ROUTES_MAX * (CERTIFICATE_BYTES_MAX + 4_096) + TABLE_BACKENDS_BYTES_MAX + super::MESSAGE_BYTES_MAX
        < WORKER_MESSAGE_BYTES_MAX
);
