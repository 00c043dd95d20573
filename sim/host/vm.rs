//! A simulated hypervisor. Its commands take time, some fail, and it may hang or crash in any of them. It refuses what QEMU
//! refuses, and its guest is the oracle [`Guest`].

use std::collections::BTreeMap;
use std::time::Duration;

use crate::io::{Launch, RngStream};
use crate::proto::v1::Snapshot;
use crate::sim::oracle::Violations;
use crate::sim::oracle::guest::{Contents, Guest};
use crate::supervisor::vm::{self, Command};
use crate::supervisor::{Event, Termination};
use crate::time::Monotonic;

/// How many of 1,000 commands fail, and in how many the hypervisor crashes.
const FAILS_PERMILLE: u64 = 40;
const CRASHES_PERMILLE: u64 = 20;
/// How many of 1,000 commands outlast the grace of a stop.
const HANGS_PERMILLE: u64 = 10;
const HANG: Duration = Duration::from_secs(20);
/// A guest ignores the power button while it boots.
const BOOT_TIME: Duration = Duration::from_secs(2);
const SIGSEGV: i32 = 11;

/// What outlives an attempt of a VM.
#[derive(Default)]
pub(super) struct Volume {
    disk: u64,
    snapshots: BTreeMap<String, Saved>,
    pub(super) marker: Option<String>,
    pub(super) guest: Guest,
}

struct Saved {
    contents: Contents,
    memory_bytes: u64,
}

pub(super) struct SimVm {
    started: Monotonic,
    /// `None` once it accepts commands.
    ready_at: Option<Monotonic>,
    /// The command in flight, and when it ends.
    command: Option<(Command, Monotonic)>,
    memory: Option<u64>,
    memory_bytes: u64,
    is_paused: bool,
    has_failed: bool,
    ignores_power_button: bool,
}

impl SimVm {
    pub(super) fn start(
        now: Monotonic,
        launch: &Launch,
        volume: &Volume,
        is_stubborn: bool,
        rng: &mut RngStream,
    ) -> Self {
        Self {
            started: now,
            ready_at: Some(now + Duration::from_millis(rng.range(0, 1_000))),
            command: None,
            memory: None,
            memory_bytes: launch.guest.as_ref().map_or(0, |guest| guest.memory_bytes),
            is_paused: volume.marker.is_some(),
            has_failed: false,
            ignores_power_button: is_stubborn,
        }
    }

    pub(super) fn submit(&mut self, now: Monotonic, command: Command, rng: &mut RngStream) {
        assert!(self.ready_at.is_none() && self.command.is_none(), "the hypervisor is not ready for {command:?}");
        let copies_memory = matches!(command, Command::SaveSnapshot(_) | Command::LoadSnapshot(_));
        let takes = Duration::from_millis(rng.range(0, if copies_memory { 1_500 } else { 100 }));
        self.command = Some((command, now + if rng.chance(HANGS_PERMILLE) { HANG } else { takes }));
    }

    /// Runs the guest, and ends the command in flight if its time has come.
    pub(super) fn step(
        &mut self,
        now: Monotonic,
        volume: &mut Volume,
        rng: &mut RngStream,
        violations: &Violations,
    ) -> Option<Event> {
        if self.ready_at.is_some() {
            return self.ready_at.take_if(|at| now >= *at).map(|_| Event::Vm(vm::Event::Ready));
        }
        if !self.is_paused {
            Contents { disk: volume.disk, memory: self.memory } = volume.guest.run(self.contents(volume), violations);
        } else if self.command.is_none() {
            Guest::left_paused(violations);
        }
        let (command, _) = self.command.take_if(|(_, at)| now >= *at)?;
        if command == Command::Quit && volume.marker.is_none() && !self.has_failed {
            Guest::cut_off(violations);
        }
        let powers_off = !self.is_paused && !self.ignores_power_button && now >= self.started + BOOT_TIME;
        if command == Command::Quit || command == Command::PressPowerButton && powers_off {
            return Some(Event::Exited(Termination { code: Some(0), ..Termination::default() }));
        }
        if rng.chance(CRASHES_PERMILLE) {
            return Some(Event::Exited(Termination { signal: Some(SIGSEGV), ..Termination::default() }));
        }
        let fails = rng.chance(FAILS_PERMILLE);
        // The sync of the directory can fail after the marker has changed.
        let has_effect = !fails || matches!(command, Command::SetMarker(_) | Command::ClearMarker) && rng.chance(500);
        let outcome = has_effect.then(|| self.execute(command, volume)).filter(|_| !fails);
        self.has_failed |= !matches!(outcome, Some(Ok(_)));
        Some(Event::Vm(vm::Event::Done(outcome.unwrap_or_else(|| Err("input/output error".into())))))
    }

    fn contents(&self, volume: &Volume) -> Contents {
        Contents { disk: volume.disk, memory: self.memory }
    }

    fn execute(&mut self, command: Command, volume: &mut Volume) -> vm::Outcome {
        match command {
            Command::Pause => self.is_paused = true,
            Command::Continue => self.is_paused = false,
            Command::PressPowerButton | Command::Quit => {}
            Command::ListSnapshots => {
                let names = volume.snapshots.keys().cloned();
                return Ok(names.map(|name| Snapshot { name, ..Snapshot::default() }).collect());
            }
            Command::SaveSnapshot(name) if volume.snapshots.contains_key(&name) => return Err("it exists".into()),
            Command::SaveSnapshot(name) => {
                volume
                    .snapshots
                    .insert(name, Saved { contents: self.contents(volume), memory_bytes: self.memory_bytes });
            }
            Command::LoadSnapshot(name) => {
                assert!(self.is_paused, "a snapshot is loaded under a running guest");
                let saved = volume.snapshots.get(&name).ok_or("no such snapshot")?;
                // QEMU reverts the disk before it reads the memory.
                volume.disk = saved.contents.disk;
                volume.guest.reverted(&name, volume.disk);
                if saved.memory_bytes != self.memory_bytes {
                    return Err("the memory size differs".into());
                }
                self.memory = saved.contents.memory;
            }
            Command::DeleteSnapshot(name) => drop(volume.snapshots.remove(&name)),
            Command::SetMarker(name) => volume.marker = Some(name),
            Command::ClearMarker => volume.marker = None,
        }
        Ok(Vec::new())
    }
}
