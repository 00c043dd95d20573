//! `cairn network`: the private networks of VMs and containers.

use std::net::Ipv4Addr;

use cairn_model::proto::v1::endpoint::Standing;
use cairn_model::proto::v1::{Allocation, Network, NetworkSpec};
use cairn_model::rules::network::pool::{gateway, mac};
use cairn_model::rules::network::{FEATURE, domain};
use clap::Subcommand;
use serde::Serialize;

use super::Removed;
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

#[derive(Serialize)]
struct Created<'a> {
    name: &'a str,
    range: &'a str,
}

#[derive(Serialize)]
struct Released<'a> {
    name: &'a str,
    address: Ipv4Addr,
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
                let document = Created { name: network, range };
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
                let all = client.list_networks().await?.iter().map(NetworkView::new).collect::<Result<Vec<_>, _>>()?;
                match output {
                    Output::Json => output::json(&all),
                    _ => output::table(output, &SUMMARY, &Vec::from_iter(all.iter().map(NetworkView::row))),
                }
            }
            Self::Status { network } => {
                let found = client.list_networks().await?.into_iter().find(|it| it.name() == network);
                let missing = || Failure::Refused(format!("there is no network {network}; see: cairn network list"));
                status(output, &found.ok_or_else(missing)?, &titles(&client, output).await)?;
            }
            Self::Delete { network } => {
                client.delete_network(network).await?;
                let document = Removed { name: network, removed: true };
                output::told(output, &document, &[network], format_args!("network {network} is deleted"));
            }
            Self::Release { network, address } => {
                client.release_address(network, *address).await?;
                let document = Released { name: network, address: *address };
                output::told(output, &document, &[network, &address.to_string()], format_args!("{address} is free"));
            }
        }
        Ok(())
    }
}

const SUMMARY: [&str; 6] = ["NAME", "NAMESPACE", "RANGE", "GATEWAY", "TAKEN", "FREE"];

#[derive(Serialize)]
struct NetworkView {
    name: String,
    namespace: String,
    range: String,
    gateway: Ipv4Addr,
    taken: usize,
    containers: bool,
    free: u64,
    reserved: Vec<String>,
    dns: Vec<String>,
    domain: String,
    vni: u32,
}

impl NetworkView {
    fn new(network: &Network) -> Result<Self, Failure> {
        let spec = network.spec.clone().unwrap_or_default();
        let pool = network.pool()?;
        Ok(Self {
            domain: domain(&spec.name),
            name: spec.name,
            namespace: spec.namespace,
            range: spec.range,
            gateway: gateway(pool.range),
            taken: network.taken().count(),
            containers: spec.is_for_containers,
            free: network.free_count()?,
            reserved: spec.reserved,
            dns: spec.dns,
            vni: network.id,
        })
    }

    /// The cells under [`SUMMARY`].
    fn row(&self) -> Vec<String> {
        let Self { name, namespace, range, gateway, taken, free, .. } = self;
        vec![name.clone(), namespace.clone(), range.clone(), gateway.to_string(), taken.to_string(), free.to_string()]
    }
}

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    network: NetworkView,
    addresses: Vec<AddressView<'a>>,
}

#[derive(Serialize)]
struct AddressView<'a> {
    address: Ipv4Addr,
    state: &'static str,
    worker: Option<u64>,
    #[serde(flatten)]
    holder: Holder<'a>,
}

/// What has an address.
#[derive(Serialize)]
#[serde(untagged)]
enum Holder<'a> {
    Vm { mac: String, vm: Option<&'a str> },
    Service { name: &'a str, aliases: Option<String> },
    Container { name: &'a str },
}

impl AddressView<'_> {
    fn row(&self, is_for_containers: bool, title: Titles<'_>) -> Vec<String> {
        let (mut mac, mut vm, mut name, mut aliases) = (None, None, None, None);
        match &self.holder {
            Holder::Vm { mac: own, vm: job } => (mac, vm) = (Some(own.as_str()), *job),
            Holder::Service { name: own, aliases: others } => (name, aliases) = (Some(*own), others.as_deref()),
            Holder::Container { name: own } => name = Some(*own),
        }
        let address = self.address.to_string();
        let worker = self.worker.map(title);
        let cells = match is_for_containers {
            true => [Some(&*address), name, Some(self.state), worker.as_deref(), aliases],
            false => [Some(&*address), mac, vm, Some(self.state), worker.as_deref()],
        };
        cells.map(|cell| cell.unwrap_or("-").to_owned()).into()
    }
}

fn allocation(Allocation { address, job, worker, lost_on }: &Allocation) -> AddressView<'_> {
    let (state, worker) = match (worker, lost_on) {
        (0, 0) => ("idle", None),
        (0, _) => (if job.is_empty() { "held" } else { "lost" }, Some(*lost_on)),
        _ => ("active", Some(*worker)),
    };
    let address = Ipv4Addr::from(*address);
    AddressView { address, state, worker, holder: Holder::Vm { mac: mac(address), vm: output::non_empty(job) } }
}

fn of_containers(network: &Network) -> impl Iterator<Item = AddressView<'_>> {
    let services = network.services.iter().map(|it| {
        let aliases = Some(it.aliases.join(",")).filter(|text| !text.is_empty());
        let holder = Holder::Service { name: &it.name, aliases };
        AddressView { address: it.address.into(), state: "service", worker: None, holder }
    });
    services.chain(network.endpoints.iter().map(|it| {
        let state = match it.standing() {
            _ if it.held_until_ms > 0 => "held",
            Standing::None => "active",
            Standing::Fallback => "fallback",
            Standing::Serving => "serving",
        };
        let holder = Holder::Container { name: &it.task };
        AddressView { address: it.address.into(), state, worker: Some(it.worker), holder }
    }))
}

fn status(output: Output, network: &Network, title: Titles<'_>) -> Result<(), Failure> {
    let summary = NetworkView::new(network)?;
    let addresses: Vec<_> = network.allocations.iter().map(allocation).chain(of_containers(network)).collect();
    if output == Output::Json {
        output::json(&StatusView { network: summary, addresses });
        return Ok(());
    }
    if output == Output::Table {
        let list = |items: &[String], empty: &str| if items.is_empty() { empty.into() } else { items.join(", ") };
        output::table(output, &SUMMARY, &[summary.row()]);
        say!("\nreserved: {}", list(&summary.reserved, "none"));
        say!("name servers: {}", list(&summary.dns, "those of each worker"));
        if !network.is_for_containers() {
            say!("domain: {}", summary.domain);
        }
        say!("VXLAN id: {}\n", network.id);
    }
    let head = match network.is_for_containers() {
        true => ["ADDRESS", "NAME", "STATE", "WORKER", "ALIASES"],
        false => ["ADDRESS", "MAC", "VM", "STATE", "WORKER"],
    };
    let rows = addresses.iter().map(|it| it.row(network.is_for_containers(), title));
    output::table(output, &head, &Vec::from_iter(rows));
    if let Some(held) = network.allocations.iter().find(|it| it.job.is_empty() && output == Output::Table) {
        let command = format!("cairn network release {} {}", network.name(), Ipv4Addr::from(held.address));
        say!("\na deleted VM may still run on the removed worker {}; if that machine is off: {command}", held.lost_on);
    }
    Ok(())
}
