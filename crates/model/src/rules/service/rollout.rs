//! The phases of a service's rollout, and the one table of their transitions.
//!
//! A phase follows from the job's row, so that rows of every format have one. The controller asks the table whether an
//! update can fail or succeed now, and the tests of incidents check every change of a phase against it.

use super::awaits_promotion;
use crate::proto::v1::{Job, JobSpec, Rollout};

/// How far a service is with what its operator has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No instance is wanted.
    Stopped,
    /// The newest version is good. Lost instances are replaced, and so are those whose templates have changed.
    Steady,
    /// `update.before` has yet to succeed. No place gets the new release.
    Migrating,
    /// As many places as `update.canary` says get the new release.
    Canary,
    /// Every place gets the newest version, in turn.
    Rolling,
    /// No further place gets the new release, and nothing fails.
    Paused,
}

/// What may change a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A put, which may only scale or start the job; or a revert.
    Put,
    /// `job restart`.
    Restart,
    /// `job promote`.
    Promote,
    /// `job pause`.
    Pause,
    /// `job resume`.
    Resume,
    /// `job stop`.
    Stop,
    /// `update.before` has succeeded.
    Migrated,
    /// Every place that can have an instance has a proven one of the newest version.
    Proven,
    /// The newest version has failed, or is past its deadline. It is rolled back, or else halts in its phase.
    Failed,
}

impl Phase {
    /// The phase of a job whose newest specification is `spec`.
    pub fn of(job: &Job, spec: &JobSpec) -> Self {
        match () {
            () if job.stopped || spec.service.is_none() => Self::Stopped,
            () if job.paused => Self::Paused,
            () if job.rollout.as_ref().is_some_and(|rollout| !rollout.hook_succeeded) => Self::Migrating,
            () if !is_open(job) => Self::Steady,
            () if awaits_promotion(job, spec) => Self::Canary,
            () => Self::Rolling,
        }
    }

    /// The phases that an event can lead to; none if it is refused in this one, or does not happen there.
    #[rustfmt::skip]
    pub fn after(self, event: Event) -> &'static [Self] {
        use Phase::{Canary, Migrating, Paused, Rolling, Steady, Stopped};
        match (self, event) {
            (_,                            Event::Stop)     => &[Stopped],
            (Stopped,                      Event::Put)      => &[Migrating, Canary, Rolling],
            (Stopped,                      Event::Migrated) => &[Stopped],
            (Stopped,                      _)               => &[],

            // Only a return to the last good release, or a revert, ends a pause.
            (Paused,                       Event::Put)      => &[Paused, Migrating, Rolling],
            (Paused,                       Event::Resume)   => &[Steady, Migrating, Canary, Rolling],
            (Paused,                       Event::Restart | Event::Failed) => &[],
            (Paused,                       _)               => &[Paused],

            (_,                            Event::Put)      => &[Migrating, Canary, Rolling],
            (_,                            Event::Pause)    => &[Paused],
            (Steady,                       Event::Resume)   => &[Steady],
            (Steady,                       Event::Restart)  => &[Rolling],
            (Steady,                       _)               => &[],

            (Migrating,                    Event::Migrated) => &[Canary, Rolling, Steady],
            (Migrating,                    Event::Failed)   => &[Rolling, Migrating],
            (Migrating,                    _)               => &[Migrating],

            (Canary,                       Event::Promote)  => &[Rolling],
            (Canary,                       Event::Failed)   => &[Rolling, Canary],
            (Canary,                       Event::Restart | Event::Resume) => &[Canary],
            (Canary,                       Event::Migrated | Event::Proven) => &[],

            (Rolling,                      Event::Proven)   => &[Steady, Rolling],
            (Rolling,                      Event::Failed | Event::Restart | Event::Resume) => &[Rolling],
            (Rolling,                      Event::Promote | Event::Migrated) => &[],
        }
    }

    /// Whether an event has an effect in this phase.
    pub fn takes(self, event: Event) -> bool {
        !self.after(event).is_empty()
    }
}

/// Whether a service has yet to do what was last asked of it.
pub fn is_open(job: &Job) -> bool {
    job.good_version != job.version || job.asked_ms > 0
}

impl Rollout {
    /// Why the version's actors have not started in their last trial.
    #[doc(hidden)]
    pub fn trial_failure(&self) -> Option<&str> {
        self.trial.as_ref().map(|trial| &*trial.failure).filter(|failure| !failure.is_empty())
    }

    /// Whether the actors of the attempt with this token are to be tried. After a failure, only a later attempt's are.
    #[doc(hidden)]
    pub fn awaits_trial_of(&self, attempt: u64) -> bool {
        self.trial.as_ref().is_none_or(|last| !last.failure.is_empty() && last.attempt < attempt)
    }
}
