//! What the log shares with its users: a member's status, and the trait of the state machine that it drives.

use std::collections::BTreeMap;

use crate::entry::{Entry, Outcome, Step};
use crate::error::Fault;
use crate::ids::{Address, Index, NodeId, Term};
use crate::time::ClusterTime;

/// A member's current Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Accepts proposals and replicates the log.
    Leader,
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote, or is in no configuration yet.
    Learner,
}

impl Role {
    /// The role's lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
        }
    }
}

/// A member's view of its Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This member.
    pub id: NodeId,
    /// Its role.
    pub role: Role,
    /// The leader, which may be this member.
    pub leader: Option<NodeId>,
    /// Its term.
    pub term: Term,
    /// Its commit index.
    pub commit: Index,
    /// Its applied index.
    pub applied: Index,
    /// The first index of its log.
    pub first: Index,
    /// The last index of its log.
    pub last: Index,
    /// As leader: each other member's match index.
    pub matched: BTreeMap<NodeId, Index>,
    /// As leader: the members that have answered within the last election timeout.
    pub active: Vec<NodeId>,
    /// Voters of the configuration.
    pub voters: Vec<NodeId>,
    /// Learners of the configuration.
    pub learners: Vec<NodeId>,
    /// Whether two configurations are in force at once (Raft paper, §6).
    pub joint: bool,
}

/// The file that holds the log.
pub const LOG_FILE: &str = "log";
/// The file that says how far the log was written.
#[doc(hidden)]
pub const LOG_END_FILE: &str = "log-end";

/// A state machine has found wrong bytes in its file. It applies nothing until a snapshot replaces that file.
#[derive(Debug)]
#[doc(hidden)]
pub struct Corruption {
    /// What was found, and what an operator can do if no peer helps.
    pub fault: Fault,
    /// Whether all members understand a request for a snapshot.
    pub can_heal: bool,
}

/// Asks from any thread whether a state machine is corrupt.
#[doc(hidden)]
pub type CorruptionProbe = Box<dyn Fn() -> Option<Corruption> + Send + Sync>;

/// A deterministic state machine, driven by the log.
pub trait StateMachine: Send + 'static {
    /// Applies consecutive entries, and returns the outcome of each applied one. Applies at least the first, and stops
    /// early if the replies grow large.
    ///
    /// # Errors
    /// This member must stop.
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, Fault>;

    /// Makes what was applied durable.
    ///
    /// # Errors
    /// This member must stop.
    fn checkpoint(&mut self) -> Result<(), Fault>;

    /// Switches to the durable state built from the snapshot at `index`, and discards the old one.
    ///
    /// # Errors
    /// This member must stop.
    fn install(&mut self, index: Index) -> Result<(), Fault>;

    /// Switches to the defragmented file, if it is complete.
    ///
    /// # Errors
    /// This member must stop.
    fn go_over(&mut self) -> Result<Step, Fault>;

    /// The applied index that would survive a crash.
    fn durable(&self) -> Index;

    /// The digest of the state: equal on all members at the same applied index.
    fn digest(&self) -> u64;

    /// Index and term of the last applied entry.
    fn applied(&self) -> (Index, Term);

    /// Raft's configuration at the applied index; empty if there is none.
    fn conf_state(&self) -> &[u8];

    /// The latest stamp applied.
    fn cluster_time(&self) -> ClusterTime;

    /// The entry up to which the log must be dropped, because a new member may be unable to apply it. Such a member then
    /// gets a snapshot.
    fn replay_floor(&self) -> Index {
        Index(0)
    }

    /// Whether all members can help one whose log has lost entries, and none can go back to a release that cannot.
    #[doc(hidden)]
    fn allows_log_recovery(&self) -> bool {
        false
    }

    /// Creates a probe. Any reader of the state may be the first to meet a corruption, so Raft polls for it.
    #[doc(hidden)]
    fn corruption_probe(&self) -> CorruptionProbe {
        Box::new(|| None)
    }

    /// The members' addresses.
    ///
    /// # Errors
    /// This member must stop.
    fn peers(&self) -> Result<BTreeMap<NodeId, Address>, Fault>;
}
