//! Turns the proposals that wait at a leader into entries.

use cairn_model::consensus::{Role, Status};
use cairn_model::limits;
use cairn_model::time::ClusterTime;

use super::{Manager, Waiter};
use crate::handle::{Proposal, ProposeError};

impl Manager {
    /// Queues a proposal, unless too many wait.
    pub(super) fn on_proposal(&mut self, proposal: Proposal) {
        let is_full = self.proposals_bytes >= limits::UNCOMMITTED_BYTES_MAX && !proposal.is_urgent;
        if is_full || self.proposals.len() + self.waiters.len() >= limits::PROPOSALS_PENDING_MAX {
            let _ = proposal.reply.send(Err(ProposeError::Busy));
            return;
        }
        self.proposals_bytes += proposal.command.len() as u64;
        self.proposals.push(proposal);
    }

    /// Returns the cluster time for new entries, after it has appended the prologue that they need. `None` until this
    /// leader has applied an entry of its term, and while its log takes no prologue.
    pub(super) fn stamp(&mut self, now: &Status) -> Option<ClusterTime> {
        let clock = self.anchor.filter(|clock| now.role == Role::Leader && clock.term == now.term)?;
        let stamp = clock.at(self.io.clock.now());
        if let Some(command) = self.shared.prologue.get().and_then(|prologue| prologue(now, stamp)) {
            self.core.propose(stamp, vec![command]).ok()?;
        }
        Some(stamp)
    }

    /// Batches the queued proposals into as few entries as the limits allow.
    pub(super) fn flush_proposals(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let status = self.core.status();
        if status.role != Role::Leader {
            sometimes!("a leader that stepped down had proposals left");
            self.anchor = None;
            self.proposals_bytes = 0;
            for proposal in self.proposals.drain(..) {
                let _ = proposal.reply.send(Err(ProposeError::NotLeader(status.leader)));
            }
            return;
        }
        // Backpressure: the leader proposes nothing while its state machine has a backlog.
        if !self.backlog.is_empty() {
            return;
        }
        // An entry costs every member a sync and a commit, whatever it holds: small ones wait for those under way.
        let is_small = self.proposals.len() < limits::BATCH_COMMANDS_MAX / 4
            && self.proposals_bytes < limits::SMALL_BYTES_MAX as u64 * 4;
        if is_small && status.last.0 >= status.commit.0 + limits::SMALL_ENTRIES_IN_FLIGHT_MAX {
            return;
        }
        if self.core.is_handing_over() {
            sometimes!("proposals waited while leadership was handed over");
            return;
        }
        // A stamp may append a prologue, which must not be repeated in every round while the links have no room.
        let now = self.io.clock.now();
        if !self.proposals.iter().any(|it| it.is_urgent || self.pacing.admits(it.command.len(), 0, now)) {
            self.drop_abandoned();
            return;
        }
        // Until an entry of this term is applied, the proposals wait.
        let Some(stamp) = self.stamp(&status) else {
            sometimes!("proposals waited for the first entry of the term");
            return;
        };
        let mut proposals = self.take_admitted().into_iter().peekable();
        while proposals.peek().is_some() {
            let (mut commands, mut replies, mut bytes) = (Vec::new(), Vec::new(), 0);
            while let Some(Proposal { command, reply, held, .. }) =
                proposals.next_if(|Proposal { command, first, .. }| {
                    let fits = bytes + command.len() <= limits::BATCH_BYTES_MAX;
                    commands.is_empty() || !first && fits && commands.len() < limit!(limits::BATCH_COMMANDS_MAX)
                })
            {
                bytes += command.len();
                commands.push(command);
                replies.push((reply, held));
            }
            let largest = commands.iter().map(|command| command.len()).max().unwrap_or(0);
            match self.core.propose(stamp, commands) {
                Ok((index, term)) => {
                    self.pacing.on_appended(index, bytes, largest, self.io.clock.now());
                    self.waiters.insert(index, (term, Waiter::Commands(replies)));
                }
                Err(refused) => {
                    let error = self.refusal(refused);
                    for (reply, _) in replies {
                        let _ = reply.send(Err(error));
                    }
                }
            }
        }
    }

    /// Takes the queued proposals for which the links have room. The others keep their order.
    fn take_admitted(&mut self) -> Vec<Proposal> {
        let now = self.io.clock.now();
        let mut admitted = Vec::new();
        let mut bytes = 0;
        for proposal in std::mem::take(&mut self.proposals) {
            if proposal.is_urgent || self.pacing.admits(proposal.command.len(), bytes, now) {
                sometimes!(!self.proposals.is_empty(), "a command overtook one that waited for the links");
                bytes += proposal.command.len();
                admitted.push(proposal);
            } else {
                self.proposals.push(proposal);
            }
        }
        self.drop_abandoned();
        admitted
    }

    /// Drops the waiting proposals whose callers have given up, because those may send their commands again.
    fn drop_abandoned(&mut self) {
        self.proposals.retain(|proposal| !proposal.reply.is_closed());
        self.proposals_bytes = self.proposals.iter().map(|proposal| proposal.command.len() as u64).sum();
    }
}
