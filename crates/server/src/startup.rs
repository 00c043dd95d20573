//! Holds calls back until a member that has just started has caught up.
//!
//! A member starts from its last checkpoint. Until it has applied the entries committed since, it would serve stale
//! reads, send old events to a new watch, and authorize callers against outdated users and roles.

use std::sync::atomic::{AtomicBool, Ordering};

use cairn_model::ids::Index;
use cairn_model::limits::NO_LEADER_PATIENCE;
use cairn_model::time::Monotonic;
use tokio::sync::Notify;

use crate::Server;

/// Tracks whether a member has caught up since it started.
pub(crate) struct Startup {
    /// Set by the first successful read barrier: the state then has everything committed before the start.
    caught_up: AtomicBool,
    changed: Notify,
    /// The start time, and the commit index known at that time.
    at: Monotonic,
    committed: Index,
}

impl Startup {
    pub(crate) fn new(at: Monotonic, committed: Index) -> Self {
        Self { caught_up: AtomicBool::new(false), changed: Notify::new(), at, committed }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }

    /// Notes a confirmed read.
    pub(crate) fn note_confirmed(&self) {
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
    pub fn has_caught_up(&self) -> bool {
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
