//! A simulated hypervisor. Its commands take time, some fail, and it may hang or crash in any of them. Its guest may
//! panic, or find the disk full. It refuses what QEMU refuses, and its guest is the oracle [`Guests`].

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::io::{LaunchRequest, RngStream};
use cairn_model::proto::v1::{Manifest, Placement, Revert, Shape};
use cairn_model::rules::volume::manifest::check_create;
use cairn_model::time::Monotonic;
use cairn_worker::supervisor::vm::{Command, Reply, RunState};
use cairn_worker::supervisor::{Event, Termination, vm};

use super::volumes::{Saved, Volume};
use crate::oracle::guest::{Contents, Guests};

/// How many of 1,000 commands fail, and in how many the hypervisor crashes. Loads fail more often.
const FAILS_PERMILLE: u64 = 30;
const LOAD_FAILS_PERMILLE: u64 = 150;
const CRASHES_PERMILLE: u64 = 15;
/// How many of 1,000 commands outlast the grace of a stop.
const HANGS_PERMILLE: u64 = 5;
const HANG: Duration = Duration::from_secs(20);
/// How many of 1,000 queries find that the guest has panicked, and that the disk has filled up.
const PANICS_PERMILLE: u64 = 5;
const FILLS_PERMILLE: u64 = 10;
/// How long a guest may be paused while the hypervisor is only queried.
const PAUSED_MAX: Duration = Duration::from_secs(5);
/// A guest ignores the power button while it boots.
const BOOT_TIME: Duration = Duration::from_secs(2);
const SIGSEGV: i32 = 11;

pub(super) struct SimVm {
    volume: String,
    token: u64,
    placement: Option<Placement>,
    shape: Shape,
    started: Monotonic,
    /// `None` once it accepts commands.
    ready_at: Option<Monotonic>,
    /// The command in flight, and when it ends.
    command: Option<(Command, Monotonic)>,
    /// When a command other than a query was last in flight.
    commanded: Monotonic,
    memory: Option<u64>,
    /// A load has failed half-way.
    is_memory_garbage: bool,
    state: RunState,
    full_until: Monotonic,
    has_failed: bool,
    ignores_power_button: bool,
}

fn paused() -> RunState {
    RunState::Paused("paused".into())
}

fn exited(termination: Termination) -> Option<Event> {
    Some(Event::Exited(termination))
}

impl SimVm {
    pub(super) fn start(now: Monotonic, request: &LaunchRequest, is_stubborn: bool, rng: &mut RngStream) -> Self {
        let creates_slowly = request.placement.as_ref().is_some_and(|placement| !placement.is_made) && rng.chance(500);
        Self {
            volume: request.launch.volume.clone(),
            token: request.launch.token.0,
            placement: request.placement.clone(),
            shape: request.launch.guest.as_ref().map(Shape::of).unwrap_or_default(),
            started: now,
            ready_at: Some(now + Duration::from_millis(rng.range(0, if creates_slowly { 8_000 } else { 1_000 }))),
            command: None,
            commanded: now,
            memory: None,
            is_memory_garbage: false,
            state: paused(),
            full_until: now,
            has_failed: false,
            ignores_power_button: is_stubborn,
        }
    }

    pub(super) fn submit(&mut self, now: Monotonic, command: Command, rng: &mut RngStream) {
        assert!(self.ready_at.is_none() && self.command.is_none(), "the hypervisor is not ready for {command:?}");
        let copies_memory = matches!(command, Command::SaveSnapshot(_) | Command::LoadSnapshot(_));
        let takes = Duration::from_millis(rng.range(0, if copies_memory { 1_500 } else { 100 }));
        let hangs = command != Command::QueryState && rng.chance(HANGS_PERMILLE);
        self.command = Some((command, now + if hangs { HANG } else { takes }));
    }

    /// What a driver does before its hypervisor starts.
    fn open(&self, volumes: &mut BTreeMap<String, Volume>) -> Result<Manifest, String> {
        if !volumes.contains_key(&self.volume) {
            check_create(self.placement.as_ref())?;
        }
        let Volume { image, manifest, .. } = volumes.entry(self.volume.clone()).or_default();
        manifest.open(self.token, self.placement.as_ref(), self.shape.clone())?;
        if let Some(Revert { snapshot: Some(snapshot), disk_only: true }) = &manifest.revert {
            image.disk = image.snapshots.get(&snapshot.tag).ok_or("no such snapshot")?.contents.disk;
        }
        Ok(manifest.clone())
    }

    /// Runs the guest, and ends the command in flight if its time has come.
    pub(super) fn step(
        &mut self,
        now: Monotonic,
        volumes: &mut BTreeMap<String, Volume>,
        rng: &mut RngStream,
        guests: &Guests<'_>,
    ) -> Option<Event> {
        if self.ready_at.is_some() {
            self.ready_at.take_if(|at| now >= *at)?;
            self.commanded = now;
            return match self.open(volumes) {
                Ok(manifest) => Some(Event::Vm(vm::Event::Ready(Box::new(manifest)))),
                Err(why) => exited(Termination { exec_error: Some(why), ..Termination::default() }),
            };
        }
        // Its removal under a running VM has been noted.
        let volume = volumes.get_mut(&self.volume)?;
        self.run_guest(now, volume, guests);
        let (command, _) = self.command.take_if(|(_, at)| now >= *at)?;
        if command == Command::QueryState {
            return Some(Event::Vm(vm::Event::Done(Ok(self.query(now, rng)))));
        }
        if command == Command::Quit && volume.manifest.suspended.is_empty() && !self.has_failed {
            guests.cut_off();
        }
        let powers_off =
            self.state == RunState::Running && !self.ignores_power_button && now >= self.started + BOOT_TIME;
        if command == Command::Quit || command == Command::PressPowerButton && powers_off {
            return exited(Termination { code: Some(0), ..Termination::default() });
        }
        let is_load = matches!(command, Command::LoadSnapshot(_));
        let crashes = rng.chance(CRASHES_PERMILLE);
        let fails = crashes || rng.chance(if is_load { LOAD_FAILS_PERMILLE } else { FAILS_PERMILLE });
        // QEMU reverts the disk before it reads the memory, and a sync can fail after the file has changed.
        let may_half_happen = crashes || is_load || matches!(command, Command::Store(_) | Command::SaveSnapshot(_));
        let outcome = (!fails || may_half_happen && rng.chance(500)).then(|| self.execute(command, volume, guests));
        if crashes {
            return exited(Termination { signal: Some(SIGSEGV), ..Termination::default() });
        }
        self.is_memory_garbage |= is_load && fails;
        let outcome = outcome.filter(|_| !fails).unwrap_or_else(|| Err("input/output error".into()));
        self.has_failed |= outcome.is_err();
        Some(Event::Vm(vm::Event::Done(outcome)))
    }

    fn run_guest(&mut self, now: Monotonic, volume: &mut Volume, guests: &Guests<'_>) {
        if self.command.as_ref().is_some_and(|(command, _)| *command != Command::QueryState) {
            self.commanded = now;
        }
        if self.state == RunState::Running && now < self.full_until {
            self.state = RunState::DiskFull;
            self.commanded = now;
        }
        if self.state == RunState::Running {
            let written = guests.run(&self.volume, self.contents(volume), self.is_memory_garbage);
            volume.image.disk = written.disk;
            self.memory = written.memory;
        } else if now.since(self.commanded) > PAUSED_MAX {
            guests.left_paused(&self.state);
        }
    }

    fn query(&mut self, now: Monotonic, rng: &mut RngStream) -> Reply {
        if self.state == RunState::Running && rng.chance(PANICS_PERMILLE) {
            self.state = RunState::Crashed("the guest's kernel panicked".into());
            self.has_failed = true;
            self.commanded = now;
        } else if rng.chance(FILLS_PERMILLE) {
            self.full_until = now + Duration::from_millis(rng.range(0, 8_000));
        }
        Reply::State(self.state.clone())
    }

    fn contents(&self, volume: &Volume) -> Contents {
        Contents { disk: volume.image.disk, memory: self.memory }
    }

    fn execute(&mut self, command: Command, volume: &mut Volume, guests: &Guests<'_>) -> Result<Reply, String> {
        let contents = self.contents(volume);
        let snapshots = &mut volume.image.snapshots;
        match command {
            Command::Pause => self.state = paused(),
            Command::Continue => self.state = RunState::Running,
            Command::PressPowerButton | Command::Quit | Command::QueryState => {}
            Command::ListSnapshots => return Ok(Reply::Snapshots(volume.image.listed())),
            Command::SaveSnapshot(tag) | Command::SaveDisk(tag) if snapshots.contains_key(&tag) => {
                return Err("it exists".into());
            }
            Command::SaveSnapshot(tag) => {
                guests.saved(&self.volume, &tag, contents.disk);
                snapshots.insert(tag, Saved { contents, memory_bytes: self.shape.memory_bytes });
            }
            Command::SaveDisk(tag) => drop(snapshots.insert(tag, Saved { contents, memory_bytes: 0 })),
            Command::LoadSnapshot(tag) => {
                assert!(self.state != RunState::Running, "a snapshot is loaded under a running guest");
                let saved = *snapshots.get(&tag).ok_or("no such snapshot")?;
                if saved.memory_bytes != self.shape.memory_bytes {
                    guests.loaded_into_other_shape(&tag);
                }
                volume.image.disk = saved.contents.disk;
                self.memory = saved.contents.memory;
            }
            Command::DeleteSnapshot(tag) => drop(snapshots.remove(&tag)),
            Command::Store(manifest) => {
                if !volume.manifest.suspended.is_empty() && manifest.suspended.is_empty() && !self.is_memory_garbage {
                    guests.resumed(&self.volume, contents);
                }
                volume.manifest = *manifest;
            }
        }
        Ok(Reply::Nothing)
    }
}
