//! The manager's work between requests: compaction, defragmentation, healing, giving up a stalled leadership, and shutdown.

use std::sync::atomic::Ordering;

use cairn_model::entry::Step;
use cairn_model::error::Fault;
use cairn_model::time::Monotonic;

use super::{Defragmenting, Manager};
use crate::core::Compaction;
use crate::owner::{ApplyJob, LogJob};
use crate::snapshot::SnapshotJob;
use crate::stalls::{Progress, Stall};

impl Manager {
    /// Maintains the log and the snapshot.
    pub(super) fn keep_house(&mut self) {
        if self.has_log_room() && self.protection != self.core.protection() {
            self.protection = self.core.protection();
            self.send_log(LogJob::Protect(self.protection));
        }
        if self.has_log_room() {
            match self.core.compact() {
                Compaction::Nothing => {}
                Compaction::NeedsCheckpoint if self.checkpointing || self.stopping.is_some() => {}
                Compaction::NeedsCheckpoint => {
                    self.checkpointing = true;
                    self.send_apply(ApplyJob::Checkpoint);
                }
                Compaction::Upto(index, term) => self.send_log(LogJob::Compact(index, term)),
            }
        }
        self.forget_unused_snapshot();
        self.maybe_take();
    }

    /// Queues the next defragmentation step, if the snapshot thread's queue has space.
    pub(super) fn maybe_defragment(&mut self) {
        if let Some(defragmenting) = self.defragmenting.as_mut().filter(|defragmenting| defragmenting.due) {
            defragmenting.due = self.snapshots.try_send(SnapshotJob::Defragment).is_err();
        }
    }

    pub(super) fn end_defragmenting(&mut self, step: Step) {
        let Some(Defragmenting { reply, .. }) = self.defragmenting.take() else { return };
        tracing::info!(?step, "the state was written anew");
        sometimes!(step == Step::Whole, "a state was written anew");
        sometimes!(step == Step::Replaced, "another state took the place of one that was written anew");
        let _ = reply.send(step);
    }

    pub(super) fn update_allowances(&mut self) {
        let now = self.io.clock.now();
        let space_of = |id| self.shared.disk_space_of(id);
        self.allowances.update(&self.status, space_of, now);
        let keys_bytes = self.shared.keys_bytes.load(Ordering::Relaxed);
        self.core.set_paused(self.allowances.paused(keys_bytes, space_of, now));
    }

    /// Starts or continues the healing of a corrupt state. Fails if no other member can replace that state.
    pub(super) fn check_corruption(&mut self) -> Result<(), Fault> {
        let Some(corruption) = (self.corruption)() else { return Ok(()) };
        if !corruption.can_heal || self.core.is_alone() {
            return Err(corruption.fault);
        }
        if !self.core.is_corrupt() {
            tracing::error!("this member's state is damaged; it serves nothing until the leader has sent a new one");
            sometimes!(self.core.leads(), "a leader found its state damaged");
            self.core.on_corrupt();
            self.anchor = None;
        }
        // This member will apply none of its proposals, so their outcome is unknown.
        self.waiters.clear();
        if self.core.leads() && !self.core.is_handing_over() && self.hand_over(None, "its state is damaged").is_none() {
            self.core.step_down();
        }
        Ok(())
    }

    /// Transfers leadership if the log or the state machine stalls, because such a leader answers no requests.
    pub(super) fn maybe_give_up_leading(&mut self, now: Monotonic) {
        self.shared.persisted.store(self.core.persisted().0, Ordering::Relaxed);
        if !self.core.leads() {
            return self.stalls.restart(now);
        }
        let progress = Progress {
            committed: self.core.committed(),
            persisted: self.core.persisted(),
            is_writing: self.writing > 0,
            is_applying: self.applying > 0,
        };
        let Some(stall) = self.stalls.tick(&progress, now) else { return };
        if self.hand_over(None, "its disk stalls").is_some() {
            sometimes!(stall == Stall::Log, "a leader whose log did not get on asked another to lead");
            sometimes!(stall == Stall::State, "a leader whose state did not get on asked another to lead");
            let what = if stall == Stall::Log { "log" } else { "state" };
            tracing::warn!("the leader's {what} is too slow: transferring leadership");
        }
    }

    /// Advances the shutdown: finish any membership change, transfer leadership, checkpoint, then reply.
    pub(super) fn maybe_stop(&mut self) {
        let Some(stopping) = &mut self.stopping else { return };
        let waited = self.io.clock.now() >= stopping.deadline;
        let changing = self.core.leads() && self.core.is_changing_members();
        sometimes!(changing, "a leader that was stopped ended a change of members first");
        if !changing && !stopping.handed_over {
            stopping.handed_over = true;
            self.core.hand_over(None).inspect(|_| self.succession.on_transfer("it stops", self.io.clock.now()));
        }
        let ready = waited || !self.core.leads() || self.core.is_alone() && !changing;
        if !stopping.checkpointing && !self.checkpointing && ready {
            stopping.checkpointing = true;
            self.send_apply(ApplyJob::Checkpoint);
        }
    }
}
