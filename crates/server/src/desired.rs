//! The desired state of this member's own worker, read from the local replica, which may lag.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::{Address, Index, NodeId};
use cairn_model::io::{Channel, Io};
use cairn_model::limits::WATCH_PAUSE;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::service::Restart;
use cairn_model::proto::v1::task::LocalRestart;
use cairn_model::proto::v1::{self, TaskPhase, reply};
use cairn_model::rules::auth::ROOT;
use cairn_state::command::Checked;
use cairn_state::feed::Subscription;
use cairn_state::kv::Store;
use cairn_state::table::View;
use cairn_state::{command, credential, job, member, network, secret, task, template, volume, worker};
use cairn_worker::{Desired, Look, Refusal};
use futures_util::future::BoxFuture;

use crate::Server;
use crate::secrets::Keyring;

impl Desired for Server {
    fn look(&self) -> Result<Option<Look>, Fault> {
        let (head, rows) = self.reader.view()?;
        look_with(&head, &rows, &self.keyring(), self.identity.id).map(Some)
    }

    fn lacks_sealing_key(&self) -> bool {
        self.reader.shared_view().is_ok_and(|view| !self.keyring().lacking(&view.0).is_empty())
    }

    fn volumes(&self) -> Result<Option<v1::VolumeWork>, Fault> {
        let (head, rows) = self.reader.view()?;
        volume::work(&head, &rows, self.identity.id)
    }

    fn peers(&self) -> Result<v1::NetworkPeers, Fault> {
        network::peers(&self.reader.view()?.1, self.identity.id)
    }

    fn paths(&self) -> Result<v1::WorkerPaths, Fault> {
        let (head, rows) = &*self.reader.shared_view()?;
        let address = member::find(rows, self.identity.id)?.map(|member| member.address).unwrap_or_default();
        Ok(v1::WorkerPaths { address, forwards: self.forwards_of(head, rows, self.identity.id)? })
    }

    fn changed(&self, seen: Index) -> BoxFuture<'_, Index> {
        Box::pin(self.raft.wait(move |status| (status.applied > seen).then_some(status.applied)))
    }

    fn up_to_date(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.raft.read_barrier().await.map(|_| ()).map_err(|error| error.to_string()) })
    }

    fn servers(&self) -> Vec<Address> {
        let members = self.reader.view().and_then(|(_, rows)| member::servers(&rows)).unwrap_or_default();
        let others = members.iter().filter(|member| member.id != self.identity.id.0);
        others.filter_map(|member| member.address.parse().ok()).collect()
    }

    fn volume_source(&self, _: &Io, home: NodeId, _: &str) -> Option<Channel> {
        self.worker_channel(home).ok()?.map(|(_, channel)| channel)
    }

    fn execute(&self, kind: Kind, patience: Duration) -> BoxFuture<'_, Result<reply::Kind, Refusal>> {
        let deadline = self.io.clock.now() + patience;
        Box::pin(async move {
            let command = Checked::new(command::plain(ROOT, kind));
            let command = command.map_err(|reject| Refusal::Failed(reject.to_string()))?;
            let reply = Self::execute(self, command, deadline).await;
            cairn_worker::answer(reply.map_err(|status| Refusal::Failed(status.message().into()))?)
        })
    }
}

/// A member as its own worker sees it. Unlike the [`Server`] itself, it wakes the worker only for its own changes.
pub struct OwnWorker {
    server: Arc<Server>,
    changes: Subscription,
    /// A task in the last desired state [depends on other rows](is_volatile).
    is_volatile: AtomicBool,
}

impl OwnWorker {
    /// Subscribes to the changes that concern this member's own worker.
    pub fn new(server: Arc<Server>) -> Self {
        let changes = server.reader.feed().subscribe(server.identity.id);
        Self { server, changes, is_volatile: AtomicBool::default() }
    }
}

impl Desired for OwnWorker {
    fn look(&self) -> Result<Option<Look>, Fault> {
        let look = self.server.look()?;
        self.is_volatile.store(look.iter().any(|look| look.tasks.iter().any(is_volatile)), Ordering::Relaxed);
        Ok(look)
    }

    fn lacks_sealing_key(&self) -> bool {
        self.server.lacks_sealing_key()
    }

    fn volumes(&self) -> Result<Option<v1::VolumeWork>, Fault> {
        self.server.volumes()
    }

    fn peers(&self) -> Result<v1::NetworkPeers, Fault> {
        Desired::peers(&*self.server)
    }

    fn paths(&self) -> Result<v1::WorkerPaths, Fault> {
        self.server.paths()
    }

    fn changed(&self, seen: Index) -> BoxFuture<'_, Index> {
        Box::pin(async move {
            changed(&self.server, &self.changes, self.is_volatile.load(Ordering::Relaxed).then_some(seen)).await;
            self.server.raft.status().applied
        })
    }

    fn up_to_date(&self) -> BoxFuture<'_, Result<(), String>> {
        self.server.up_to_date()
    }

    fn servers(&self) -> Vec<Address> {
        self.server.servers()
    }

    fn volume_source(&self, io: &Io, home: NodeId, address: &str) -> Option<Channel> {
        self.server.volume_source(io, home, address)
    }

    fn execute(&self, kind: Kind, patience: Duration) -> BoxFuture<'_, Result<reply::Kind, Refusal>> {
        Desired::execute(&*self.server, kind, patience)
    }
}

/// Waits for a change of a worker's own rows. For a worker that depends on other rows, any entry after `seen` is one.
pub async fn changed(server: &Server, changes: &Subscription, seen: Option<Index>) {
    let Some(seen) = seen else { return changes.changed().await };
    let any = async {
        server.io.clock.sleep(WATCH_PAUSE).await;
        server.raft.wait(|status| (status.applied > seen).then_some(())).await;
    };
    tokio::select! {
        biased;
        () = changes.changed() => {}
        () = any => {}
    }
}

/// Whether a task's assignment can change without a change to the task's row.
pub fn is_volatile(task: &v1::Task) -> bool {
    let is_supplied = task.options.as_ref().is_some_and(|it| !it.secrets.is_empty() || it.is_client());
    let is_starting = task.phase() == TaskPhase::Assigned;
    is_starting && is_supplied || !template::of(task).is_empty() && (is_starting || task.instance.is_some())
}

/// Adds what a task reads from other rows: secrets, its credential, and the inputs of its templates.
pub fn supply(head: &v1::Head, rows: &View, keyring: &Keyring, task: &mut v1::Task) -> Result<(), Fault> {
    let open = |name: &str| keyring.open(rows, name);
    if task.phase() == TaskPhase::Assigned {
        secret::supply(&Store::of(head, rows), &open, task)?;
        credential::supply(head, rows, task)?;
        task.local_restart = local_restart(rows, task)?.into();
    }
    template::supply(&Store::of(head, rows), &open, task)?;
    let has_former_secrets = secret::has_former_values(rows, task)?;
    if let Some(placement) = task.instance.as_mut().and_then(|instance| instance.placement.as_mut()) {
        placement.has_former_secrets = has_former_secrets;
    }
    let worker = NodeId(task.attempts.last().map_or(0, |attempt| attempt.worker));
    if task.options.as_ref().is_some_and(|options| options.proxy.is_some())
        && let Some(inputs) = &mut task.inputs
    {
        keyring.proxy_inputs.add_to(inputs, head, rows, keyring, worker)?;
    }
    Ok(())
}

/// Which exits of a task its worker may restart without the cluster. Only the cluster starts an `exclusive` instance,
/// and a VM that has powered off is meant to stay off.
fn local_restart(rows: &View, task: &v1::Task) -> Result<LocalRestart, Fault> {
    let is_eligible = task.options.as_ref().is_some_and(|options| options.lasts && options.guest.is_none());
    if !is_eligible || task.instance.is_none() {
        return Ok(LocalRestart::Never);
    }
    let Some(row) = job::find(rows, &task.job)? else { return Ok(LocalRestart::Never) };
    let Some(service) = job::spec(rows, &row)?.service else { return Ok(LocalRestart::Never) };
    Ok(match service.restart() {
        _ if service.exclusive => LocalRestart::Never,
        Restart::Always => LocalRestart::Always,
        Restart::OnFailure => LocalRestart::OnFailure,
        Restart::Never => LocalRestart::Never,
    })
}

/// Reads a worker's desired state from a view, without opening secrets.
///
/// # Errors
/// The database failed.
pub fn look(head: &v1::Head, rows: &View, worker: NodeId) -> Result<Look, Fault> {
    look_with(head, rows, &Keyring::default(), worker)
}

fn look_with(head: &v1::Head, rows: &View, keyring: &Keyring, worker: NodeId) -> Result<Look, Fault> {
    let mut tasks = task::of_worker(rows, worker)?;
    tasks.iter_mut().try_for_each(|task| supply(head, rows, keyring, task))?;
    let tasks = Arc::new(tasks);
    let epoch = worker::find(rows, worker)?.map(|worker| worker.epoch);
    Ok(Look { index: Index(head.applied_index), epoch, tasks, live: true })
}
