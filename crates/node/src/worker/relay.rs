//! A server's worker. It reads its member's own state, and goes through another server while that state is late.
//!
//! The link to the leader may be broken, or the state may be healing. The worker then opens the same stream as a
//! worker-only node, and so keeps its lease and its tasks. It always uses the newer of the two views.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::{Address, Index, NodeId};
use cairn_model::io::{Channel, Io};
use cairn_model::limits::WATCH_PERIOD;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{NetworkPeers, RenewWorker, VolumeWork, WorkerPaths, reply};
use cairn_server::Server;
use cairn_server::desired::OwnWorker;
use cairn_server::freshness::Freshness;
use cairn_worker::{Desired, Look, Refusal};
use futures_util::future::{BoxFuture, join};

use super::remote::Remote;

/// The access of a server's worker to the cluster.
pub(crate) struct Relay {
    server: Arc<Server>,
    own: OwnWorker,
    remote: Arc<Remote>,
}

impl Relay {
    pub(crate) fn new(server: Arc<Server>, uuid: [u8; 16], address: Address) -> Arc<Self> {
        // The stream opens only when there are other servers, which then take the place of this one.
        let servers = vec![address.clone()];
        let remote = Remote::new(server.io.clone(), server.identity, uuid, address, servers, Vec::new());
        Arc::new(Self { own: OwnWorker::new(server.clone()), server, remote })
    }

    /// Keeps a stream to another server open whenever the member's own state is late.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.server.await_freshness(|it| it != Freshness::Current).await;
            tokio::select! {
                biased;
                () = self.server.await_freshness(|it| it == Freshness::Current) => {}
                () = self.stream() => {}
            }
            self.remote.note_closed();
        }
    }

    async fn stream(&self) {
        let clock = &self.server.io.clock;
        while !self.update_servers() {
            clock.sleep(WATCH_PERIOD).await;
        }
        let keep_updating = async {
            loop {
                clock.sleep(WATCH_PERIOD).await;
                // An open stream lists the servers itself.
                if !self.is_relayed() {
                    self.update_servers();
                }
            }
        };
        join(self.remote.run_from(0), keep_updating).await;
    }

    /// Tells the stream which servers to try. Returns whether there are any.
    fn update_servers(&self) -> bool {
        let Server { raft, identity, .. } = &*self.server;
        let status = raft.status();
        let mut others = Vec::from_iter(status.voters.iter().chain(&status.learners).filter(|id| **id != identity.id));
        // Only leaders send to followers. So the server that was heard last has led, and its link may be the broken one.
        others.sort_by_key(|id| raft.heard_at(**id));
        let mut addresses = Vec::new();
        for id in others {
            // A corrupt state has no addresses.
            let stored = self.server.address_of(*id).ok().flatten();
            addresses.extend(stored.or_else(|| Some(raft.heard(*id)?.address)));
        }
        if addresses.is_empty() {
            return false;
        }
        self.remote.set_servers(addresses);
        true
    }

    /// Whether another server is sending this worker its assignments.
    fn is_relayed(&self) -> bool {
        self.remote.trouble().is_none()
    }

    /// The source with the newer view. A worker must never see an older view than before.
    fn newest(&self) -> &dyn Desired {
        let Some(relayed) = self.remote.index() else { return &self.own };
        let is_newer = match self.server.reader.shared_view() {
            Ok(view) => relayed.0 > view.0.applied_index,
            Err(_) => self.is_relayed() && relayed >= self.server.raft.status().applied,
        };
        if is_newer { &*self.remote } else { &self.own }
    }
}

impl Desired for Relay {
    fn look(&self) -> Result<Option<Look>, Fault> {
        self.newest().look()
    }

    fn lacks_sealing_key(&self) -> bool {
        self.newest().lacks_sealing_key()
    }

    fn volumes(&self) -> Result<Option<VolumeWork>, Fault> {
        self.newest().volumes()
    }

    fn peers(&self) -> Result<NetworkPeers, Fault> {
        self.newest().peers()
    }

    fn paths(&self) -> Result<WorkerPaths, Fault> {
        self.newest().paths()
    }

    fn servers(&self) -> Vec<Address> {
        self.newest().servers()
    }

    fn volume_source(&self, io: &Io, home: NodeId, address: &str) -> Option<Channel> {
        self.newest().volume_source(io, home, address)
    }

    fn changed(&self, seen: Index) -> BoxFuture<'_, Index> {
        Box::pin(async move {
            tokio::select! {
                biased;
                index = self.own.changed(seen) => index.max(seen),
                index = self.remote.changed(seen) => index,
            }
        })
    }

    fn up_to_date(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            tokio::select! {
                biased;
                confirmed = self.own.up_to_date() => confirmed,
                confirmed = self.remote.up_to_date() => confirmed,
            }
        })
    }

    fn renew_and_confirm(&self, renewal: RenewWorker) -> BoxFuture<'_, bool> {
        self.remote.renew_and_confirm(renewal)
    }

    fn execute(&self, kind: Kind, patience: Duration) -> BoxFuture<'_, Result<reply::Kind, Refusal>> {
        sometimes!(self.is_relayed(), "a server's worker sent a command through another server");
        if self.is_relayed() { self.remote.execute(kind, patience) } else { self.own.execute(kind, patience) }
    }
}
