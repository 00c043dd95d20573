//! The addresses of containers. A namespace has one network for them, which its first user creates.
//!
//! An attempt has an address from its assignment to its end. A service has a virtual one from its first version with a
//! network to its removal, so that a caller may cache it.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::NETWORK_ADDRESSES_MAX;
use cairn_model::proto::v1::endpoint::Standing;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Endpoint, JobSpec, Network, NetworkService, Task};
use cairn_model::rules::network::container::{of, standing};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;
use xxhash_rust::xxh3::xxh3_64;

use super::{draw_id, write};
use crate::apply::Apply;
use crate::rows::network::containers::{HELD, entry, find_or_plan, of_namespace};
use crate::rows::network::find;
use crate::rows::{member, namespace, task};
use crate::schema::NETWORKS;

/// The caller writes the row.
fn open(apply: &mut Apply<'_>, namespace: &str) -> Result<Option<Network>, Fault> {
    let Some(mut network) = find_or_plan(&apply.rows, namespace)? else { return Ok(None) };
    if network.id == 0 {
        network.id = draw_id(apply)?;
    }
    network.endpoints.retain(|it| it.held_until_ms == 0 || it.held_until_ms > apply.head.cluster_time_ms);
    Ok(Some(network))
}

/// The first free address from `start` on, or else the first of all.
fn next_free(network: &Network, start: u32) -> Result<Option<u32>, Fault> {
    let free = network.pool()?.free(network.taken());
    if network.taken().count() >= NETWORK_ADDRESSES_MAX {
        return Ok(None);
    }
    if let Some(later) = free.iter().find(|it| *it.end() >= start) {
        return Ok(Some(start.max(*later.start())));
    }
    Ok(free.first().map(|it| *it.start()))
}

/// Gives a service the names of its newest version, and an address if it has none.
pub(crate) fn on_version(apply: &mut Apply<'_>, spec: &JobSpec) -> Result<(), Fault> {
    let Some(wanted) = entry(spec) else { return Ok(()) };
    let Some(mut network) = open(apply, namespace::of(&spec.name))? else { return Ok(()) };
    let before = network.services.extract_if(.., |it| it.name == wanted.name).next();
    // By this, a job that is removed and run again most likely has the address that its callers know.
    let range = network.pool()?.range;
    let usual = range.network().to_bits() | xxh3_64(wanted.name.as_bytes()) as u32 & range.hostmask().to_bits();
    let address = before.map(|it| it.address).or(next_free(&network, usual)?);
    network.services.extend(address.map(|address| NetworkService { address, ..wanted }));
    network.services.sort_by_key(|it| it.address);
    write(apply, &network)
}

pub(crate) fn on_removed(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    let Some(mut network) = of_namespace(&apply.rows, namespace::of(job))? else { return Ok(()) };
    network.services.retain(|it| it.name != namespace::split(job).1);
    write(apply, &network)
}

pub(crate) fn on_namespace_deleted(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    let Some(network) = of_namespace(&apply.rows, namespace)? else { return Ok(()) };
    NETWORKS.remove(&mut apply.rows, network.name()).map(drop)
}

/// Gives a new attempt its address. Addresses rotate, because a worker that is cut off still sends to former ones.
pub(crate) fn on_assigned(apply: &mut Apply<'_>, task: &mut Task, worker: NodeId) -> Result<(), Fault> {
    let opened = if of(task).is_some() { open(apply, namespace::of_task(task))? } else { None };
    let Some(mut network) = opened else { return Ok(()) };
    let Some(address) = next_free(&network, network.last_address + 1)? else { return Ok(()) };
    let name = namespace::split(task::name(task)).1.into();
    network.last_address = address;
    network.endpoints.push(Endpoint { address, task_id: task.id, task: name, worker: worker.0, ..Endpoint::default() });
    network.endpoints.sort_by_key(|it| it.address);
    task.interface = Some(network.interface_at(address)?);
    write(apply, &network)
}

/// The network of a task's current attempt, and the index of its endpoint.
fn locate(rows: &impl Read, task: &Task) -> Result<Option<(Network, usize)>, Fault> {
    let Some(interface) = &task.interface else { return Ok(None) };
    let Some(network) = find(rows, &interface.network)? else { return Ok(None) };
    let at = network.endpoints.iter().position(|it| it.address == interface.address && it.task_id == task.id);
    Ok(at.map(|at| (network, at)))
}

/// Follows an instance's health.
pub(crate) fn on_changed(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let Some((mut network, at)) = locate(&apply.rows, task)? else { return Ok(()) };
    let endpoint = &mut network.endpoints[at];
    let is_silent = task.instance.as_ref().is_some_and(|it| it.silent);
    if (endpoint.standing(), endpoint.is_silent) == (standing(task), is_silent) {
        return Ok(());
    }
    endpoint.set_standing(standing(task));
    endpoint.is_silent = is_silent;
    endpoint.has_served |= standing(task) != Standing::None;
    write(apply, &network)
}

pub(crate) fn on_attempt_ended(apply: &mut Apply<'_>, task: &mut Task, reason: Reason) -> Result<(), Fault> {
    let found = locate(&apply.rows, task)?;
    task.interface = None;
    let Some((mut network, at)) = found else { return Ok(()) };
    let endpoint = network.endpoints.remove(at);
    // An attempt of a member is lost only by its own report, or after its shim's deadline.
    if reason == Reason::Lost && !member::is_live(&apply.rows, NodeId(endpoint.worker))? {
        let held_until_ms = (ClusterTime(apply.head.cluster_time_ms) + HELD).0;
        network.endpoints.insert(at, Endpoint { held_until_ms, standing: Standing::None.into(), ..endpoint });
    }
    write(apply, &network)
}
