//! Turns raft-rs's `Ready` into effects, and takes their results back. Duties 1 to 5 are here.

use cairn_model::entry::{Body, Entry};
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Index, Term};
use cairn_model::proto::v1;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;
use raft::eraftpb::{Entry as RaftEntry, EntryType, Message, MessageType};

use super::{Core, Installing, Unpersisted, changes};
use crate::codec;
use crate::effects::Effects;
use crate::log::Write;
use crate::tail::Fetch;

impl Core {
    /// Takes the pending effects; `None` if there are none.
    ///
    /// # Errors
    /// A committed entry is invalid: this member must stop.
    pub fn take_effects(&mut self) -> Result<Option<Effects>, Fault> {
        let mut effects = Effects { send: std::mem::take(&mut self.sendable), ..Effects::default() };
        effects.fetch = self.raw.mut_store().take_fetches();
        effects.stage = self.stage.take();
        effects.take = self.raw.store().take_wants_snapshot() && self.taking.is_none() && !self.is_corrupt();
        if effects.take {
            self.taking = Some(self.applied);
        }
        if !self.appliable.is_empty() {
            // Deferred entries precede a pending snapshot install and all entries committed later.
            effects.apply = std::mem::take(&mut self.appliable);
            return Ok(Some(effects));
        }
        effects.install = self.install.take();
        if !self.raw.has_ready() {
            let nothing = effects.send.is_empty() && effects.fetch.is_empty() && !effects.take;
            let nothing = nothing && effects.stage.is_none() && effects.install.is_none();
            return Ok((!nothing).then_some(effects));
        }
        let before = self.raw.store().hard_state().clone();
        let mut ready = self.raw.ready();
        let number = ready.number();
        self.newest = number;
        let snapshot = Some(ready.snapshot().get_metadata()).filter(|meta| meta.index > 0);
        let position = snapshot.map(|meta| (Index(meta.index), Term(meta.term)));
        if let (Some(meta), Some(position)) = (snapshot, position) {
            self.conf_state = meta.get_conf_state().clone();
            (self.was_member, self.last_change) = (true, position.0);
            self.installing = Some(Installing { index: position.0, after: Some(number) });
            self.raw.mut_store().reset(position, self.conf_state.clone());
            self.changes.clear();
        }
        let entries = ready.take_entries();
        let hard_state = self.raw.raft.hard_state();
        let promise = (hard_state.term, hard_state.vote) != (before.term, before.vote);
        self.raw.mut_store().append(&entries);
        self.raw.mut_store().set_hard_state(hard_state.clone());
        if let Some(first) = entries.first() {
            self.changes.split_off(&Index(first.index));
            self.changes.extend(changes(&entries));
        }
        // The commit of a configuration change must be durable, or this member could not count votes in that
        // configuration after a crash. Messages carry the commit index from here on, although the entry itself may be
        // handed out in a later `Ready`.
        let pending = self.changes.split_off(&Index(hard_state.commit).next());
        let said = !std::mem::replace(&mut self.changes, pending).is_empty();
        let reconfigured = said || changes(ready.committed_entries()).next().is_some();
        if promise || !entries.is_empty() || position.is_some() || reconfigured {
            self.unpersisted.push_back(Unpersisted { number, promise: promise || reconfigured });
            effects.write = Some(Write { number, snapshot: position, entries, hard_state });
        }
        let (mut immediate, persisted) = (ready.take_messages(), ready.take_persisted_messages());
        let announcements = immediate.iter().filter(|message| message.get_msg_type() == MessageType::MsgSnapshot);
        self.announced.extend(announcements.map(|message| (message.to, self.ticks)));
        // Add the term at the commit index, so that the follower can check that it holds the same entry.
        for beat in immediate.iter_mut().filter(|message| message.get_msg_type() == MessageType::MsgHeartbeat) {
            beat.commit_term = self.raw.raft.raft_log.term(beat.commit).unwrap_or_default();
            self.add_last_index(beat);
        }
        immediate.iter_mut().for_each(|message| self.empty_large_probe(message));
        let promised = self.unpersisted.iter().rev().find(|write| write.promise).map(|write| write.number);
        let written = self.unpersisted.back().map(|write| write.number);
        effects.send.extend(self.hold(promised, immediate));
        effects.send.extend(self.hold(written, persisted));
        let committed = ready.take_committed_entries();
        effects.reads =
            ready.take_read_states().into_iter().map(|read| (read.request_ctx, Index(read.index))).collect();
        self.raw.advance_append_async(ready);
        if self.unpersisted.is_empty() {
            self.raw.on_persist_ready(number);
        }
        let apply = committed.into_iter().map(|entry| self.take_committed(entry)).collect::<Result<Vec<_>, _>>()?;
        let after = if reconfigured { Some(number) } else { self.deferred.back().map(|(after, _)| *after) };
        match after {
            Some(after) if !apply.is_empty() => self.deferred.push_back((after, apply)),
            _ => effects.apply = apply,
        }
        self.after_call();
        Ok(Some(effects))
    }

    /// Gives `messages` back if they may leave now, or keeps them until the write `after` is durable.
    fn hold(&mut self, after: Option<u64>, messages: Vec<Message>) -> Vec<Message> {
        match after {
            None => messages,
            Some(_) if messages.is_empty() => messages,
            Some(after) => {
                sometimes!("messages waited for the disk");
                sometimes!(self.leads(), "a leader's messages waited for its vote");
                self.held.push_back((after, messages));
                Vec::new()
            }
        }
    }

    fn take_committed(&mut self, entry: RaftEntry) -> Result<Entry, Fault> {
        let (index, term) = (Index(entry.index), Term(entry.term));
        let what = || format!("take the committed entry {index}");
        let body = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => Body::Empty,
            EntryType::EntryNormal => {
                let batch = v1::Batch::decode(entry.data).context(what)?;
                Body::Commands { stamp: ClusterTime(batch.stamp_ms), commands: batch.commands }
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let change = codec::conf_change(&entry.data).context(what)?;
                self.conf_state = self.raw.apply_conf_change(&change).context(what)?;
                self.last_change = index;
                // A leader that was removed from the configuration steps down.
                if self.leads() && self.raw.raft.prs().get(self.config.id.0).is_none() {
                    sometimes!("a leader found itself in no configuration");
                    self.raw.raft.become_follower(self.raw.raft.term, 0);
                }
                self.was_member |= self.is_inside();
                self.left_leading = self.may_leave_leading() || self.left_leading && !self.is_inside();
                self.answered.retain(|id, _| self.raw.raft.prs().get(*id).is_some());
                Body::Members { conf_state: codec::conf_state_bytes(&self.conf_state), change: entry.context }
            }
        };
        Ok(Entry { index, term, body })
    }

    /// All writes up to `number` are durable.
    pub fn on_persisted(&mut self, number: u64) {
        while self.unpersisted.front().is_some_and(|write| write.number <= number) {
            self.unpersisted.pop_front();
        }
        // Later `Ready`s that had nothing to write count as durable too.
        let upto = self.unpersisted.front().map_or(self.newest, |next| next.number - 1);
        self.raw.on_persist_ready(upto);
        while self.held.front().is_some_and(|(after, _)| *after <= upto) {
            self.sendable.extend(self.held.pop_front().into_iter().flat_map(|(_, messages)| messages));
        }
        while self.deferred.front().is_some_and(|(after, _)| *after <= upto) {
            self.appliable.extend(self.deferred.pop_front().into_iter().flat_map(|(_, entries)| entries));
        }
        if let Some(installing) = &mut self.installing
            && installing.after.take_if(|number| *number <= upto).is_some()
        {
            self.install = Some(installing.index);
        }
        self.settle();
    }

    /// Steps a deferred `MsgTimeoutNow` once nothing blocks it.
    pub(super) fn settle(&mut self) {
        if !self.is_writing()
            && !self.has_unapplied_change()
            && let Some(message) = self.timeout_now.take()
        {
            let _ = self.raw.step(message);
        }
        self.after_call();
    }

    /// The state has applied everything up to `index`.
    pub fn on_applied(&mut self, index: Index) {
        assert!(index >= self.applied, "applied went back from {} to {index}", self.applied);
        self.applied = index;
        self.raw.advance_apply_to(index.0);
        self.raw.mut_store().set_applied(index);
        let persisted = self.raw.raft.raft_log.persisted;
        self.raw.mut_store().evict(Index(index.0.min(persisted)));
        self.settle();
    }

    /// Entries that [`Effects::fetch`] asked for.
    pub fn on_fetched(&mut self, fetch: Fetch, entries: Vec<RaftEntry>) {
        sometimes!("entries were read from the disk");
        self.raw.mut_store().set_fetched(fetch.low, entries);
        self.raw.on_entries_fetched(fetch.context);
        self.raw.mut_store().clear_fetched();
        self.after_call();
    }

    /// A fetch has failed. raft-rs asks again, or sends a snapshot once the entries are compacted.
    pub(crate) fn on_fetch_failed(&mut self, low: Index) {
        self.raw.mut_store().set_fetched(low, Vec::new());
        self.raw.mut_store().clear_fetched();
    }

    /// Whether a write is not durable yet, handed out or not, or a snapshot is not installed yet.
    pub(super) fn is_writing(&self) -> bool {
        let unstable = !self.raw.raft.raft_log.unstable_entries().is_empty();
        !self.unpersisted.is_empty() || unstable || self.is_installing()
    }

    /// Whether raft-rs has accepted a snapshot that the state machine has not installed yet.
    pub(super) fn is_installing(&self) -> bool {
        self.installing.is_some() || self.raw.snap().is_some()
    }
}
