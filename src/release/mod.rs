//! Starts an actor node and its applications from a file, in one call.
//!
//! ```no_run
//! # use cairn::actor::Application;
//! # fn shop() -> Application { unreachable!() }
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! cairn::release::start("release.toml", [shop()]).await?.wait_for_shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! `docs/reference/applications.md` lists the keys. `CAIRN_RELEASE_NODE__NAME` overrides `node.name`, and so on.

mod file;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cairn_drivers::{FirecrackerConfig, node_io};
use cairn_model::error::Fault;
use cairn_model::ids::Address;
use cairn_node::{Node, NodeBuilder, Origin};
use cairn_sdk::actor::{Application, Error, System, SystemBuilder};
use cairn_sdk::connection::{self, Overrides};

use self::file::{Embedded, Environment, File};

/// A running release.
pub struct Release {
    system: System,
    node: Option<Node>,
}

/// Starts the node that a file describes, and all `applications` except those with `start = false`. Relative paths
/// are relative to the file. It installs handlers for SIGINT and SIGTERM, so the program should go on to
/// [`Release::wait_for_shutdown`].
///
/// # Errors
/// The file cannot be read, has an unknown key or a bad value, or names an application that is not given. The node or an
/// application does not start; what had started is then stopped. SIGINT or SIGTERM during the start of the applications
/// is no error: the release is returned when it has shut down. Neither is the stop of an application during its start.
pub async fn start(
    path: impl AsRef<Path>,
    applications: impl IntoIterator<Item = Application>,
) -> Result<Release, Error> {
    let (path, mut applications) = (path.as_ref(), applications.into_iter().collect::<Vec<_>>());
    let text = cairn_sys::read_text(path).map_err(|error| Error::invalid(format!("{}: {error}", path.display())))?;
    let environment: Environment = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()))
        .collect();
    let in_file = |why: String| Error::invalid(format!("{}: {why}{}", path.display(), file::overridden(&environment)));
    let file = file::parse(&text, &environment).map_err(in_file)?;
    let to_start = configure(&file, &mut applications).map_err(in_file)?;
    let (settings, beside) = (settings(&file.node).map_err(in_file)?, path.parent().unwrap_or(Path::new("")));
    let release = match (file.cluster, file.embedded) {
        (Some(_), Some(_)) => return Err(in_file("it has both [cluster] and [embedded]; keep one".into())),
        (_, None) if file.firecracker.is_some() => {
            return Err(in_file(
                "[firecracker] needs [embedded]; with [cluster], set it in the workers' configuration".into(),
            ));
        }
        (None, Some(embedded)) => {
            let node = embed(&embedded, file.firecracker, beside).await.map_err(|error| in_file(error.to_string()))?;
            Release { system: node.actors_with(settings.of_program()).await?, node: Some(node) }
        }
        (cluster, None) => {
            let file::Cluster { endpoints, token_file, tls_ca } = cluster.unwrap_or_default();
            let endpoints = endpoints.map(|endpoints| connection::endpoints(&endpoints.join(","))).transpose();
            let overrides = Overrides {
                endpoints: endpoints.map_err(|why| in_file(format!("cluster.endpoints: {why}")))?,
                token_file: token_file.map(|file| beside.join(file)),
                tls_ca: tls_ca.map(|file| beside.join(file)),
            };
            Release { system: settings.connect_with(overrides).await?, node: None }
        }
    };
    let mut started = applications.into_iter().try_for_each(|application| release.system.add_application(application));
    if started.is_ok() {
        started = tokio::select! {
            biased;
            stopped = release.system.wait_for_shutdown() => stopped,
            started = release.system.start_release(to_start) => match started {
                Err(_) if release.system.is_stopping() => release.system.wait_for_shutdown().await,
                started => started,
            },
        };
    }
    match started {
        Ok(()) => Ok(release),
        Err(error) => {
            release.shutdown().await;
            Err(error)
        }
    }
}

impl Release {
    /// The actor node.
    pub fn system(&self) -> &System {
        &self.system
    }

    /// The embedded member, if the file has `[embedded]`.
    pub fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    /// Runs until SIGINT, SIGTERM or [`System::shutdown`], and shuts down gracefully.
    ///
    /// # Errors
    /// See [`System::wait_for_shutdown`].
    pub async fn wait_for_shutdown(self) -> Result<(), Error> {
        let outcome = self.system.wait_for_shutdown().await;
        self.shutdown().await;
        outcome
    }

    /// Shuts the actor node down, and then the embedded member.
    pub async fn shutdown(self) {
        self.system.shutdown().await;
        if let Some(node) = self.node {
            node.stop().await;
        }
    }
}

/// Gives each application its configuration, and returns the names of those to start.
fn configure(file: &File, applications: &mut [Application]) -> Result<Vec<String>, String> {
    let known: BTreeSet<String> = applications.iter().map(|application| application.name.clone()).collect();
    if let Some(name) = file.applications.keys().find(|name| !known.contains(*name)) {
        return Err(format!("applications.{name}: this program has no such application, only {known:?}"));
    }
    let mut to_start = Vec::new();
    for application in applications {
        let section = file.applications.get(&application.name);
        let config = section.and_then(|section| section.config.as_ref()).map(serde_json::to_value);
        application.config = config.transpose().map_err(|error| error.to_string())?;
        application.overrides = section.map(|section| section.overrides.clone()).unwrap_or_default();
        to_start.extend(section.and_then(|section| section.start).unwrap_or(true).then(|| application.name.clone()));
    }
    Ok(to_start)
}

fn address(key: &str, text: &str) -> Result<Address, String> {
    text.parse().map_err(|error| format!("{key}: {error}"))
}

fn settings(node: &file::Node) -> Result<SystemBuilder, String> {
    let mut settings = System::builder(&node.name);
    settings.listen = node.listen.as_deref().map(|text| address("node.listen", text)).transpose()?;
    settings.advertise = node.advertise.as_deref().map(|text| address("node.advertise", text)).transpose()?;
    let settings = node.max_connections.into_iter().fold(settings, SystemBuilder::max_connections);
    let settings = node.heartbeat_interval_ms.into_iter().fold(settings, SystemBuilder::heartbeat_interval_ms);
    settings.check().map(|()| settings).map_err(|error| format!("node: {error}"))
}

async fn embed(embedded: &Embedded, firecracker: Option<FirecrackerConfig>, beside: &Path) -> Result<Node, Error> {
    let listen =
        address("embedded.listen", embedded.listen.as_deref().unwrap_or("127.0.0.1:0")).map_err(Error::invalid)?;
    if !listen.is_loopback() {
        let why = "has no TLS and no token, so it listens on loopback only; for more, use NodeBuilder and Node::actors";
        return Err(Error::invalid(format!("embedded.listen is {listen}, and an embedded member of a release {why}")));
    }
    let join: Result<Vec<_>, _> = embedded.join.iter().map(|text| address("embedded.join", text)).collect();
    let origin =
        Some(join.map_err(Error::invalid)?).filter(|join| !join.is_empty()).map_or(Origin::Bootstrap, Origin::Join);
    let dir = beside.join(&embedded.data_dir);
    let vms = match (firecracker, &embedded.cairn_path) {
        (Some(config), path) => Some((config, find_cairn(path.as_ref().map(|path| beside.join(path)))?)),
        (None, Some(_)) => return Err(Error::invalid("embedded.cairn_path has no use without [firecracker]")),
        (None, None) => None,
    };
    let mut io = node_io::io(&dir, None).map_err(invalid)?;
    if let Some((mut config, cairn)) = vms {
        for path in [&mut config.binary_path, &mut config.kernel_path, &mut config.rootfs_path].into_iter().flatten() {
            *path = beside.join(&path);
        }
        let settings = node_io::LauncherSettings { binary: Some(cairn), firecracker: config, ..Default::default() };
        io.launcher = Some(node_io::launcher_with(&dir, settings).map_err(invalid)?.map_err(Error::invalid)?);
    }
    NodeBuilder::new(io, listen).origin(origin).start().await.map_err(invalid)
}

fn find_cairn(given: Option<PathBuf>) -> Result<PathBuf, Error> {
    let missing =
        || Error::invalid("[firecracker] needs the program cairn: put it in PATH, or set embedded.cairn_path");
    let path = given.or_else(|| cairn_drivers::find_program("cairn")).ok_or_else(missing)?;
    path.canonicalize().map_err(|error| Error::invalid(format!("embedded.cairn_path {path:?}: {error}")))
}

fn invalid(fault: Fault) -> Error {
    Error::invalid(fault.to_string())
}
