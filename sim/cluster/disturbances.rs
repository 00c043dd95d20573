//! The simulator's record of what it has broken, and when. Oracles take their excuses from it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_raft::core::Flow;
use madsim::time::TimeHandle;

use crate::host::network::Weather;
use crate::plan::Plan;
use crate::plan::fault::{Fault, Links, Place};

/// Raft loses fewer messages than this in fair weather, in thousandths.
const FAIR_LOSS_PERMILLE: u64 = 50;
const FAIR_DELAY_MAX: Duration = Duration::from_millis(50);
/// A link in fair weather carries at least 10 Mbit/s.
const FAIR_BYTES_PER_MS: u64 = 1_250;

/// What a disturbance affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    Machine(Place),
    /// Either direction between two machines. The lower place comes first.
    Link(Place, Place),
    Cluster,
}

impl Scope {
    /// `None` for an operator's order that breaks nothing. `leader` is the leader's place when the fault begins.
    pub(super) fn of(fault: &Fault, plan: &Plan, leader: Option<Place>) -> Option<Self> {
        let link = |one: Place, other: Place| Self::Link(one.min(other), one.max(other));
        Some(match *fault {
            Fault::Drain { .. } => return None,
            // The leader's clock is the cluster's, and a server's full disk stops all growth.
            Fault::Speed { node, .. } | Fault::Full { node, .. } if node < plan.nodes => Self::Cluster,
            Fault::Kill { node, .. }
            | Fault::Upgrade { node, .. }
            | Fault::Power { node, .. }
            | Fault::Recovery { node, .. }
            | Fault::Stop { node, .. }
            | Fault::Storm { node, .. }
            | Fault::Pause { node, .. }
            | Fault::Slow { node, .. }
            | Fault::Strand { node, .. }
            | Fault::Full { node, .. }
            | Fault::Stall { node, .. }
            | Fault::DiskError { node, .. }
            | Fault::Rot { node, .. }
            | Fault::Crash { node, .. }
            | Fault::Speed { node, .. }
            | Fault::WallStep { node, .. }
            | Fault::Move { node, .. }
            | Fault::Defragment { node, .. }
            | Fault::Revoke { node, .. }
            | Fault::Tidy { node }
            | Fault::Transfer { to: node }
            | Fault::Cut { links: Links::Isolate { node }, .. } => Self::Machine(node),
            Fault::PauseLeader { .. } | Fault::Cut { links: Links::Leader | Links::LeaderDeaf, .. } => {
                leader.map_or(Self::Cluster, Self::Machine)
            }
            Fault::Link { from, to, .. } | Fault::Cut { links: Links::OneWay { from, to }, .. } => link(from, to),
            Fault::Cut { links: Links::Flap { one, other, .. }, .. } => link(one, other),
            Fault::Cut {
                links: Links::Candidate | Links::Halves { .. } | Links::Bridge { .. } | Links::Swizzle { .. },
                ..
            }
            | Fault::Blackout { .. }
            | Fault::Replace { .. }
            | Fault::WrongDisk { .. }
            | Fault::TransferRace { .. }
            | Fault::Remove { .. }
            | Fault::RemoveLeader
            | Fault::Join { .. }
            | Fault::TransferInJoint { .. }
            | Fault::Far { .. }
            | Fault::Crowded { .. }
            | Fault::Unanswered { .. }
            | Fault::Diverge { .. }
            | Fault::RemoveInMinority { .. }
            | Fault::RemoveToLast { .. }
            | Fault::Echo { .. }
            | Fault::Behind { .. }
            | Fault::LateRenewals { .. }
            | Fault::LateUse { .. }
            | Fault::LateReturn { .. }
            | Fault::LateMove { .. }
            | Fault::LateWords { .. }
            | Fault::CutLockHolder { .. }
            | Fault::RemoveAndIsolate { .. } => Self::Cluster,
        })
    }

    /// Whether it is this machine, or one of its links.
    pub(crate) fn touches(self, place: Place) -> bool {
        match self {
            Self::Machine(machine) => machine == place,
            Self::Link(one, other) => one == place || other == place,
            Self::Cluster => true,
        }
    }
}

/// Whether a cluster must work as usual in this weather. It still loses and repeats messages, and breaks calls.
pub(crate) fn is_fair(weather: Weather, flow: Flow) -> bool {
    let is_wide = weather.bytes_per_ms == 0 || weather.bytes_per_ms >= FAIR_BYTES_PER_MS;
    // With tiny limits of replication, latency alone overloads the cluster.
    let keeps_up = flow == Flow::default() || weather.delay_max <= Weather::CALM.delay_max;
    let is_near = weather.delay_max <= FAIR_DELAY_MAX;
    is_near && weather.stall_permille == 0 && weather.lose_permille < FAIR_LOSS_PERMILLE && is_wide && keeps_up
}

/// A disturbance, and its end; `None` while it lasts.
type Disturbance = (Scope, Option<Duration>);

/// The disturbances of a run.
#[derive(Clone, Default)]
pub(crate) struct Disturbances(Arc<Mutex<Vec<Disturbance>>>);

/// A disturbance that lasts until it is ended. If this is dropped, it lasts until the cluster is healed.
#[must_use]
pub(crate) struct Ongoing(Disturbances, usize);

impl Disturbances {
    pub(crate) fn begin(&self, scope: Scope) -> Ongoing {
        let mut all = self.0.lock().unwrap();
        all.push((scope, None));
        Ongoing(self.clone(), all.len() - 1)
    }

    /// Records that `scope` was disturbed until `end`.
    pub(crate) fn note(&self, scope: Scope, end: Duration) {
        let mut all = self.0.lock().unwrap();
        match all.iter_mut().find(|(other, ended)| *other == scope && ended.is_some()) {
            Some((_, ended)) => *ended = Some(end).max(*ended),
            None => all.push((scope, Some(end))),
        }
    }

    /// Ends those that were left to last until the cluster is healed.
    pub(crate) fn end_all(&self) {
        let now = TimeHandle::current().elapsed();
        self.0.lock().unwrap().iter_mut().for_each(|(_, end)| *end = end.or(Some(now)));
    }

    /// What has been disturbed at some time from `from` on.
    pub(crate) fn since(&self, from: Duration) -> BTreeSet<Scope> {
        let all = self.0.lock().unwrap();
        all.iter().filter(|(_, end)| end.is_none_or(|end| end >= from)).map(|(scope, _)| *scope).collect()
    }
}

impl Ongoing {
    pub(crate) fn end(self) {
        let Self(all, index) = self;
        all.0.lock().unwrap()[index].1 = Some(TimeHandle::current().elapsed());
    }
}
