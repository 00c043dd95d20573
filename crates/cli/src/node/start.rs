//! The options of `cairn dev`, `cairn init` and `cairn start`.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use cairn_drivers::{FreshDir, node_io};
use cairn_model::consensus::LOG_FILE;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::Address;
use cairn_model::limits::CONNECTION_THREADS_MAX;
use cairn_model::proto::v1::Counted;
use cairn_model::rules::task::NAMESPACES;
use cairn_node::Origin;
use cairn_raft::log::RETIRED;
use cairn_worker::{Offer, WorkerConfig};
use clap::{Args, FromArgMatches};

use super::backups::Backups;
use super::config::{Config, Role};
use super::joining::Joining;
use super::objects::Objects;
use super::remembered::Remembered;
use super::sealing::Sealing;
use super::serve::{Options, serve};
use super::settings::Settings;
use super::traces::Traces;
use crate::Failure;
use crate::access::{Access, ServerTls};
use crate::task::placement::{counted, counted_in_file};
use crate::units::{Amount, bytes, cpu, factor, memory, port_range, span, whole};

/// Headings of the options of `cairn start`.
pub(super) const CLUSTER: &str = "Cluster";
const SECURITY: &str = "Security";
pub(super) const STORAGE: &str = "Storage";
const TASKS: &str = "Tasks";

/// Options of `cairn dev`.
#[derive(Args)]
pub struct Dev {
    /// Data directory [default: cairn/dev under $XDG_STATE_HOME or ~/.local/state]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Start with an empty data directory, and remove it on exit
    #[arg(long, conflicts_with = "data_dir")]
    fresh: bool,
    /// Serve keys, workflows, objects and actors, and run no tasks; on macOS, this is always so
    #[arg(long, conflicts_with = "service_ports")]
    no_worker: bool,
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:7400")]
    listen: Address,
    /// Serve calls of durable objects and deployments over HTTP on this address, such as 127.0.0.1:8080
    #[arg(long, value_name = "ADDRESS")]
    ingress: Option<Address>,
    #[command(flatten)]
    objects: Objects,
    /// Serve the dashboard from this directory, a copy of the repository's ui/, to see changes without compiling
    #[arg(long, value_name = "DIR")]
    ui: Option<PathBuf>,
    /// Send traces to the gRPC port of an OpenTelemetry collector, such as http://127.0.0.1:4317
    #[arg(long, value_name = "ENDPOINT")]
    otlp: Option<String>,
    #[command(flatten)]
    traces: Traces,
    /// Range from which services get their dynamic ports [default: 20000-29999]
    #[arg(long, value_parser = port_range, value_name = "FIRST-LAST")]
    service_ports: Option<RangeInclusive<u16>>,
}

// Options of `cairn init`. With a doc comment, clap would take the command to have no long help.
#[derive(Args)]
pub struct Init {
    /// Data directory of the first member
    #[arg(long, env = "CAIRN_DATA_DIR")]
    data_dir: PathBuf,
}

impl Init {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        // The member announces its real address when it starts.
        let address = "127.0.0.1:0".parse().expect("an address");
        let identity = cairn_node::found(&node_io::io(&self.data_dir, None)?, &address).await?;
        say!(
            "founded cluster {}; start its first member, with its service or its --config, or by: cairn start --data-dir {}",
            identity.cluster.hex(),
            self.data_dir.display()
        );
        Ok(())
    }
}

// Options of `cairn reset`. With a doc comment, clap would take the command to have no long help.
#[derive(Args)]
pub struct Reset {
    /// Data directory of a node that is not running
    #[arg(long)]
    data_dir: PathBuf,
}

impl Reset {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let dir = self.data_dir.display();
        if !self.data_dir.join(LOG_FILE).exists() {
            return Err(Failure::Refused(format!("{dir} holds no node of a cluster; nothing has changed")));
        }
        let mut io = node_io::io(&self.data_dir, None)?;
        let launcher = node_io::launcher(&self.data_dir)?;
        let volumes = launcher.volumes().len();
        io.launcher = Some(launcher);
        cairn_node::reset(&io).await?;
        say!("{dir} belongs to no cluster, and keeps {volumes} volumes; its old data is in {RETIRED}*");
        Ok(())
    }
}

/// Options of `cairn start`.
#[derive(Args)]
#[command(mut_args(super::variables::document))]
pub struct Start {
    /// Read options from a TOML file; options on the command line, and their variables, take precedence
    #[arg(long)]
    config: Option<PathBuf>,
    /// Data directory, which also holds the identity of the node
    #[arg(long, env = "CAIRN_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Address to listen on [default: 127.0.0.1:7400]
    ///
    /// A worker whose certificate the cluster issues takes this machine's address towards the servers instead.
    #[arg(long, env = "CAIRN_LISTEN")]
    listen: Option<Address>,
    /// Address at which other nodes and clients reach the node [default: that of --listen]
    #[arg(long, env = "CAIRN_ADVERTISE")]
    advertise: Option<Address>,
    /// Serve calls of durable objects and deployments over HTTP on this address, such as 127.0.0.1:8080
    #[arg(long, env = "CAIRN_INGRESS", value_name = "ADDRESS")]
    ingress: Option<Address>,
    #[command(flatten)]
    objects: Objects,
    /// Threads that serve the connections of a member; with 0 they share Raft's thread [default: one for each core]
    #[arg(long, value_parser = whole::<usize>("number of threads", 0..=CONNECTION_THREADS_MAX as u64))]
    connection_threads: Option<usize>,
    /// Send traces to the gRPC port of an OpenTelemetry collector, such as http://127.0.0.1:4317
    #[arg(long, env = "CAIRN_OTLP", value_name = "ENDPOINT")]
    otlp: Option<String>,
    #[command(flatten)]
    traces: Traces,
    /// Addresses of all servers, the same on each node and at every start; replaces --bootstrap and --join
    ///
    /// Servers that are all empty found a cluster together. An empty server joins the cluster of its peers, and replaces the
    /// member that had its address.
    #[arg(long, value_delimiter = ',', value_name = "ADDRESSES", conflicts_with_all = ["bootstrap", "join", "standby"], help_heading = CLUSTER)]
    peers: Vec<Address>,
    /// Found a new cluster if the data directory is empty
    #[arg(long, conflicts_with = "join", help_heading = CLUSTER)]
    bootstrap: bool,
    /// Role of the node [default: both]
    #[arg(long, env = "CAIRN_ROLE", help_heading = CLUSTER)]
    role: Option<Role>,
    /// Join the cluster of the member at this address
    ///
    /// An existing member uses the address to find its peers, which is needed only if all of them have moved.
    #[arg(long, env = "CAIRN_JOIN", value_delimiter = ',', help_heading = CLUSTER)]
    join: Vec<Address>,
    /// Join as a worker, with a token from `cairn token create --worker`; --token-file can hold it instead
    ///
    /// With a token that was made with --certificate, the worker needs no file for TLS. Prefer the variable: every user
    /// of the machine can read a command line.
    #[arg(long, env = "CAIRN_JOIN_TOKEN", hide_env_values = true, value_name = "TOKEN", help_heading = CLUSTER)]
    join_token: Option<String>,
    /// Join as a learner that votes only after `cairn cluster promote`
    #[arg(long, help_heading = CLUSTER)]
    standby: bool,
    /// Answer linearizable reads under a leader lease instead of asking a majority
    ///
    /// It takes effect while the node leads. Reads may be stale if a member's clock runs more than 4.5 % fast or slow,
    /// or pauses while its machine keeps running.
    #[arg(long, help_heading = CLUSTER)]
    lease_reads: bool,
    #[command(flatten, next_help_heading = SECURITY)]
    access: Access,
    /// PEM file with the certificate of this node
    #[arg(long, env = "CAIRN_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the key of that certificate
    #[arg(long, env = "CAIRN_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// PEM file with the certificates of authorities for clients, which then need no token
    ///
    /// A client with a certificate from such an authority may use the whole client API. With authentication enabled,
    /// the certificate's common name is the user. Members still use the token.
    #[arg(long, env = "CAIRN_CLIENT_CA", value_name = "FILE")]
    client_ca: Option<PathBuf>,
    /// File with the keys that seal secrets, the same on all servers; `cairn credentials` makes it
    ///
    /// It must be outside the data directory. The node rereads the file when it changes.
    #[arg(long, env = "CAIRN_SEALING_KEY", value_name = "FILE")]
    sealing_key: Option<PathBuf>,
    /// Listen beyond this machine without TLS or without a token: any client that reaches the port controls the cluster
    #[arg(long)]
    insecure: bool,
    #[command(flatten)]
    settings: Settings,
    /// Name of the worker, which commands take in place of its id [default: the host's name]
    #[arg(long, help_heading = TASKS)]
    name: Option<String>,
    /// CPUs that tasks may reserve: 2, 0.5 or 500m [default: all]
    #[arg(long, help_heading = TASKS, value_parser = cpu)]
    cpu: Option<u64>,
    /// Memory that tasks may reserve: 64Mi or 2Gi [default: all]
    #[arg(long, help_heading = TASKS, value_parser = bytes)]
    memory: Option<u64>,
    /// Disk space that tasks may reserve [default: all that is free]
    #[arg(long, help_heading = TASKS, value_parser = bytes)]
    disk: Option<u64>,
    /// CPUs to keep for the system, which tasks cannot reserve [default: 0]
    #[arg(long, help_heading = TASKS, value_parser = cpu)]
    reserved_cpu: Option<u64>,
    /// Memory to keep for the system [default: 0]
    #[arg(long, help_heading = TASKS, value_parser = memory)]
    reserved_memory: Option<u64>,
    /// Disk space to keep for the system [default: 0]
    #[arg(long, help_heading = TASKS, value_parser = bytes)]
    reserved_disk: Option<u64>,
    /// Factor from 1 to 100 by which tasks may reserve more CPUs than are left for them [default: 1]
    #[arg(long, help_heading = TASKS, value_parser = factor, value_name = "FACTOR")]
    overcommit_cpu: Option<u64>,
    /// Factor from 1 to 100 by which tasks may reserve more memory than is left for them [default: 1]
    #[arg(long, help_heading = TASKS, value_parser = factor, value_name = "FACTOR")]
    overcommit_memory: Option<u64>,
    /// Counted resource that tasks may reserve, such as gpu=4; repeatable
    #[arg(long = "resource", help_heading = TASKS, value_parser = counted, value_name = "NAME=COUNT")]
    resources: Vec<Counted>,
    /// Leave tasks running for 5 minutes after the node stops; they continue if it restarts in that time, as in an
    /// upgrade
    #[arg(long, help_heading = TASKS)]
    keep_tasks: bool,
    /// Unix user that tasks run as, so that they cannot read or write the node's files; the node must run as root
    ///
    /// Tasks of a namespace other than default run as that namespace's own user.
    #[arg(long, env = "CAIRN_TASK_USER", help_heading = TASKS, value_name = "USER")]
    task_user: Option<String>,
    /// Feature that tasks may require, such as gpu; repeatable
    #[arg(long = "feature", help_heading = TASKS)]
    features: Vec<String>,
    /// Label that tasks may require and services are spread over, such as zone=a; repeatable
    #[arg(long = "label", value_name = "NAME=VALUE", help_heading = TASKS)]
    labels: Vec<String>,
    /// Forget the role server, and the name, resources, features, labels and service ports, of earlier starts
    ///
    /// Without it, the node keeps each of them unless this command or the configuration sets it.
    #[arg(long, help_heading = TASKS)]
    forget_options: bool,
    /// Range from which services get their dynamic ports [default: 20000-29999]
    #[arg(long, help_heading = TASKS, value_parser = port_range, value_name = "FIRST-LAST")]
    service_ports: Option<RangeInclusive<u16>>,
    #[command(flatten, next_help_heading = "Scheduled backups")]
    backups: Backups,
    /// The flags that variables turn off.
    #[arg(skip)]
    pub off: Vec<String>,
}

impl Dev {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let fresh = self.fresh.then(FreshDir::new).transpose()?;
        let data_dir = match self.data_dir {
            _ if let Some(dir) = &fresh => dir.path().to_owned(),
            Some(dir) => dir,
            None => default_dir()?,
        };
        let sealing = match default_dir() {
            _ if self.fresh => Sealing::Temporary,
            Ok(dir) => Sealing::OnDemand(dir.with_file_name("dev-sealing-key")),
            Err(_) => Sealing::None,
        };
        let has_worker = cfg!(target_os = "linux") && !self.no_worker;
        let options = Options {
            listen: self.listen,
            advertise: None,
            finds_address: false,
            joining: Joining::default(),
            backups: None,
            threads: 1,
            traces: Traces { endpoint: self.otlp, ..self.traces },
            ingress: self.ingress,
            objects: self.objects,
            log_level: None,
            config: None,
            reloads: false,
            ui: self.ui,
            origin: Origin::Bootstrap,
            peers: Vec::new(),
            access: Access::default(),
            server_tls: None,
            sealing,
            insecure: false,
            settings: Settings::default(),
            role: if has_worker { cairn_node::Role::Both } else { cairn_node::Role::Server },
            has_launcher: has_worker,
            worker: WorkerConfig {
                ends_services: true,
                features: Remembered::default().with_name(vec![NAMESPACES.into()])?,
                ..WorkerConfig::default()
            },
            offer: Offer::default(),
            task_user: None,
            keep_tasks: false,
            remembered: None,
            service_ports: self.service_ports,
            firecracker: Default::default(),
            standby: false,
            lease_reads: false,
        };
        let listen = options.listen.clone();
        serve(&data_dir, options, |node| {
            say!("Cairn is ready on {}; data in {}", node.address(), data_dir.display());
            if let Some(ingress) = node.ingress() {
                say!("The ingress is on http://{ingress}");
            }
            if let Some(admin) = node.admin() {
                say!("The admin API is on http://{admin}");
            }
            let endpoints = match listen.as_str() {
                "127.0.0.1:7400" => String::new(),
                _ => format!(" --endpoints {}", node.address()),
            };
            if !has_worker {
                say!("It has no worker, so it runs no tasks, services or VMs. Those need a worker on Linux.");
            }
            say!("\nTry, in another terminal:");
            if has_worker {
                say!("  cairn run{endpoints} -- sh -c 'echo hello; sleep 1; echo bye'");
            }
            say!("  cairn kv{endpoints} put greeting hello\n  cairn kv{endpoints} get greeting\n  cairn cluster{endpoints} status");
            say!("\nThe dashboard is at http://{}/ui", node.address());
            say!("\nCtrl-C stops it.");
        })
        .await
    }
}

fn default_dir() -> Result<PathBuf, Fault> {
    let state = std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".local/state"));
    let base = state.or_else(home);
    base.map(|base| base.join("cairn/dev"))
        .ok_or_else(|| Fault::new("there is no home directory to keep data in; choose one with --data-dir"))
}

impl Start {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if super::variables::is_among(&Vec::from_iter(std::env::args_os()), "join-token") {
            tell!("warning: tasks can read --join-token, and use it until it expires; prefer CAIRN_JOIN_TOKEN");
        }
        let (data_dir, role, options) = self.resolve().map_err(Failure::usage)?;
        serve(&data_dir, options, |node| {
            let identity = node.identity();
            let what = if role == Role::Worker { "worker" } else { "member" };
            say!("{what} {} of cluster {} is ready on {}", identity.id, identity.cluster.hex(), node.address());
        })
        .await
    }

    /// Checks the values in the configuration file of another machine, whose token is in `token` on this one.
    pub(super) fn check_file(path: &Path, token: &Path) -> Result<(), Fault> {
        // This machine's variables, and what its own node remembers, say nothing about the other.
        let command = Self::augment_args(clap::Command::new("start")).mut_args(|option| option.env(None));
        let what = || format!("check {}", path.display());
        let matches = command.try_get_matches_from(["start", "--forget-options"]).context(what)?;
        let mut start = Self::from_arg_matches(&matches).context(what)?;
        start.config = Some(path.into());
        start.access.token_file = Some(token.into());
        start.resolve().map(drop).context(what)
    }

    /// Merges the command line with the configuration file.
    fn resolve(self) -> Result<(PathBuf, Role, Options), Fault> {
        let mut config = Config::read(self.config.as_deref())?;
        self.off.iter().for_each(|flag| config.turn_off(flag));
        let backups = self.backups.resolve(&config)?;
        let settings = self.settings.or_configured(&config)?;
        let has_address = self.listen.is_some() || config.listen.is_some();
        let address = |text: Option<String>, key: &str| {
            text.map(|text| text.parse::<Address>()).transpose().context(|| format!("read {key}"))
        };
        let listen = match self.listen {
            Some(listen) => listen,
            None => address(config.listen, "listen")?.unwrap_or("127.0.0.1:7400".parse().expect("an address")),
        };
        let ingress = match self.ingress {
            Some(ingress) => Some(ingress),
            None => address(config.ingress, "ingress")?,
        };
        let objects = Objects {
            ingress_origins: Some(self.objects.ingress_origins)
                .filter(|it| !it.is_empty())
                .or(config.ingress_origins)
                .unwrap_or_default(),
            admin: self.objects.admin.or(address(config.admin, "admin")?),
            stop_grace: self.objects.stop_grace.or(Amount::read("stop_grace", config.stop_grace.as_ref(), span)?),
        };
        let advertise = match self.advertise {
            Some(advertise) => Some(advertise),
            None => address(config.advertise, "advertise")?,
        };
        let (mut join, mut peers) = (self.join, self.peers);
        let bootstraps = self.bootstrap || config.bootstrap == Some(true) && peers.is_empty();
        if join.is_empty() && peers.is_empty() && !self.bootstrap {
            for text in config.join.unwrap_or_default() {
                join.push(text.parse().context(|| "read join".into())?);
            }
            for text in config.peers.unwrap_or_default() {
                peers.push(text.parse().context(|| "read peers".into())?);
            }
        }
        if !peers.is_empty() && (bootstraps || !join.is_empty()) {
            return Err(Fault::new("peers replaces bootstrap and join: leave those out"));
        }
        let mut origin = match (bootstraps, join.is_empty()) {
            (true, true) => Origin::Bootstrap,
            (false, false) => Origin::Join(join),
            (false, true) => Origin::Existing,
            (true, false) => return Err(Fault::new("bootstrap and join exclude each other")),
        };
        let data_dir = self
            .data_dir
            .or(config.data_dir)
            .ok_or_else(|| Fault::new("no data directory; set --data-dir, or data_dir in the configuration"))?;
        let standby = self.standby || config.standby == Some(true);
        let lease_reads = self.lease_reads || config.lease_reads == Some(true);
        let client_ca = self.client_ca.or(config.client_ca);
        let sealing_key = self.sealing_key.or(config.sealing_key);
        let given = Remembered {
            name: self.name,
            is_server: self.role.map(|role| role == Role::Server),
            cpu: self.cpu,
            memory: self.memory,
            disk: self.disk,
            reserved: [self.reserved_cpu, self.reserved_memory, self.reserved_disk],
            overcommit: [self.overcommit_cpu, self.overcommit_memory],
            resources: (!self.resources.is_empty()).then(|| Remembered::listed(self.resources)),
            features: Some(self.features).filter(|features| !features.is_empty()),
            labels: Some(self.labels).filter(|labels| !labels.is_empty()),
            service_ports: self.service_ports,
        };
        let ports = config.service_ports.as_deref().map(port_range).transpose();
        let configured = Remembered {
            name: config.name,
            is_server: config.role.map(|role| role == Role::Server),
            cpu: Amount::read("cpu", config.cpu.as_ref(), cpu)?,
            memory: Amount::read("memory", config.memory.as_ref(), bytes)?,
            disk: Amount::read("disk", config.disk.as_ref(), bytes)?,
            reserved: [
                Amount::read("reserved_cpu", config.reserved_cpu.as_ref(), cpu)?,
                Amount::read("reserved_memory", config.reserved_memory.as_ref(), memory)?,
                Amount::read("reserved_disk", config.reserved_disk.as_ref(), bytes)?,
            ],
            overcommit: [
                Amount::read("overcommit_cpu", config.overcommit_cpu.as_ref(), factor)?,
                Amount::read("overcommit_memory", config.overcommit_memory.as_ref(), factor)?,
            ],
            resources: config.resources.as_ref().map(counted_in_file).transpose()?.map(Remembered::listed),
            features: config.features,
            labels: config.labels,
            service_ports: ports.context(|| "read service_ports".into())?,
        };
        let earlier = if self.forget_options { Remembered::default() } else { Remembered::load(&data_dir)? };
        let (offered, remembered) = given.resolve(configured, earlier);
        let own = [
            ("CAIRN_TOKEN_FILE", "token_file", &self.access.token_file, &config.token_file),
            ("CAIRN_TLS_CA", "tls_ca", &self.access.tls_ca, &config.tls_ca),
        ];
        for (variable, key, given, configured) in own {
            // Clients have these variables too, so an operator's shell may have them for another purpose.
            if let Some((given, configured)) = given.as_ref().zip(configured.as_ref())
                && given != configured
                && std::env::var_os(variable).is_some_and(|value| value == *given)
            {
                let (given, configured) = (given.display(), configured.display());
                tell!(
                    "warning: {variable}={given} replaces the file's {key}, {configured}; to use that, unset {variable}"
                );
            }
        }
        let access = Access {
            tls_ca: self.access.tls_ca.or(config.tls_ca),
            token_file: self.access.token_file.or(config.token_file),
        };
        let joining = Joining::read(
            self.join_token.filter(|it| !it.is_empty()),
            &access,
            self.tls_cert.is_some() || config.tls_cert.is_some(),
            &data_dir,
        )?;
        let usual = match offered.is_server {
            _ if joining.is_worker() => Role::Worker,
            Some(true) => Role::Server,
            _ => Role::Both,
        };
        let role = self.role.or(config.role).unwrap_or(usual);
        if role == Role::Worker && !peers.is_empty() {
            origin = Origin::Join(std::mem::take(&mut peers));
        }
        let capacity = [offered.cpu, offered.memory, offered.disk];
        let (features, offer) = (offered.announced()?, offered.offer()?);
        let has_state_settings = Settings { max_txn_ops: None, ..settings.clone() } != Settings::default();
        match role {
            Role::Server | Role::Both if joining.tls.is_some() => {
                return Err(Fault::new(
                    "a join token is for the role worker; a server needs the cluster's token and its own certificate",
                ));
            }
            Role::Worker if backups.is_some() => {
                return Err(Fault::new(
                    "a node with the role of a worker keeps no state: give backup_dir or backup_to to the servers",
                ));
            }
            Role::Server
                if capacity.iter().any(Option::is_some) || !features.is_empty() || offer != Offer::default() =>
            {
                let text = "a node with the role server runs no tasks: leave out cpu, memory, disk, resources and features, \
                 or give it the role both";
                return Err(Fault::new(text));
            }
            Role::Server | Role::Both if standby && !matches!(origin, Origin::Join(_)) => {
                return Err(Fault::new("standby requires join: give join, or leave out standby"));
            }
            Role::Worker if sealing_key.is_some() => {
                return Err(Fault::new("a worker must not have the sealing key: give sealing_key only to the servers"));
            }
            Role::Worker if standby => {
                return Err(Fault::new("a node with the role of a worker never votes: leave out standby"));
            }
            Role::Worker if lease_reads => {
                return Err(Fault::new("a node with the role of a worker never leads: leave out lease_reads"));
            }
            Role::Worker if origin == Origin::Bootstrap => {
                let text = "a node with the role of a worker keeps no state and founds no cluster: start it with --join and the \
                            address of a member";
                return Err(Fault::new(text));
            }
            Role::Worker if has_state_settings || client_ca.is_some() => {
                let text = "a node with the role of a worker keeps no state: leave out log_entries, election_timeout_ms, \
                            free_space_floor, keys_quota, history, format_max, watch_progress_notify_interval and client_ca";
                return Err(Fault::new(text));
            }
            Role::Server | Role::Worker | Role::Both => {}
        }
        if settings.log_entries == Some(0) {
            return Err(Fault::new("log_entries: 0; must be at least 1"));
        }
        if client_ca.is_some() && access.token_file.is_none() {
            let text = "client_ca replaces the token for clients, and members need one: give token_file as well";
            return Err(Fault::new(text));
        }
        let server_tls = match (self.tls_cert.or(config.tls_cert), self.tls_key.or(config.tls_key)) {
            (Some(certificate), Some(key)) => Some(ServerTls { certificate, key, client_ca }),
            (None, None) if client_ca.is_some() => {
                return Err(Fault::new(
                    "client certificates require TLS: give tls_ca, tls_cert and tls_key with client_ca",
                ));
            }
            (None, None) => None,
            _ => return Err(Fault::new("a certificate needs its key: give tls_cert and tls_key, or neither")),
        };
        if server_tls.is_some() != access.tls_ca.is_some() {
            let text = "TLS is only partly configured: give tls_ca, tls_cert and tls_key, or none of them";
            return Err(Fault::new(text));
        }
        let options = Options {
            finds_address: !has_address && joining.tls.is_some(),
            joining,
            backups,
            access,
            server_tls,
            sealing: sealing_key.map_or(Sealing::None, Sealing::File),
            settings,
            role: role.into(),
            has_launcher: true,
            worker: WorkerConfig { capacity, features: offered.with_name(features)?, ..WorkerConfig::default() },
            offer,
            task_user: self.task_user.or(config.task_user),
            keep_tasks: self.keep_tasks || config.keep_tasks == Some(true),
            remembered: Some(remembered),
            service_ports: offered.service_ports,
            firecracker: config.firecracker,
            standby,
            lease_reads,
            listen,
            advertise,
            ingress,
            objects,
            traces: Traces {
                endpoint: self.otlp.or(config.otlp),
                otlp_logs: self.traces.otlp_logs.or(config.otlp_logs),
                otlp_headers_file: self.traces.otlp_headers_file.or(config.otlp_headers_file),
                otlp_sample_ratio: self.traces.otlp_sample_ratio.or(config.otlp_sample_ratio),
            },
            log_level: config.log_level,
            config: self.config,
            reloads: true,
            ui: None,
            threads: self
                .connection_threads
                .or(config.connection_threads)
                .unwrap_or(cairn_sys::cores().min(CONNECTION_THREADS_MAX)),
            origin,
            peers,
            insecure: self.insecure || config.insecure == Some(true),
        };
        Ok((data_dir, role, options))
    }
}
