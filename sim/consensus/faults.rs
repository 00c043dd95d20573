//! Faults and operator actions in the model.

use std::time::Duration;

use cairn_control::controller;
use cairn_model::ids::NodeId;
use cairn_model::io::Rng;
use cairn_model::proto::v1::{Member, MemberRole};
use cairn_simdisk::Files;

use super::disk::Disk;
use super::links::{Link, Phase};
use super::{Event, Host, KILLED, Model, change, links, row};
use crate::host::network::Weather;
use crate::plan::fault::{Fault, Place};
use crate::plan::{Plan, draw};
use crate::run::Verdict;

/// The delay before an operator retries.
const OPERATOR_PAUSE: Duration = Duration::from_millis(250);
/// Extra rounds of fault generation: half of the faults are not modelled, and virtual time is cheap.
const MORE: u32 = 3;
/// How many times an echo replays each recorded message.
const ECHOES: usize = 5;
/// The maximum number of attempts to remove a member.
const REMOVALS_MAX: u32 = 40;

/// One step of a fault, or of a repair.
pub enum Act {
    /// A fault of the plan begins.
    Begin(Fault),
    /// Crashes a host. Unsynced writes are lost with this probability, in thousandths.
    Stop(Place, u64),
    /// Starts a host.
    Boot(Place),
    /// Ends one pause of a host.
    Resume(Place),
    /// Adds (`true`) or removes (`false`) one cut on each link.
    Cut(Vec<Link>, bool),
    /// Sets the extra latency of all links.
    Far(Duration),
    /// Sets or clears a link's own network conditions.
    Weather(Link, Option<Weather>),
    /// Sets a clock's drift in ppm, or restores its default.
    Speed(Place, Option<i64>),
    /// Starts recording the messages sent to a host.
    Remember(Place),
    /// Replays the recorded messages several times within the given span.
    Echo(Place, Duration),
    /// A host tries to join the cluster.
    Join(Place),
    /// An operator tries to remove a member, identified by its place and `Host::before`. The last field counts earlier
    /// attempts.
    Remove((Place, u64), u32),
    /// A member is told that it was removed.
    Leave(Place),
    /// A host whose member was removed comes back with an empty disk.
    Return(Place),
}

impl Act {
    /// Whether this is a step of a fault. Operator actions and their consequences are not, since they may never finish.
    pub fn is_of_fault(&self) -> bool {
        !matches!(self, Self::Join(_) | Self::Remove(..) | Self::Leave(_) | Self::Return(_))
    }
}

/// Whether the model supports a fault: it covers the faults that consensus is designed to tolerate.
pub(crate) fn is_modelled(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Kill { .. }
            | Fault::Power { .. }
            | Fault::Storm { .. }
            | Fault::Blackout { .. }
            | Fault::Pause { .. }
            | Fault::PauseLeader { .. }
            | Fault::Cut { .. }
            | Fault::Far { .. }
            | Fault::Link { .. }
            | Fault::Echo { .. }
            | Fault::Stall { .. }
            | Fault::Speed { .. }
            | Fault::Transfer { .. }
            | Fault::TransferRace { .. }
            | Fault::Remove { .. }
            | Fault::RemoveLeader
            | Fault::Join { .. }
    )
}

/// Reduces a plan to what the model supports, and adds more faults.
pub fn plan(rng: &Rng, plan: Plan) -> Plan {
    let Plan { nodes, voters_max, election_timeout, patient, early, aim, core, .. } = plan;
    let Plan { clients, operations, pause, value_bytes, retention, flow, weather, mut faults, .. } = plan;
    let more = |turn: u32| draw::faults(&mut rng.stream(&format!("model/faults {turn}")), nodes);
    faults.extend((0..MORE).flat_map(more));
    faults.retain(|(_, fault)| is_modelled(fault) && fault.places().iter().all(|place| *place < nodes));
    faults.sort_by_key(|(at, _)| *at);
    let lease_reads = rng.stream("plan/lease reads").chance(400);
    let members =
        Plan { voters_max, election_timeout, patient, early, aim, core, weather, faults, ..Plan::quiet(nodes) };
    let load = Plan { clients, operations, pause, value_bytes, stock: 0, submitters: 0, tasks: 0, ..members };
    let plan = Plan { retention, flow, ..load };
    Plan { lease_reads: lease_reads && plan.clocks_hold(), ..plan }
}

impl Model {
    pub(super) fn act(&mut self, act: Act) -> Result<(), Verdict> {
        match act {
            Act::Begin(fault) => {
                self.trace.event_at(self.now, format_args!("fault {fault:?}"));
                self.begin(fault);
            }
            Act::Stop(place, drop_permille) => self.stop(place, drop_permille),
            Act::Boot(place) => return self.boot(place),
            Act::Resume(place) => self.resume(place),
            Act::Cut(links, cut) => self.links.set_cut(&links, cut),
            Act::Far(far) => self.links.set_far(far),
            Act::Weather(link, weather) => self.links.set_weather(link, weather),
            Act::Speed(place, ppm) => self.clocks[place].set_speed(self.now, ppm),
            Act::Remember(place) => self.hosts[place].heard = Some(Vec::new()),
            Act::Echo(place, span) => {
                let heard = self.hosts[place].heard.take().unwrap_or_default();
                for message in heard.iter().flat_map(|message| std::iter::repeat_n(message, ECHOES)) {
                    let delay = Duration::from_micros(self.choices.range(0, span.as_micros() as u64 + 1));
                    self.after(delay, Event::Message(Box::new(message.clone())));
                }
            }
            Act::Join(place) => return self.join(place),
            Act::Remove(who, tried) => return self.remove(who, tried),
            Act::Leave(place) if self.hosts[place].member.is_some() => self.leave(place),
            Act::Leave(_) => {} // it learns after its restart
            Act::Return(place) => {
                let Host { life, before, .. } = self.hosts[place];
                self.hosts[place] = Host { life: life + 1, before: before + 1, ..Host::default() };
                self.disks[place] = Disk::default();
                return self.join(place);
            }
        }
        Ok(())
    }

    fn later(&mut self, after: Duration, act: Act) {
        self.after(after, Event::Act(act));
    }

    fn begin(&mut self, fault: Fault) {
        let now = Duration::ZERO;
        match fault {
            Fault::Kill { node, down } => self.off(node, KILLED, (now, down)),
            Fault::Power { node, cut, down } => self.off(node, cut.drop_permille, (now, down)),
            Fault::Storm { node, times, down } => {
                (0..times as u32).for_each(|time| self.off(node, KILLED, (2 * time * down, down)));
            }
            Fault::Blackout { cut, down, .. } => {
                (0..self.plan.nodes).for_each(|place| self.off(place, cut.drop_permille, (now, down)));
            }
            Fault::Pause { node, span } => self.pause(Some(node), span),
            Fault::PauseLeader { span } => self.pause(self.leader(), span),
            Fault::Cut { links, span } => {
                for Phase { links, from, until } in links::phases(links, span, self.plan.nodes, self.leader()) {
                    self.later(from, Act::Cut(links.clone(), true));
                    self.later(until, Act::Cut(links, false));
                }
            }
            Fault::Far { delay, span } => {
                self.later(now, Act::Far(delay));
                self.later(span, Act::Far(Duration::ZERO));
            }
            Fault::Link { from, to, weather, span } => {
                self.later(now, Act::Weather((from, to), Some(weather)));
                self.later(span, Act::Weather((from, to), None));
            }
            Fault::Echo { node, span, down } => {
                let (first, second) = (down + span, down + span + down);
                self.off(node, KILLED, (now, down));
                self.later(down, Act::Remember(node));
                self.off(node, KILLED, (first, down));
                let others = (0..self.plan.nodes).filter(|from| *from != node).map(|from| (from, node));
                let deaf: Vec<Link> = others.collect();
                self.later(first, Act::Cut(deaf.clone(), true));
                self.later(second, Act::Echo(node, span));
                self.later(second + span, Act::Cut(deaf, false));
            }
            Fault::Stall { node, files, span } => {
                let (until, host) = (self.now + span, &mut self.hosts[node]);
                if files != Files::State {
                    host.log.hold_up(until);
                }
                if files != Files::Log {
                    host.state.hold_up(until);
                }
            }
            Fault::Speed { node, ppm, span } => {
                self.later(now, Act::Speed(node, Some(ppm)));
                self.later(span, Act::Speed(node, None));
            }
            Fault::Transfer { to } => self.hand_over(to),
            Fault::TransferRace { to, other } => {
                self.hand_over(to);
                self.hand_over(other);
            }
            Fault::Remove { node, .. } => self.later(now, Act::Remove((node, self.hosts[node].before), 0)),
            Fault::RemoveLeader => {
                if let Some(leader) = self.leader() {
                    self.later(now, Act::Remove((leader, self.hosts[leader].before), 0));
                }
            }
            Fault::Join { node, .. } => self.later(now, Act::Join(node)),
            other => unreachable!("{other:?} is left out"),
        }
    }

    fn off(&mut self, place: Place, drop_permille: u64, (from, down): (Duration, Duration)) {
        self.later(from, Act::Stop(place, drop_permille));
        self.later(from + down, Act::Boot(place));
    }

    fn pause(&mut self, place: Option<Place>, span: Duration) {
        if let Some(place) = place.filter(|place| self.hosts[*place].member.is_some()) {
            self.hosts[place].paused += 1;
            self.later(span, Act::Resume(place));
        }
    }

    fn hand_over(&mut self, to: Place) {
        let to = self.hosts[to].id;
        if let Some(leader) = self.leader().filter(|_| to.is_some()) {
            self.with(leader, |member| _ = member.core.hand_over(to));
        }
    }

    /// A host asks the leader to add it, and retries until it is a member (as in `api::cluster`).
    fn join(&mut self, place: Place) -> Result<(), Verdict> {
        if self.hosts[place].id.is_some() {
            return Ok(());
        }
        self.later(OPERATOR_PAUSE, Act::Join(place));
        let Some(leader) = self.leader().filter(|leader| self.hosts[*leader].paused == 0) else { return Ok(()) };
        let (who, is_announced) = ((place, self.hosts[place].before), self.choices.chance(300));
        let Some(member) = self.member(leader) else { return Ok(()) };
        let new = row(who, member.state.members.keys().max().map_or(1, |last| last + 1), MemberRole::Learner);
        if let Some(known) = member.state.members.values().find(|known| known.uuid == new.uuid) {
            self.hosts[place].id = Some(NodeId(known.id));
            return self.boot(place);
        }
        // An operator may have reserved an id for the host.
        let is_awaited = |row: &&Member| row.role() == MemberRole::Expected && row.address == new.address;
        let new = match member.state.members.values().find(is_awaited) {
            Some(awaited) => Member { id: awaited.id, ..new },
            None if is_announced => Member { uuid: Default::default(), role: MemberRole::Expected.into(), ..new },
            None => new,
        };
        self.propose(leader, change(new));
        Ok(())
    }

    /// An operator asks the leader to remove a member (as in `api::cluster`).
    fn remove(&mut self, (place, before): (Place, u64), tried: u32) -> Result<(), Verdict> {
        let is_meant = self.hosts[place].before == before && tried < REMOVALS_MAX;
        let Some(id) = self.hosts[place].id.filter(|_| is_meant) else { return Ok(()) };
        let again = Act::Remove((place, before), tried + 1);
        let Some(leader) = self.leader().filter(|leader| self.hosts[*leader].paused == 0) else {
            self.later(OPERATOR_PAUSE, again);
            return Ok(());
        };
        let Some(member) = &mut self.hosts[leader].member else { return Ok(()) };
        if member.state.is_removed(id.0) {
            return Ok(());
        }
        if controller::check_removal(&member.core.status(), id).is_ok() {
            if leader == place {
                member.core.hand_over(None);
            } else {
                let Some(mut removed) = member.state.members.get(&id.0).cloned() else { return Ok(()) };
                removed.set_role(MemberRole::Removed);
                self.propose(leader, change(removed));
            }
        }
        self.later(OPERATOR_PAUSE, again);
        self.go_on(leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::world::Seed;

    #[test]
    fn plans_keep_what_is_modelled() {
        let plans = (0..200).map(|seed| plan(&Seed(seed).rng(), Plan::quiet(5)));
        let faults: Vec<_> = plans.flat_map(|plan| plan.faults).collect();
        assert!(faults.len() > 500 && faults.iter().all(|(_, fault)| is_modelled(fault)));
    }
}
