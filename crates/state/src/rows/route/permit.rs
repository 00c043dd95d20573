//! Who may route which host.
//!
//! | the host is | it may be routed |
//! |---|---|
//! | within a granted domain | in the namespaces that have the longest such grant |
//! | otherwise | by root; in a namespace that alone routes it already; and in the namespace that was the last to route it |
//! | below `localhost` | also in any namespace, unless another routes it |
//!
//! A job keeps the routes that it has. A proxy chooses a certificate by its names, whichever route has brought it, so
//! each name in a user's certificate needs the same permission as a route.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{CertificateFacts, ChangeSecret, DomainGrant, Head, JobSpec, RouteClaim};
use cairn_model::rules::namespace;
use cairn_model::rules::route::{self, PROXY_JOB, covers, is_local, is_within, options_of, rule};
use cairn_model::table::Read;

use super::shares;
use crate::error::ApplyError;
use crate::rows::{calendar, job, secret};
use crate::schema::{FORMER_CLAIMS, PORT_CLAIMS};
use crate::wording::RefusalDetail;

/// A CA's clock may be ahead of the cluster's.
const CLOCK_MARGIN_MS: u64 = 300_000;

/// What decides about one caller's hosts in one namespace.
struct Hosts<'a> {
    claims: Vec<RouteClaim>,
    grants: Vec<DomainGrant>,
    namespace: &'a str,
    is_root: bool,
    today_ms: u64,
    /// The hosts that this namespace was the last to route.
    former: BTreeSet<String>,
}

impl<'a> Hosts<'a> {
    fn read(head: &Head, rows: &impl Read, namespace: &'a str, is_root: bool) -> Result<Self, Fault> {
        let today_ms = calendar::now(head).unwrap_or_default().0;
        let (claims, grants) = (super::claims(rows)?, super::grants(rows)?);
        let own = FORMER_CLAIMS.all().values(rows)?.into_iter().filter(|claim| namespace::of(&claim.job) == namespace);
        Ok(Self { today_ms, claims, grants, namespace, is_root, former: own.map(|claim| claim.host).collect() })
    }

    fn check(&self, host: &str) -> Result<(), RefusalDetail<'static>> {
        let grants = self.grants.iter().filter(|grant| is_within(host, &grant.domain));
        let is_allowed = match grants.max_by_key(|it| (it.domain.len(), it.namespace == self.namespace)) {
            Some(grant) => grant.namespace == self.namespace,
            None => {
                let routed = Vec::from_iter(self.claims.iter().filter(|claim| covers(&claim.host, host)));
                let is_alone = routed.iter().all(|claim| namespace::of(&claim.job) == self.namespace);
                self.is_root || is_alone && (!routed.is_empty() || is_local(host) || self.may_put_back(host))
            }
        };
        if is_allowed {
            return Ok(());
        }
        let domain = host.trim_start_matches("*.").into();
        Err(RefusalDetail::DomainNotGranted { domain, namespace: self.namespace.into() })
    }

    /// A wildcard does not come back over a host that another namespace has got since.
    fn may_put_back(&self, host: &str) -> bool {
        let routed = self.claims.iter().map(|claim| (&claim.host, namespace::of(&claim.job)));
        let granted = self.grants.iter().map(|grant| (&grant.domain, &*grant.namespace));
        self.former.contains(host)
            && routed.chain(granted).all(|(other, owner)| owner == self.namespace || !covers(host, other))
    }

    /// Checks the certificate of a route. The names in `known` were allowed before, and stay so until another namespace
    /// routes them.
    fn check_certificate(
        &self,
        claim: &RouteClaim,
        facts: Option<&CertificateFacts>,
        known: &[String],
    ) -> Result<(), RefusalDetail<'static>> {
        let secret = claim.certificate.clone();
        let Some(CertificateFacts { names, error, not_before_ms, not_after_ms, .. }) = facts else {
            return Err(RefusalDetail::NoCertificate { secret });
        };
        if !error.is_empty() {
            return Err(RefusalDetail::BadCertificate { secret, why: error.clone() });
        }
        if !names.iter().any(|name| covers(name, &claim.host)) {
            let names = names[..names.len().min(5)].join(", ");
            return Err(RefusalDetail::WrongCertificate { secret, host: claim.host.clone(), names });
        }
        if self.today_ms >= *not_after_ms {
            return Err(RefusalDetail::CertificateExpired { secret });
        }
        if self.today_ms + CLOCK_MARGIN_MS < *not_before_ms {
            return Err(RefusalDetail::CertificateTooEarly { secret });
        }
        if self.is_root {
            return Ok(());
        }
        let is_foreign =
            |name: &str| self.claims.iter().any(|it| it.host == name && namespace::of(&it.job) != self.namespace);
        names.iter().filter(|name| !known.contains(name) || is_foreign(name)).try_for_each(|name| self.check(name))
    }

    fn check_claim(&self, claim: &RouteClaim, facts: Option<&CertificateFacts>) -> Result<(), RefusalDetail<'static>> {
        match self.claims.iter().find(|other| other.host == claim.host && other.path == claim.path) {
            Some(other) if other.job != claim.job => {
                return Err(RefusalDetail::RouteTaken { route: claim.name(), job: other.job.clone() });
            }
            Some(own) if own.certificate == claim.certificate => return Ok(()),
            Some(_) => {}
            None => self.check(&claim.host)?,
        }
        if claim.certificate.is_empty() {
            return Ok(());
        }
        let is_served = self.claims.iter().any(|other| other.certificate == claim.certificate);
        self.check_certificate(claim, facts, facts.filter(|_| is_served).map_or(&[], |facts| &facts.names))
    }
}

/// Checks the routes and the fixed ports of a job that is put.
pub fn check_job(head: &Head, rows: &impl Read, spec: &JobSpec, is_root: bool) -> Result<(), ApplyError> {
    if !is_root && options_of(spec).is_some_and(|options| options.proxy.is_some()) {
        return Err(RefusalDetail::ProxyNeedsRoot { job: PROXY_JOB }.into());
    }
    let wanted = route::claims(spec);
    if let Some(raw) = wanted.iter().find(|claim| claim.has_raw_path)
        && super::proxy(rows)?.is_some_and(|(_, proxy)| !options_of(&proxy).is_some_and(route::has_raw_paths))
    {
        return Err(RefusalDetail::NoRawPaths { route: raw.name() }.into());
    }
    if !wanted.is_empty() {
        let hosts = Hosts::read(head, rows, namespace::of(&spec.name), is_root)?;
        for claim in &wanted {
            let facts = secret::find(rows, &claim.certificate)?.and_then(|row| row.certificate);
            hosts.check_claim(claim, facts.as_ref())?;
        }
        shares::check_routes(head, rows, &hosts.claims, &wanted)?;
    }
    check_ports(head, rows, spec)
}

/// A port that is open on every worker leaves no worker for another job with that number.
fn check_ports(head: &Head, rows: &impl Read, spec: &JobSpec) -> Result<(), ApplyError> {
    let has_port =
        |spec: &JobSpec, number| options_of(spec).is_some_and(|it| it.ports.iter().any(|port| port.number == number));
    let stored = PORT_CLAIMS.all().values(rows)?;
    if let Some(claim) = stored.iter().find(|claim| claim.job != spec.name && has_port(spec, claim.number)) {
        return Err(RefusalDetail::PortTaken { port: claim.number.into(), job: claim.job.clone() }.into());
    }
    let mut added = route::port_claims(spec);
    added.retain(|claim| !stored.contains(claim));
    if added.is_empty() {
        return Ok(());
    }
    shares::check_ports(head, rows, &stored, &added)?;
    for other in job::all(rows)?.into_iter().filter(|other| other.name != spec.name && !other.stopped) {
        let theirs = job::spec(rows, &other)?;
        if let Some(claim) = added.iter().find(|claim| has_port(&theirs, claim.number)) {
            return Err(RefusalDetail::PortTaken { port: claim.number.into(), job: other.name }.into());
        }
    }
    Ok(())
}

/// Checks that a secret's new value still suits the routes that have it as their certificate.
pub(crate) fn check_secret(
    head: &Head,
    rows: &impl Read,
    change: &ChangeSecret,
    is_root: bool,
) -> Result<(), ApplyError> {
    let name = namespace::qualify("", &change.name);
    let hosts = Hosts::read(head, rows, namespace::of(&name), is_root)?;
    let known = super::certificate(rows, &name)?.unwrap_or_default().names;
    let mut users = hosts.claims.iter().filter(|claim| claim.certificate == name);
    Ok(users.try_for_each(|claim| hosts.check_certificate(claim, change.certificate.as_ref(), &known))?)
}

/// What would be refused if a service's `rule` were a route. It reads all jobs.
pub fn rule_warnings(head: &Head, rows: &impl Read, spec: &JobSpec) -> Result<Vec<String>, Fault> {
    let rule_of = |spec: &JobSpec| rule::parse(&spec.service.as_ref()?.rule).ok();
    let Some(own) = rule_of(spec) else { return Ok(Vec::new()) };
    // The permission to write Traefik's keys stands for root's here.
    let hosts = Hosts::read(head, rows, namespace::of(&spec.name), true)?;
    let mut owners = Vec::from_iter(hosts.claims.iter().map(|claim| (claim.name(), claim.job.clone())));
    for other in job::all(rows)?.into_iter().filter(|other| !other.stopped) {
        if let Some(theirs) = rule_of(&job::spec(rows, &other)?).filter(|it| it.conditions == own.conditions) {
            owners.extend(theirs.hosts.into_iter().map(|host| (host, other.name.clone())));
        }
    }
    let mut warnings = Vec::new();
    for host in &own.hosts {
        let refusal = match owners.iter().find(|(name, job)| name == host && *job != spec.name) {
            Some((_, job)) => Some(RefusalDetail::RouteTaken { route: host.clone(), job: job.clone() }),
            None => hosts.check(host).err(),
        };
        warnings.extend(refusal.map(|refusal| format!("rule: {}", refusal.reject())));
    }
    Ok(warnings)
}
