//! Service discovery: publishes instances' addresses as keys for scripts, CoreDNS's etcd plugin, and Traefik. The keys
//! change in the same entry as their instances.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Job, JobSpec, Task};
use cairn_model::rules::format;
use cairn_model::rules::publish::{DNS, TRAEFIK, is_withheld, prefix};

use crate::apply::{Apply, kv};
use crate::error::{ApplyError, conflict};
use crate::rows::publish::{
    address, best, dns_prefix, keys, kinds, of_place, router, router_without_servers, service_without_servers,
    traefik_prefix,
};
use crate::wording::frozen;

/// The key prefixes under which a job is published for `kind`. An empty `kind` means scripts.
fn prefixes(job: &str, kind: &str) -> Vec<String> {
    match kind {
        DNS => vec![dns_prefix(job)],
        TRAEFIK => ["services", "routers"].map(|part| traefik_prefix(part, job)).into(),
        _ => vec![prefix(job)],
    }
}

/// Checks that no keys exist yet under the prefixes that a job starts to publish to.
pub(crate) fn check_free(apply: &Apply<'_>, spec: &JobSpec, before: Option<&JobSpec>) -> Result<(), ApplyError> {
    let had = before.map(kinds).unwrap_or_default();
    for kind in kinds(spec).into_iter().filter(|kind| !had.contains(kind)) {
        for prefix in prefixes(&spec.name, kind) {
            if let Some(key) = kv::first_key(apply, prefix.as_bytes())? {
                let key = String::from_utf8_lossy(&key).into_owned();
                let text = frozen::job::published_key_taken(&spec.name, &prefix, &key);
                return conflict(text);
            }
        }
    }
    Ok(())
}

/// Writes the keys of a place, and returns whether it has an address. `others` counts the other published places.
pub(crate) fn sync<'a>(
    apply: &mut Apply<'_>,
    (job, spec): (&Job, &JobSpec),
    place: u32,
    tasks: impl Iterator<Item = &'a Task>,
    others: u64,
) -> Result<bool, Fault> {
    let best = best(&apply.head, job, tasks);
    let address = best.map(|task| address(&apply.rows, task)).transpose()?.flatten();
    let is_withheld = others > 0 && best.is_some_and(is_withheld);
    let mut keys = keys(spec, place, address.as_ref().filter(|_| !is_withheld), others > 0);
    if apply.has(format::ROUTES)
        && let Some(service) = spec.service.as_ref().filter(|_| kinds(spec).contains(&TRAEFIK))
    {
        // A job that has never served, or is not to serve, must not take a host from another with the same rule.
        let is_wanted = !job.stopped && job.published_ms > 0 && (service.count > 0 || service.on_all_workers);
        let is_down = is_wanted && address.is_none() && others == 0;
        if is_down {
            let router = router_without_servers(&job.name, service);
            keys.retain(|(key, _)| router.iter().all(|(replaced, _)| key != replaced));
            keys.extend(router);
        }
        keys.push(service_without_servers(&job.name, is_down));
    }
    kv::set_keys(apply, &keys)?;
    super::route::on_published(apply, &job.name)?;
    Ok(address.is_some())
}

/// Removes the router of a stopped job that has no address, and perhaps no instance whose end would remove it.
pub(crate) fn on_stopped(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    if apply.has(format::ROUTES) && job.published == 0 {
        let spec = crate::rows::job::spec(&apply.rows, job)?;
        sync(apply, (job, &spec), 0, std::iter::empty(), 0)?;
    }
    Ok(())
}

/// Removes the keys of a place that `spec` publishes and its successor `after` does not.
pub(crate) fn remove(apply: &mut Apply<'_>, spec: &JobSpec, after: &JobSpec, place: u32) -> Result<(), Fault> {
    let kept = kinds(after);
    let kinds: Vec<_> = kinds(spec).into_iter().filter(|kind| !kept.contains(kind)).collect();
    let mut keys: Vec<_> = kinds.iter().map(|kind| of_place(&spec.name, place, kind, None)).collect();
    if kinds.contains(&TRAEFIK)
        && let Some(service) = spec.service.as_ref()
    {
        keys.extend(router(&spec.name, service, false));
        keys.extend(apply.has(format::ROUTES).then(|| service_without_servers(&spec.name, false)));
    }
    kv::set_keys(apply, &keys)
}
