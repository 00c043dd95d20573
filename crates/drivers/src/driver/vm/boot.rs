//! What configures a guest at its boot: cloud-init's seed, and the kernel's command line.

use cairn_model::limits::NETWORK_MTU;
use cairn_model::proto::v1::Interface;
use cairn_model::rules::network::domain;
use cairn_model::rules::network::pool::{gateway, mac};
use serde_json::{Value, json};

use super::Settings;
use crate::overlay::tap::name_servers;

/// The names and texts of cloud-init's `NoCloud` files. JSON is valid YAML, and quotes the user's text.
pub(in crate::driver) fn seed(vm: &Settings) -> Vec<(&'static str, String)> {
    // cloud-init configures a guest, its network included, once for each instance id.
    let manifest = crate::storage::volumes::read_manifest(&vm.volume_dir()).unwrap_or_default();
    let name = if manifest.first_name.is_empty() { &vm.volume } else { &manifest.first_name };
    let id = vm.interface.as_ref().map_or(name.clone(), |it| format!("{name}-{}-{}", it.network_id, it.ip()));
    let mut files = vec![("meta-data", json!({ "instance-id": id, "local-hostname": vm.name }).to_string())];
    files.extend(vm.interface.as_ref().map(|interface| ("network-config", network_config(interface).to_string())));
    let mut config = json!({ "manage_etc_hosts": "localhost" });
    let mut user = json!({ "name": vm.user, "shell": "/bin/bash", "sudo": "ALL=(ALL) NOPASSWD:ALL" });
    // cloud-init's schema rejects an empty list.
    if !vm.ssh_keys.is_empty() {
        config["ssh_authorized_keys"] = json!(vm.ssh_keys);
        user["ssh_authorized_keys"] = json!(vm.ssh_keys);
    }
    if !vm.user.is_empty() {
        config["users"] = json!([user]);
    }
    let config = format!("#cloud-config\n{config}\n");
    match &*vm.user_data {
        "" => files.push(("user-data", config)),
        // cloud-init merges the user's data over the vendor's.
        user_data => files.extend([("vendor-data", config), ("user-data", user_data.into())]),
    }
    files
}

/// Version 1 of the format, which every renderer of cloud-init supports.
fn network_config(interface: &Interface) -> Value {
    let range = interface.range();
    let subnet = json!({
        "type": "static",
        "address": format!("{}/{}", interface.ip(), range.prefix_len()),
        "gateway": gateway(range),
        "dns_nameservers": name_servers(interface),
        "dns_search": [domain(&interface.network)],
    });
    let device = json!({
        "type": "physical", "name": "eth0", "mac_address": mac(interface.ip()), "mtu": NETWORK_MTU, "subnets": [subnet]
    });
    json!({ "version": 1, "config": [device] })
}

/// The user's own settings come last, and win. The format of `ip=` is in the kernel's `nfsroot.rst`.
pub(in crate::driver) fn command_line(vm: &Settings, defaults: &str) -> String {
    let ip = vm.interface.as_ref().map(|it| {
        let dns: String = name_servers(it).iter().map(|server| format!(":{server}")).collect();
        format!(" ip={}::{}:{}:{}::off{dns}", it.ip(), gateway(it.range()), it.range().netmask(), vm.name)
    });
    format!("{defaults}{} {}", ip.unwrap_or_default(), vm.append).trim_end().into()
}
