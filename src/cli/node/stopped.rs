//! What runs for the tasks of a stopped node: its watchdog, and `cairn stop-tasks`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use super::config::Config;
use crate::cli::Failure;
use crate::cli::access::Access;
use crate::error::{Context, Fault};
use crate::io::{Clock, Launcher};
use crate::limits::{KILL_GRACE_MAX, WORKER_PERIOD};
use crate::node::Node;
use crate::node::watchdog::Watchdog;
use crate::os::storage::data_dir::is_in_use;
use crate::os::{self, SystemClock};
use crate::proto::v1::exit::Reason;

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
    pub(in crate::cli) async fn run(self) -> Result<(), Failure> {
        let what = || "read the watchdog's orders".to_owned();
        let watchdog: Watchdog = serde_json::from_str(&os::read_text(Path::new("-")).context(what)?).context(what)?;
        watchdog.run(self.access.client_io()?, &os::shims(&self.data_dir)?).await;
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
    node.leave_watchdog(|watchdog| os::process::child::detach(arguments, &serde_json::to_vec(&watchdog)?));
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

/// Options of `cairn stop-tasks`.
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
    pub(in crate::cli) async fn run(self) -> Result<(), Failure> {
        let configured = Config::read(self.config.as_deref()).map_err(Failure::usage)?.data_dir;
        let data_dir =
            self.data_dir.or(configured).ok_or_else(|| Failure::usage("the configuration has no data_dir"))?;
        let dir = data_dir.display();
        if is_in_use(&data_dir) {
            return Err(Failure::Refused(format!(
                "a node runs in {dir}, and would start its tasks again; stop it first"
            )));
        }
        if !data_dir.join("tasks").is_dir() {
            return Err(Failure::Refused(format!("no node has run in {dir}")));
        }
        // The node's user can write these files, so root must not follow what they say.
        os::process::become_owner_of(&data_dir).context(|| format!("become the owner of {dir}"))?;
        let (launcher, what) = (os::shims(&data_dir)?, || format!("stop the tasks in {dir}"));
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
        launcher
            .overlay()
            .map(|overlay| overlay.reconcile(&crate::io::Topology::default()))
            .transpose()
            .context(what)?;
        say!("{count} stopped; nothing runs in {dir}");
        Ok(())
    }
}
