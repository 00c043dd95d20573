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
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Allocation, Interface, JobSpec, Network, Task};
use cairn_model::rules::format;
use cairn_model::rules::network::interface;

use super::{dns_prefix, write};
use crate::apply::{Apply, kv};
use crate::error::{ApplyError, conflict};
use crate::rows::network::allocation::network_of;
use crate::rows::network::{all, find, not_found};
use crate::rows::{member, namespace, vm};
use crate::wording::frozen;

/// Gives a job the address that [`check_put`](crate::rows::network::allocation::check_put) has chosen.
pub(crate) fn take(apply: &mut Apply<'_>, spec: &JobSpec, address: Ipv4Addr) -> Result<(), Fault> {
    let Some(mut network) = find(&apply.rows, network_of(spec))? else { return Ok(()) };
    network.allocations.push(Allocation { address: address.into(), job: spec.name.clone(), ..Allocation::default() });
    network.allocations.sort_by_key(|it| it.address);
    publish(apply, &network, &spec.name, Some(address))?;
    write(apply, &network)
}

/// Takes a job that has no attempt out of its network.
pub(crate) fn leave(apply: &mut Apply<'_>, job: &str, spec: &JobSpec) -> Result<(), Fault> {
    let mut network = find(&apply.rows, network_of(spec))?;
    if network.is_none() && apply.has(format::HEALING) {
        // A damaged job may have lost the version that names its network.
        network = all(&apply.rows)?.into_iter().find(|it| it.allocations.iter().any(|address| address.job == job));
    }
    let Some(mut network) = network else { return Ok(()) };
    network.allocations.retain(|it| it.job != job || it.lost_on > 0);
    for held in network.allocations.iter_mut().filter(|it| it.job == job) {
        held.job.clear();
    }
    publish(apply, &network, job, None)?;
    write(apply, &network)
}

pub(super) fn release(apply: &mut Apply<'_>, name: &str, address: Ipv4Addr) -> Result<(), ApplyError> {
    let Some(mut network) = find(&apply.rows, name)? else { return Err(not_found(name).into()) };
    if network.endpoints.extract_if(.., |it| it.address == address.to_bits() && it.held_until_ms > 0).count() > 0 {
        return Ok(write(apply, &network)?);
    }
    let Some(at) = network.allocations.iter().position(|it| it.address == address.to_bits()) else {
        return Err(Reject::NotFound(frozen::noun::held_address(address, name)).into());
    };
    match &*network.allocations.remove(at).job {
        "" => Ok(write(apply, &network)?),
        job => conflict(frozen::network::address_not_held(address, job)),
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
