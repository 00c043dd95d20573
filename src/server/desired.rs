//! What the state wants of this member's own worker. It sees the member's own replica, which may be behind.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::Server;
use crate::error::Fault;
use crate::ids::{Address, Index, NodeId};
use crate::io::{Channel, Io};
use crate::proto::v1::{self, TaskPhase, command::Kind, reply};
use crate::state::auth::ROOT;
use crate::state::command::{self, Checked};
use crate::state::kv::Store;
use crate::state::table::View;
use crate::state::{credential, member, secret, task, template, volume, worker};
use crate::worker::{self as workers, Desired, Look, Refusal};

impl Desired for Server {
    fn look(&self) -> Result<Option<Look>, Fault> {
        let (head, rows) = self.reader.view()?;
        look(&head, &rows, self.identity.id).map(Some)
    }

    fn volumes(&self) -> Result<Option<v1::VolumeWork>, Fault> {
        let (head, rows) = self.reader.view()?;
        volume::work(&head, &rows, self.identity.id)
    }

    fn changed(&self, seen: Index) -> BoxFuture<'_, Index> {
        Box::pin(self.raft.wait(move |status| (status.applied > seen).then_some(status.applied)))
    }

    fn up_to_date(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.raft.read_barrier().await.map(|_| ()).map_err(|error| error.to_string()) })
    }

    fn servers(&self) -> Vec<Address> {
        let members = self.reader.view().and_then(|(_, rows)| member::all(&rows)).unwrap_or_default();
        let others = members.iter().filter(|member| member.id != self.identity.id.0 && member::is_server(member));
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
            workers::answer(reply.map_err(|status| Refusal::Failed(status.message().into()))?)
        })
    }
}

/// What a state wants of a worker.
///
/// # Errors
/// The database failed.
pub fn look(head: &v1::Head, rows: &View, worker: NodeId) -> Result<Look, Fault> {
    let mut tasks = task::of_worker(rows, worker)?;
    for task in tasks.iter_mut().filter(|task| task.phase() == TaskPhase::Assigned) {
        secret::reveal(&Store::of(head, rows), task)?;
        credential::supply(head, rows, task)?;
    }
    for task in &mut tasks {
        template::supply(&Store::of(head, rows), task)?;
    }
    let tasks = Arc::new(tasks);
    let epoch = worker::find(rows, worker)?.map(|worker| worker.epoch);
    Ok(Look { index: Index(head.applied_index), epoch, tasks, live: true })
}
