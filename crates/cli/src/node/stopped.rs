//! What runs for the tasks of a stopped node: its watchdog, and `cairn stop-tasks`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_drivers::node_io;
use cairn_model::error::{Context, Fault};
use cairn_model::io::Topology;
use cairn_model::io::{Clock, Launcher};
use cairn_model::limits::{KILL_GRACE_MAX, WORKER_PERIOD};
use cairn_model::proto::v1::exit::Reason;
use cairn_node::Node;
use cairn_node::watchdog::Watchdog;
use cairn_sys::SystemClock;
use cairn_sys::disk::stays_in_use;
use cairn_sys::process::child;
use clap::Args;

use super::config::Config;
use crate::Failure;
use crate::access::Access;

/// How long killed attempts may take to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Options of `cairn watchdog`, which reads its orders from standard input.
#[derive(Args)]
pub struct RunWatchdog {
    /// Data directory of the node
    data_dir: PathBuf,
    #[command(flatten)]
    access: Access,
}

impl RunWatchdog {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let what = || "read the watchdog's orders".to_owned();
        let watchdog: Watchdog =
            serde_json::from_str(&cairn_sys::read_text(Path::new("-")).context(what)?).context(what)?;
        watchdog.run(self.access.client_io()?, &*node_io::launcher(&self.data_dir)?).await;
        Ok(())
    }
}

/// Starts the watchdog of a node that is about to stop, if it needs one.
pub(super) fn leave_watchdog(node: &Node, data_dir: &Path, access: &Access) {
    let mut arguments: Vec<OsString> = vec!["watchdog".into()];
    for (option, path) in [("--tls-ca", &access.tls_ca), ("--token-file", &access.token_file)] {
        arguments.extend(path.iter().flat_map(|path| [option.into(), path.into()]));
    }
    arguments.extend(["--".into(), data_dir.into()]);
    node.leave_watchdog(|watchdog| child::detach(arguments, &serde_json::to_vec(&watchdog)?));
}

/// Refuses to make a server of a node whose tasks still run: nothing could stop them.
pub(super) fn check_no_tasks(launcher: &dyn Launcher, data_dir: &Path) -> Result<(), Fault> {
    let dir = data_dir.display();
    let attempts = launcher.list().context(|| format!("list the tasks in {dir}"))?;
    match attempts.iter().any(|found| found.exit.is_none()) {
        true => Err(Fault::new(format!(
            "tasks still run in {dir}, and a node with the role server runs none; drain it with the role both, or \
             first: cairn stop-tasks --data-dir {dir}"
        ))),
        false => Ok(()),
    }
}

// Options of `cairn stop-tasks`. With a doc comment, clap would take the command to have no long help.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub struct StopTasks {
    /// Data directory of a node that is not running
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Configuration file that names it
    #[arg(long)]
    config: Option<PathBuf>,
}

impl StopTasks {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let configured = Config::read(self.config.as_deref()).map_err(Failure::usage)?.data_dir;
        let data_dir =
            self.data_dir.or(configured).ok_or_else(|| Failure::usage("the configuration has no data_dir"))?;
        let dir = data_dir.display();
        if stays_in_use(&data_dir) {
            return Err(Failure::Refused(format!(
                "a node runs in {dir}, and would start its tasks again; stop it first"
            )));
        }
        if !data_dir.join("tasks").is_dir() {
            return Err(Failure::Refused(format!("no node has run in {dir}")));
        }
        // The node's user can write these files, so root must not follow what they say.
        #[cfg(target_os = "linux")]
        cairn_sys::process::become_owner_of(&data_dir).context(|| format!("become the owner of {dir}"))?;
        let (launcher, what) = (node_io::launcher(&data_dir)?, || format!("stop the tasks in {dir}"));
        let running = launcher.list().context(what)?.into_iter().filter(|found| found.exit.is_none());
        let mut left: Vec<_> = running.map(|found| found.token).collect();
        let count = left.len();
        let mut asked = Ok(());
        left.retain(|token| launcher.stop(*token, Reason::Drained).map_err(|error| asked = Err(error)).is_ok());
        let until = SystemClock.now() + KILL_GRACE_MAX + KILL_TIMEOUT;
        while let Some(first) = left.first() {
            if SystemClock.now() > until {
                return Err(Fault::new(format!("attempt {first} in {dir} does not end")).into());
            }
            SystemClock.sleep_until(SystemClock.now() + WORKER_PERIOD).await;
            left.retain(|token| launcher.find(*token).is_ok_and(|found| found.is_some_and(|it| it.exit.is_none())));
        }
        asked.context(what)?;
        launcher.overlay().map(|overlay| overlay.reconcile(&Topology::default())).transpose().context(what)?;
        say!("{count} stopped; nothing runs in {dir}");
        Ok(())
    }
}
