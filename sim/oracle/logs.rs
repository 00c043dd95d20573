//! Gives the oracles access to the durable Raft log on each host's disk.
//!
//! A disk is read as a restart would read it: its durable image is opened as a log's journal, once per boot. Later
//! queries read only the additions, or nothing if the cached result suffices, because durable data is not lost within a
//! boot. After a reboot the whole log is read again, and must contain what was promised.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_model::consensus::{LOG_FILE, Status};
use cairn_model::error::Fault;
use cairn_model::ids::{Index, NodeId, Term};
use cairn_raft::journal::Journal;
use cairn_raft::log;
use cairn_simdisk::{DiskCounts, SimDisk};
use raft::eraftpb::{Message, MessageType};

use super::Disks;
use super::promise::{Promised, accepts};
use crate::host::network::HostId;
use crate::host::world::Host;

/// The logs of a run.
#[derive(Default)]
pub struct Logs {
    looks: BTreeMap<HostId, Look>,
    /// The host of each member that has sent a message; `None` if its disk is lost.
    hosts: BTreeMap<NodeId, Option<Arc<Host>>>,
    /// The term of each entry that a leader has sent, by the leader's term and the entry's index.
    sent: BTreeMap<(Term, Index), Term>,
}

impl Logs {
    /// Records the host from which a member first sent a message.
    pub fn heard(&mut self, member: NodeId, host: &Arc<Host>) {
        self.hosts.entry(member).or_insert_with(|| Some(host.clone()));
    }

    /// A member's host has its own disk again.
    pub fn own(&mut self, member: NodeId, host: &Arc<Host>) {
        self.hosts.insert(member, Some(host.clone()));
    }

    /// A host's disk was lost.
    pub fn forget(&mut self, host: HostId) {
        self.looks.remove(&host);
        for place in self.hosts.values_mut().filter(|at| at.as_ref().is_some_and(|at| at.id == host)) {
            *place = None;
        }
    }

    /// The durable Raft state last seen on a host's disk, in any boot.
    pub fn last_seen(&self, host: HostId) -> Option<Promised> {
        self.looks.get(&host).map(|look| look.promised.clone())
    }

    /// Describes what a message promises that is not durable on its sender's disk, if anything.
    fn broken(&mut self, host: HostId, disk: &SimDisk, message: &Message) -> Option<String> {
        if message.get_msg_type() == MessageType::MsgAppend {
            let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
            let all = entries.chain([(message.index, message.log_term)]);
            self.sent.extend(all.map(|(index, term)| ((Term(message.term), Index(index)), Term(term))));
        }
        // The simulator has damaged this log under a running member, which goes on until it reads or scrubs the damage.
        if matches!(self.hosts.get(&NodeId(message.from)), Some(None)) && disk.suffered().rotten {
            return None;
        }
        let sent = self.sent(Term(message.term), Index(message.index)).filter(|_| accepts(message));
        match self.look(host, disk, |look| look.broken(message, sent).is_none()) {
            Ok(look) => look.broken(message, sent),
            Err(why) => Some(why),
        }
    }

    /// The term of the entry that the leader of the term `leader` sent at `index`.
    fn sent(&self, leader: Term, index: Index) -> Option<Term> {
        self.sent.get(&(leader, index)).copied()
    }

    /// Reads a disk's log, or returns this boot's cached result if it satisfies `will_do`. That is safe because within
    /// a boot a disk never reverts its term or vote, nor within a term the entries from that term's leader.
    fn look(&mut self, host: HostId, disk: &SimDisk, will_do: impl Fn(&Look) -> bool) -> Result<&Look, String> {
        match self.looks.get_mut(&host).filter(|look| look.at.boots == disk.counts().boots) {
            Some(look) if will_do(look) => {}
            Some(look) => look.again(disk)?,
            None => drop(self.looks.insert(host, Look::at(disk)?)),
        }
        Ok(&self.looks[&host])
    }

    /// Whether a disk holds the log up to an entry, of that term if it is known.
    fn holds(&mut self, host: HostId, disk: &SimDisk, index: Index, term: Option<Term>) -> bool {
        self.look(host, disk, |look| look.holds(index, term)).is_ok_and(|look| look.holds(index, term))
    }
}

/// The members' logs, as the oracles see them during one event.
pub struct LogsOfMembers<'a> {
    /// All logs.
    pub logs: &'a mut Logs,
    /// The host that is sending a message. Its disk may be a clone of another member's.
    pub sender: Option<&'a Arc<Host>>,
}

impl LogsOfMembers<'_> {
    /// A member's host: `None` if it has sent no message yet, `Some(None)` if its disk is lost.
    fn host(&self, member: NodeId) -> Option<Option<Arc<Host>>> {
        let known = self.logs.hosts.get(&member).cloned();
        match self.sender {
            // The simulator has damaged this log under a running member.
            Some(sender) if matches!(known, Some(None)) && sender.disk.suffered().rotten => known,
            Some(sender) => Some(Some(sender.clone())),
            None => known,
        }
    }

    fn promised(&mut self, host: &Host, will_do: impl Fn(&Promised) -> bool) -> Option<&Promised> {
        self.logs.look(host.id, &host.disk, |look| will_do(&look.promised)).ok().map(|look| &look.promised)
    }
}

impl Disks for LogsOfMembers<'_> {
    fn broken(&mut self, message: &Message) -> Option<String> {
        let host = self.sender?;
        self.logs.broken(host.id, &host.disk, message)
    }

    fn commit(&mut self, member: NodeId, enough: Index) -> Option<Index> {
        let host = self.host(member)??;
        self.promised(&host, |promised| promised.commit() >= enough).map(Promised::commit)
    }

    fn last(&mut self, member: NodeId, enough: Index) -> Option<Index> {
        match self.host(member) {
            Some(host) => self.promised(&*host?, |promised| promised.last() >= enough).map(Promised::last),
            // It has acknowledged nothing.
            None => Some(Index(0)),
        }
    }

    fn holds(&mut self, member: NodeId, leader: &Status) -> bool {
        let term = self.logs.sent(leader.term, leader.commit);
        match self.host(member) {
            Some(Some(host)) => self.logs.holds(host.id, &host.disk, leader.commit, term),
            // The disk cannot be checked, so assume that it held the entry.
            Some(None) | None => true,
        }
    }
}

/// A cached reading of a disk's durable log.
pub(super) struct Look {
    /// The disk's counters at the time of the reading.
    at: DiskCounts,
    /// A copy of the durable log file.
    copy: SimDisk,
    journal: Journal,
    pub(super) promised: Promised,
}

impl Look {
    pub(super) fn at(disk: &SimDisk) -> Result<Self, String> {
        let copy = disk.durable(LOG_FILE);
        let journal = log::open_journal(&*copy.boot()).map_err(|fault| fault.to_string())?;
        Ok(Self { at: disk.counts(), copy, promised: Promised::in_journal(&journal)?, journal })
    }

    /// Refreshes the reading, within the same boot.
    fn again(&mut self, disk: &SimDisk) -> Result<(), String> {
        let now = disk.counts();
        if now.syncs > self.at.syncs {
            disk.copy_durable(LOG_FILE, &self.copy);
            // A member replaces a log that is damaged.
            let is_sound = now.rotten == 0 && now.failed == 0;
            match self.journal.catch_up() {
                Ok(()) if is_sound => self.promised = Promised::in_journal(&self.journal)?,
                Ok(()) | Err(_) => *self = Self::at(disk)?,
            }
            self.at = now;
        }
        Ok(())
    }

    /// An entry's term; `None` if the entry is absent or compacted.
    fn term_at(&self, index: Index) -> Result<Option<Term>, Fault> {
        match self.promised.last {
            (last, term) if last == index => Ok(Some(term)),
            _ => log::term_at(&self.journal, index),
        }
    }

    /// Describes what a message promises beyond this log, if anything. `sent` is the term of the entry that it
    /// acknowledges.
    fn broken(&self, message: &Message, sent: Option<Term>) -> Option<String> {
        let (from, index) = (message.from, Index(message.index));
        let lacks = || {
            let found = match self.term_at(index) {
                Ok(found) => found?,
                Err(fault) => return Some(fault.to_string()),
            };
            let other = sent.filter(|sent| *sent != found && self.promised.hard_state.term == message.term)?;
            Some(format!("member {from} acknowledged {index} of term {other}, its disk has one of term {found}"))
        };
        self.promised.broken(message).or_else(lacks)
    }

    /// Whether it holds the log up to an entry of that term, if that is known.
    fn holds(&self, index: Index, term: Option<Term>) -> bool {
        let same = |term: Term| self.term_at(index).is_ok_and(|found| found.is_none_or(|it| it == term));
        self.promised.last.0 >= index && term.is_none_or(same)
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};

    use super::*;

    fn message(kind: MessageType, (from, to): (u64, u64), term: u64) -> Message {
        Message { msg_type: kind, from, to, term, ..Message::default() }
    }

    /// Whether a message from member 2 in term 3 is a violation. Its disk has a vote for 2, and entries of terms 1 and
    /// 2; the leader of term 3 has sent a different entry at index 2.
    fn said_of(sent: impl Fn(&mut Message), kind: MessageType) -> bool {
        let disk = SimDisk::new("disk".into());
        let mut log = log::Log::open(&*disk.boot()).unwrap();
        let entries = [(1, 1), (2, 2)].map(|(index, term)| Entry { index, term, ..Entry::default() });
        let hard_state = HardState { term: 3, vote: 2, ..HardState::default() };
        let write = log::Write { number: 1, snapshot: None, entries: entries.to_vec(), hard_state };
        log.write(&[log::Change::Write(write)]).unwrap();
        let mut logs = Logs::default();
        logs.sent.extend([((Term(3), Index(1)), Term(1)), ((Term(3), Index(2)), Term(3))]);
        let [same, other] = [1, 2].map(|index| {
            let term = logs.sent(Term(3), Index(index));
            logs.holds(1, &disk, Index(index), term)
        });
        assert!(same && !other && logs.holds(1, &disk, Index(2), None));
        let mut message = message(kind, (2, 1), 3);
        sent(&mut message);
        logs.broken(1, &disk, &message).is_some()
    }

    #[test]
    fn an_acknowledgement_is_of_what_was_sent_and_a_candidate_votes_for_itself() {
        let accepted = |index| said_of(|message| message.index = index, MessageType::MsgAppendResponse);
        assert_eq!([1, 2, 3].map(accepted), [false, true, true]);
        assert!(!said_of(|message| (message.index, message.reject) = (2, true), MessageType::MsgAppendResponse));
        assert!(!said_of(|_| {}, MessageType::MsgRequestVote));
        assert!(said_of(|message| message.from = 3, MessageType::MsgRequestVote), "the disk has a vote for 2");
    }
}
