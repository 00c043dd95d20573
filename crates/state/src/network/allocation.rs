//! How an address follows its VM.
//!
//! ```text
//!   free ──(put)──► taken ◄──(assigned, ended)──► on a worker
//!    ▲                │                               │ (the worker is removed)
//!    ├──(VM leaves)───┘                               ▼
//!    └──(an operator releases it)── held ◄──(VM leaves)── lost
//! ```
//!
//! A VM leaves a network only while it has no attempt, so it has one address at most.

use std::net::Ipv4Addr;

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::NodeId;
use cairn_model::limits::NETWORK_ADDRESSES_MAX;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Allocation, Guest, Interface, JobSpec, Network, Shape, Task};
use cairn_model::rules::network::pool::{Pool, parse_address};
use cairn_model::rules::network::{interface, invalid};
use cairn_model::table::Read;

use super::{dns_prefix, find, not_found, write};
use crate::machine::Apply;
use crate::{job, kv, member, namespace, service, vm};

/// What a put does to its job's address.
pub enum Outcome {
    /// The job's address, or its lack of one, stays as it is.
    Keeps,
    /// It gives up any that it has, and takes this one.
    Changes(Option<Ipv4Addr>),
}

fn network_of(spec: &JobSpec) -> &str {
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
pub fn check_put(rows: &impl Read, spec: &JobSpec) -> Result<Result<Outcome, Reject>, Fault> {
    if let Err(reject) = super::containers::check_put(rows, spec)? {
        return Ok(Err(reject));
    }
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
        return Ok(Ok(Outcome::Keeps));
    }
    let mut address = None;
    if let Some(guest) = wants {
        let namespace = namespace::of(name);
        let Some(network) = find(rows, &guest.network)?.filter(|network| network.namespace() == namespace) else {
            return Ok(Err(not_found(&format!("{} in the namespace {namespace}", guest.network))));
        };
        if network.is_for_containers() {
            return Ok(invalid("vm.network", format!("{} is for containers; see: cairn network list", guest.network)));
        }
        match choose(&network, &network.pool()?, guest) {
            Ok(chosen) => address = Some(chosen),
            Err(reject) => return Ok(Err(reject)),
        }
    }
    if service::is_live(rows, name)? {
        let why = format!(
            "the network and the address of {name} can change only while it is off; first: cairn vm stop {name}"
        );
        return Ok(Err(Reject::Conflict(why)));
    }
    Ok(Ok(Outcome::Changes(address)))
}

fn choose(network: &Network, pool: &Pool, guest: &Guest) -> Result<Ipv4Addr, Reject> {
    let name = network.name();
    let conflict = |why: String| Reject::Conflict(format!("network {name}: {why}; see: cairn network status {name}"));
    if network.allocations.len() >= NETWORK_ADDRESSES_MAX {
        return Err(conflict(format!("the limit of {NETWORK_ADDRESSES_MAX} addresses is reached")));
    }
    if guest.address.is_empty() {
        let first = pool.free(network.taken()).first().map(|free| Ipv4Addr::from(*free.start()));
        sometimes!(first.is_none(), "a network had no free address");
        return first.ok_or_else(|| conflict(format!("no address of {} is free", pool.range)));
    }
    let address = parse_address("vm.address", &guest.address)?;
    if !pool.usable().contains(&address) {
        let (first, last) = pool.usable().into_inner();
        return invalid("vm.address", format!("{address}; the network {name} has {first} to {last}"));
    }
    match network.allocations.iter().find(|it| it.address == address.to_bits()) {
        Some(Allocation { job, lost_on, .. }) if job.is_empty() => {
            Err(conflict(format!("{address} is held for a VM that may still run on the removed worker {lost_on}")))
        }
        Some(Allocation { job, .. }) => Err(conflict(format!("{address} belongs to the VM {job}"))),
        None => Ok(address),
    }
}

/// Gives a job the address that [`check_put`] has chosen.
pub(crate) fn take(apply: &mut Apply<'_>, spec: &JobSpec, address: Ipv4Addr) -> Result<(), Fault> {
    let Some(mut network) = find(&apply.rows, network_of(spec))? else { return Ok(()) };
    network.allocations.push(Allocation { address: address.into(), job: spec.name.clone(), ..Allocation::default() });
    network.allocations.sort_by_key(|it| it.address);
    publish(apply, &network, &spec.name, Some(address))?;
    write(apply, &network)
}

/// Takes a job that has no attempt out of its network.
pub(crate) fn leave(apply: &mut Apply<'_>, spec: &JobSpec) -> Result<(), Fault> {
    let Some(mut network) = find(&apply.rows, network_of(spec))? else { return Ok(()) };
    network.allocations.retain(|it| it.job != spec.name || it.lost_on > 0);
    for held in network.allocations.iter_mut().filter(|it| it.job == spec.name) {
        held.job.clear();
    }
    publish(apply, &network, &spec.name, None)?;
    write(apply, &network)
}

pub(super) fn release(apply: &mut Apply<'_>, name: &str, address: Ipv4Addr) -> Result<Result<(), Reject>, Fault> {
    let Some(mut network) = find(&apply.rows, name)? else { return Ok(Err(not_found(name))) };
    if network.endpoints.extract_if(.., |it| it.address == address.to_bits() && it.held_until_ms > 0).count() > 0 {
        return write(apply, &network).map(Ok);
    }
    let Some(at) = network.allocations.iter().position(|it| it.address == address.to_bits()) else {
        return Ok(Err(Reject::NotFound(format!("held address {address} in the network {name}"))));
    };
    match &*network.allocations.remove(at).job {
        "" => write(apply, &network).map(Ok),
        job => Ok(Err(Reject::Conflict(format!("{address} belongs to the VM {job}; only a held address is released")))),
    }
}

/// Routes a VM's address to the worker of its new attempt, and gives that attempt its interface.
pub(crate) fn on_assigned(apply: &mut Apply<'_>, task: &mut Task, worker: NodeId) -> Result<(), Fault> {
    let name = vm::of_task(task).map_or("", |guest| &guest.network);
    let (Some(mut network), Some(instance)) = (find(&apply.rows, name)?, task.instance.as_mut()) else { return Ok(()) };
    instance.interface = network.interface(&task.job)?;
    for allocation in network.allocations.iter_mut().filter(|it| it.job == task.job) {
        allocation.worker = worker.0;
        // A lost VM starts only when its volume is back, which has ended the lost attempt.
        allocation.lost_on = 0;
    }
    publish(apply, &network, &task.job, instance.interface.as_ref().map(Interface::ip))?;
    write(apply, &network)
}

pub(crate) fn on_attempt_ended(apply: &mut Apply<'_>, task: &Task, reason: Reason) -> Result<(), Fault> {
    let Some(mut network) = find(&apply.rows, interface(task).map_or("", |it| &it.network))? else { return Ok(()) };
    for allocation in network.allocations.iter_mut().filter(|it| it.job == task.job) {
        let worker = std::mem::take(&mut allocation.worker);
        // An attempt of a member is lost only by its own report, or after its shim's deadline.
        if reason == Reason::Lost && !member::is_live(&apply.rows, NodeId(worker))? {
            sometimes!("an address was lost with its worker");
            allocation.lost_on = worker;
        }
    }
    write(apply, &network)
}

fn publish(apply: &mut Apply<'_>, network: &Network, job: &str, address: Option<Ipv4Addr>) -> Result<(), Fault> {
    let key = dns_prefix(network.name()) + namespace::split(job).1;
    kv::set_keys(apply, &[(key.into(), address.map(|host| format!(r#"{{"host":"{host}","ttl":5}}"#).into()))])
}
