//! What the simulator knows of a cluster without asking it. Whole nodes and the control plane alone both provide this.

use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{Resources, VolumeCopy};

use crate::cluster::brief::AFTERMATH;
use crate::cluster::disturbances::Disturbances;
use crate::host::network::HostId;
use crate::oracle::attempts::Ledger;
use crate::oracle::{Oracles, Violations};
use crate::plan::Plan;

/// The truth at one moment.
pub(crate) struct Truth<'a> {
    pub(crate) plan: &'a Plan,
    /// By place.
    pub(crate) machines: Vec<Machine>,
    pub(crate) ledger: &'a Ledger,
    pub(crate) disturbances: &'a Disturbances,
    /// They have followed the log.
    pub(crate) oracles: &'a Oracles,
    pub(crate) violations: &'a Violations,
    /// The ids of voters and learners.
    pub(crate) servers: Vec<u64>,
    /// The number of voters; 0 while that changes.
    pub(crate) voters: usize,
    /// When the weather last broke a connection or spoilt a message.
    pub(crate) last_mishap: Option<Duration>,
}

/// The machine of a member.
pub(crate) struct Machine {
    pub(crate) id: Option<NodeId>,
    pub(crate) host: HostId,
    /// Its member has been removed, and it does not return.
    pub(crate) is_removed: bool,
    /// `None` while its node runs.
    pub(crate) off_for: Option<Duration>,
    /// When its kernel has last refused to set its private networks up.
    pub(crate) network_failed_at: Option<Duration>,
    pub(crate) resources: Resources,
    /// The copies of volumes on its disk; `None` if that is not simulated.
    pub(crate) copies: Option<Vec<VolumeCopy>>,
}

impl Truth<'_> {
    /// Whether a node may have looked unreachable at some time from `since` on.
    pub(super) fn may_have_flickered(&self, since: Duration) -> bool {
        let from = since.saturating_sub(AFTERMATH);
        self.last_mishap.is_some_and(|at| at >= from) || !self.disturbances.since(from).is_empty()
    }
}
