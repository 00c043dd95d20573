//! Finds or plans a namespace's network for containers, and lists the backends of its services.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{DISCONNECT_MAX, SERVICE_LASTS};
use cairn_model::proto::v1::endpoint::Standing;
use cairn_model::proto::v1::{
    ContainerNetwork, Endpoint, JobSpec, MemberRole, Network, NetworkService, NetworkSpec, NumberedInstance,
};
use cairn_model::rules::network::pool::overlap;
use cairn_model::table::Read;
use ipnet::Ipv4Net;

use super::all;
use crate::error::ApplyError;
use crate::rows::{member, namespace, service};
use crate::wording::frozen;

/// Where the ranges of new networks come from. The defaults of Docker, Podman and Kubernetes lie elsewhere.
const RANGES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 212, 0, 0), 14);
const PREFIX_LENGTH: u8 = 22;
/// How long an attempt may run on a removed worker, with a margin for its clock.
pub(crate) const HELD: Duration = Duration::from_secs(27 * 3_600);
const _: () = assert!(HELD.as_secs() > SERVICE_LASTS.as_secs() && HELD.as_secs() > DISCONNECT_MAX.as_secs());

pub(crate) fn of_namespace(rows: &impl Read, namespace: &str) -> Result<Option<Network>, Fault> {
    Ok(all(rows)?.into_iter().find(|it| it.is_for_containers() && it.namespace() == namespace))
}

/// A namespace's network, or the one that it would get, without an id. `None` if no range is free.
pub(crate) fn find_or_plan(rows: &impl Read, namespace: &str) -> Result<Option<Network>, Fault> {
    if let found @ Some(_) = of_namespace(rows, namespace)? {
        return Ok(found);
    }
    let others = all(rows)?;
    let mut taken = others.iter().map(|it| Ok(it.pool()?.range)).collect::<Result<Vec<_>, Fault>>()?;
    let members = member::all(rows)?.into_iter().filter(|it| it.role() != MemberRole::Removed);
    taken.extend(members.filter_map(|it| it.address.parse().ok()).map(|it: SocketAddrV4| Ipv4Net::from(*it.ip())));
    let range =
        RANGES.subnets(PREFIX_LENGTH).into_iter().flatten().find(|it| !taken.iter().any(|one| overlap(*it, *one)));
    let usual = format!("{namespace:.40}-containers");
    let mut names = [usual.clone()].into_iter().chain((2..).map(|number| format!("{usual}-{number}")));
    let name = names.find(|name| others.iter().all(|other| other.name() != name));
    Ok(name.zip(range).map(|(name, range)| {
        let range = range.to_string();
        let namespace = namespace.into();
        let spec = NetworkSpec { name, range, namespace, is_for_containers: true, ..NetworkSpec::default() };
        Network { spec: Some(spec), ..Network::default() }
    }))
}

/// The entry of a service with a network, without its address.
pub(crate) fn entry(spec: &JobSpec) -> Option<NetworkService> {
    let options = spec.service.as_ref().and(spec.steps.first())?.options.as_ref()?;
    let name = namespace::split(&spec.name).1.into();
    let ContainerNetwork { aliases, reaches_unhealthy, numbered_from, .. } = options.network.clone()?;
    Some(NetworkService {
        name,
        aliases,
        reaches_unhealthy,
        numbered_from,
        project: options.project.clone(),
        ..NetworkService::default()
    })
}

/// Refuses a service that would get no address.
pub(super) fn check_put(rows: &impl Read, spec: &JobSpec) -> Result<(), ApplyError> {
    let Some(wanted) = entry(spec) else { return Ok(()) };
    Err(Reject::Conflict(match find_or_plan(rows, namespace::of(&spec.name))? {
        Some(it) if it.services.iter().any(|one| one.name == wanted.name) || it.free_count()? > 0 => return Ok(()),
        Some(it) => frozen::network::no_free_address(it.name()),
        None => frozen::network::no_free_range(RANGES),
    })
    .into())
}

/// A network's services, each with the instances that take its connections.
pub(super) fn directory(network: &Network) -> impl Iterator<Item = NetworkService> {
    let mut by_job = BTreeMap::<&str, Vec<&Endpoint>>::new();
    for endpoint in network.endpoints.iter().filter(|it| it.held_until_ms == 0) {
        by_job.entry(service::instance_of(&endpoint.task).map_or("", |(job, _)| job)).or_default().push(endpoint);
    }
    network.services.iter().map(move |service| {
        let mut all = by_job.remove(&*service.name).unwrap_or_default();
        let instances = service.numbered_from.map(|first| numbered(&all, first)).unwrap_or_default();
        all.retain(|it| it.has_served || service.reaches_unhealthy);
        let least = if service.reaches_unhealthy { Standing::None } else { Standing::Fallback };
        let best = all.iter().map(|it| it.standing()).fold(least, Ord::max);
        let is_replaced =
            |old: &Endpoint| all.iter().any(|it| it.task == old.task && it.standing() == Standing::Serving);
        NetworkService {
            network_id: network.id,
            instances,
            backends: all.iter().filter(|it| it.standing() == best).map(|it| it.address).collect(),
            connected: all.iter().filter(|it| !it.is_silent || !is_replaced(it)).map(|it| it.address).collect(),
            ..service.clone()
        }
    })
}

/// The address behind each instance's own name. Of two in a place, the healthier counts, and then the newer.
fn numbered(endpoints: &[&Endpoint], first: u32) -> Vec<NumberedInstance> {
    let mut endpoints = endpoints.to_vec();
    endpoints.sort_by_key(|it| (!it.is_silent, it.standing(), it.task_id));
    let mut by_place = BTreeMap::new();
    by_place.extend(endpoints.iter().filter_map(|it| Some((service::instance_of(&it.task)?.1, it.address))));
    by_place.into_iter().map(|(place, address)| NumberedInstance { number: place + first, address }).collect()
}
