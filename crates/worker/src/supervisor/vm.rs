//! The order of commands that starts, watches, suspends, snapshots and powers off a VM, for any hypervisor.
//!
//! One command is in flight at a time, and one sequence ends before the next starts:
//!
//! | sequence | commands |
//! |---|---|
//! | start | list, load the saved memory if there is any, **store**, continue, prune |
//! | suspend | pause, save, **store**, quit |
//! | snapshot | save, **store** |
//! | forget | **store**, prune |
//! | restore | pause, save the disk, store that as the way back, load, **store**, continue, prune |
//!
//! Storing the volume's manifest is the commit point. A sequence that is cut short before it leaves only garbage, which
//! the next one prunes. Loading a snapshot also reverts the disk, so **the guest never runs while the manifest names a
//! snapshot to start from**: the next attempt would discard what it wrote.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_model::proto::v1::vm_status::State;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Manifest, OrderResult, Revert, Snapshot, VolumeOrder, VolumeSnapshot};
use cairn_model::rules::volume::manifest::INTERNAL_PREFIX;
use cairn_model::time::Monotonic;

/// How often the power button is pressed: a guest that is still booting ignores it.
const POWER_BUTTON_PERIOD: Duration = Duration::from_secs(3);
/// How often the hypervisor is asked for its state, and a failed store is repeated.
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// How long that question may stay unanswered before the VM is unhealthy.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const DIED_IN_LOAD: &str = "the VM ended while the snapshot was loaded; its disk is unchanged";

/// How a VM was started. The hypervisor starts with the guest paused.
#[derive(Clone, Debug)]
pub struct Boot {
    /// The attempt's fencing token, which makes the tags of its internal snapshots unique.
    pub attempt: String,
}

/// A command for the hypervisor or the volume.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Stop the guest's CPUs; the hypervisor keeps running.
    Pause,
    /// Resume a paused guest.
    Continue,
    /// Ask the guest to shut down; it may ignore the request.
    PressPowerButton,
    /// Exit the hypervisor without shutting the guest down.
    Quit,
    /// Ask the hypervisor whether the guest runs; returns `Reply::State`.
    QueryState,
    /// Read which snapshots the volume has; returns `Reply::Snapshots`.
    ListSnapshots,
    /// Store memory and disk under a tag. A running guest keeps running.
    SaveSnapshot(String),
    /// Store only the disk under a tag.
    SaveDisk(String),
    /// Revert memory and disk. Legal only while the guest is paused. A failure may have reverted the disk.
    LoadSnapshot(String),
    /// Remove the snapshot with this tag.
    DeleteSnapshot(String),
    /// Write the manifest durably. After a failure the volume may have the old one or the new.
    Store(Box<Manifest>),
}

/// What a command returns.
#[derive(Clone, Debug)]
pub enum Reply {
    /// The command succeeded, and has no data to return.
    Nothing,
    /// The answer to `Command::ListSnapshots`.
    Snapshots(Vec<VolumeSnapshot>),
    /// The answer to `Command::QueryState`.
    State(RunState),
}

/// The state of the guest, as the hypervisor reports it.
#[derive(Clone, Debug, PartialEq)]
pub enum RunState {
    /// The guest's CPUs execute, which does not mean that it has booted.
    Running,
    /// A write found no space on the worker. It is repeated when the guest continues.
    DiskFull,
    /// The guest cannot continue, for this reason.
    Crashed(String),
    /// Any other state in which the guest does not run; the text names it.
    Paused(String),
}

/// The result of an order: the snapshots afterwards, or why it was not done.
pub type Answer = Result<Vec<Snapshot>, String>;

/// An observation of the caller.
#[derive(Debug)]
pub enum Event {
    /// The hypervisor accepts commands, and the volume has this manifest. Creating the disk comes first, and can take
    /// minutes.
    Ready(Box<Manifest>),
    /// The hypervisor will accept no commands. Usually it has exited, and said why.
    Unreachable(String),
    /// The command in flight has ended.
    Done(Result<Reply, String>),
    /// An order, with token 0 if it does not come from the log. The caller delivers each once, and the next only after
    /// [`Effect::Answer`].
    Order(Box<VolumeOrder>),
}

/// An action for the caller.
#[derive(Debug, PartialEq)]
pub enum Effect {
    /// Execute a command, and deliver [`Event::Done`].
    Execute(Command),
    /// Answer the current order.
    Answer(Answer),
    /// Publish the VM's state, and why it is paused.
    Publish(State, String),
}

/// The VM's part of a supervisor.
pub(super) struct Sequencer {
    boot: Boot,
    /// As it is on disk; `None` until the hypervisor is ready.
    manifest: Option<Manifest>,
    /// The snapshots in the disk image, as last listed.
    in_image: Vec<VolumeSnapshot>,
    /// The rest of the current sequence. Its first step is in flight if `is_busy`.
    steps: VecDeque<Step>,
    is_busy: bool,
    goal: Goal,
    order: Option<VolumeOrder>,
    failure: Option<String>,
    state: (State, String),
    published: (State, String),
    /// When to ask for the state next.
    watch_at: Monotonic,
    /// When a failed store may be repeated.
    retry_at: Monotonic,
    /// When to give up a hypervisor that neither answers nor exits, and why.
    unreachable: Option<(Monotonic, String)>,
}

#[derive(Clone, Copy, PartialEq)]
enum Goal {
    Run,
    PowerOff {
        next_press: Option<Monotonic>,
    },
    Suspend,
    /// Reached: the manifest names the saved memory.
    Suspended,
}

enum Step {
    Execute(Command, OnError),
    /// The steps that follow from the last listing.
    Start,
    Prune,
    BeginOrder,
    CommitSnapshot(String),
    /// The guest has started to run.
    Running,
    Answer(Result<(), String>),
    /// The hypervisor exits, and takes no more commands.
    End,
}

/// What follows if a command fails.
#[derive(Clone, Copy)]
enum OnError {
    Ignore,
    /// The command is repeated until it succeeds or the attempt is killed.
    Retry,
    /// Nothing has changed: the guest continues, and the order fails.
    FailOrder,
    /// A suspend that ends the attempt has failed: the guest continues, and powers off instead.
    PowerOff,
    /// The disk may be reverted, and the memory is lost: the order fails, and the next attempt takes the way back.
    TakeWayBack,
    /// The guest cannot run, or must not. A paused VM would look alive for ever, so the attempt ends.
    Quit(&'static str),
}

const CONTINUE: Step = Step::Execute(Command::Continue, OnError::Quit("the paused guest could not continue"));
const QUIT: [Step; 2] = [Step::Execute(Command::Quit, OnError::Ignore), Step::End];
const PRUNE: [Step; 2] = [Step::Execute(Command::ListSnapshots, OnError::Ignore), Step::Prune];

impl Sequencer {
    pub(super) fn new(boot: Boot) -> Self {
        Self {
            boot,
            manifest: None,
            in_image: Vec::new(),
            steps: VecDeque::new(),
            is_busy: false,
            goal: Goal::Run,
            order: None,
            failure: None,
            state: Default::default(),
            published: Default::default(),
            watch_at: Monotonic::default(),
            retry_at: Monotonic::default(),
            unreachable: None,
        }
    }

    pub(super) fn suspend(&mut self) {
        if !self.is_suspended() {
            self.goal = Goal::Suspend;
        }
    }

    pub(super) fn power_off(&mut self) {
        if !self.is_suspended() {
            self.goal = Goal::PowerOff { next_press: None };
        }
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.goal == Goal::Suspended
    }

    pub(super) fn has_pressed_power_button(&self) -> bool {
        matches!(self.goal, Goal::PowerOff { next_press: Some(_) })
    }

    /// Whether the hypervisor must be killed, because the guest would stay paused for ever.
    pub(super) fn gives_up(&mut self, now: Monotonic) -> bool {
        let Some((_, error)) = self.unreachable.take_if(|(at, _)| now >= *at) else { return false };
        self.failure = Some(format!("the hypervisor could not be controlled: {error}"));
        true
    }

    /// Why the guest does not run.
    pub(super) fn not_running(&self, now: Monotonic) -> Option<String> {
        let is_asked = self.is_busy && matches!(self.steps.front(), Some(Step::Execute(Command::QueryState, _)));
        match &self.state {
            _ if is_asked && now >= self.watch_at + SILENCE_MAX => Some("its hypervisor does not answer".into()),
            (State::Starting, _) => Some("the VM is starting".into()),
            (State::Paused, cause) => Some(format!("the VM is paused: {cause}")),
            (State::Running, _) => None,
        }
    }

    /// What the exit must report. Clients take a suspend whose exit has no message for a success.
    pub(super) fn failure(&self) -> Option<String> {
        let is_unsaved = self.goal == Goal::Suspend;
        self.failure.clone().or(is_unsaved.then(|| "the VM ended before its memory was saved".into()))
    }

    pub(super) fn handle(&mut self, now: Monotonic, event: Event) {
        match event {
            Event::Ready(manifest) => {
                self.manifest = Some(*manifest);
                let list = Step::Execute(Command::ListSnapshots, OnError::Quit("the snapshots could not be listed"));
                self.steps = [list, Step::Start].into();
            }
            Event::Unreachable(error) => self.unreachable = Some((now + WATCH_PERIOD, error)),
            Event::Done(outcome) => {
                let Some(Step::Execute(command, on_error)) = self.steps.pop_front().filter(|_| self.is_busy) else {
                    unreachable!("no command is in flight");
                };
                self.is_busy = false;
                match outcome {
                    Ok(reply) => self.on_success(command, reply),
                    Err(error) => self.on_error(now, command, on_error, error),
                }
            }
            Event::Order(order) => assert!(self.order.replace(*order).is_none(), "orders arrive one at a time"),
        }
    }

    /// Goes on with the current sequence, or starts the next.
    pub(super) fn poll(&mut self, now: Monotonic) -> Vec<Effect> {
        let mut effects = Vec::new();
        while !self.is_busy && self.manifest.is_some() && now >= self.retry_at {
            if self.steps.is_empty() {
                self.steps = self.next_sequence(now).into();
            }
            let revision = self.manifest().revision + 1;
            if let Some(Step::Execute(Command::Store(manifest), _)) = self.steps.front_mut() {
                manifest.revision = revision;
            }
            let then = match self.steps.front() {
                None | Some(Step::End) => break,
                Some(Step::Execute(command, _)) => {
                    effects.push(Effect::Execute(command.clone()));
                    self.is_busy = true;
                    break;
                }
                Some(Step::Start) => self.start(),
                Some(Step::Prune) => self.prune(),
                Some(Step::BeginOrder) => self.begin_order().unwrap_or_else(|why| vec![Step::Answer(Err(why))]),
                Some(Step::CommitSnapshot(tag)) => self.commit_snapshot(tag),
                Some(Step::Running) => {
                    self.state = (State::Running, String::new());
                    self.watch_at = now + WATCH_PERIOD;
                    Vec::new()
                }
                Some(Step::Answer(result)) => {
                    effects.push(Effect::Answer(result.clone().map(|()| self.manifest().listed())));
                    self.order = None;
                    Vec::new()
                }
            };
            self.steps.pop_front();
            then.into_iter().rev().for_each(|step| self.steps.push_front(step));
        }
        if self.published != self.state {
            self.published.clone_from(&self.state);
            effects.push(Effect::Publish(self.state.0, self.state.1.clone()));
        }
        effects
    }

    fn manifest(&self) -> &Manifest {
        self.manifest.as_ref().expect("sequences start once the hypervisor is ready")
    }

    fn next_sequence(&mut self, now: Monotonic) -> Vec<Step> {
        match self.goal {
            Goal::Suspend => {
                let mut steps = Vec::from(PRUNE);
                steps.extend(self.save_memory(OnError::PowerOff, None).into_iter().chain(QUIT));
                steps
            }
            Goal::PowerOff { next_press } if next_press.is_none_or(|at| now >= at) => {
                self.goal = Goal::PowerOff { next_press: Some(now + POWER_BUTTON_PERIOD) };
                vec![Step::Execute(Command::PressPowerButton, OnError::Ignore)]
            }
            _ if self.order.is_some() => {
                vec![Step::Execute(Command::ListSnapshots, OnError::FailOrder), Step::Prune, Step::BeginOrder]
            }
            _ if now >= self.watch_at => {
                self.watch_at = now + WATCH_PERIOD;
                vec![Step::Execute(Command::QueryState, OnError::Ignore)]
            }
            _ => Vec::new(),
        }
    }

    /// The step that stores the manifest with a change, and with the result of the current order if there is one.
    fn store(&self, result: Option<&str>, change: impl FnOnce(&mut Manifest)) -> Step {
        let mut manifest = self.manifest().clone();
        change(&mut manifest);
        if let (Some(error), Some(order)) = (result, self.order.as_ref().filter(|order| order.token > 0)) {
            manifest.last_order = Some(OrderResult { token: order.token, error: error.into() });
        }
        Step::Execute(Command::Store(Box::new(manifest)), OnError::Retry)
    }

    fn start(&self) -> Vec<Step> {
        let saved = self.manifest().saved_memory().map(|(tag, _)| tag.to_owned());
        let failed = OnError::Quit("the saved memory could not be loaded (cairn vm stop --force drops it)");
        let mut steps = Vec::from_iter(saved.map(|tag| Step::Execute(Command::LoadSnapshot(tag), failed)));
        let mut running = self.manifest().clone();
        running.sync(&self.in_image);
        running.revert = None;
        running.drop_suspended();
        if running != *self.manifest() {
            steps.push(self.store(None, |manifest| *manifest = running));
        }
        steps.extend([
            Step::Execute(Command::Continue, OnError::Quit("the guest could not start")),
            Step::Running,
            Step::Prune,
        ]);
        steps
    }

    fn prune(&self) -> Vec<Step> {
        let garbage = self.manifest().garbage(&self.in_image).into_iter();
        garbage.map(|tag| Step::Execute(Command::DeleteSnapshot(tag), OnError::Ignore)).collect()
    }

    fn save_memory(&self, on_error: OnError, result: Option<&str>) -> [Step; 3] {
        let tag = format!("{INTERNAL_PREFIX}{}", self.boot.attempt);
        let suspended = self.store(result, |manifest| {
            manifest.suspended.clone_from(&tag);
            manifest.suspended_shape = manifest.shape.clone();
        });
        [Step::Execute(Command::Pause, on_error), Step::Execute(Command::SaveSnapshot(tag), on_error), suspended]
    }

    fn begin_order(&self) -> Result<Vec<Step>, String> {
        let order = self.order.as_ref().expect("an order has begun");
        let or_fail = |command| Step::Execute(command, OnError::FailOrder);
        let mut steps = Vec::new();
        match order.verb() {
            Verb::Unspecified => {}
            Verb::Snapshot => {
                let tag = self.manifest().check_snapshot(&order.snapshot)?;
                steps.extend([or_fail(Command::SaveSnapshot(tag.clone())), or_fail(Command::ListSnapshots)]);
                return Ok(steps.into_iter().chain([Step::CommitSnapshot(tag)]).collect());
            }
            Verb::Forget => {
                let mut without = self.manifest().clone();
                without.forget(&order.snapshot)?;
                steps.extend([self.store(Some(""), |manifest| *manifest = without), Step::Prune]);
            }
            Verb::Restore if order.disk_only => return Err("only the disk of a stopped VM can be restored".into()),
            Verb::Restore => {
                let snapshot =
                    self.manifest().check_restore(order, &self.manifest().shape.clone().unwrap_or_default())?;
                let tag = format!("{INTERNAL_PREFIX}undo-{}", self.boot.attempt);
                let way_back = Some(VolumeSnapshot { tag: tag.clone(), ..VolumeSnapshot::default() });
                steps.extend([
                    or_fail(Command::Pause),
                    or_fail(Command::SaveDisk(tag)),
                    // This result stands if the hypervisor dies in the load. Otherwise the node would repeat the order.
                    self.store(Some(DIED_IN_LOAD), |manifest| {
                        manifest.revert = Some(Revert { snapshot: way_back, disk_only: true })
                    }),
                    Step::Execute(Command::LoadSnapshot(snapshot.tag), OnError::TakeWayBack),
                    self.store(Some(""), |_| {}),
                    CONTINUE,
                ]);
                steps.extend(PRUNE);
            }
            Verb::Suspend => {
                steps.extend(self.save_memory(OnError::FailOrder, Some("")));
                return Ok(steps.into_iter().chain([Step::Answer(Ok(()))]).chain(QUIT).collect());
            }
            Verb::PowerOff | Verb::Move | Verb::CancelMove | Verb::Activate => {
                return Err("this order needs the VM to be off".into());
            }
        }
        steps.push(Step::Answer(Ok(())));
        Ok(steps)
    }

    fn commit_snapshot(&self, tag: &str) -> Vec<Step> {
        let Some(saved) = self.in_image.iter().find(|snapshot| snapshot.tag == tag).cloned() else {
            return vec![Step::Answer(Err("the hypervisor does not list the new snapshot".into()))];
        };
        let name = self.order.as_ref().expect("an order has begun").snapshot.clone();
        let add = |manifest: &mut Manifest| {
            manifest.snapshots.push(VolumeSnapshot { name, shape: manifest.shape.clone(), ..saved });
        };
        vec![self.store(Some(""), add), Step::Answer(Ok(()))]
    }

    fn on_success(&mut self, command: Command, reply: Reply) {
        match (command, reply) {
            (_, Reply::Snapshots(snapshots)) => self.in_image = snapshots,
            (_, Reply::State(state)) => self.on_state(state),
            (Command::DeleteSnapshot(tag), _) => self.in_image.retain(|snapshot| snapshot.tag != tag),
            (Command::LoadSnapshot(_), _) => {
                sometimes!(self.state.0 == State::Starting, "a suspended VM was resumed");
                sometimes!(self.state.0 != State::Starting, "a snapshot of a VM was restored");
            }
            (Command::Store(manifest), _) => {
                if !manifest.suspended.is_empty() {
                    self.goal = Goal::Suspended;
                    self.failure = None;
                }
                self.manifest = Some(*manifest);
            }
            _ => {}
        }
    }

    fn on_state(&mut self, state: RunState) {
        match state {
            RunState::Running => self.state = (State::Running, String::new()),
            RunState::Paused(cause) => self.state = (State::Paused, cause),
            // The state changes only when a later query finds the guest running.
            RunState::DiskFull => {
                sometimes!("a guest was paused by a full disk");
                self.state = (State::Paused, "its worker's disk is full; it continues when there is space".into());
                self.steps.push_back(Step::Execute(Command::Continue, OnError::Ignore));
            }
            RunState::Crashed(cause) => {
                self.failure = Some(cause);
                self.steps = QUIT.into();
            }
        }
    }

    fn on_error(&mut self, now: Monotonic, command: Command, on_error: OnError, error: String) {
        match on_error {
            OnError::Ignore => {}
            OnError::Retry => {
                self.steps.push_front(Step::Execute(command, on_error));
                self.retry_at = now + WATCH_PERIOD;
                if self.state.0 != State::Starting {
                    self.state = (State::Paused, format!("its manifest cannot be written: {error}"));
                }
            }
            OnError::FailOrder => {
                self.steps = [CONTINUE].into_iter().chain(PRUNE).chain([Step::Answer(Err(error))]).collect();
            }
            OnError::PowerOff => {
                sometimes!("a suspend failed, and the VM powered off");
                self.failure = Some(format!("its memory could not be saved: {error}"));
                self.power_off();
                self.steps = [CONTINUE].into_iter().chain(PRUNE).collect();
            }
            OnError::TakeWayBack => {
                sometimes!("a restore failed after it had reverted the disk");
                let why =
                    format!("the snapshot could not be loaded, so the VM reboots with its disk unchanged: {error}");
                self.steps = [self.store(Some(&why), |_| {}), Step::Answer(Err(why.clone()))].into();
                self.steps.extend(QUIT);
                self.failure = Some(why);
            }
            OnError::Quit(what) => {
                self.failure.get_or_insert(format!("{what}: {error}"));
                self.steps = QUIT.into();
            }
        }
    }
}
