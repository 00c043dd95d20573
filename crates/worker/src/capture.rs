//! The order of a capture, which copies one moment of a volume while programs write to it, as a pure state machine.
//!
//! ```text
//!   copy ──► list the writers ──► freeze them ──► copy what has changed ──► list again ──► thaw
//!    ▲                                                                                      │
//!    └────────────────── pause ◄──────(a writer has started, or has not stayed frozen)──────┘
//! ```
//!
//! Nothing keeps a writer from starting meanwhile, and each writer's own supervisor ends its freeze at the limit. So a
//! capture that hangs or dies harms no program. In return, it must check afterwards that the volume stood still.

use std::collections::BTreeSet;

use cairn_model::ids::Token;
use cairn_model::limits::CAPTURE_TRIES_MAX;

/// The attempts on this worker that use a volume itself, and no capture of it.
#[derive(Clone, Debug, Default)]
pub struct Writers {
    /// Those that have not ended.
    pub running: BTreeSet<Token>,
    /// Those, and the ones that have ended.
    pub all: BTreeSet<Token>,
}

/// What the caller does next.
#[derive(Debug)]
pub enum Action {
    /// Copies the files that are likely to stay as they are. The outcome is [`Outcome::Done`].
    Precopy,
    /// The outcome is [`Outcome::Listed`].
    List,
    /// Freezes these attempts. The outcome is [`Outcome::Done`], or [`Outcome::Disturbed`] if one is starting or ending.
    Freeze(BTreeSet<Token>),
    /// Makes the copy equal to the volume. The outcome is [`Outcome::Done`].
    Copy,
    /// Thaws all. The outcome is [`Outcome::Done`] if each was frozen throughout, and otherwise [`Outcome::Disturbed`].
    Thaw,
    /// Waits for `CAPTURE_PAUSE`. The outcome is [`Outcome::Done`].
    Pause,
    /// The capture has ended.
    Finish(Result<(), String>),
}

/// The result of an action. After an error of its own, the caller thaws all and gives up.
pub enum Outcome {
    /// The action has succeeded.
    Done,
    /// The volume has not stood still.
    Disturbed,
    /// The writers as they are.
    Listed(Writers),
}

/// One capture. Its first action is [`Action::Precopy`].
#[derive(Default)]
pub struct Capture {
    /// The writers before the freeze, once they are listed.
    before: Option<Writers>,
    is_disturbed: bool,
    tries: u32,
}

impl Capture {
    /// The action after one that has ended.
    pub fn next(&mut self, ended: &Action, outcome: Outcome) -> Action {
        match outcome {
            Outcome::Done => {}
            Outcome::Disturbed => self.is_disturbed = true,
            Outcome::Listed(writers) => match &self.before {
                Some(before) => self.is_disturbed |= !writers.all.is_subset(&before.all),
                None => return Action::Freeze(self.before.insert(writers).running.clone()),
            },
        }
        match ended {
            Action::Precopy | Action::Copy => Action::List,
            Action::Freeze(_) if !self.is_disturbed => Action::Copy,
            Action::Freeze(_) | Action::List => Action::Thaw,
            Action::Thaw if !self.is_disturbed => Action::Finish(Ok(())),
            Action::Thaw if self.tries + 1 < CAPTURE_TRIES_MAX => {
                sometimes!("a capture was disturbed");
                *self = Self { tries: self.tries + 1, ..Self::default() };
                Action::Pause
            }
            Action::Thaw => Action::Finish(Err(format!(
                "a program that uses the volume was starting or stopping in each of {CAPTURE_TRIES_MAX} tries"
            ))),
            Action::Pause => Action::Precopy,
            Action::Finish(result) => Action::Finish(result.clone()),
        }
    }
}
