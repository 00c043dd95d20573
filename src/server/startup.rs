//! Holds calls back until a member that has just started has caught up.
//!
//! A member starts with the state of its last checkpoint. Until it has applied what was committed since, it would answer reads from the
//! past, report changes that are over to a new watch, and judge callers by users and roles that have changed.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use super::Server;
use crate::ids::Index;
use crate::limits::NO_LEADER_PATIENCE;
use crate::time::Monotonic;

/// What a member knows of its own start.
pub(super) struct Startup {
    /// The first confirmed read: the state has everything that was committed before the member started.
    caught_up: AtomicBool,
    changed: Notify,
    /// When it started, and up to where its log was known to be committed then.
    at: Monotonic,
    committed: Index,
}

impl Startup {
    pub(super) fn new(at: Monotonic, committed: Index) -> Self {
        Self { caught_up: AtomicBool::new(false), changed: Notify::new(), at, committed }
    }

    pub(super) fn is_over(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }

    /// Notes a confirmed read.
    pub(super) fn note_confirmed(&self) {
        if !self.caught_up.swap(true, Ordering::AcqRel) {
            self.changed.notify_waiters();
        }
    }

    async fn over(&self) {
        loop {
            let changed = self.changed.notified();
            if self.is_over() {
                return;
            }
            changed.await;
        }
    }
}

impl Server {
    /// Whether a read was confirmed since this member's start.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.startup.is_over()
    }

    /// Waits until the first read since this member's start was confirmed.
    ///
    /// Without a leader for [`NO_LEADER_PATIENCE`], calls go on once the state has all that the member's log knows as committed:
    /// serializable reads are answered without a majority. A call that `requires_leader` keeps waiting, because clients take "no leader"
    /// as final.
    pub async fn caught_up(&self, requires_leader: bool) {
        if self.startup.is_over() {
            return;
        }
        sometimes!("a call waited until its member had caught up");
        let alone = async {
            match requires_leader {
                true => std::future::pending().await,
                false => {
                    self.without_leader(Some(self.startup.at)).await;
                    let committed = self.startup.committed;
                    self.raft.wait(|status| (status.applied >= committed).then_some(())).await;
                    sometimes!("a member without a leader answered from what its log knew as committed");
                }
            }
        };
        tokio::select! {
            biased;
            () = self.startup.over() => {}
            () = alone => {}
        }
    }

    /// Waits until this member has known no leader for [`NO_LEADER_PATIENCE`]; `since`: when it was first seen without one.
    pub async fn without_leader(&self, mut since: Option<Monotonic>) {
        let clock = &self.io.clock;
        loop {
            self.raft.wait(|status| status.leader.is_none().then_some(())).await;
            let patience = since.take().unwrap_or_else(|| clock.now()) + NO_LEADER_PATIENCE;
            let led = self.raft.wait(|status| status.leader.map(|_| ()));
            if clock.deadline(patience, led).await.is_err() {
                return;
            }
        }
    }
}
