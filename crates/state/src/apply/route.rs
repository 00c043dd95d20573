//! Keeps the claims on hosts and ports in step with their jobs, grants domains, and stores the orders of certificates.

use cairn_model::error::{AuthReject, Fault, Reject};
use cairn_model::limits::{DOMAIN_GRANTS_MAX, FORMER_HOSTS_MAX};
use cairn_model::proto::v1::change_routes::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    AcmeAccount, CertificateOrder, ChangeRoutes, ChangeRoutesReply, Job, NamespacePermission, PutOrder, PutOrderReply,
    Worker, change_secret,
};
use cairn_model::rules::route::{claims, is_local, is_within, port_claims};
use cairn_model::rules::{format, namespace};

use super::{Apply, save, secret};
use crate::error::{ApplyError, ignore_refusal, limit_reached};
use crate::rows;
use crate::rows::route::{self, permit};
use crate::schema::{
    ACME_ACCOUNT, CERTIFICATE_ORDERS, DOMAIN_GRANTS, FORMER_CLAIMS, GrantKey, JobKey, PORT_CLAIMS, ROUTE_CLAIMS,
    RouteKey, WORKERS,
};
use crate::wording::RefusalDetail;

/// Refuses a command that would take a host or a port from its owner, or a certificate from its route.
pub(crate) fn admit(apply: &Apply<'_>, user: &str, kind: &Kind) -> Result<(), ApplyError> {
    let is_root = || apply.auth.rights(user).and_then(|rights| rights.all()).is_ok();
    match kind {
        _ if !apply.has(format::ROUTES) => Ok(()),
        Kind::PutJob(put) if let Some(spec) = &put.spec => permit::check_job(&apply.head, &apply.rows, spec, is_root()),
        Kind::RevertJob(revert) => {
            permit::check_job(&apply.head, &apply.rows, &rows::job::revert_target(&apply.rows, revert)?.spec, is_root())
        }
        Kind::ChangeSecret(change) if change.verb() == change_secret::Verb::Set => {
            permit::check_secret(&apply.head, &apply.rows, change, is_root())
        }
        _ => Ok(()),
    }
}

/// Gives a job the claims of its newest version and of its last good one.
pub(crate) fn on_version(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    if !apply.has(format::ROUTES) {
        return Ok(());
    }
    let version = |number| Ok::<_, Fault>(rows::job::version(&apply.rows, &job.name, number)?.unwrap_or_default());
    let newest = version(job.version)?;
    // Only a service rolls back.
    let good = if newest.service.is_some() { version(job.good_version)? } else { Default::default() };
    let wanted = [claims(&good), claims(&newest)].concat();
    let before = if wanted.is_empty() { Vec::new() } else { route::claims(&apply.rows)? };
    on_removed(apply, &job.name)?;
    for mut claim in wanted {
        match before.iter().find(|old| old.host == claim.host && old.path == claim.path) {
            // Another job has taken it while this one was no service.
            Some(old) if old.job != job.name => continue,
            Some(old) if claim.is_ordered() && !old.certificate.is_empty() => {
                claim.former_certificate.clone_from(&old.certificate);
                claim.former_revision =
                    rows::secret::find(&apply.rows, &old.certificate)?.map_or(0, |row| row.revision);
            }
            Some(old) if claim.is_ordered() => {
                claim.former_certificate.clone_from(&old.former_certificate);
                claim.former_revision = old.former_revision;
            }
            Some(_) | None => {}
        }
        let slot = ROUTE_CLAIMS.at(RouteKey { job: &job.name, route: &claim.name() });
        claim.ports.extend(slot.get(&apply.rows)?.into_iter().flat_map(|good| good.ports));
        claim.ports.dedup();
        slot.put(&mut apply.rows, &claim)?;
    }
    for claim in [port_claims(&good), port_claims(&newest)].concat() {
        let number = u64::from(claim.number) * 2 + u64::from(claim.is_udp);
        PORT_CLAIMS.put(&mut apply.rows, JobKey { job: &job.name, number }, &claim)?;
    }
    note_change(apply, &job.name)
}

pub(crate) fn on_removed(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    if apply.has(format::PLANNED_DEPLOYS) {
        remember_claims(apply, job)?;
    }
    if apply.has(format::ROUTES) {
        apply.head.route_changes += ROUTE_CLAIMS.under(job).clear(&mut apply.rows)?;
        apply.head.route_changes += PORT_CLAIMS.under(job).clear(&mut apply.rows)?;
    }
    Ok(())
}

/// Lets a job's namespace put its routes back. Only root brings in the hosts that need this, so no team can fill the table.
fn remember_claims(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    for claim in ROUTE_CLAIMS.under(job).values(&apply.rows)? {
        let is_granted = route::grants(&apply.rows)?.iter().any(|grant| is_within(&claim.host, &grant.domain));
        // A row that stayed would let an earlier namespace take the host.
        FORMER_CLAIMS.remove(&mut apply.rows, &claim.host)?;
        let has_room = FORMER_CLAIMS.all().count(&apply.rows, FORMER_HOSTS_MAX)? < FORMER_HOSTS_MAX;
        if !is_granted && !is_local(&claim.host) && has_room {
            FORMER_CLAIMS.put(&mut apply.rows, &claim.host, &claim)?;
        }
    }
    Ok(())
}

/// Notes that the addresses of a job's instances may have changed.
pub(crate) fn on_published(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    if apply.head.route_changes > 0 { note_change(apply, job) } else { Ok(()) }
}

fn note_change(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    if ROUTE_CLAIMS.under(job).has_rows(&apply.rows)? || PORT_CLAIMS.under(job).has_rows(&apply.rows)? {
        apply.head.route_changes += 1;
    }
    Ok(())
}

/// Has each worker keep what the proxy needs there.
pub(crate) fn reserve_for_proxy(apply: &mut Apply<'_>) -> Result<(), Fault> {
    for worker in WORKERS.all().values(&apply.rows)? {
        let proxy_reserve = route::reserve::of_worker(&apply.head, &apply.rows, &worker)?;
        if proxy_reserve != worker.proxy_reserve {
            save::worker(apply, &Worker { proxy_reserve, ..worker })?;
        }
    }
    Ok(())
}

/// A new namespace of this name must not inherit the domains.
pub(crate) fn on_namespace_deleted(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    for claim in FORMER_CLAIMS.all().values(&apply.rows)? {
        if namespace::of(&claim.job) == namespace {
            FORMER_CLAIMS.remove(&mut apply.rows, &claim.host)?;
        }
    }
    DOMAIN_GRANTS.under(namespace).clear(&mut apply.rows).map(drop)
}

pub(crate) fn change(
    apply: &mut Apply<'_>,
    user: &str,
    request: &ChangeRoutes,
) -> Result<ChangeRoutesReply, ApplyError> {
    match &request.change {
        Some(Change::Grant(grant)) => {
            if rows::namespace::find(&apply.rows, &grant.namespace)?.is_none() {
                return Err(rows::namespace::not_found(&grant.namespace).into());
            }
            if DOMAIN_GRANTS.all().count(&apply.rows, DOMAIN_GRANTS_MAX)? >= DOMAIN_GRANTS_MAX {
                let limit = DOMAIN_GRANTS_MAX as u64;
                return limit_reached("granted domains", limit);
            }
            DOMAIN_GRANTS.put(
                &mut apply.rows,
                GrantKey { namespace: &grant.namespace, domain: &grant.domain },
                grant,
            )?;
        }
        Some(Change::Revoke(grant)) => {
            let key @ GrantKey { namespace, domain } = GrantKey { namespace: &grant.namespace, domain: &grant.domain };
            if !DOMAIN_GRANTS.remove(&mut apply.rows, key)? {
                return Err(RefusalDetail::GrantNotFound { domain, namespace }.into());
            }
        }
        Some(Change::Retry(host)) => return retry(apply, user, host),
        None => return Err(Fault::new("the log holds a change of routes that this version does not know").into()),
    }
    // A grant takes its host from other namespaces' wildcards.
    apply.head.route_changes += u64::from(apply.has(format::SHARED_PROXY));
    Ok(ChangeRoutesReply {})
}

fn retry(apply: &mut Apply<'_>, user: &str, host: &str) -> Result<ChangeRoutesReply, ApplyError> {
    let may_deploy = |namespace: Option<&str>| {
        apply.auth.rights(user).and_then(|it| it.in_namespace(namespace, NamespacePermission::Deploy)).is_ok()
    };
    let mut owners = route::claims(&apply.rows)?;
    owners.retain(|claim| claim.host == host && claim.is_ordered());
    if owners.is_empty() && may_deploy(None) {
        return Err(RefusalDetail::OrderNotFound { host }.into());
    }
    if !owners.iter().any(|claim| may_deploy(Some(namespace::of(&claim.job)))) {
        return Err(Reject::from(AuthReject::Denied).into());
    }
    // The host may be waiting for the registration of the account. The revision stays, so that the leader can still
    // store the result of a call that is under way.
    for host in [host, ""] {
        if let Some(order) = CERTIFICATE_ORDERS.get(&apply.rows, host)? {
            CERTIFICATE_ORDERS.put(&mut apply.rows, host, &CertificateOrder { not_before_ms: 0, ..order })?;
        }
    }
    Ok(ChangeRoutesReply {})
}

/// Stores what the leader has decided, unless another leader has stored something since that one looked.
pub(crate) fn put_order(apply: &mut Apply<'_>, request: &PutOrder) -> Result<PutOrderReply, ApplyError> {
    let account = request.account.clone().unwrap_or_default();
    if account.revision != route::account(&apply.rows)?.revision || route::proxy(&apply.rows)?.is_none() {
        return Ok(PutOrderReply { done: false });
    }
    for change in &request.secrets {
        // Only the first of them sets a secret, so a refusal changes nothing.
        let changed = secret::change(apply, change);
        if change.verb() == change_secret::Verb::Set {
            changed?;
        } else {
            ignore_refusal(changed)?;
        }
    }
    let order = request.order.clone().unwrap_or_default();
    CERTIFICATE_ORDERS.at(&order.host).set(&mut apply.rows, (!request.forgets).then_some(&order))?;
    ACME_ACCOUNT.put(&mut apply.rows, 0, &AcmeAccount { revision: account.revision + 1, ..account })?;
    apply.head.route_changes += 1;
    Ok(PutOrderReply { done: true })
}
