//! The key `network`.

use std::collections::BTreeMap;

use cairn_model::error::{Context, Fault};
use cairn_model::proto::v1::ContainerNetwork;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct NetworkFile {
    /// Further names, for containers with the same `project`.
    aliases: Vec<String>,
    /// Host name inside the container. Default: `web-0` for `web/0`.
    hostname: String,
    /// Entries of its `/etc/hosts`; the address "gateway" is its worker.
    hosts: BTreeMap<String, String>,
    /// While no instance is healthy, the service's names reach the others.
    reach_unhealthy: bool,
    /// With 0 or 1, each instance has its own name and host name, such as `web-1`, counted from this number.
    numbered_from: Option<u32>,
}

/// `None` for the worker's network.
pub(super) fn read(value: Value) -> Result<Option<ContainerNetwork>, Fault> {
    let NetworkFile { aliases, hostname, hosts, reach_unhealthy, numbered_from } = match value {
        Value::Bool(has) => return Ok(has.then(ContainerNetwork::default)),
        Value::Object(_) => serde_json::from_value(value).context(|| "read \"network\"".into())?,
        other => {
            return Err(Fault::new(format!(
                "network = {other}: write true or a table; a namespace has one network for containers"
            )));
        }
    };
    let hosts = hosts.iter().map(|(name, address)| format!("{name}={address}")).collect();
    Ok(Some(ContainerNetwork {
        aliases,
        hostname,
        hosts,
        ports: Vec::new(),
        reaches_unhealthy: reach_unhealthy,
        numbered_from,
    }))
}
