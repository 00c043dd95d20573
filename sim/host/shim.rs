//! The simulated shim: drives the product's [`Supervisor`] with a simulated program.
//!
//! A program's behaviour is in its command. `sim MS CODE` runs for that long and exits with that code. A fourth word
//! `stubborn` makes it ignore SIGTERM and the power button; `sick` makes it fail every health probe.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::vm::SimVm;
use super::volumes::Volume;
use crate::io::{Launch, LaunchRequest, RngStream, SnapshotOrder};
use crate::proto::v1::{Exit, OrderResult, VmStatus, VolumeOrder, exit::Reason};
use crate::sim::oracle::guest::Guests;
use crate::supervisor::{Config, Effect, Event, Orders, Supervisor, Termination, health, vm};
use crate::time::Monotonic;

/// When a program starts to pass its health probes.
const READY_AFTER: Duration = Duration::from_secs(1);
/// How many of 1,000 starts fail, as at the limit of processes.
const START_FAILS_PERMILLE: u64 = 20;
/// How many of 1,000 reads of the deadline see half a write.
const TORN_READS_PERMILLE: u64 = 10;
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

/// What a command does.
#[derive(Clone, Copy)]
pub struct Program {
    /// How long it runs if nothing stops it.
    pub runs: Duration,
    code: i32,
    is_stubborn: bool,
    is_sick: bool,
}

/// What this command does; `None` if there is no such program.
pub fn program(command: &[String]) -> Option<Program> {
    match command {
        [sim, millis, code, rest @ ..] if sim == "sim" => Some(Program {
            runs: Duration::from_millis(millis.parse().ok()?),
            code: code.parse().ok()?,
            is_stubborn: rest == ["stubborn"],
            is_sick: rest == ["sick"],
        }),
        _ => None,
    }
}

/// The directory of an attempt: all that its worker and its shim share.
pub(super) struct AttemptDir {
    pub(super) launch: Launch,
    pub(super) orders: Orders,
    pub(super) health: health::Status,
    /// An order and its answer have the same index.
    pub(super) snapshot_orders: Vec<SnapshotOrder>,
    pub(super) answers: Vec<vm::Answer>,
    /// The newest order from the log, and the newest result.
    pub(super) order: Option<VolumeOrder>,
    pub(super) result: Option<OrderResult>,
    pub(super) status: Option<VmStatus>,
    pub(super) exit: Option<Exit>,
}

pub(super) struct Shim {
    request: LaunchRequest,
    supervisor: Supervisor,
    program: Option<Program>,
    started: Option<Monotonic>,
    vm: Option<SimVm>,
    /// The token of the order that is being executed; 0 for a direct call.
    order: Option<u64>,
    rng: RngStream,
}

impl Shim {
    pub(super) fn new(request: LaunchRequest, now: Monotonic, rng: RngStream) -> Self {
        let launch = &request.launch;
        let config = Config {
            timeout: launch.timeout,
            kill_grace: launch.kill_grace,
            has_health_check: launch.health.is_some(),
        };
        let supervisor = Supervisor::new(config, now);
        Self { supervisor, program: program(&launch.command), started: None, vm: None, order: None, rng, request }
    }

    /// Does all that is due at `now`. Returns the exit once the attempt has ended.
    pub(super) fn step(
        &mut self,
        now: Monotonic,
        dir: &mut AttemptDir,
        volumes: &mut BTreeMap<String, Volume>,
        guests: &Guests<'_>,
    ) -> Option<Exit> {
        let mut events = VecDeque::new();
        if let Some(program) = self.program.filter(|_| self.ends_at().is_some_and(|at| now >= at)) {
            events.push_back(Event::Exited(Termination { code: Some(program.code), ..Termination::default() }));
        }
        let is_torn = self.started.is_some() && self.rng.chance(TORN_READS_PERMILLE);
        events.push_back(Event::Orders(Orders { deadline: dir.orders.deadline.filter(|_| !is_torn), ..dir.orders }));
        if let Some(vm) = &mut self.vm {
            events.extend(vm.step(now, volumes, &mut self.rng, guests));
            let answered = dir.result.as_ref().map_or(0, |result| result.token);
            let from_log = dir.order.clone().filter(|order| order.token > answered);
            let next = from_log.or_else(|| dir.snapshot_orders.get(dir.answers.len()).cloned().map(Into::into));
            if let Some(order) = next.filter(|_| self.order.is_none()) {
                self.order = Some(order.token);
                events.push_back(Event::Vm(vm::Event::Order(order)));
            }
        }
        let killed = |signal| Event::Exited(Termination { signal: Some(signal), ..Termination::default() });
        while let Some(event) = events.pop_front() {
            for effect in self.supervisor.handle(now, event) {
                match effect {
                    Effect::Start => events.extend(self.start(now, guests)),
                    Effect::Terminate if self.program.is_some_and(|program| program.is_stubborn) => {}
                    Effect::Terminate => events.push_back(killed(SIGTERM)),
                    Effect::Kill => events.push_back(killed(SIGKILL)),
                    Effect::Probe => events.push_back(Event::Probed(self.probe(now))),
                    Effect::PublishHealth(status) => dir.health = status,
                    Effect::Vm(vm::Effect::Execute(command)) => {
                        self.vm.as_mut().expect("the attempt is a VM").submit(now, command, &mut self.rng);
                    }
                    Effect::Vm(vm::Effect::Answer(answer)) => match self.order.take().expect("an order was given") {
                        0 => dir.answers.push(answer),
                        token => dir.result = Some(OrderResult { token, error: answer.err().unwrap_or_default() }),
                    },
                    Effect::Vm(vm::Effect::Publish(state, cause)) => {
                        dir.status = Some(VmStatus { state: state.into(), cause, ..VmStatus::default() });
                    }
                    Effect::Finish(exit) => {
                        if self.vm.is_some() && exit.reason() == Reason::Suspended && exit.message.is_empty() {
                            guests.suspended(&dir.launch.volume);
                        }
                        return Some(exit);
                    }
                }
            }
        }
        None
    }

    /// When the next step is due.
    pub(super) fn wake_at(&self, now: Monotonic) -> Monotonic {
        self.ends_at().into_iter().fold(self.supervisor.wake_at(now), Ord::min)
    }

    fn ends_at(&self) -> Option<Monotonic> {
        Some(self.started? + self.program?.runs)
    }

    fn start(&mut self, now: Monotonic, guests: &Guests<'_>) -> Vec<Event> {
        if self.rng.chance(START_FAILS_PERMILLE) {
            return vec![Event::StartFailed { error: "too many processes".into(), is_permanent: false }];
        }
        self.started = Some(now);
        let Some(program) = self.program else {
            let exec_error = Some("no such program".into());
            return vec![Event::Started(None), Event::Exited(Termination { exec_error, ..Termination::default() })];
        };
        let launch = &self.request.launch;
        let boot = launch.guest.as_ref().map(|_| {
            guests.started(&launch.volume);
            self.vm = Some(SimVm::start(now, &self.request, program.is_stubborn, &mut self.rng));
            vm::Boot { attempt: launch.token.to_string() }
        });
        vec![Event::Started(boot)]
    }

    fn probe(&self, now: Monotonic) -> Result<(), String> {
        let is_ready = self.started.is_some_and(|at| now >= at + READY_AFTER);
        if is_ready && self.program.is_some_and(|program| !program.is_sick) { Ok(()) } else { Err("sick".into()) }
    }
}
