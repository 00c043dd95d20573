//! Finds and chooses the address of a VM.

use std::net::Ipv4Addr;

use cairn_model::error::Fault;
use cairn_model::limits::NETWORK_ADDRESSES_MAX;
use cairn_model::proto::v1::{Allocation, Guest, Interface, JobSpec, Network, Shape};
use cairn_model::rules::network::pool::{Pool, parse_address};
use cairn_model::table::Read;

use super::{containers, find, not_found};
use crate::error::{ApplyError, conflict, invalid};
use crate::rows::{job, namespace, service, vm};
use crate::wording::frozen;

/// What a put does to its job's address.
pub enum Outcome {
    /// The job's address, or its lack of one, stays as it is.
    Keeps,
    /// It gives up any that it has, and takes this one.
    Changes(Option<Ipv4Addr>),
}

pub(crate) fn network_of(spec: &JobSpec) -> &str {
    vm::of(spec).map_or("", |guest| &guest.network)
}

/// The interface of a job whose specification in force is `spec`.
pub(crate) fn of_job(rows: &impl Read, spec: &JobSpec) -> Result<Option<Interface>, Fault> {
    let Some(network) = find(rows, network_of(spec))? else { return Ok(None) };
    network.interface(&spec.name)
}

/// The shape that a VM's next attempt has, with the address that its specification may leave open.
pub(crate) fn shape(rows: &impl Read, spec: &JobSpec) -> Result<Option<Shape>, Fault> {
    let address = of_job(rows, spec)?.map(|interface| interface.ip().to_string()).unwrap_or_default();
    Ok(vm::of(spec).map(|guest| Shape { address, ..Shape::of(guest) }))
}

/// Decides which address a job has after a put.
pub fn check_put(rows: &impl Read, spec: &JobSpec) -> Result<Outcome, ApplyError> {
    containers::check_put(rows, spec)?;
    let name = &spec.name;
    let before = job::find(rows, name)?.map(|job| job::spec(rows, &job)).transpose()?;
    let has = before.map(|before| of_job(rows, &before)).transpose()?.flatten();
    let wants = vm::of(spec).filter(|guest| !guest.network.is_empty());
    let keeps = match (&has, wants) {
        (Some(has), Some(wants)) => {
            has.network == wants.network && ["", &has.ip().to_string()].contains(&&*wants.address)
        }
        (has, wants) => has.is_none() && wants.is_none(),
    };
    if keeps {
        return Ok(Outcome::Keeps);
    }
    let mut address = None;
    if let Some(guest) = wants {
        let namespace = namespace::of(name);
        let Some(network) = find(rows, &guest.network)?.filter(|network| network.namespace() == namespace) else {
            return Err(not_found(&frozen::noun::in_namespace(&guest.network, namespace)).into());
        };
        if network.is_for_containers() {
            return invalid("vm.network", frozen::network::is_for_containers(&guest.network));
        }
        address = Some(choose(&network, &network.pool()?, guest)?);
    }
    if service::is_live(rows, name)? {
        let why = frozen::network::vm_must_be_off(name);
        return conflict(why);
    }
    Ok(Outcome::Changes(address))
}

fn choose(network: &Network, pool: &Pool, guest: &Guest) -> Result<Ipv4Addr, ApplyError> {
    let name = network.name();
    let refuse = |why: String| conflict(frozen::network::address_conflict(name, &why));
    if network.allocations.len() >= NETWORK_ADDRESSES_MAX {
        return refuse(frozen::network::too_many_addresses(NETWORK_ADDRESSES_MAX));
    }
    if guest.address.is_empty() {
        let first = pool.free(network.taken()).first().map(|free| Ipv4Addr::from(*free.start()));
        sometimes!(first.is_none(), "a network had no free address");
        return first.map_or_else(|| refuse(frozen::network::range_full(pool.range)), Ok);
    }
    let address = parse_address("vm.address", &guest.address)?;
    if !pool.usable().contains(&address) {
        let (first, last) = pool.usable().into_inner();
        return invalid("vm.address", frozen::network::address_out_of_range(address, name, first, last));
    }
    match network.allocations.iter().find(|it| it.address == address.to_bits()) {
        Some(Allocation { job, lost_on, .. }) if job.is_empty() => {
            refuse(frozen::network::address_held(address, lost_on))
        }
        Some(Allocation { job, .. }) => refuse(frozen::network::address_taken(address, job)),
        None => Ok(address),
    }
}
