//! `cairn network`: the private networks of VMs and containers.

use std::net::Ipv4Addr;

use cairn_model::proto::v1::endpoint::Standing;
use cairn_model::proto::v1::{Allocation, Network, NetworkSpec};
use cairn_model::rules::network::pool::{gateway, mac};
use cairn_model::rules::network::{FEATURE, domain};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::worker_names::{Titles, titles};
use crate::{Connection, Failure, Output, output};

/// The commands for private networks.
#[derive(Subcommand)]
pub enum NetworkCommand {
    /// Create a network for the VMs or the containers of one namespace
    #[command(after_help = "Example:\n  cairn network create lan --range 10.42.0.0/24")]
    Create {
        /// Name, unique in the cluster: at most 63 lower-case letters, digits or -
        network: String,
        /// Private IPv4 addresses, such as 10.42.0.0/24; the first is the gateway
        #[arg(long, value_name = "CIDR")]
        range: String,
        /// Addresses that a VM gets only with --address; repeatable
        #[arg(long, value_name = "FIRST[-LAST]", value_delimiter = ',')]
        reserve: Vec<String>,
        /// Name server of the guests; at most two [default: those of each worker]
        #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
        dns: Vec<String>,
        /// Make it the network of the namespace's containers, which otherwise get a range in 10.212.0.0/14
        #[arg(long, conflicts_with = "dns")]
        containers: bool,
    },
    /// List networks
    List,
    /// Show a network, and which VM, container or service has each address
    #[command(after_help = "Example:\n  cairn network status lan")]
    Status {
        /// Name of the network
        network: String,
    },
    /// Delete a network that nothing uses
    #[command(after_help = "Example:\n  cairn network delete lan")]
    Delete {
        /// Name of the network
        network: String,
    },
    /// Free an address that is held because its VM or container may still run on a removed worker
    ///
    /// Make sure first that the worker's machine is off.
    #[command(after_help = "Example:\n  cairn network release lan 10.42.0.5")]
    Release {
        /// Name of the network
        network: String,
        /// The address, as `status` shows it
        address: Ipv4Addr,
    },
}

impl NetworkCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let output = connection.output;
        match self {
            Self::Create { network, range, reserve, dns, containers } => {
                let spec = NetworkSpec {
                    name: network.clone(),
                    range: range.clone(),
                    reserved: reserve.clone(),
                    dns: dns.clone(),
                    is_for_containers: *containers,
                    ..NetworkSpec::default()
                };
                client.create_network(spec).await?;
                let document = json!({ "name": network, "range": range });
                output::told(
                    output,
                    &document,
                    &[network, range],
                    format_args!("network {network} has the range {range}"),
                );
                let workers = client.list_workers().await;
                if workers.is_ok_and(|all| all.iter().flat_map(|worker| &worker.features).all(|it| it != FEATURE)) {
                    tell!(
                        "warning: no worker has the feature {FEATURE}, which needs CAP_NET_ADMIN, iproute2 and nftables"
                    );
                }
            }
            Self::List => {
                let all = client.list_networks().await?.iter().map(summary).collect::<Result<Vec<_>, _>>()?;
                match output {
                    Output::Json => output::json(&all),
                    _ => table(output, &SUMMARY, &all),
                }
            }
            Self::Status { network } => {
                let found = client.list_networks().await?.into_iter().find(|it| it.name() == network);
                let missing = || Failure::Refused(format!("there is no network {network}; see: cairn network list"));
                status(output, &found.ok_or_else(missing)?, &titles(&client, output).await)?;
            }
            Self::Delete { network } => {
                client.delete_network(network).await?;
                let document = json!({ "name": network, "removed": true });
                output::told(output, &document, &[network], format_args!("network {network} is deleted"));
            }
            Self::Release { network, address } => {
                client.release_address(network, *address).await?;
                let document = json!({ "name": network, "address": address });
                output::told(output, &document, &[network, &address.to_string()], format_args!("{address} is free"));
            }
        }
        Ok(())
    }
}

const SUMMARY: [&str; 6] = ["NAME", "NAMESPACE", "RANGE", "GATEWAY", "TAKEN", "FREE"];

/// Prints the fields that `head` names.
fn table(output: Output, head: &[&str], documents: &[Value]) {
    let cell = |value: &Value| match value {
        Value::Null => "-".into(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let row = |document: &Value| head.iter().map(|key| cell(&document[key.to_lowercase()])).collect();
    output::table(output, head, &documents.iter().map(row).collect::<Vec<Vec<_>>>());
}

fn summary(network: &Network) -> Result<Value, Failure> {
    let spec = network.spec.clone().unwrap_or_default();
    let pool = network.pool()?;
    Ok(json!({
        "name": spec.name,
        "namespace": spec.namespace,
        "range": spec.range,
        "gateway": gateway(pool.range),
        "taken": network.taken().count(),
        "containers": spec.is_for_containers,
        "free": network.free_count()?,
        "reserved": spec.reserved,
        "dns": spec.dns,
        "domain": domain(&spec.name),
        "vni": network.id,
    }))
}

fn allocation(Allocation { address, job, worker, lost_on }: &Allocation) -> Value {
    let (state, worker) = match (worker, lost_on) {
        (0, 0) => ("idle", None),
        (0, _) => (if job.is_empty() { "held" } else { "lost" }, Some(lost_on)),
        _ => ("active", Some(worker)),
    };
    let address = Ipv4Addr::from(*address);
    let vm = Some(job).filter(|job| !job.is_empty());
    json!({ "address": address, "mac": mac(address), "vm": vm, "state": state, "worker": worker })
}

fn of_containers(network: &Network) -> impl Iterator<Item = Value> {
    let services = network.services.iter().map(|it| {
        let aliases = Some(it.aliases.join(",")).filter(|text| !text.is_empty());
        json!({ "address": Ipv4Addr::from(it.address), "name": it.name, "state": "service", "worker": null, "aliases": aliases })
    });
    services.chain(network.endpoints.iter().map(|it| {
        let state = match it.standing() {
            _ if it.held_until_ms > 0 => "held",
            Standing::None => "active",
            Standing::Fallback => "fallback",
            Standing::Serving => "serving",
        };
        json!({ "address": Ipv4Addr::from(it.address), "name": it.task, "state": state, "worker": it.worker })
    }))
}

fn status(output: Output, network: &Network, title: Titles<'_>) -> Result<(), Failure> {
    let mut document = summary(network)?;
    let mut addresses: Vec<Value> = network.allocations.iter().map(allocation).chain(of_containers(network)).collect();
    if output == Output::Json {
        document["addresses"] = addresses.into();
        output::json(&document);
        return Ok(());
    }
    if output == Output::Table {
        let NetworkSpec { name, reserved, dns, .. } = network.spec.clone().unwrap_or_default();
        let list = |items: &[String], empty: &str| if items.is_empty() { empty.into() } else { items.join(", ") };
        table(output, &SUMMARY, &[document]);
        say!("\nreserved: {}", list(&reserved, "none"));
        say!("name servers: {}", list(&dns, "those of each worker"));
        if !network.is_for_containers() {
            say!("domain: {}", domain(&name));
        }
        say!("VXLAN id: {}\n", network.id);
    }
    for address in &mut addresses {
        if let Some(worker) = address["worker"].as_u64() {
            address["worker"] = title(worker).into();
        }
    }
    match network.is_for_containers() {
        true => table(output, &["ADDRESS", "NAME", "STATE", "WORKER", "ALIASES"], &addresses),
        false => table(output, &["ADDRESS", "MAC", "VM", "STATE", "WORKER"], &addresses),
    }
    if let Some(held) = network.allocations.iter().find(|it| it.job.is_empty() && output == Output::Table) {
        let command = format!("cairn network release {} {}", network.name(), Ipv4Addr::from(held.address));
        say!("\na deleted VM may still run on the removed worker {}; if that machine is off: {command}", held.lost_on);
    }
    Ok(())
}
