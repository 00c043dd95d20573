//! Bounds of routes, certificates and the probes of network paths.

/// Pairs of a host and a path in a cluster.
pub const ROUTES_MAX: usize = 250;
/// Those of one job.
pub const JOB_ROUTES_MAX: usize = 50;
/// The path of a route.
pub const ROUTE_PATH_BYTES_MAX: usize = 200;
/// The addresses of one route's instances, encoded. The largest service fits if no address is longer than IPv6's.
pub const ROUTE_BACKENDS_BYTES_MAX: usize = 36 * 1024;
/// The dropped hosts that their namespaces may route again without a grant.
pub const FORMER_HOSTS_MAX: usize = 1_000;
/// Grants of domains.
pub const DOMAIN_GRANTS_MAX: usize = 1_000;
/// Ports that are open on every worker.
pub const FORWARDED_PORTS_MAX: usize = 64;
/// A certificate chain with its key, in PEM.
pub const CERTIFICATE_BYTES_MAX: usize = 24 * 1024;
/// Hosts whose ordered certificates are kept, including those that have no route any more.
pub const CERTIFICATES_MAX: usize = 450;
/// The quote of a CA's error.
pub const CA_ERROR_BYTES_MAX: usize = 500;
/// The broken paths that a worker reports.
pub const PATH_FAULTS_MAX: usize = 8;
/// The tunnels, and the instances, that a worker probes.
pub const PROBED_PATHS_MAX: usize = 64;

// Each host has up to two secrets, and the account has one.
const _: () = assert!((2 * CERTIFICATES_MAX as u64) < super::NAMESPACE_SECRETS_MAX && ROUTES_MAX < CERTIFICATES_MAX);
// A proxy gets all routes in one message.
const _: () = assert!(ROUTES_MAX * (CERTIFICATE_BYTES_MAX + ROUTE_BACKENDS_BYTES_MAX) < super::MESSAGE_BYTES_MAX);
