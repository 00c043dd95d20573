//! The supervisor of one attempt, as a pure state machine: events in, effects out.
//!
//! It decides when the program starts, when it is asked to stop and when it is killed, why the attempt ended, when its
//! health is probed ([`health`]), and in which order a VM is suspended, resumed and snapshotted ([`vm`]). The real shim
//! (`drivers::shim`) and the simulated one (`sim::host::shim`) only observe and perform.
//!
//! ```text
//!   Starting ──► Running ──(stop, timeout, end of lease)──► Stopping ──(grace or deadline)──► killed
//!      └────────────┴───────────────────────────────────────────┴──► Finished
//! ```
//!
//! The caller's duties:
//!
//! 1. Deliver [`Event::Orders`] first, and again whenever the worker's orders have changed.
//! 2. Deliver some event by [`Supervisor::wake_at`]; [`Event::Tick`] if there is no other.
//! 3. Perform the effects in order. Once the program runs, never block on one: a hung disk or monitor must not delay
//!    [`Effect::Kill`], on which "at most one live attempt" rests.

pub mod health;
#[doc(hidden)]
pub mod restart;
#[cfg(test)]
mod tests;
pub mod vm;

use std::time::Duration;

use cairn_model::limits::{LAUNCH_PATIENCE, LEASE_KILL_GRACE};
use cairn_model::proto::v1::Exit;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::time::Monotonic;

/// The longest time between two events. A sleeping caller does not notice that its machine was suspended, so this
/// bounds how late a kill can be; the margin of the worker lease covers it.
pub const POLL: Duration = Duration::from_millis(50);
/// How long a VM may take to write its memory when it is suspended.
const SUSPEND_GRACE: Duration = Duration::from_secs(600);
/// A program gets this long to install its handler. Most signals would kill it before that.
const FIRST_RELOAD: Duration = Duration::from_secs(2);
/// The shortest time between two signals for changed files.
const RELOAD_PAUSE: Duration = Duration::from_secs(1);

/// The settings of an attempt.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// How long the program may run.
    pub timeout: Option<Duration>,
    /// The time between the request to stop and the kill.
    pub kill_grace: Duration,
    /// When it is probed; `None` without a health check.
    pub probes: Option<health::Timing>,
}

/// What the worker wants of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Orders {
    /// Whether the attempt's directory still exists. The worker takes an attempt that it cannot list for dead.
    pub is_listed: bool,
    /// When every process must be dead. `None` if that could not be read: the previous deadline holds.
    pub deadline: Option<Monotonic>,
    /// Why the program is to stop; `None` if no stop is requested.
    pub stop: Option<Reason>,
    /// Changes with the files that the program is to read again. `None` if it has none, or that could not be read.
    pub files: Option<u64>,
}

/// An observation of the caller.
#[derive(Debug)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// The caller has read the worker's current orders for the attempt.
    Orders(Orders),
    /// [`Effect::Start`] succeeded. A VM says how it boots.
    Started(Option<vm::Boot>),
    /// [`Effect::Start`] failed; permanently if it would fail on every worker.
    StartFailed {
        /// Why the program could not be started.
        error: String,
        /// Whether the start would fail on every worker.
        is_permanent: bool,
    },
    /// The result of [`Effect::Probe`].
    Probed(Result<(), String>),
    /// A [capture](crate::capture) asks to freeze the program for at most this long. One that does not run is not frozen.
    Freeze(Duration),
    /// That capture has ended or died.
    Thaw,
    /// An event for the VM's sequencer.
    Vm(vm::Event),
    /// The program's first process has exited. Others may remain.
    MainExited {
        /// See [`Termination::was_shim_signalled`].
        was_shim_signalled: bool,
    },
    /// The program has exited, and its remaining processes have exited or were killed.
    Exited(Termination),
}

/// What the caller observed of a program's end.
#[derive(Debug, Default)]
pub struct Termination {
    /// The exit status; `None` if there is none, as after a fatal signal.
    pub code: Option<i32>,
    /// The number of the signal that killed the program, if one did.
    pub signal: Option<i32>,
    /// The shim received the same signal, as when a service manager stops a whole unit.
    pub was_shim_signalled: bool,
    /// Why the child process could not execute the program.
    pub exec_error: Option<String>,
    /// The resource limit that killed the program.
    pub exceeded_limit: Option<String>,
    /// The last non-empty line of standard error, or the tail of a long one, with secrets masked.
    pub last_error_line: Option<String>,
    /// Problems that do not change the reason, such as lost output.
    pub warnings: Vec<String>,
}

/// An action for the caller.
#[derive(Debug, PartialEq)]
pub enum Effect {
    /// Start the program, and deliver the result as the next event.
    Start,
    /// Send the task's kill signal to the program's process group.
    Terminate,
    /// Send it to the processes that have left the group.
    TerminateRest,
    /// Kill all of the attempt's processes. After [`Event::MainExited`], the next event is [`Event::Exited`].
    Kill,
    /// Send the signal of its templates to the program's first process.
    Reload,
    /// Freeze all of the attempt's processes, or with `false` thaw them.
    SetFrozen(bool),
    /// Run the health check once, within its timeout.
    Probe,
    /// Record the attempt's health status for the worker.
    PublishHealth(health::Status),
    /// An action that the VM's sequencer requests.
    Vm(vm::Effect),
    /// Record the exit for the worker. This is the last effect.
    Finish(Exit),
}

/// Firecracker also exits with status 0 when its guest panics.
const GUEST_ENDED: &str = "the guest has powered off or rebooted; see: cairn vm logs";

/// The state of one attempt.
pub struct Supervisor {
    config: Config,
    phase: Phase,
    is_listed: bool,
    deadline: Monotonic,
    requested_stop: Option<Reason>,
    health: Option<health::Schedule>,
    vm: Option<vm::Sequencer>,
    has_killed: bool,
    has_main_exited: bool,
    /// The files that the program has read, and those that there are.
    files: [Option<u64>; 2],
    next_reload: Monotonic,
    /// When the program is thawed, if it is frozen.
    thaw_at: Option<Monotonic>,
    /// The program was frozen since the last probe began.
    is_probe_void: bool,
}

#[derive(Clone, Copy)]
enum Phase {
    Starting { next_try: Monotonic, give_up_at: Monotonic },
    Running { timeout_at: Option<Monotonic> },
    Stopping { reason: Reason, kill_at: Monotonic },
    Finished,
}

impl Supervisor {
    #[doc(hidden)]
    pub fn new(config: Config, now: Monotonic) -> Self {
        Self {
            config,
            phase: Phase::Starting { next_try: now, give_up_at: now + LAUNCH_PATIENCE },
            is_listed: true,
            deadline: Monotonic::default(),
            requested_stop: None,
            health: None,
            vm: None,
            has_killed: false,
            has_main_exited: false,
            files: [None; 2],
            next_reload: now,
            thaw_at: None,
            is_probe_void: false,
        }
    }

    /// Applies an event, then everything that is due at `now`.
    #[doc(hidden)]
    pub fn handle(&mut self, now: Monotonic, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            _ if matches!(self.phase, Phase::Finished) => return effects,
            Event::Tick => {}
            Event::Orders(orders) => {
                self.is_listed = orders.is_listed;
                self.deadline = orders.deadline.unwrap_or(self.deadline);
                self.requested_stop = orders.stop;
                self.files[1] = orders.files.or(self.files[1]);
            }
            Event::Started(boot) => {
                self.phase = Phase::Running { timeout_at: self.config.timeout.map(|timeout| now + timeout) };
                self.health = self.config.probes.map(|timing| health::Schedule::new(timing, now));
                self.files[0] = self.files[1];
                self.next_reload = now + FIRST_RELOAD;
                self.vm = boot.map(vm::Sequencer::new);
                // The orders are from before the start, which may have been slow. Only the deadline itself is urgent.
                if now + POLL < self.deadline {
                    return effects;
                }
            }
            Event::StartFailed { error, is_permanent: true } => return self.give_up(Reason::NotStarted, error),
            Event::StartFailed { error, is_permanent: false } => match &mut self.phase {
                Phase::Starting { next_try, give_up_at } if now < *give_up_at => {
                    sometimes!("a shim retried the start of its program");
                    *next_try = now + POLL;
                }
                // The fault is this machine's, so it does not count as a failure of the task.
                _ => return self.give_up(Reason::Lost, error),
            },
            Event::Freeze(limit) => {
                if matches!(self.phase, Phase::Running { .. }) && self.thaw_at.is_none() {
                    self.thaw_at = Some(now + limit);
                    self.is_probe_void = true;
                    effects.push(Effect::SetFrozen(true));
                }
            }
            Event::Thaw => effects.extend(self.thaw_at.take().map(|_| Effect::SetFrozen(false))),
            Event::Probed(Err(_)) if self.is_probe_void => self.health.iter_mut().for_each(|it| it.repeat(now)),
            Event::Probed(result) => {
                effects.extend(self.health.as_mut().map(|health| Effect::PublishHealth(health.record(now, result))));
            }
            // The kill fails the command in flight, which must not count against a snapshot that was being loaded.
            Event::Vm(_) if self.has_killed => {}
            Event::Vm(event) => self.vm.as_mut().expect("the attempt is a VM").handle(now, event),
            Event::MainExited { was_shim_signalled } => {
                self.has_main_exited = true;
                if was_shim_signalled && matches!(self.phase, Phase::Running { .. }) {
                    self.phase = Phase::Stopping { reason: Reason::Drained, kill_at: now + self.config.kill_grace };
                }
                // The grace belongs to all processes: the first is often a shell that only started the server.
                if !matches!(self.phase, Phase::Stopping { .. }) || self.vm.is_some() {
                    return vec![Effect::Kill];
                }
                effects.push(Effect::TerminateRest);
            }
            Event::Exited(termination) => return self.finish(self.exit(termination)),
        }
        if let Phase::Starting { next_try, .. } = self.phase {
            return self.start(now, next_try);
        }
        effects.extend(self.begin_stop(now));
        effects.extend(self.thaw_if_due(now));
        effects.extend(self.withdraw());
        effects.extend(self.kill_if_due(now));
        if !self.has_killed && !self.has_main_exited && self.thaw_at.is_none() {
            effects.extend(self.reload_if_due(now));
            effects.extend(self.vm.iter_mut().flat_map(|vm| vm.poll(now)).map(Effect::Vm));
            effects.extend(self.probe_if_due(now));
        }
        effects
    }

    /// When the caller must deliver the next event at the latest.
    #[doc(hidden)]
    pub fn wake_at(&self, now: Monotonic) -> Monotonic {
        match self.phase {
            Phase::Stopping { kill_at, .. } if !self.has_killed => {
                (now + POLL).min(kill_at).min(self.deadline).max(now)
            }
            Phase::Starting { .. } | Phase::Running { .. } | Phase::Stopping { .. } | Phase::Finished => now + POLL,
        }
    }

    fn start(&mut self, now: Monotonic, next_try: Monotonic) -> Vec<Effect> {
        if !self.is_listed {
            self.give_up(Reason::Lost, String::new())
        } else if self.is_lease_ending(now) {
            self.give_up(Reason::LeaseEnded, String::new())
        } else {
            Vec::from_iter((now >= next_try).then_some(Effect::Start))
        }
    }

    /// A frozen program could not handle the request to stop.
    fn thaw_if_due(&mut self, now: Monotonic) -> Option<Effect> {
        let is_stopping = matches!(self.phase, Phase::Stopping { .. });
        self.thaw_at.take_if(|at| is_stopping || now >= *at).map(|_| Effect::SetFrozen(false))
    }

    /// A guest that does not run fails its probe, whatever the probe would find.
    fn probe_if_due(&mut self, now: Monotonic) -> Option<Effect> {
        let health = self.health.as_mut()?;
        let is_due = health.poll(now);
        self.is_probe_void &= !is_due;
        is_due.then(|| match self.vm.as_ref().and_then(|vm| vm.not_running(now)) {
            Some(why) => Effect::PublishHealth(health.record(now, Err(why))),
            None => Effect::Probe,
        })
    }

    /// The cluster does not know that a machine shuts down. The program may stop listening long before it exits.
    fn withdraw(&mut self) -> Option<Effect> {
        self.health.take_if(|_| matches!(self.phase, Phase::Stopping { reason: Reason::Drained, .. }))?;
        Some(Effect::PublishHealth(health::Status { is_healthy: false, error: "it is shutting down".into() }))
    }

    fn reload_if_due(&mut self, now: Monotonic) -> Option<Effect> {
        let is_due = self.files[0] != self.files[1] && now >= self.next_reload;
        (is_due && matches!(self.phase, Phase::Running { .. })).then(|| {
            self.files[0] = self.files[1];
            self.next_reload = now + RELOAD_PAUSE;
            Effect::Reload
        })
    }

    fn is_lease_ending(&self, now: Monotonic) -> bool {
        now + LEASE_KILL_GRACE >= self.deadline
    }

    /// Asks a running program to stop if there is a reason. The first reason stays, even if the lease is renewed.
    fn begin_stop(&mut self, now: Monotonic) -> Option<Effect> {
        if !self.is_listed {
            self.phase = Phase::Stopping { reason: Reason::Lost, kill_at: now };
        }
        let Phase::Running { timeout_at } = self.phase else { return None };
        let timed_out = timeout_at.is_some_and(|at| now >= at).then_some(Reason::TimedOut);
        let reason = self.requested_stop.or(timed_out).or(self.is_lease_ending(now).then_some(Reason::LeaseEnded))?;
        let suspends = reason == Reason::Suspended;
        let grace = if suspends { SUSPEND_GRACE } else { self.config.kill_grace };
        self.phase = Phase::Stopping { reason, kill_at: now + grace };
        match &mut self.vm {
            Some(vm) if suspends => vm.suspend(),
            Some(vm) => vm.power_off(),
            None => return Some(Effect::Terminate),
        }
        None
    }

    fn kill_if_due(&mut self, now: Monotonic) -> Option<Effect> {
        self.has_killed |= self.vm.as_mut().is_some_and(|vm| vm.gives_up(now));
        let Phase::Stopping { kill_at, .. } = &mut self.phase else { return self.has_killed.then_some(Effect::Kill) };
        // A VM whose suspend has failed powers off instead, within the ordinary grace.
        if self.vm.as_ref().is_some_and(vm::Sequencer::has_pressed_power_button) {
            *kill_at = (*kill_at).min(now + self.config.kill_grace);
        }
        let is_grace_over = now >= *kill_at;
        let is_lease_over = now >= self.deadline;
        sometimes!(is_lease_over && !is_grace_over, "a shim killed its program at the end of the lease");
        self.has_killed |= is_grace_over || is_lease_over;
        self.has_killed.then_some(Effect::Kill)
    }

    fn exit(&self, end: Termination) -> Exit {
        let (reason, code) = match self.phase {
            _ if self.vm.as_ref().is_some_and(vm::Sequencer::is_suspended) => (Reason::Suspended, end.code),
            // Whatever its status, a program that was asked to stop may not have finished its work.
            Phase::Stopping { reason, .. } => (reason, end.code),
            _ if end.exec_error.is_some() => (Reason::NotStarted, None),
            // The signal was meant for the node and all that it runs, not for this task.
            _ if end.was_shim_signalled => (Reason::Drained, end.code),
            _ => (Reason::Exited, end.code),
        };
        let was_cut_off = self.vm.is_some() && self.has_killed && end.signal.is_some();
        let detail = match reason {
            Reason::NotStarted => end.exec_error,
            Reason::Stopped if was_cut_off && self.deadline == Monotonic::default() => Some("killed by force".into()),
            Reason::Stopped if was_cut_off => {
                Some(format!("the guest did not power off within {:?}, and was cut off", self.config.kill_grace))
            }
            // Usually the cause; the output may be gone by the time a user looks.
            Reason::Exited if code != Some(0) => end.last_error_line,
            Reason::Exited if self.vm.is_some() => Some(GUEST_ENDED.into()),
            _ => None,
        };
        let cause = end.exceeded_limit.or(self.vm.as_ref().and_then(vm::Sequencer::failure)).or(detail);
        let message = cause.into_iter().chain(end.warnings).collect::<Vec<_>>().join("; ");
        Exit { reason: reason.into(), code, signal: end.signal, message }
    }

    /// Ends an attempt whose program never ran.
    fn give_up(&mut self, reason: Reason, message: String) -> Vec<Effect> {
        self.finish(Exit { reason: reason.into(), message, ..Exit::default() })
    }

    fn finish(&mut self, exit: Exit) -> Vec<Effect> {
        self.phase = Phase::Finished;
        vec![Effect::Finish(exit)]
    }
}
