//! The handle through which services reach a worker's attempts: their output, their console and their snapshots.

use bytes::Bytes;
use cairn_model::ids::Token;
use cairn_model::io::{Clock, Io, LogPiece, SnapshotOrder, own};
use cairn_model::limits::{WORKER_JOBS_MAX, WORKER_PERIOD};
use cairn_model::proto::v1::Snapshot;
use tokio::sync::{mpsc, oneshot};

use crate::executor::{Executor, Job, Listing, TimedPiece};

/// A handle on the worker's executor. Cheap to clone.
#[derive(Clone)]
pub struct Outputs(pub(crate) mpsc::Sender<Job>);

impl Outputs {
    /// A piece of an attempt's output from an offset on; `None` if there is no such attempt here.
    pub async fn read(&self, token: Token, offset: u64) -> Option<LogPiece> {
        self.read_as(token, offset, false).await
    }

    /// Like [`Self::read`]. With `holds`, the reader acknowledges everything before the offset, and the program blocks instead of
    /// dropping unread output until it is [released](Self::release).
    pub async fn read_as(&self, token: Token, offset: u64, holds: bool) -> Option<LogPiece> {
        self.read_timed(token, offset, holds).await.map(|(_, piece)| piece)
    }

    /// Like `read_as`, and also returns the times of the records in the piece.
    pub async fn read_timed(&self, token: Token, offset: u64, holds: bool) -> Option<TimedPiece> {
        let (reply, answer) = oneshot::channel();
        self.0.send(Job::Read { token, offset, holds, reply }).await.ok()?;
        answer.await.ok()?
    }

    pub(crate) async fn list(&self) -> Option<Listing> {
        let (reply, answer) = oneshot::channel();
        self.0.send(Job::List { reply }).await.ok()?;
        answer.await.ok()
    }

    /// Writes to a VM's console. Returns whether the VM runs here.
    pub async fn type_keys(&self, token: Token, keys: Bytes) -> bool {
        let (reply, answer) = oneshot::channel();
        self.0.send(Job::Type { token, keys, reply }).await.is_ok() && answer.await.unwrap_or(false)
    }

    /// Gives a VM's shim a snapshot order, and waits for the result.
    ///
    /// # Errors
    /// The reason for the failure, or `None` if the VM does not run here.
    pub async fn order(
        &self,
        clock: &dyn Clock,
        token: Token,
        order: SnapshotOrder,
    ) -> Result<Vec<Snapshot>, Option<String>> {
        let ask = async |job: Job| self.0.send(job).await.map_err(|_| None);
        let (reply, given) = oneshot::channel();
        ask(Job::Order { token, order, reply }).await?;
        let number = given.await.ok().flatten().ok_or(None)?;
        loop {
            let (reply, came) = oneshot::channel();
            ask(Job::Answer { token, number, reply }).await?;
            match came.await.ok().flatten().ok_or(None)? {
                Some(answer) => return answer.map_err(Some),
                None => clock.sleep(WORKER_PERIOD).await,
            }
        }
    }

    /// Unblocks a program whose reader has left.
    pub fn release(&self, token: Token) {
        // If the queue is full, the program waits a little longer.
        let _ = self.0.try_send(Job::Release { token });
    }
}

/// Starts the executor; `None` on a node without a launcher.
pub fn outputs(io: &Io) -> Option<Outputs> {
    let launcher = io.launcher.clone()?;
    Some(Outputs(own(&*io.spawn, "worker", Executor::new(launcher, io.clock.clone()), WORKER_JOBS_MAX)))
}
