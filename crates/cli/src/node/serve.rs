//! Runs a node in this process, from its options to its shutdown.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_drivers::node_io;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::Address;
use cairn_model::io::{Io, Launcher};
use cairn_model::proto::v1::DebugFile;
use cairn_node::Role;
use cairn_node::api::Program;
use cairn_node::api::http::dashboard::Pages;
use cairn_node::{Node, NodeBuilder, Origin};
use cairn_sys::text;
use cairn_worker::{Offer, WorkerConfig};
use futures_util::future::OptionFuture;

use super::backups::Plan;
use super::joining::{self, Joining};
use super::objects::Objects;
use super::reload::Reloader;
use super::remembered::Remembered;
use super::sealing::Sealing;
use super::settings::Settings;
use super::stopped::{check_no_tasks, leave_watchdog};
use super::traces::Traces;
use crate::access::{Access, ServerTls};
use crate::{Failure, log};

/// How long a graceful shutdown may take, beyond `--stop-grace`, before the process exits anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// By then, a server that waits for its peers has checked its settings and its port.
const SETTINGS_CHECKED: Duration = Duration::from_secs(2);

/// The resolved options of a node. Bug reports contain all of them, so secrets appear only as file paths.
#[derive(Debug)]
pub struct Options {
    pub listen: Address,
    /// Whether the host of `listen` gives way to this machine's address towards the servers.
    pub finds_address: bool,
    pub joining: Joining,
    pub backups: Option<Plan>,
    pub advertise: Option<Address>,
    pub threads: usize,
    pub origin: Origin,
    pub peers: Vec<Address>,
    pub access: Access,
    pub server_tls: Option<ServerTls>,
    pub sealing: Sealing,
    pub insecure: bool,
    pub settings: Settings,
    pub role: cairn_node::Role,
    /// False for `cairn dev --no-worker`, which touches neither tasks nor their files.
    pub has_launcher: bool,
    pub worker: WorkerConfig,
    /// Its reserved and counted resources, and its overcommit.
    pub offer: Offer,
    pub task_user: Option<String>,
    pub keep_tasks: bool,
    /// What the data directory remembers for the next start.
    pub remembered: Option<Remembered>,
    pub service_ports: Option<RangeInclusive<u16>>,
    pub firecracker: cairn_drivers::FirecrackerConfig,
    pub standby: bool,
    pub lease_reads: bool,
    pub traces: Traces,
    pub ingress: Option<Address>,
    pub objects: Objects,
    pub log_level: Option<String>,
    pub config: Option<PathBuf>,
    /// Whether files are reloaded; if not, SIGHUP always stops the node.
    pub reloads: bool,
    /// The directory with the dashboard's files.
    pub ui: Option<PathBuf>,
}

/// Runs a node until a signal shuts it down gracefully; a second signal ends the process at once.
pub(crate) async fn serve(data_dir: &Path, mut options: Options, announce: impl FnOnce(&Node)) -> Result<(), Failure> {
    log::start_logging();
    cairn_sys::raise_file_limit();
    if options.joining.is_worker() && options.server_tls.is_none() {
        let servers = joining::servers(&options.origin, data_dir)?;
        options.joining.check(&servers, data_dir).await?;
        if options.finds_address {
            options.listen = joining::own_address(&servers).await?.with_port(options.listen.port());
        }
    }
    let wants_certificate = options.joining.tls.is_some();
    if wants_certificate {
        options.access.tls_ca = Some(data_dir.join(cairn_node::AUTHORITIES_FILE));
    }
    // A worker's credential takes the place of its token.
    let has_token = options.access.token_file.is_some()
        || options.joining.tokens.is_some()
        || options.role == Role::Worker
            && data_dir.exists()
            && cairn_node::has_credential(&node_io::io(data_dir, None)?)?;
    check_exposure(&options, has_token).map_err(Failure::usage)?;
    log::set_level(options.log_level.as_deref()).map_err(Failure::usage)?;
    let mut reloader = Reloader::default();
    let host = options.advertise.as_ref().unwrap_or(&options.listen).host();
    let tls =
        options.server_tls.as_ref().map(|server| reloader.tls(&options.access, server, host)).transpose()?.flatten();
    let tls = tls.or(options.joining.tls.clone());
    let tokens = reloader.tokens(&options.access)?.or(options.joining.tokens.clone());
    let sealing_keys = options.sealing.keys(data_dir, &mut reloader).map_err(Failure::usage)?;
    if let Some(config) = &options.config {
        reloader.log_level(config.clone());
    }
    let [collector, log_collector] = options.traces.collectors(tls.as_ref())?;
    if log_collector.is_some() && options.role == Role::Server {
        return Err(Failure::usage("a node with the role server runs no tasks: give otlp_logs to the workers"));
    }
    let program = program(data_dir, &options).map_err(Failure::usage)?;
    let mut io = tokens.into_iter().fold(node_io::io(data_dir, tls)?, Io::with_tokens);
    let _reloading = options.reloads.then(|| reloader.start(&io));
    if options.has_launcher {
        io.launcher = Some(launcher(data_dir, &options)?);
    }
    warn_of_tasks(&options, has_token);
    // An empty server waits for its peers, whose machines a script may start only after this one.
    let has_state = io.disk.list().is_ok_and(|names| names.iter().any(|name| name.starts_with("state-")));
    let waits_for_peers = !options.peers.is_empty() && !has_state;
    let clock = io.clock.clone();
    let spawn = io.spawn.clone();
    let is_worker = options.role == Role::Worker;
    if let Some(launcher) = &io.launcher {
        options.offer.warnings(&options.worker, launcher.resources()).iter().for_each(|text| tracing::warn!("{text}"));
    }
    let mut builder = options
        .settings
        .configure(NodeBuilder::new(io, options.listen))
        .connection_threads(options.threads)
        .program(program)
        .sealing_keys(sealing_keys)
        .issuer(std::sync::Arc::new(cairn_drivers::acme::Acme))
        .origin(options.origin)
        .peers(options.peers)
        .standby(options.standby)
        .lease_reads(options.lease_reads)
        .role(options.role)
        .wants_certificate(wants_certificate)
        .worker(options.worker)
        .offer(options.offer)
        .keep_tasks(options.keep_tasks);
    if let Some(collector) = collector {
        builder = builder.otlp(collector).otlp_sample_ratio(options.traces.otlp_sample_ratio.unwrap_or(1.0));
    }
    builder = options.ingress.into_iter().fold(builder, NodeBuilder::ingress);
    builder = options.objects.configure(builder);
    builder = log_collector.into_iter().fold(builder, NodeBuilder::otlp_logs);
    let stop_timeout = STOP_TIMEOUT + options.objects.stop_grace();
    let advertises = options.advertise.is_some();
    if let Some(advertise) = options.advertise {
        builder = builder.advertise(advertise);
    }
    let signal = || async { cairn_sys::stop_signal().await.context(|| "wait for signals".into()) };
    let notify_early = async {
        if waits_for_peers {
            clock.sleep(SETTINGS_CHECKED).await;
            notify_ready();
        }
        std::future::pending().await
    };
    let node = tokio::select! {
        biased;
        result = signal() => return result.map_err(Failure::from),
        node = builder.start() => node?,
        never = notify_early => never,
    };
    options.remembered.iter().try_for_each(|remembered| remembered.store(data_dir))?;
    // Notify before `wait_ready`: the first member to return from an outage may wait indefinitely for a quorum.
    notify_ready();
    let _checking = advertises.then(|| node.check_advertised());
    let floor = options.settings.free_space_floor.unwrap_or(cairn_model::limits::FREE_SPACE_FLOOR);
    let backups = options.backups.and_then(|plan| plan.start(&node, &*spawn, (data_dir, floor)));
    let id = node.identity().id;
    let mut removed = false;
    let ready = tokio::select! {
        biased;
        result = signal() => result.map(|()| false)?,
        () = node.removed() => {
            removed = true;
            false
        }
        () = node.wait_ready() => true,
    };
    if ready {
        options.joining.note_used(data_dir);
        announce(&node);
        tokio::select! {
            biased;
            result = signal() => result?,
            () = node.removed() => removed = true,
        }
    }
    match removed {
        true => tell!("removed from the cluster; stopping"),
        false => tell!("stopping; a second Ctrl-C ends it at once"),
    }
    if !removed {
        leave_watchdog(&node, data_dir, &options.access);
    }
    // A backup may hang in its file system.
    let stop =
        futures_util::future::join(clock.timeout(STOP_TIMEOUT / 2, OptionFuture::from(backups)), node.shut_down());
    tokio::select! {
        biased;
        result = signal() => {
            result?;
            cairn_sys::exit(130)
        }
        stopped = clock.timeout(stop_timeout, stop) => {
            stopped.map(drop).context(|| format!("shut down gracefully within {stop_timeout:?}"))?;
        }
    }
    if removed {
        let what = if is_worker { "worker" } else { "member" };
        return Err(Fault::new(format!(
            "{what} {id} was removed from the cluster permanently; to rejoin, run `cairn reset` on its \
             data directory, which keeps its volumes, and start it with --join or --peers"
        ))
        .into());
    }
    tell!("stopped");
    Ok(())
}

fn notify_ready() {
    #[cfg(target_os = "linux")]
    if let Err(error) = cairn_sys::process::notify::notify_ready() {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

fn launcher(data_dir: &Path, options: &Options) -> Result<Arc<dyn Launcher>, Failure> {
    if options.role == Role::Server {
        // A server runs no tasks, but keeps blobs.
        let launcher = node_io::launcher(data_dir)?;
        check_no_tasks(&*launcher, data_dir).map_err(Failure::usage)?;
        return Ok(launcher);
    }
    let settings = node_io::LauncherSettings {
        binary: None,
        ports: options.service_ports.clone(),
        authority: options.access.tls_ca.clone(),
        task_user: options.task_user.clone(),
        firecracker: options.firecracker.clone(),
    };
    node_io::launcher_with(data_dir, settings)?.map_err(Failure::Usage)
}

fn program(data_dir: &Path, options: &Options) -> Result<Program, String> {
    if let Some(dir) = options.ui.as_ref().filter(|dir| !dir.join("index.html").is_file()) {
        return Err(format!("--ui {}: there is no index.html; name a copy of the repository's ui/", dir.display()));
    }
    let pages =
        options.ui.clone().map(|dir| Arc::new(move |name: &str| cairn_sys::read_text(&dir.join(name)).ok()) as Pages);
    let configuration = format!("data_dir: {data_dir:?}\n{options:#?}\n");
    let diagnostics = move || {
        let files = [("configuration.txt", configuration.clone()), ("log.txt", log::recent())];
        files.map(|(name, text)| DebugFile { name: name.into(), text }).into()
    };
    Ok(Program { pages, diagnostics: Some(Arc::new(diagnostics)) })
}

/// Warns if a task could act as this node.
fn warn_of_tasks(options: &Options, has_token: bool) {
    if options.role == Role::Server {
        return;
    }
    match (&options.task_user, has_token) {
        // `cairn dev` runs its user's own tasks.
        (None, _) if !options.reloads => {}
        (None, _) => tracing::warn!(
            "tasks run as this node's user, and can read its credentials and change its data; to separate them, start it \
             as root with --task-user"
        ),
        (Some(_), false) => {
            tracing::warn!("this node has no token, so a task can use its port as root; set --token-file")
        }
        (Some(_), true) => {
            let secrets = options.access.token_file.iter().chain(options.server_tls.as_ref().map(|tls| &tls.key));
            for file in secrets.filter(|file| text::is_world_readable(file)) {
                tracing::warn!("tasks can read {0}; run: chmod 600 {0}", file.display());
            }
        }
    }
}

/// Refuses an address beyond this machine without TLS and a token: a client that reaches a node can have it run any
/// command.
fn check_exposure(options: &Options, has_token: bool) -> Result<(), Fault> {
    let Options { listen, advertise, access, .. } = options;
    let missing = match (access.tls_ca.is_some(), has_token) {
        (false, false) => "connections are not encrypted, and no token is required",
        (false, true) => "connections are not encrypted",
        (true, false) => "no token is required",
        (true, true) => return Ok(()),
    };
    let exposed = [Some(listen), advertise.as_ref(), options.ingress.as_ref(), options.objects.admin.as_ref()]
        .into_iter()
        .flatten()
        .find(|address| !address.is_loopback());
    match exposed {
        Some(address) if !options.insecure => Err(Fault::new(format!(
            "{address} can be reached from other machines, and {missing}: anyone there could control this node. Make \
             certificates and a token with `cairn credentials` for `cairn start`, use a loopback address, or say --insecure \
             if the network is yours alone"
        ))),
        _ => Ok(()),
    }
}
