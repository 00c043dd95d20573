//! The manager's part in a snapshot: fetching one as follower, and taking and dropping one as leader.

use cairn_model::limits;

use super::{Manager, Staged};
use crate::core::Announced;
use crate::snapshot::{self, SnapshotJob};

impl Manager {
    /// Starts fetching a snapshot's body. This supersedes and cancels any fetch in progress.
    pub(super) fn stage(&mut self, announced: Announced) {
        let (from, index) = (announced.from, announced.position.0);
        if let Some((_, other, _)) = self.fetching.take_if(|(_, other, _)| *other != index) {
            // If the queue is full, the file stays until the next start.
            let _ = self.snapshots.try_send(SnapshotJob::Discard(other));
        }
        let Some(address) = self.transport.address_of(from).cloned() else {
            self.core.on_staged(&announced, false);
            return;
        };
        self.fetches += 1;
        let (number, staged, what) = (self.fetches, self.staged.clone(), announced.clone());
        let hello = self.transport.hello(from);
        let traffic = self.metrics.peers.of(from);
        let fetch = snapshot::fetch(self.io.clone(), hello, traffic, address, announced, self.snapshots.clone());
        let task = async move {
            let whole = fetch.await;
            let _ = staged.send((number, what, whole)).await;
        };
        self.fetching = Some((number, index, self.io.spawn.spawn("snapshot fetch", Box::pin(task))));
    }

    pub(super) fn on_staged(&mut self, (number, announced, whole): Staged) {
        let index = announced.position.0;
        let current = self.fetching.as_ref().map(|(number, index, _)| (*number, *index));
        let wanted = current == Some((number, index));
        if wanted {
            self.fetching = None;
        }
        let taken = wanted && self.core.on_staged(&announced, whole);
        let under_way = !wanted && current.is_some_and(|(_, other)| other == index);
        if !taken && !under_way {
            // If the queue is full, the file stays until the next start.
            let _ = self.snapshots.try_send(SnapshotJob::Discard(index));
        }
    }

    /// Starts a requested snapshot once no follower is fetching the previous one, which it would delete.
    pub(super) fn maybe_take(&mut self) {
        let now = self.io.clock.now();
        // The previous snapshot is useful only while the log after it is retained.
        let in_use = self.core.snapshot_ready().is_some() && self.shared.served().is_under_way(now);
        sometimes!(self.take && in_use, "a snapshot waited until the one before was fetched");
        if self.take && !in_use && now >= self.take_after && self.snapshots.try_send(SnapshotJob::Take).is_ok() {
            (self.take, self.taken) = (false, None);
        }
    }

    /// Drops a snapshot that is idle, or whose transfers keep restarting.
    pub(super) fn forget_unused_snapshot(&mut self) {
        let now = self.io.clock.now();
        let served = self.shared.served();
        let is_idle = self.taken.is_some_and(|taken| now.since(served.since(taken)) > limits::SNAPSHOT_KEPT);
        let is_vain = self.taken.is_some() && served.is_vain(now);
        drop(served);
        if (is_idle || is_vain) && self.snapshots.try_send(SnapshotJob::Forget).is_ok() {
            sometimes!(is_idle, "a snapshot that nobody asked for was forgotten");
            sometimes!(is_vain, "a snapshot was forgotten with which a member has begun too often");
            self.taken = None;
            self.core.forget_snapshot();
        }
    }
}
