//! The simulated shim: drives the product's [`Supervisor`] with a simulated program.
//!
//! A program's behaviour is in its command. `sim MS CODE` runs for that long and exits with that code. A fourth word
//! changes that:
//!
//! | word | the program |
//! |---|---|
//! | `stubborn` | ignores its kill signal and the power button |
//! | `sick` | fails every health probe and every request |
//! | `slow` | answers only after [`SLOW_START`] |
//! | `hangs` | stops answering after `MS`, instead of exiting |
//! | `teller` | keeps [booking](crate::oracle::volume_backups) into its volume |
//! | `wrapped` | is started by a shell, which exits at the kill signal; the rest needs [`WRAPPED_EXIT`] |
//!
//! A program that fails, and a health check that runs a command, quote the secrets that they have, and those that
//! earlier programs have had on their volume.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::{Launch, LaunchRequest, Rendered, RngStream, SnapshotOrder};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{BackupReport, Exit, HealthCheck, OrderResult, Shape, VmStatus, VolumeOrder};
use cairn_model::rules::task::cut;
use cairn_model::rules::vm::{EMULATOR, FIRECRACKER};
use cairn_model::rules::volume::manifest::check_create;
use cairn_model::time::Monotonic;
use cairn_worker::supervisor::restart::{Next, Pause};
use cairn_worker::supervisor::{Config, Effect, Event, Orders, Supervisor, Termination, health, vm};

use super::vm::SimVm;
use super::volumes::{Image, Volume};
use crate::oracle::attempts::Ledger;
use crate::oracle::disks::SECRET;
use crate::oracle::processes::Signals;
use crate::oracle::served::Served;

/// When a program starts to pass its health probes.
const READY_AFTER: Duration = Duration::from_secs(1);
pub(crate) const SLOW_START: Duration = Duration::from_secs(8);
const WRAPPED_EXIT: Duration = Duration::from_millis(200);
/// How many of 1,000 starts fail, as at the limit of processes.
const START_FAILS_PERMILLE: u64 = 20;
/// How many of 1,000 reads of the deadline see half a write.
const TORN_READS_PERMILLE: u64 = 10;
/// How often a shim looks whether a [`Process`] has ended.
const PROCESS_POLL: Duration = Duration::from_millis(50);
const SIGKILL: i32 = 9;
pub(super) const SIGTERM: i32 = 15;

/// The behaviour of a simulated program.
#[derive(Clone, Copy)]
pub struct Program {
    /// How long it runs if nothing stops it.
    pub runs: Duration,
    code: i32,
    is_stubborn: bool,
    is_sick: bool,
    is_slow: bool,
    hangs: bool,
    is_wrapped: bool,
    is_teller: bool,
}

/// Parses a command; `None` if there is no such program.
pub fn program(command: &[String]) -> Option<Program> {
    match command {
        [sim, millis, code, rest @ ..] if sim == "sim" => Some(Program {
            runs: Duration::from_millis(millis.parse().ok()?),
            code: code.parse().ok()?,
            is_stubborn: rest == ["stubborn"],
            is_sick: rest == ["sick"],
            is_slow: rest == ["slow"],
            hangs: rest == ["hangs"],
            is_wrapped: rest == ["wrapped"],
            is_teller: rest == ["teller"],
        }),
        // Only root may give a VM another command.
        [tool] if [EMULATOR, FIRECRACKER, cairn_model::features::RESTIC].contains(&&**tool) => {
            program(&["sim", "1000000000", "0"].map(String::from))
        }
        _ => None,
    }
}

/// The programs of a user's test, which take precedence over those above.
pub(crate) trait Programs: Send + Sync {
    /// Starts the program that an attempt's command names, if there is one.
    fn start(&self, launch: &Launch) -> Option<Box<dyn Process>>;
}

/// One of those, while it runs. Dropping it kills it.
pub(crate) trait Process: Send {
    /// Its exit status, once it has ended.
    fn exit_code(&self) -> Option<i32>;
    /// Asks it to stop.
    fn terminate(&mut self);
}

/// The directory of an attempt: all that its worker and its shim share.
pub(super) struct AttemptDir {
    pub(super) launch: Launch,
    pub(super) orders: Orders,
    pub(super) health: health::Status,
    pub(super) files: Rendered,
    /// An order and its answer have the same index.
    pub(super) snapshot_orders: Vec<SnapshotOrder>,
    pub(super) answers: Vec<vm::Answer>,
    /// The newest order from the log, and the newest result.
    pub(super) order: Option<VolumeOrder>,
    pub(super) result: Option<OrderResult>,
    pub(super) status: Option<VmStatus>,
    pub(super) freeze: Option<super::backup::FreezeRequest>,
    pub(super) frozen_at: Option<Monotonic>,
    /// It sees a copy of its volume.
    pub(super) has_capture: bool,
    /// The volumes of other instances that it uses.
    pub(super) borrowed: Vec<String>,
    /// How its [`BackupChild`](super::backup::BackupChild) has ended, and what that has last reported.
    pub(super) backup_result: Option<Termination>,
    pub(super) backup_report: Option<BackupReport>,
    /// The number of the last report that the worker has confirmed.
    pub(super) recorded_report: u64,
    /// When its program has exited, while that is not confirmed.
    pub(super) crashed_at: Option<Monotonic>,
    pub(super) exit: Option<Exit>,
}

pub(super) struct Shim {
    request: LaunchRequest,
    config: Config,
    supervisor: Supervisor,
    program: Option<Program>,
    programs: Option<Arc<dyn Programs>>,
    process: Option<Box<dyn Process>>,
    started: Option<Monotonic>,
    /// Judges how the program is stopped, once it has started.
    signals: Option<Signals>,
    /// When the processes that have outlived the first one exit.
    rest_exits: Option<Monotonic>,
    /// The files as the program has last read them.
    loaded: Rendered,
    vm: Option<SimVm>,
    /// The token of the order that is being executed; 0 for a direct call.
    order: Option<u64>,
    /// The pause after an exit, and the restarts so far.
    pause: Option<(Pause, Exit)>,
    restarts: u32,
    rng: RngStream,
}

impl Shim {
    pub(super) fn new(
        request: LaunchRequest,
        programs: Option<Arc<dyn Programs>>,
        now: Monotonic,
        rng: RngStream,
    ) -> Self {
        let launch = &request.launch;
        let config = Config {
            timeout: launch.timeout,
            kill_grace: launch.kill_grace,
            probes: launch
                .health
                .as_ref()
                .map(|check| health::Timing::new(check.interval_ms, check.way.is_some()).with_retries(check.retries)),
        };
        let supervisor = Supervisor::new(config, now);
        let (started, signals, rest_exits, loaded, vm, order) = Default::default();
        Self {
            config,
            supervisor,
            program: program(&launch.command),
            programs,
            process: None,
            started,
            signals,
            rest_exits,
            loaded,
            vm,
            order,
            pause: None,
            restarts: 0,
            rng,
            request,
        }
    }

    /// Does all that is due at `now`. Returns the exit once the attempt has ended.
    pub(super) fn step(
        &mut self,
        now: Monotonic,
        dir: &mut AttemptDir,
        volumes: &mut BTreeMap<String, Volume>,
        ledger: &Ledger,
    ) -> Option<Exit> {
        let (guests, served) = (&ledger.guests(), ledger.served());
        if let Some((pause, exit)) = self.pause.clone() {
            match pause.next(&dir.orders, dir.crashed_at.is_none(), now) {
                Next::Wait => return None,
                Next::Finish => return Some(exit),
                Next::Restart => {
                    ledger.processes().restarted(&dir.launch, &dir.orders, &ledger.violations);
                    dir.crashed_at = None;
                    self.supervisor = Supervisor::new(self.config, now);
                    self.pause = None;
                    self.restarts = pause.restarts;
                }
            }
        }
        let mut events = VecDeque::new();
        if let Some(program) = self.program.filter(|_| self.ends_at().is_some_and(|at| now >= at)) {
            let last_error_line = self.quote(dir, ledger);
            events.push_back(Event::Exited(Termination {
                code: Some(program.code),
                last_error_line,
                ..Default::default()
            }));
        }
        if let Some(code) = self.process.as_ref().and_then(|process| process.exit_code()) {
            self.process = None;
            events.push_back(Event::Exited(Termination { code: Some(code), ..Termination::default() }));
        }
        if self.rest_exits.is_some_and(|at| now >= at) {
            events.push_back(Event::Exited(Termination { signal: Some(SIGTERM), ..Termination::default() }));
        }
        let is_torn = self.started.is_some() && self.rng.chance(TORN_READS_PERMILLE);
        let orders = Orders { deadline: dir.orders.deadline.filter(|_| !is_torn), ..dir.orders };
        self.signals.iter_mut().for_each(|signals| signals.on_orders(&orders, now));
        events.push_back(Event::Orders(orders));
        events.extend(dir.backup_result.take().map(Event::Exited));
        match &mut dir.freeze {
            Some(request) if !request.is_taken && self.has_started() => {
                request.is_taken = true;
                events.push_back(Event::Freeze(request.limit));
            }
            None if dir.frozen_at.is_some() => events.push_back(Event::Thaw),
            Some(_) | None => {}
        }
        if let Some(vm) = &mut self.vm {
            events.extend(vm.step(now, volumes, &mut self.rng, guests));
            let answered = dir.result.as_ref().map_or(0, |result| result.token);
            let from_log = dir.order.clone().filter(|order| order.token > answered);
            let next = from_log.or_else(|| dir.snapshot_orders.get(dir.answers.len()).cloned().map(Into::into));
            if let Some(order) = next.filter(|_| self.order.is_none()) {
                self.order = Some(order.token);
                events.push_back(Event::Vm(vm::Event::Order(Box::new(order))));
            }
        }
        let killed = |signal| Event::Exited(Termination { signal: Some(signal), ..Termination::default() });
        while let Some(event) = events.pop_front() {
            for effect in self.supervisor.handle(now, event) {
                match (&mut self.signals, &effect) {
                    (Some(signals), Effect::Terminate) => signals.on_terminate(now, &ledger.violations),
                    (Some(signals), Effect::Kill) => signals.on_kill(now, &ledger.violations),
                    (Some(signals), Effect::Finish(exit)) => signals.on_exit(exit, now, &ledger.violations),
                    _ => {}
                }
                match effect {
                    Effect::Start => {
                        self.loaded = dir.files.clone();
                        events.extend(self.start(now, volumes, ledger));
                        self.signals = self.started.map(|_| Signals::new(&dir.launch, &orders, now));
                    }
                    Effect::Terminate if let Some(process) = &mut self.process => process.terminate(),
                    Effect::Terminate if self.program.is_some_and(|program| program.is_wrapped) => {
                        self.rest_exits = Some(now + WRAPPED_EXIT);
                        events.push_back(Event::MainExited { was_shim_signalled: false });
                    }
                    Effect::SetFrozen(is_frozen) => dir.frozen_at = is_frozen.then_some(now),
                    Effect::TerminateRest => {}
                    Effect::Reload => self.loaded = dir.files.clone(),
                    Effect::Terminate if self.program.is_some_and(|program| program.is_stubborn) => {}
                    Effect::Terminate => events.push_back(killed(SIGTERM)),
                    Effect::Kill => {
                        self.process = None;
                        events.push_back(killed(SIGKILL));
                    }
                    Effect::Probe => {
                        let runs_command =
                            matches!(dir.launch.health, Some(HealthCheck { way: Some(Way::Exec(_)), .. }));
                        let result = match self.quote(dir, ledger) {
                            _ if self.answers(now, &served) => Ok(()),
                            Some(quote) if runs_command => Err(quote),
                            Some(_) | None => Err("sick".into()),
                        };
                        events.push_back(Event::Probed(result));
                    }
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
                            let volume = volumes.get(&dir.launch.volume);
                            guests.suspended(&dir.launch.volume, volume.map(|volume| &volume.manifest));
                        }
                        let ran = now.since(self.started.unwrap_or(now));
                        let Some(pause) = Pause::after(&exit, self.request.local_restart, self.restarts, ran, now)
                        else {
                            return Some(exit);
                        };
                        (self.pause, self.started) = (Some((pause, exit)), None);
                        (dir.crashed_at, dir.frozen_at, dir.health) = (Some(now), None, Pause::health());
                        ledger.processes().crashed(dir.launch.token);
                        if !dir.launch.ports.is_empty() {
                            served.update(dir.launch.token, false, "");
                        }
                        return None;
                    }
                }
            }
        }
        if let Some(since) = dir.frozen_at {
            ledger.bank().is_frozen_for(&dir.launch.name, now.since(since));
        } else if self.has_started()
            && self.is_teller()
            && let Some(volume) = volumes.get_mut(&dir.launch.volume)
        {
            volume.image.accounts = ledger.bank().book(&dir.launch.volume);
        }
        self.signals.iter().for_each(|signals| signals.on_running(now, &ledger.violations));
        let answers = self.answers(now, &served);
        ledger.processes().set_answering(dir.launch.token, answers);
        if !dir.launch.ports.is_empty() {
            let file = self.loaded.replaceable.iter().chain(&self.loaded.fixed).next().map(|(_, text)| &**text);
            served.update(dir.launch.token, answers, file.unwrap_or_default());
        }
        None
    }

    /// The secrets in its variables, in the files that it has read, in those that are there now, and on its volume.
    fn quote(&self, dir: &AttemptDir, ledger: &Ledger) -> Option<String> {
        let files = self.loaded.fixed.iter().chain(&self.loaded.replaceable).chain(&dir.files.replaceable);
        let texts = dir.launch.secrets.iter().chain(files).map(|(_, text)| &**text);
        let mut secrets =
            Vec::from_iter(texts.filter(|text| text.contains(SECRET)).map(|text| cut(text, 60).to_owned()));
        if let Some(secret) = secrets.first().filter(|_| !dir.launch.volume.is_empty()) {
            secrets.insert(0, ledger.first_secret_on(&dir.launch.volume, secret));
        }
        (!secrets.is_empty()).then(|| format!("cannot log in with {}", secrets.join(" or ")))
    }

    /// When the next step is due.
    pub(super) fn wake_at(&self, now: Monotonic) -> Monotonic {
        let poll = self.process.is_some().then(|| now + PROCESS_POLL);
        self.ends_at().into_iter().chain(poll).fold(self.supervisor.wake_at(now), Ord::min)
    }

    pub(super) fn has_started(&self) -> bool {
        self.started.is_some()
    }

    fn is_teller(&self) -> bool {
        self.program.is_some_and(|program| program.is_teller)
    }

    fn ends_at(&self) -> Option<Monotonic> {
        Some(self.started? + self.program.filter(|program| !program.hangs)?.runs)
    }

    fn start(&mut self, now: Monotonic, volumes: &mut BTreeMap<String, Volume>, ledger: &Ledger) -> Vec<Event> {
        if self.rng.chance(START_FAILS_PERMILLE) {
            return vec![Event::StartFailed { error: "too many processes".into(), is_permanent: false }];
        }
        if !self.request.options.volumes.is_empty()
            && let Err(error) = self.use_volume(volumes, ledger)
        {
            return vec![Event::StartFailed { error, is_permanent: true }];
        }
        self.started = Some(now);
        self.process = self.programs.as_ref().and_then(|programs| programs.start(&self.request.launch));
        if self.process.is_some() {
            return vec![Event::Started(None)];
        }
        let Some(program) = self.program else {
            let exec_error = Some("no such program".into());
            return vec![Event::Started(None), Event::Exited(Termination { exec_error, ..Termination::default() })];
        };
        let launch = &self.request.launch;
        let boot = launch.guest.as_ref().map(|_| {
            ledger.guests().started(&launch.volume);
            self.vm = Some(SimVm::start(now, &self.request, program.is_stubborn, &mut self.rng));
            vm::Boot { attempt: launch.token.to_string() }
        });
        vec![Event::Started(boot)]
    }

    /// Opens the volume, reads what the attempt before has left there, and writes this attempt's token.
    fn use_volume(&self, volumes: &mut BTreeMap<String, Volume>, ledger: &Ledger) -> Result<(), String> {
        let LaunchRequest { launch, placement, .. } = &self.request;
        for (shared, name) in self.request.options.more_volumes.iter().zip(&self.request.more_volumes) {
            // No token is this large.
            let found = volumes.get(name).map_or(u64::MAX, |volume| volume.image.disk);
            ledger.served().borrowed(
                &cairn_model::io::Launch { volume: name.clone(), ..launch.clone() },
                &shared.owner,
                found,
            );
        }
        if !self.request.options.volumes_of.is_empty() {
            let volume = volumes.get(&launch.volume).ok_or("the volume that it uses is missing")?;
            if !self.is_teller() && self.request.options.capture.is_none() {
                ledger.served().borrowed(launch, &self.request.options.volumes_of, volume.image.disk);
            }
            return Ok(());
        }
        if !volumes.contains_key(&launch.volume) {
            check_create(placement.as_ref())?;
        }
        let volume = volumes
            .entry(launch.volume.clone())
            .or_insert_with(|| Volume { image: Image { is_directory: true, ..Image::default() }, ..Volume::default() });
        volume.manifest.open(launch.token.0, placement.as_ref(), Shape::default())?;
        if self.is_teller() {
            ledger.bank().opened(launch, volume.image.accounts, ledger.repositories().backups_of(&launch.name).len());
        } else {
            ledger.served().rewrote(launch, std::mem::replace(&mut volume.image.disk, launch.token.0));
        }
        Ok(())
    }

    fn answers(&self, now: Monotonic, served: &Served<'_>) -> bool {
        let (Some(program), Some(started)) = (self.program, self.started) else { return self.process.is_some() };
        let is_ready = now >= started + if program.is_slow { SLOW_START } else { READY_AFTER };
        let hangs = program.hangs && now >= started + program.runs || served.is_hung(self.request.launch.token);
        is_ready && !program.is_sick && !hangs
    }
}
