//! The order of commands that resumes, suspends, snapshots and powers off a VM, for any hypervisor.
//!
//! One command is in flight at a time, and one sequence ends before the next starts:
//!
//! | sequence | commands |
//! |---|---|
//! | suspend | pause, save, set the marker, quit |
//! | resume | load, clear the marker, continue, delete the snapshot |
//! | restore | list, pause, load, continue, list |
//! | save, delete | list, save or delete, list |
//!
//! The *marker* in the volume names the snapshot that the next attempt resumes from. Loading a snapshot also reverts
//! the disk, so **the guest never runs while the marker may exist**: the next start would discard what it wrote.

use std::time::Duration;

use crate::io::SnapshotOrder;
use crate::proto::v1::Snapshot;
use crate::time::Monotonic;

/// The prefix of the snapshots that hold suspended memory. Users can neither see nor name them.
pub(crate) const INTERNAL_PREFIX: &str = "cairn-";
/// How often the power button is pressed: a guest that is still booting ignores it.
const POWER_BUTTON_PERIOD: Duration = Duration::from_secs(3);

/// How a VM was started.
#[derive(Clone, Debug)]
pub(crate) struct Boot {
    /// The attempt's fencing token, which makes the name of its suspend snapshot unique.
    pub(crate) attempt: String,
    /// The snapshot that the marker names. With one, the hypervisor starts with the guest paused.
    pub(crate) resume_from: Option<String>,
}

/// A command for the hypervisor or the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Pause,
    Continue,
    PressPowerButton,
    /// Exit the hypervisor without shutting the guest down.
    Quit,
    ListSnapshots,
    /// Store memory and disk under a name. A running guest keeps running.
    SaveSnapshot(String),
    /// Revert memory and disk. Legal only while the guest is paused.
    LoadSnapshot(String),
    DeleteSnapshot(String),
    /// Write the marker durably. After a failure it may or may not exist.
    SetMarker(String),
    /// Remove the marker durably, if it exists.
    ClearMarker,
}

/// The result of a command or an order. Among commands, only [`Command::ListSnapshots`] returns snapshots.
pub(crate) type Outcome = Result<Vec<Snapshot>, String>;

/// An observation of the caller.
#[derive(Debug)]
pub(crate) enum Event {
    /// The hypervisor accepts commands. Creating the disk comes first, and can take minutes.
    Ready,
    /// The command in flight has ended.
    Done(Outcome),
    /// A user's order. The caller delivers the next one only after [`Effect::Answer`].
    Order(SnapshotOrder),
}

/// An action for the caller.
#[derive(Debug, PartialEq)]
pub(crate) enum Effect {
    /// Execute a command, and deliver [`Event::Done`].
    Execute(Command),
    /// Answer the current order.
    Answer(Outcome),
}

/// The VM's part of a supervisor.
pub(super) struct Sequencer {
    boot: Boot,
    step: Step,
    goal: Goal,
    order: Option<SnapshotOrder>,
    failure: Option<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Goal {
    Run,
    PowerOff {
        next_press: Option<Monotonic>,
    },
    Suspend,
    /// Reached: the marker is durable.
    Suspended,
}

/// The command in flight, as part of its sequence.
enum Step {
    Connecting,
    Idle,
    /// The last command of a sequence, whose result changes nothing.
    Last,
    Quitting,
    ResumeLoad {
        tag: String,
    },
    ResumeClearMarker {
        tag: String,
    },
    /// The snapshot could not be loaded, and is being deleted.
    ResumeDiscard,
    /// The guest continues after a resume or a failed suspend, whose snapshot is then obsolete.
    Continue {
        obsolete: String,
    },
    SuspendPause,
    SuspendSave,
    SuspendSetMarker,
    SuspendUndo,
    OrderCheck(SnapshotOrder),
    RestorePause {
        name: String,
    },
    RestoreLoad,
    RestoreContinue {
        loaded: Outcome,
    },
    OrderApply,
}

impl Sequencer {
    pub(super) fn new(boot: Boot) -> Self {
        Self { boot, step: Step::Connecting, goal: Goal::Run, order: None, failure: None }
    }

    pub(super) fn suspend(&mut self) {
        self.goal = Goal::Suspend;
    }

    pub(super) fn power_off(&mut self) {
        self.goal = Goal::PowerOff { next_press: None };
    }

    pub(super) fn has_pressed_power_button(&self) -> bool {
        matches!(self.goal, Goal::PowerOff { next_press: Some(_) })
    }

    /// What the exit must report. Clients take a suspend whose exit has no message for a success.
    pub(super) fn failure(&self) -> Option<String> {
        let is_unsaved = self.goal == Goal::Suspend;
        self.failure.clone().or(is_unsaved.then(|| "the VM ended before its memory was saved".into()))
    }

    pub(super) fn handle(&mut self, event: Event) -> Option<Effect> {
        match event {
            Event::Ready => {
                self.step = Step::Idle;
                let tag = self.boot.resume_from.take()?;
                self.execute(Command::LoadSnapshot(tag.clone()), Step::ResumeLoad { tag })
            }
            Event::Done(outcome) => self.advance(outcome),
            Event::Order(order) => {
                assert!(self.order.replace(order).is_none(), "orders arrive one at a time");
                None
            }
        }
    }

    /// Starts the next sequence, if none is under way.
    pub(super) fn poll(&mut self, now: Monotonic) -> Option<Effect> {
        match (&self.step, self.goal) {
            (Step::Idle, Goal::Suspend) => self.execute(Command::Pause, Step::SuspendPause),
            (Step::Idle, Goal::PowerOff { next_press }) if next_press.is_none_or(|at| now >= at) => {
                self.goal = Goal::PowerOff { next_press: Some(now + POWER_BUTTON_PERIOD) };
                self.execute(Command::PressPowerButton, Step::Last)
            }
            (Step::Idle, _) => {
                let order = self.order.take()?;
                self.execute(Command::ListSnapshots, Step::OrderCheck(order))
            }
            _ => None,
        }
    }

    fn advance(&mut self, outcome: Outcome) -> Option<Effect> {
        let own_tag = format!("{INTERNAL_PREFIX}{}", self.boot.attempt);
        match (std::mem::replace(&mut self.step, Step::Idle), outcome) {
            (Step::Connecting | Step::Idle, _) => unreachable!("no command is in flight"),
            (Step::Last, _) => None,
            (Step::Quitting, _) => {
                self.step = Step::Quitting;
                None
            }

            // A snapshot that does not load, as after a change of the memory size, is dropped: the next attempt boots.
            (Step::ResumeLoad { tag }, loaded) => {
                sometimes!(loaded.is_ok(), "a suspended VM was resumed");
                self.failure = loaded.err().map(|error| format!("the suspended memory could not be loaded: {error}"));
                self.execute(Command::ClearMarker, Step::ResumeClearMarker { tag })
            }
            (Step::ResumeClearMarker { tag }, Ok(_)) => match self.failure {
                None => self.execute(Command::Continue, Step::Continue { obsolete: tag }),
                Some(_) => self.execute(Command::DeleteSnapshot(tag), Step::ResumeDiscard),
            },
            (Step::ResumeDiscard, _) => self.execute(Command::Quit, Step::Quitting),
            (Step::Continue { obsolete }, Ok(_)) => self.execute(Command::DeleteSnapshot(obsolete), Step::Last),

            (Step::SuspendPause, Ok(_)) => self.execute(Command::SaveSnapshot(own_tag), Step::SuspendSave),
            (Step::SuspendSave, Ok(_)) => self.execute(Command::SetMarker(own_tag), Step::SuspendSetMarker),
            (Step::SuspendSetMarker, Ok(_)) => {
                self.goal = Goal::Suspended;
                self.execute(Command::Quit, Step::Quitting)
            }
            (step @ (Step::SuspendPause | Step::SuspendSave | Step::SuspendSetMarker), Err(error)) => {
                sometimes!("a suspend failed, and the VM powered off");
                self.failure = Some(format!("its memory could not be saved: {error}"));
                self.power_off();
                match step {
                    Step::SuspendSetMarker => self.execute(Command::ClearMarker, Step::SuspendUndo),
                    _ => self.execute(Command::Continue, Step::Continue { obsolete: own_tag }),
                }
            }
            (Step::SuspendUndo, Ok(_)) => self.execute(Command::Continue, Step::Continue { obsolete: own_tag }),

            // The guest cannot run, or must not. A paused VM would look alive for ever, so the attempt ends.
            (
                Step::ResumeClearMarker { .. }
                | Step::SuspendUndo
                | Step::Continue { .. }
                | Step::RestoreContinue { .. },
                Err(error),
            ) => {
                self.failure.get_or_insert(format!("the paused guest could not continue: {error}"));
                self.execute(Command::Quit, Step::Quitting)
            }

            (Step::OrderCheck(order), Ok(snapshots)) => self.begin_order(order, snapshots),
            (Step::RestorePause { name }, Ok(_)) => self.execute(Command::LoadSnapshot(name), Step::RestoreLoad),
            (Step::RestoreLoad, loaded) => {
                sometimes!(loaded.is_ok(), "a snapshot of a VM was restored");
                self.execute(Command::Continue, Step::RestoreContinue { loaded })
            }
            (Step::OrderApply | Step::RestoreContinue { loaded: Ok(_) }, Ok(_)) => {
                self.execute(Command::ListSnapshots, Step::OrderCheck(SnapshotOrder::List))
            }
            (Step::RestoreContinue { loaded: Err(error) }, Ok(_))
            | (Step::OrderCheck(_) | Step::RestorePause { .. } | Step::OrderApply, Err(error)) => {
                Some(Effect::Answer(Err(error)))
            }
        }
    }

    fn begin_order(&mut self, order: SnapshotOrder, mut snapshots: Vec<Snapshot>) -> Option<Effect> {
        snapshots.retain(|snapshot| !snapshot.name.starts_with(INTERNAL_PREFIX));
        let exists = |name: &str| snapshots.iter().any(|snapshot| snapshot.name == name);
        match order {
            SnapshotOrder::List => Some(Effect::Answer(Ok(snapshots))),
            SnapshotOrder::Save(name) if exists(&name) => {
                Some(Effect::Answer(Err(format!("snapshot {name} already exists"))))
            }
            SnapshotOrder::Load(name) | SnapshotOrder::Delete(name) if !exists(&name) => {
                Some(Effect::Answer(Err(format!("there is no snapshot {name}"))))
            }
            SnapshotOrder::Save(name) => self.execute(Command::SaveSnapshot(name), Step::OrderApply),
            SnapshotOrder::Delete(name) => self.execute(Command::DeleteSnapshot(name), Step::OrderApply),
            SnapshotOrder::Load(name) => self.execute(Command::Pause, Step::RestorePause { name }),
        }
    }

    fn execute(&mut self, command: Command, step: Step) -> Option<Effect> {
        self.step = step;
        Some(Effect::Execute(command))
    }
}
