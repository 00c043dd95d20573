//! Oracle: the time to recover from a single fault, as `docs/reference/failover.md` promises it. A member that does
//! not lead causes no election, and load and latency alone cause neither an election nor a suspicion.
//!
//! It judges only the plans of `plan/one_machine`, whose callers are in `load/failover`.

use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::ids::Term;
use cairn_model::proto::v1::{Command, command};
use prost::Message as _;

use super::{Applied, Disks, Evidence, Oracle, Violations};
use crate::load::failover::{Failover, Request, Waits};
use crate::plan::Plan;
use crate::plan::fault::{Fault, Links, Place};

/// A task that is placed earlier after a fault may go to the lost worker, and then waits for its lease.
pub(crate) const SUSPECTED_AFTER: Duration = Duration::from_millis(3_500);

/// What the callers of a run have seen.
#[derive(Debug)]
pub(crate) struct Measured {
    /// When they began.
    pub(crate) began: Duration,
    /// `None` if there are only load and latency.
    pub(crate) outage: Option<Outage>,
    pub(crate) waits: Waits,
}

/// The single fault of a plan.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    pub(crate) victim: Place,
    role: Role,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
    Worker,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Its connections close, and its port refuses new ones.
    Killed,
    /// It is frozen, has no power, or is cut off from the other nodes.
    Silent,
    /// The other nodes hear it, but it does not hear them.
    Deaf,
    /// Its disk hangs, or keeps stalling.
    Disk,
}

impl Outage {
    /// The plan's first fault of a machine, and when it happens.
    pub(crate) fn of(plan: &Plan, leader: Option<Place>) -> Option<(Duration, Self)> {
        let (at, fault) = *plan.faults.first()?;
        let (victim, kind) = match fault {
            Fault::Kill { node, .. } => (node, Kind::Killed),
            Fault::Power { node, .. } | Fault::Pause { node, .. } => (node, Kind::Silent),
            Fault::Cut { links: Links::Isolate { node }, .. } => (node, Kind::Silent),
            Fault::Cut { links: Links::LeaderDeaf, .. } => (leader?, Kind::Deaf),
            Fault::Stall { node, .. } => (node, Kind::Disk),
            _ => return None,
        };
        let role = match victim {
            _ if victim >= plan.nodes => Role::Worker,
            _ if Some(victim) == leader => Role::Leader,
            _ => Role::Follower,
        };
        Some((at, Self { victim, role, kind }))
    }

    /// Whether callers must be steered away from the victim's instances.
    pub(crate) fn loses_instances(self) -> bool {
        matches!(self.kind, Kind::Killed | Kind::Silent)
    }

    /// The longest wait that is allowed.
    fn bound(self, request: Request) -> Duration {
        let [store, call, address] = match (self.role, self.kind) {
            (Role::Leader, Kind::Killed) => [1_000, 1_500, 2_000],
            (Role::Leader, Kind::Silent) => [2_200, 3_000, 3_000],
            // It leads for up to two more election timeouts, so the outage may outlast a client's attempt and its hedges.
            // The calls that it appends meanwhile may have begun there, and wait for its lease.
            (Role::Leader, Kind::Deaf) => [7_000, 10_000, 7_000],
            (Role::Leader, Kind::Disk) => [2_500, 3_500, 2_500],
            (Role::Follower, Kind::Disk) => [800, 2_500, 800],
            (Role::Follower, Kind::Killed) => [300, 1_200, 1_500],
            (Role::Follower, Kind::Silent | Kind::Deaf) => [800, 1_500, 2_000],
            (Role::Worker, Kind::Killed) => [300, 300, 500],
            (Role::Worker, Kind::Silent | Kind::Deaf | Kind::Disk) => [300, 300, 2_000],
        };
        Duration::from_millis(match request {
            Request::Put | Request::Get | Request::Renew => store,
            // A stalled disk still completes a write now and then. A call that the member acknowledges before it is a
            // suspect may have begun there, and waits for its lease.
            Request::Call if self.kind == Kind::Disk => 7_500,
            Request::Call | Request::LateCall => call,
            Request::Address => address,
            Request::Task => store + 1_000,
        })
    }
}

/// The elections and the suspicions in the log.
#[derive(Default)]
pub struct Recovery {
    term: Term,
    /// When the newest term's first entry was applied.
    elected_at: Duration,
    /// The last suspicion, and when it was applied.
    suspicion: Option<(Duration, String)>,
}

impl Oracle for Recovery {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, _: &Violations) {
        if applied.entry.term > self.term {
            self.term = applied.entry.term;
            self.elected_at = applied.at;
        }
        let Body::Commands { commands, .. } = &applied.entry.body else { return };
        for command in commands {
            if let Ok(Command { kind: Some(command::Kind::SetSuspicions(set)), .. }) = Command::decode(&**command)
                && let Some(suspicion) = set.suspicions.iter().find(|it| it.is_suspect)
            {
                self.suspicion = Some((applied.at, format!("{suspicion:?}")));
            }
        }
    }

    fn after_load(&self, evidence: &Evidence<'_>, violations: &Violations) {
        let measured = evidence.loads.get::<Failover>().measured.lock().unwrap();
        let Some(Measured { began, outage, waits }) = &*measured else { return };
        if self.elected_at > *began && outage.is_none_or(|outage| outage.role != Role::Leader) {
            let what = format!("term {} began at {:?}, although no fault hit the leader", self.term, self.elected_at);
            violations.add("no needless election", what);
        }
        let Some(outage) = outage else {
            if let Some((at, suspicion)) = self.suspicion.as_ref().filter(|(at, _)| at > began) {
                violations.add("no needless suspicion", format!("{suspicion} at {at:?}"));
            }
            return;
        };
        for (request, wait) in waits {
            let bound = outage.bound(*request);
            if *wait > bound {
                let what = format!("after {outage:?}, {request:?} took {wait:?}; the bound is {bound:?}");
                violations.add("time to recover", what);
            }
        }
    }
}
