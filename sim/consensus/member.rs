//! One incarnation of a member: its core, its reads and its background work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::entry::Entry;
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::io::Rng;
use cairn_model::proto::v1::{MemberChange, RaftSnapshot, SnapshotBody};
use cairn_model::time::Monotonic;
use cairn_raft::codec;
use cairn_raft::core::{Announced, Core, CoreConfig};
use cairn_raft::reads::{Reads, lease_span};
use cairn_raft::tail::Fetch;
use raft::eraftpb::ConfState;
use tokio::sync::oneshot;

use super::checks::{Checks, Operation};
use super::disk::{Disk, State};

/// A running member.
pub struct Member {
    /// The member's id and incarnation.
    pub life: (NodeId, Incarnation),
    /// The consensus core.
    pub core: Core,
    /// Pending linearizable reads.
    pub reads: Reads,
    /// The in-memory state.
    pub state: State,
    /// The latest snapshot, which other members may fetch.
    pub taken: Option<State>,
    /// Pending writes by log index. A write succeeded if the entry applied there has the recorded term.
    pub writers: BTreeMap<Index, (Term, usize, Operation)>,
    /// Operations that wait to read.
    pub readers: Vec<(usize, Operation, oneshot::Receiver<Index>)>,
    /// Log compaction is waiting for a checkpoint in progress.
    pub checkpointing: bool,
    /// The sequence number of the latest snapshot fetch.
    pub fetching: u64,
    /// When its next tick is due, by its own clock.
    pub next_tick: Monotonic,
    /// The status last reported to the checks: term, whether leader, commit index, applied index.
    pub told: (Term, bool, Index, Index),
}

/// Background work of a member, which takes effect when its event fires.
pub enum Done {
    /// A write of the log is durable.
    Written(u64),
    /// A log compaction is durable.
    Compacted,
    /// Old entries are to be read.
    Fetched(Fetch),
    /// Entries are to be applied.
    Applied(Vec<Entry>),
    /// A snapshot takes the place of the state.
    Installed(Index),
    /// The state becomes durable.
    Checkpointed,
    /// A snapshot of the state is made.
    Taken,
    /// A membership change is to be proposed. It is based on the state at the given index.
    Decided(MemberChange, Index),
    /// A snapshot fetch has ended; the state is `None` if it failed.
    Staged(u64, Announced, Option<State>),
}

impl Member {
    /// Recovers a member from its disk.
    ///
    /// # Errors
    /// The disk's contents are inconsistent.
    pub fn start(
        config: CoreConfig,
        disk: &mut Disk,
        rng: Rng,
        leases: bool,
        checks: &Arc<Checks>,
    ) -> Result<Self, String> {
        let (recovered, state) = disk.recover()?;
        let life = (config.id, recovered.incarnation);
        let conf_state = match state.conf_state.is_empty() {
            true => ConfState::default(),
            false => codec::conf_state(&state.conf_state).map_err(|error| error.to_string())?,
        };
        let core = Core::new(config, recovered, state.applied.0, conf_state, rng).map_err(|fault| fault.to_string())?;
        Ok(Self {
            life,
            core,
            reads: Reads::new(life, leases.then(lease_span), checks.clone()),
            state,
            taken: None,
            writers: BTreeMap::new(),
            readers: Vec::new(),
            checkpointing: false,
            fetching: 0,
            next_tick: Monotonic::default(),
            told: Default::default(),
        })
    }

    /// Takes a snapshot of the state and returns its metadata.
    pub fn take(&mut self) -> RaftSnapshot {
        let State { applied, conf_state, digest, .. } = &self.state;
        let body = Some(SnapshotBody { digest: *digest, chunks: 1, bytes: 1 });
        let snapshot = RaftSnapshot { index: applied.0.0, term: applied.1.0, conf_state: conf_state.clone(), body };
        self.taken = Some(self.state.clone());
        snapshot
    }
}

/// Models the batching of the log writer and the state machine: work that arrives during one batch completes together
/// in the next.
#[derive(Default)]
pub struct Queue {
    /// When the current batch completes.
    ends: Duration,
    /// When the next batch completes.
    next: Duration,
}

impl Queue {
    /// Queues work that arrives at `now` and returns its completion time. A new batch lasts `takes`.
    pub fn add(&mut self, now: Duration, takes: Duration) -> Duration {
        if now >= self.next {
            (self.ends, self.next) = (now + takes, now + takes);
            return self.ends;
        }
        if now >= self.ends {
            self.ends = self.next;
        }
        if self.next == self.ends {
            self.next = self.ends + takes;
        }
        self.next
    }

    /// Stalls the queue until the given time.
    pub fn hold_up(&mut self, until: Duration) {
        (self.ends, self.next) = (self.ends.max(until), self.next.max(until));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_gathers_is_done_at_once_and_in_order() {
        let (mut queue, ms) = (Queue::default(), Duration::from_millis);
        let times: Vec<u64> =
            [0, 1, 2, 10, 11, 29, 100].map(|now| queue.add(ms(now), ms(10)).as_millis() as u64).to_vec();
        assert_eq!(times, [10, 20, 20, 30, 30, 40, 110]);
        queue.hold_up(ms(500));
        assert_eq!(queue.add(ms(111), ms(10)), ms(510));
    }
}
