//! Networks and addresses.

use std::fmt::Display;

pub(crate) fn address_conflict(name: impl Display, why: impl Display) -> String {
    format!("network {name}: {why}; see: cairn network status {name}")
}

pub(crate) fn address_held(address: impl Display, lost_on: impl Display) -> String {
    format!("{address} is held for a VM that may still run on the removed worker {lost_on}")
}

pub(crate) fn address_not_held(address: impl Display, job: impl Display) -> String {
    format!("{address} belongs to the VM {job}; only a held address is released")
}

pub(crate) fn address_out_of_range(
    address: impl Display,
    name: impl Display,
    first: impl Display,
    last: impl Display,
) -> String {
    format!("{address}; the network {name} has {first} to {last}")
}

pub(crate) fn address_taken(address: impl Display, job: impl Display) -> String {
    format!("{address} belongs to the VM {job}")
}

pub(crate) fn conflict(name: impl Display, why: impl Display) -> String {
    format!("network {name}: {why}")
}

pub(crate) fn containers_have_one(namespace: impl Display, other: impl Display) -> String {
    format!("the containers of {namespace} have a network; first: cairn network delete {other}")
}

pub(crate) fn contains_name_server(range: impl Display, server: impl Display, other: impl Display) -> String {
    format!("{range} contains the name server {server} of the network {other}")
}

pub(crate) fn contains_node(range: impl Display, address: impl Display, member: impl Display) -> String {
    format!("{range} contains the address {address} of node {member}")
}

pub(crate) fn dns_key_taken(key: impl Display) -> String {
    format!("its DNS records would replace the key {key}; delete that, or choose another name")
}

pub(crate) fn exists(name: impl Display) -> String {
    format!("it exists with other settings; see: cairn network status {name}")
}

pub(crate) fn is_for_containers(network: impl Display) -> String {
    format!("{network} is for containers; see: cairn network list")
}

pub(crate) fn name_server_unreachable(server: impl Display, other: impl Display) -> String {
    format!("its guests cannot reach {server}, which is in the network {other}")
}

pub(crate) fn no_free_address(name: impl Display) -> String {
    format!("network {name} has no free address; see: cairn network status {name}")
}

pub(crate) fn no_free_range(ranges: impl Display) -> String {
    format!("no range in {ranges} is free; choose one: cairn network create NAME --range CIDR --containers")
}

pub(crate) fn overlaps(range: impl Display, taken: impl Display, other: impl Display) -> String {
    format!("{range} overlaps {taken} of the network {other}")
}

pub(crate) fn range_full(range: impl Display) -> String {
    format!("no address of {range} is free")
}

pub(crate) fn too_many_addresses(limit: impl Display) -> String {
    format!("the limit of {limit} addresses is reached")
}

pub(crate) fn used_by_container(name: impl Display, user: impl Display) -> String {
    format!("network {name} is in use by {user}, until that is removed; see: cairn network status {name}")
}

pub(crate) fn used_by_vm(name: impl Display, job: impl Display) -> String {
    format!("network {name} is in use by the VM {job}; see: cairn network status {name}")
}

pub(crate) fn vm_must_be_off(name: impl Display) -> String {
    format!("the network and the address of {name} can change only while it is off; first: cairn vm stop {name}")
}
