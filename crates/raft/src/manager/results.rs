//! Takes the results of the log, the state and the snapshot thread, and answers the proposals that have ended.

use cairn_model::entry::{Body, Entry, Outcome, Step};
use cairn_model::error::Fault;
use cairn_model::ids::Term;
use cairn_model::limits;

use super::{Manager, Waiter};
use crate::handle::ProposeError;
use crate::leader_clock::LeaderClock;
use crate::owner::{ApplyJob, Done, Now};
use crate::snapshot::Served;

impl Manager {
    pub(super) fn on_done(&mut self, done: Done) -> Result<(), Fault> {
        match done {
            Done::Persisted(number) => {
                self.writing -= 1;
                self.core.on_persisted(number);
            }
            Done::Fetched(fetch, entries) => {
                self.writing -= 1;
                self.core.on_fetched(fetch, entries);
            }
            Done::Compacted => self.writing -= 1,
            Done::Maintained { needs_compaction, failed_fetch } => {
                self.writing -= 1;
                if let Some(low) = failed_fetch {
                    self.core.on_fetch_failed(low);
                }
                if needs_compaction {
                    self.core.on_log_damaged();
                }
            }
            Done::Dropped => self.applying -= 1,
            Done::Checkpointed(durable) => {
                self.applying -= 1;
                self.checkpointing = false;
                self.core.on_durable(durable);
                self.checkpointed = self.stopping.as_ref().is_some_and(|stopping| stopping.checkpointing);
            }
            Done::Taken(snapshot) => {
                self.metrics.snapshots_taken.inc();
                self.core.on_taken(&snapshot)?;
                self.taken = Some(self.io.clock.now());
                *self.shared.served() = Served::default();
            }
            Done::NotTaken => {
                self.core.on_not_taken();
                self.take_after = self.io.clock.now() + limits::SNAPSHOT_PAUSE;
            }
            Done::Defragmented(Step::More) => {
                if let Some(defragmenting) = &mut self.defragmenting {
                    defragmenting.due = true;
                }
            }
            Done::Defragmented(Step::Whole) => self.send_apply(ApplyJob::GoOver),
            Done::Defragmented(step) => self.end_defragmenting(step),
            Done::WentOver { durable, step } => {
                self.applying -= 1;
                self.core.on_durable(durable);
                self.end_defragmenting(step);
            }
            Done::Installed { applied, digest, now } => {
                self.applying -= 1;
                tracing::info!(index = %applied.0, "went over to a snapshot");
                self.metrics.snapshots_installed.inc();
                self.note(now);
                // This member cannot know the outcome of the proposals that the snapshot covers.
                sometimes!(
                    self.waiters.keys().any(|index| *index <= applied.0),
                    "a snapshot covered a proposal of this member"
                );
                self.waiters = self.waiters.split_off(&applied.0.next());
                self.observer.on_installed(self.life, applied, digest);
                self.core.on_installed(applied.0);
                self.reads.on_applied(self.core.applied());
            }
            Done::Applied { entries, outcomes, now, more } => {
                self.applying -= usize::from(!more);
                self.note(now);
                for (entry, outcome) in entries.iter().zip(outcomes) {
                    self.observer.on_applied(self.life, entry, &outcome);
                    self.answer(entry, outcome);
                    self.core.on_applied(entry.index);
                }
                self.reads.on_applied(self.core.applied());
                self.core.maybe_leave_joint();
                if let Some(last) = entries.last() {
                    self.end_superseded(last.term);
                    self.note_leadership(last.term);
                }
                if more {
                    // The channel has capacity: the unfinished job has left it, but still counts in `applying`.
                    let _ = self.apply.try_send(ApplyJob::GoOn);
                }
            }
        }
        Ok(())
    }

    /// Records the state machine's status after a job.
    pub(super) fn note(&mut self, now: Now) {
        // A leader stamps entries from its own clock, which may be ahead of the state's time.
        if now.time > self.cluster_time && !self.core.leads() {
            self.shared.note_time(now.time, self.io.clock.now());
        }
        self.cluster_time = now.time;
        self.core.on_durable(now.durable);
        self.core.set_replay_floor(now.replay_floor);
        if now.allows_log_recovery {
            self.core.enable_recovery();
        }
        if let Some(peers) = now.peers {
            self.transport.set_peers(&peers);
            if !peers.is_empty() && !peers.contains_key(&self.life.0) && self.core.has_left() {
                self.shared.note_removed();
            }
        }
    }

    /// A leader counts cluster time from the first applied entry of its own term, and proposes nothing before.
    fn note_leadership(&mut self, applied: Term) {
        let term = self.core.term();
        if self.core.leads() && applied == term && self.anchor.is_none_or(|clock| clock.term != term) {
            let now = self.io.clock.now();
            self.anchor = Some(LeaderClock::start(term, self.cluster_time, now));
        }
        self.note_progress();
    }

    pub(super) fn note_progress(&mut self) {
        if let Some(clock) = self.anchor.as_mut().filter(|clock| self.core.leads() && clock.term == self.core.term()) {
            let now = self.io.clock.now();
            clock.note_progress(now);
            self.shared.note_anchored(*clock, now);
        }
    }

    pub(super) fn answer(&mut self, entry: &Entry, outcome: Outcome) {
        let Some((term, waiter)) = self.waiters.remove(&entry.index) else { return };
        // After an orderly stop the state alone has all that was acknowledged, which matters if the log is damaged.
        if self.checkpointed {
            return;
        }
        let ours = term == entry.term;
        match waiter {
            Waiter::Commands(replies) if ours && replies.len() == outcome.replies.len() => {
                for ((reply, _held), answer) in replies.into_iter().zip(outcome.replies) {
                    let _ = reply.send(Ok((answer, entry.index)));
                }
            }
            Waiter::Commands(replies) => {
                sometimes!("a proposal was superseded");
                for (reply, _) in replies {
                    let _ = reply.send(Err(ProposeError::Superseded));
                }
            }
            Waiter::Change(reply) => {
                let taken = ours && matches!(entry.body, Body::Members { .. });
                sometimes!(!taken, "a change of members was superseded");
                let _ = reply.send(if taken { Ok(entry.index) } else { Err(ProposeError::Superseded) });
            }
        }
    }

    /// Fails the proposals of terms before that of an applied entry. Terms never fall along the log, so none can commit.
    /// The new leader's log may be shorter than this member's was, and might not reach their indexes for a long time.
    fn end_superseded(&mut self, applied: Term) {
        for (_, (_, waiter)) in self.waiters.extract_if(.., |_, (term, _)| *term < applied) {
            match waiter {
                Waiter::Commands(replies) => {
                    replies.into_iter().for_each(|(reply, _)| drop(reply.send(Err(ProposeError::Superseded))));
                }
                Waiter::Change(reply) => drop(reply.send(Err(ProposeError::Superseded))),
            }
        }
    }
}
