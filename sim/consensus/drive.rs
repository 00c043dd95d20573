//! Drives a member's core and performs its [`Effects`] in their documented order, as `raft/manager` does in a node.

use std::time::Duration;

use cairn_control::controller;
use cairn_model::entry::Entry;
use cairn_model::ids::NodeId;
use cairn_model::limits::TICK;
use cairn_model::proto::v1::{self, MemberChange, MemberRole};
use cairn_raft::core::{Announced, Compaction, Effects};
use cairn_raft::log::Change;
use raft::eraftpb::Message;

use super::checks::DisksOfMembers;
use super::faults::Act;
use super::member::Done;
use super::{Event, Model};
use crate::host::network::REMEMBERED_MAX;
use crate::plan::fault::Place;
use crate::run::Verdict;

/// The maximum duration of a slow or failing snapshot fetch.
const FETCH_MAX: Duration = Duration::from_secs(2);

impl Model {
    /// Delivers a message to a host.
    pub(super) fn deliver(&mut self, place: Place, message: Message) {
        let (now, from) = (self.clock(place), NodeId(message.from));
        let Some(sender) = self.place_of(from) else { return };
        let Some(member) = &mut self.hosts[place].member else {
            // The host is down: report it to the sender as unreachable.
            let unreachable = Event::Unreachable(sender, self.hosts[sender].life, NodeId(message.to));
            let delay = self.links.delay(place, sender);
            return self.after(delay, unreachable);
        };
        if member.state.is_removed(from.0) {
            let delay = self.links.delay(place, sender);
            if !self.links.is_cut(place, sender) {
                self.after(delay, Event::Act(Act::Leave(sender)));
            }
            return;
        }
        let (kind, term, index) = (message.get_msg_type(), message.term, message.index);
        self.trace.event_at(self.now, format_args!("{from}>{} {kind:?} {term} {index}", message.to));
        // The core may reject the message, which can be stale.
        let _ = member.reads.step(&mut member.core, message, now);
    }

    /// Ticks the member if a tick is due by its host's clock, and schedules the next.
    pub(super) fn tick(&mut self, place: Place) {
        let now = self.clock(place);
        let Some(member) = &mut self.hosts[place].member else { return };
        if now >= member.next_tick {
            member.next_tick = now + TICK;
            member.core.tick();
            member.core.maybe_campaign_alone();
            member.core.maybe_leave_joint();
            member.reads.tick(&mut member.core, now);
            self.keep_house(place);
        }
        let left = self.member(place).map_or(TICK, |member| member.next_tick.since(now));
        let tick = Event::Tick(place, self.hosts[place].life);
        self.after(self.clocks[place].takes(left), tick);
    }

    /// Schedules the proposal of a membership change based on the leader's current state. It is sometimes delayed, so
    /// that this state may be stale by then.
    pub(super) fn propose(&mut self, leader: Place, change: MemberChange) {
        let Some(based_on) = self.member(leader).map(|member| member.state.applied.0) else { return };
        let late = if self.choices.chance(200) { self.choices.range(0, 1_000) } else { 0 };
        let decided = Event::Done(leader, self.hosts[leader].life, Done::Decided(change, based_on));
        self.after(Duration::from_millis(late), decided);
    }

    /// Compacts the log and promotes learners.
    fn keep_house(&mut self, place: Place) {
        let Some(member) = &mut self.hosts[place].member else { return };
        let compaction = member.core.compact();
        let learns = |row: &v1::Member| row.role() == MemberRole::Learner;
        if member.core.leads() && member.state.members.values().any(learns) {
            let rows: Vec<_> = member.state.members.values().cloned().collect();
            if let Some(change) = controller::promote(&member.core.status(), &rows, self.plan.voters_max) {
                self.propose(place, change);
            }
        }
        let Some(member) = &mut self.hosts[place].member else { return };
        match compaction {
            Compaction::NeedsCheckpoint if !member.checkpointing => {
                member.checkpointing = true;
                self.do_for(place, Done::Checkpointed);
            }
            Compaction::Nothing | Compaction::NeedsCheckpoint => {}
            Compaction::Upto(index, term) => {
                self.disks[place].write(Change::Compact(index, term));
                self.do_for(place, Done::Compacted);
            }
        }
    }

    /// Schedules background work for a member. Log work and state work each complete in order.
    fn do_for(&mut self, place: Place, done: Done) {
        let (quick, slow) = (self.draws.range(20, 1_000), self.draws.chance(20));
        let takes = Duration::from_micros(if slow { 50 * quick } else { quick });
        let host = &mut self.hosts[place];
        let at = match &done {
            Done::Written(_) | Done::Compacted | Done::Fetched(_) => host.log.add(self.now, takes),
            Done::Applied(_) | Done::Installed(_) | Done::Checkpointed => host.state.add(self.now, takes),
            Done::Taken | Done::Staged(..) | Done::Decided(..) => self.now + 10 * takes,
        };
        let event = Event::Done(place, host.life, done);
        self.after(at - self.now, event);
    }

    /// Completes a piece of background work and reports it to the member's core.
    pub(super) fn on_done(&mut self, place: Place, done: Done) -> Result<(), Verdict> {
        let Some(member) = &mut self.hosts[place].member else { return Ok(()) };
        let (id, disk) = (member.life.0, &mut self.disks[place]);
        match done {
            Done::Written(number) => {
                disk.sync();
                member.core.on_persisted(number);
            }
            Done::Compacted => disk.sync(),
            Done::Fetched(fetch) => {
                let entries = disk.read(&fetch);
                member.core.on_fetched(fetch, entries);
            }
            Done::Checkpointed => {
                member.checkpointing = false;
                disk.checkpoint(member.state.clone());
                member.core.on_durable(member.state.applied.0);
            }
            Done::Installed(index) => {
                let state = disk.install(index);
                member.state = state.ok_or_else(|| Verdict::Crash(format!("member {id} has no state at {index}")))?;
                member.writers = member.writers.split_off(&index.next());
                self.checks.on_installed(id, index, member.state.digest);
                member.core.on_installed(index);
            }
            Done::Taken => {
                let snapshot = member.take();
                member.core.on_taken(&snapshot).map_err(|fault| Verdict::Crash(fault.to_string()))?;
            }
            Done::Staged(number, announced, state) => {
                let (index, is_current) = (announced.position.0, number == member.fetching);
                let is_whole = state.is_some();
                state.into_iter().filter(|_| is_current).for_each(|state| disk.stage(state));
                if is_current && !member.core.on_staged(&announced, is_whole) {
                    disk.discard(index);
                }
            }
            Done::Decided(change, based_on) => _ = member.core.propose_members(&change, based_on),
            Done::Applied(entries) => return self.apply(place, entries),
        }
        Ok(())
    }

    fn apply(&mut self, place: Place, entries: Vec<Entry>) -> Result<(), Verdict> {
        let ids: Vec<Option<NodeId>> = self.hosts.iter().map(|host| host.id).collect();
        let mut answers = Vec::new();
        let Some(member) = &mut self.hosts[place].member else { return Ok(()) };
        for entry in entries {
            let id = member.life.0;
            let outcome = member.state.apply(&entry).map_err(|why| Verdict::Crash(format!("member {id}: {why}")))?;
            let place_of = |id: NodeId| ids.iter().position(|other| *other == Some(id));
            let disks = &mut DisksOfMembers { disks: &self.disks, place_of };
            self.checks.on_applied(id, &entry, &outcome, disks);
            if let Some((term, client, operation)) = member.writers.remove(&entry.index) {
                answers.push((client, operation, (term == entry.term).then_some(entry.index)));
            }
            member.core.on_applied(entry.index);
        }
        member.reads.on_applied(member.core.applied());
        let is_out = member.state.is_removed(member.life.0.0) && member.core.has_left();
        if self.draws.chance(10) {
            self.do_for(place, Done::Checkpointed);
        }
        for (client, operation, index) in answers {
            self.answer(client, operation, index);
        }
        if is_out {
            self.leave(place);
        }
        Ok(())
    }

    /// Stops a member that has learned of its removal. Its host may rejoin as a new member.
    pub(super) fn leave(&mut self, place: Place) {
        self.stop(place, 0);
        self.hosts[place].gone = true;
        if self.choices.chance(500) {
            let pause = Duration::from_millis(self.choices.range(0, 5_000));
            self.after(pause, Event::Act(Act::Return(place)));
        }
    }

    /// Performs all pending effects of a member and answers the reads that are ready.
    pub(super) fn go_on(&mut self, place: Place) -> Result<(), Verdict> {
        let now = self.clock(place);
        let Some(member) = &mut self.hosts[place].member else { return Ok(()) };
        member.reads.answer(&mut member.core, now);
        while let Some(member) = &mut self.hosts[place].member
            && let Some(effects) = member.core.take_effects().map_err(|fault| Verdict::Crash(fault.to_string()))?
        {
            self.perform(place, effects);
        }
        self.answer_readers(place);
        self.tell(place);
        Ok(())
    }

    fn perform(&mut self, place: Place, effects: Effects) {
        let Effects { send, write, install, apply, reads, fetch, stage, take } = effects;
        for message in send {
            // Find the disk by place, since the host may belong to another member by now.
            let sender = &mut DisksOfMembers { disks: &self.disks, place_of: |_| Some(place) };
            self.checks.on_message(&message, sender);
            let Some(to) = self.place_of(NodeId(message.to)) else { continue };
            if let Some(heard) = self.hosts[to].heard.as_mut().filter(|heard| heard.len() < REMEMBERED_MAX) {
                heard.push(message.clone());
            }
            for delay in self.links.send(place, to) {
                self.after(delay, Event::Message(Box::new(message.clone())));
            }
        }
        if let Some(write) = write {
            let number = write.number;
            self.disks[place].write(Change::Write(write));
            self.do_for(place, Done::Written(number));
        }
        if let Some(index) = install {
            self.do_for(place, Done::Installed(index));
        }
        if !apply.is_empty() {
            if let Some(member) = self.member(place) {
                let disks = &mut DisksOfMembers { disks: &self.disks, place_of: |_| Some(place) };
                apply.iter().for_each(|entry| self.checks.on_committed(member.life.0, entry, disks));
            }
            self.do_for(place, Done::Applied(apply));
        }
        let now = self.clock(place);
        self.with(place, |member| {
            for (context, index) in reads {
                member.reads.on_confirmed(&member.core, &context, index, now);
            }
            member.reads.on_applied(member.core.applied());
        });
        fetch.into_iter().for_each(|fetch| self.do_for(place, Done::Fetched(fetch)));
        if let Some(announced) = stage {
            self.fetch(place, announced);
        }
        if take {
            self.do_for(place, Done::Taken);
        }
    }

    /// Fetches an announced snapshot. The fetch fails if the sender is unreachable or has replaced the snapshot.
    fn fetch(&mut self, place: Place, announced: Announced) {
        let from = self.place_of(announced.from).filter(|from| {
            !self.links.is_cut(place, *from) && !self.links.is_cut(*from, place) && self.hosts[*from].paused == 0
        });
        let taken = from.and_then(|from| self.member(from)?.taken.clone());
        let state = taken.filter(|state| state.applied == announced.position);
        let delay = match from.filter(|_| state.is_some() && !self.draws.chance(200)) {
            Some(from) => self.links.delay(place, from) + self.links.delay(from, place),
            None => Duration::from_micros(self.draws.range(1, FETCH_MAX.as_micros() as u64)),
        };
        let Some(member) = &mut self.hosts[place].member else { return };
        member.fetching += 1;
        let staged = Done::Staged(member.fetching, announced, state);
        let event = Event::Done(place, self.hosts[place].life, staged);
        self.after(delay, event);
    }

    /// Reports a member's status to the checks if it has changed.
    fn tell(&mut self, place: Place) {
        let Some(member) = &mut self.hosts[place].member else { return };
        let core = &member.core;
        let now = (core.term(), core.leads(), core.committed(), core.applied());
        if std::mem::replace(&mut member.told, now) == now {
            return;
        }
        let (life, status) = (member.life, member.core.status());
        self.trace.event_at(
            self.now,
            format_args!("{} {:?} {} {} {}", life.0, status.role, status.term, status.commit, status.applied),
        );
        let disks = &mut DisksOfMembers { disks: &self.disks, place_of: |id| self.place_of(id) };
        self.checks.on_status(life, &status, disks);
    }
}
