//! Feeds the [oracles](super::Oracle) with a run's events: the members' own reports, and the messages between them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::consensus::{Role, Status};
use cairn_model::entry::{Entry, Outcome};
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::proto::v1;
use cairn_raft::codec;
use cairn_raft::manager::Observer;
use madsim::time::TimeHandle;
use prost::Message;

use super::auto_compaction::AutoCompaction;
use super::canonical::Canonical;
use super::logs::{Logs, LogsOfMembers};
use super::membership::Membership;
use super::promise::Promised;
use super::timers::ClockSwitches;
use super::{Applied, Oracles, Violations, disks};
use crate::host::world::Host;
use crate::record::trace::{Note, Trace};
use crate::record::{cost, reach, subjects};

/// Observes the members of a run.
pub struct Watch {
    trace: Arc<Trace>,
    inner: Mutex<Watched>,
    /// What the oracles found.
    pub violations: Violations,
}

/// The state collected so far.
pub struct Watched {
    /// All oracles.
    pub oracles: Oracles,
    /// Each member's last reported status.
    pub statuses: BTreeMap<NodeId, Status>,
    logs: Logs,
}

impl Observer for Watch {
    fn on_applied(&self, life: (NodeId, Incarnation), entry: &Entry, outcome: &Outcome) {
        cost::of("oracles of what is applied", || {
            self.trace.event(format_args!("applied {} {} {:016x}", life.0, entry.index, outcome.digest));
            let Watched { oracles, logs, .. } = &mut *self.state();
            if self.trace.is_recorded() && entry.index > oracles.get::<Canonical>().last().0 {
                subjects::note(&self.trace, entry, outcome);
            }
            reach::note_entry(entry, outcome);
            let servers = oracles.get::<Membership>().servers();
            let at = TimeHandle::current().elapsed();
            let applied = Applied { member: life.0, entry, outcome, at, servers: &servers };
            let disks = &mut LogsOfMembers { logs, sender: None };
            oracles.each_mut().for_each(|oracle| oracle.on_applied(&applied, disks, &self.violations));
        });
    }

    fn on_installed(&self, life: (NodeId, Incarnation), applied: (Index, Term), digest: u64) {
        self.trace.event(format_args!("installed {} {} {digest:016x}", life.0, applied.0));
        let oracles = &mut self.state().oracles;
        oracles.each_mut().for_each(|oracle| oracle.on_installed(life.0, applied.0, digest, &self.violations));
    }

    fn on_lease(&self, life: (NodeId, Incarnation), term: Term) {
        let oracles = &mut self.state().oracles;
        oracles.each_mut().for_each(|oracle| oracle.on_lease(life.0, term, &self.violations));
    }

    fn on_status(&self, life: (NodeId, Incarnation), status: &Status) {
        cost::of("oracles of what members say", || {
            let Watched { oracles, logs, statuses } = &mut *self.state();
            let disks = &mut LogsOfMembers { logs, sender: None };
            oracles.each_mut().for_each(|oracle| oracle.on_status(life, status, disks, &self.violations));
            statuses.insert(life.0, status.clone());
            self.trace.note(|| Note::Status(life.0, Box::new(status.clone())));
        });
    }
}

impl Watch {
    /// Creates an observer with fresh oracles.
    pub fn new(trace: Arc<Trace>) -> Arc<Self> {
        Self::with_oracles(trace, Oracles::all())
    }

    pub(crate) fn with_oracles(trace: Arc<Trace>, oracles: Oracles) -> Arc<Self> {
        let watched = Watched { oracles, statuses: BTreeMap::new(), logs: Logs::default() };
        Arc::new(Self { trace, inner: Mutex::new(watched), violations: Violations::default() })
    }

    /// Locks the collected state.
    pub fn state(&self) -> MutexGuard<'_, Watched> {
        self.inner.lock().unwrap()
    }

    /// The member with the highest term among those that last reported being the leader.
    pub fn leader(&self) -> Option<NodeId> {
        let watched = self.state();
        let leading = watched.statuses.iter().filter(|(_, status)| status.role == Role::Leader);
        leading.max_by_key(|(_, status)| status.term).map(|(id, _)| *id)
    }

    /// The voters according to the member with the highest applied index; `None` in a joint configuration.
    pub fn voters(&self) -> Option<Vec<NodeId>> {
        self.of_last(|last| (!last.joint).then(|| last.voters.clone())).flatten()
    }

    /// Whether the configuration is joint.
    pub fn is_joint(&self) -> bool {
        self.of_last(|last| last.joint).unwrap_or(false)
    }

    /// The voters; in a joint configuration, the incoming ones.
    pub fn voters_to_be(&self) -> Vec<NodeId> {
        self.of_last(|last| last.voters.clone()).unwrap_or_default()
    }

    /// The voters according to the selected member with the highest applied index.
    pub fn voters_known_to(&self, some: &dyn Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let state = self.state();
        let known = state.statuses.iter().filter(|(id, _)| some(id)).map(|(_, status)| status);
        known.max_by_key(|status| status.applied).map(|status| status.voters.clone()).unwrap_or_default()
    }

    /// Reads the status of the member with the highest applied index.
    fn of_last<T>(&self, look: impl FnOnce(&Status) -> T) -> Option<T> {
        self.state().statuses.values().max_by_key(|status| status.applied).map(look)
    }

    /// Records a member's current revision.
    pub fn on_revision(&self, revision: u64) {
        self.state().oracles.get_mut::<AutoCompaction>().on_revision(revision, TimeHandle::current().elapsed());
    }

    /// Checks before a boot that the host's log has not lost the term, vote or entries last seen on it.
    pub fn on_boot(&self, host: &Host) {
        if let Some(before) = self.state().logs.last_seen(host.id) {
            disks::on_boot(host.id, &before, &Promised::of(&host.disk), &self.violations);
        }
    }

    /// Stops checking a host's disk, which is lost or cannot be trusted.
    pub fn on_lost(&self, host: &Host) {
        self.state().logs.forget(host.id);
    }

    /// Resumes checking a host's disk, which has its own contents again.
    pub fn on_own(&self, host: &Arc<Host>, id: Option<NodeId>) {
        if let Some(id) = id {
            self.state().logs.own(id, host);
        }
    }

    /// A frame of Raft messages leaves a host.
    pub fn on_frame(&self, host: &Arc<Host>, frame: &[u8]) {
        cost::of("oracles of what leaves a host", || {
            if let Err(what) = self.show_frame(host, frame) {
                self.violations.add("frames are well formed", what);
            }
        });
    }

    fn show_frame(&self, host: &Arc<Host>, frame: &[u8]) -> Result<(), String> {
        let frame = v1::RaftFrame::decode(frame).map_err(|_| format!("host {} sent garbage", host.id))?;
        let Watched { oracles, logs, .. } = &mut *self.state();
        for message in codec::messages_of_frame(frame).map_err(|error| error.to_string())? {
            let disks = &mut LogsOfMembers { logs, sender: Some(host) };
            oracles.each_mut().for_each(|oracle| oracle.on_message(&message, disks, &self.violations));
            logs.heard(NodeId(message.from), host);
            oracles.get_mut::<ClockSwitches>().note_clock(NodeId(message.from), &host.clock);
        }
        Ok(())
    }
}
