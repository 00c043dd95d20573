//! Gathers the renewals that arrive on workers' streams into shared commands, so that an idle worker costs the log a few
//! bytes and no call of its own.

use std::sync::Arc;

use cairn_model::batcher::Batcher;
use cairn_model::limits::{TICK, WATCH_PATIENCE};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::renew_workers::Renewal;
use cairn_model::proto::v1::{RenewWorker, RenewWorkers, reply};
use cairn_model::time::Monotonic;
use cairn_worker::Desired;

use crate::Server;

/// Proposes renewals in batches. Clones share the queue.
#[derive(Clone)]
pub struct WorkerRenewals {
    server: Arc<Server>,
    batcher: Batcher<Renewal, bool>,
}

impl WorkerRenewals {
    /// Starts the task that proposes the batches. It ends with the last clone.
    pub fn new(server: Arc<Server>) -> Self {
        let member = server.clone();
        let carry = move |renewals| Box::pin(propose(member.clone(), renewals)) as _;
        let batcher = Batcher::new(&*server.io.spawn, "workers' renewals", |_| size_of::<Renewal>(), carry);
        Self { server, batcher }
    }

    /// Returns whether the lease was renewed, once this member has applied the command. Its state then has everything
    /// that was committed before the call, as after a read barrier. `None` if the outcome is not known in time.
    pub async fn renew(&self, &RenewWorker { worker, epoch, number, .. }: &RenewWorker) -> Option<bool> {
        let clock = &*self.server.io.clock;
        let deadline = clock.now() + WATCH_PATIENCE;
        self.batcher.pass(clock, Renewal { worker, epoch, number }, deadline, std::future::pending()).await.ok()
    }
}

async fn propose(server: Arc<Server>, waiting: Vec<(Renewal, Monotonic)>) -> Vec<bool> {
    // The next batch gathers meanwhile. Without the pause each would have a few renewals, and cost a sync.
    server.io.clock.sleep(TICK).await;
    let renewals = waiting.into_iter().map(|(renewal, _)| renewal).collect();
    let kind = Kind::RenewWorkers(RenewWorkers { renewals });
    match Desired::execute(&*server, kind, WATCH_PATIENCE).await {
        Ok(reply::Kind::RenewWorkers(reply)) => reply.renewed,
        _ => Vec::new(),
    }
}
