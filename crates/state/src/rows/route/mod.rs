//! Reads routes, the proxy, and the orders of certificates.
//!
//! A job owns the routes of its newest version and of its last good one, so a rollback never finds a host taken.

pub(crate) mod permit;
pub(crate) mod reserve;
mod shares;

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::limits::{FORWARDS_BACKENDS_BYTES_MAX, ROUTE_BACKENDS_BYTES_MAX, TABLE_BACKENDS_BYTES_MAX};
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{
    AcmeAccount, Backend, CertificateFacts, CertificateOrder, DomainGrant, ForwardedPort, Head, HealthCheck, Job,
    JobSpec, Port, RouteClaim, RouteTarget, RoutingTable, SecretRow, Task,
};
use cairn_model::rules::route::{PROXY_JOB, options_of};
use cairn_model::table::Read;
use cairn_model::wire::Wire as _;

pub use self::permit::{check_job, rule_warnings};
pub use self::reserve::port_warnings;
use crate::rows::{job, publish, secret, service, task};
use crate::schema::{ACME_ACCOUNT, CERTIFICATE_ORDERS, DOMAIN_GRANTS, PORT_CLAIMS, ROUTE_CLAIMS};

/// All routes, in the order of their jobs.
pub fn claims(rows: &impl Read) -> Result<Vec<RouteClaim>, Fault> {
    ROUTE_CLAIMS.all().values(rows)
}

/// The routes of one job.
pub fn of_job(rows: &impl Read, job: &str) -> Result<Vec<RouteClaim>, Fault> {
    ROUTE_CLAIMS.under(job).values(rows)
}

/// All grants of domains.
pub fn grants(rows: &impl Read) -> Result<Vec<DomainGrant>, Fault> {
    DOMAIN_GRANTS.all().values(rows)
}

/// The cluster's account at its CA, which is empty before the first registration.
pub fn account(rows: &impl Read) -> Result<AcmeAccount, Fault> {
    Ok(ACME_ACCOUNT.get(rows, 0)?.unwrap_or_default())
}

/// The attempts to get a host's certificate, or with an empty host to register the account.
pub fn order(rows: &impl Read, host: &str) -> Result<CertificateOrder, Fault> {
    let none = || CertificateOrder { host: host.into(), ..CertificateOrder::default() };
    Ok(CERTIFICATE_ORDERS.get(rows, host)?.unwrap_or_else(none))
}

/// All stored orders.
pub fn orders(rows: &impl Read) -> Result<Vec<CertificateOrder>, Fault> {
    CERTIFICATE_ORDERS.all().values(rows)
}

/// The certificate in a secret, if that has a usable one.
pub fn certificate(rows: &impl Read, secret: &str) -> Result<Option<CertificateFacts>, Fault> {
    Ok(secret::find(rows, secret)?.and_then(|row| row.certificate).filter(|facts| facts.error.is_empty()))
}

/// The secret whose certificate a route is served with.
pub fn served_secret(rows: &impl Read, claim: &RouteClaim) -> Result<Option<SecretRow>, Fault> {
    let Some(name) = claim.secret() else { return Ok(None) };
    let mut row = secret::find(rows, &name)?;
    if row.is_none() {
        // A value that was set since has not been checked against the routes.
        row = secret::find(rows, &claim.former_certificate)?.filter(|row| row.revision == claim.former_revision);
    }
    Ok(row.filter(|row| row.certificate.as_ref().is_some_and(|facts| facts.error.is_empty())))
}

/// The proxy's job, unless it is stopped.
pub fn proxy(rows: &impl Read) -> Result<Option<(Job, JobSpec)>, Fault> {
    let Some(job) = job::find(rows, PROXY_JOB)?.filter(|job| !job.stopped) else { return Ok(None) };
    let spec = job::spec(rows, &job)?;
    Ok(options_of(&spec).is_some_and(|options| options.proxy.is_some()).then_some((job, spec)))
}

/// The published instance of each place of a job.
fn published(head: &Head, rows: &impl Read, name: &str) -> Result<Vec<Task>, Fault> {
    let Some(job) = job::find(rows, name)? else { return Ok(Vec::new()) };
    let place = |task: &Task| task.instance.as_ref().map(|instance| instance.place);
    let instances = service::instances(rows, name)?;
    let places = instances.chunk_by(|one, other| place(one) == place(other));
    Ok(places.filter_map(|tasks| publish::best(head, &job, tasks.iter())).cloned().collect())
}

/// The ports of a task's running attempt.
pub fn ports(task: &Task) -> &[Port] {
    task.instance.as_ref().map_or(&[], |instance| &instance.ports)
}

fn backend(rows: &impl Read, task: &Task, port: &Port) -> Result<Option<Backend>, Fault> {
    let worker = task::current(task).map_or(0, |attempt| attempt.worker);
    let url = publish::url(rows, task, &port.name)?;
    Ok(url.map(|url| Backend { address: url.trim_start_matches("http://").into(), worker }))
}

/// Returns the encoded size of what is left.
fn truncate(backends: &mut Vec<Backend>, bytes_max: usize) -> usize {
    let mut bytes = 0;
    backends.retain(|backend| {
        bytes += backend.encoded_len() + 3;
        bytes <= bytes_max
    });
    bytes.min(bytes_max)
}

/// The path and the timeout of a task's health check, if that calls this port by HTTP.
fn http_check<'a>(task: &'a Task, port: &Port) -> Option<(&'a str, u64)> {
    let options = task.options.as_ref()?;
    let HealthCheck { way: Some(Way::Http(path)), port: checked, timeout_ms, .. } = options.health.as_ref()? else {
        return None;
    };
    let inner = options.published(&port.name, port.number as u16).1.to_string();
    ["", &port.name, &inner].contains(&checked.as_str()).then_some((path, *timeout_ms))
}

/// All routes with their healthy instances.
pub fn table(head: &Head, rows: &impl Read) -> Result<RoutingTable, Fault> {
    let mut routes = Vec::new();
    let mut bytes = 0;
    for claims in claims(rows)?.chunk_by(|one, other| one.job == other.job) {
        let mut tasks = published(head, rows, &claims[0].job)?;
        if !tasks.iter().all(publish::is_withheld) {
            tasks.retain(|task| !publish::is_withheld(task));
        }
        for claim in claims {
            let mut target = RouteTarget { claim: Some(claim.clone()), ..RouteTarget::default() };
            let mut checks = Vec::new();
            for task in &tasks {
                let named = |name: &String| ports(task).iter().find(|port| port.name == *name);
                if let Some(port) = claim.ports.iter().find_map(named) {
                    target.backends.extend(backend(rows, task, port)?);
                    checks.push(http_check(task, port));
                }
            }
            bytes += truncate(&mut target.backends, ROUTE_BACKENDS_BYTES_MAX);
            // During an update, the instances may differ in their checks.
            checks.dedup();
            if let [Some((path, timeout_ms))] = checks[..] {
                target.health_path = path.into();
                target.health_timeout_ms = timeout_ms;
            }
            routes.push(target);
        }
    }
    if bytes > TABLE_BACKENDS_BYTES_MAX {
        let part = TABLE_BACKENDS_BYTES_MAX / routes.len();
        for target in &mut routes {
            truncate(&mut target.backends, part);
        }
    }
    let wildcards = BTreeSet::from_iter(routes.iter().filter_map(|it| it.claim.as_ref()?.host.strip_prefix("*.")));
    let mut grants = grants(rows)?;
    grants.retain(|grant| grant.domain.split_once('.').is_some_and(|(_, parent)| wildcards.contains(parent)));
    Ok(RoutingTable { routes, thumbprint: account(rows)?.thumbprint, grants })
}

/// The ports that are open on every worker, each with the workers that have an instance of its job.
pub fn forwards(head: &Head, rows: &impl Read) -> Result<Vec<(ForwardedPort, BTreeSet<u64>)>, Fault> {
    let mut forwards = Vec::new();
    let claims = PORT_CLAIMS.all().values(rows)?;
    let bytes_max = ROUTE_BACKENDS_BYTES_MAX.min(FORWARDS_BACKENDS_BYTES_MAX / claims.len().max(1));
    for claim in claims {
        let mut backends = BTreeMap::new();
        for task in published(head, rows, &claim.job)? {
            if let Some(port) = ports(&task).iter().find(|port| port.number == claim.number) {
                backends.extend(backend(rows, &task, port)?.map(|backend| (backend.worker, backend)));
            }
        }
        if !backends.is_empty() {
            let instances = service::instances(rows, &claim.job)?;
            let holders = instances.iter().filter_map(task::current).map(|attempt| attempt.worker).collect();
            let mut backends = backends.into_values().collect();
            truncate(&mut backends, bytes_max);
            forwards.push((
                ForwardedPort { number: claim.number, is_udp: claim.is_udp, backends, is_held: false },
                holders,
            ));
        }
    }
    Ok(forwards)
}
