//! Workers and their programs: what runs is known here, and not taken from the state.

use std::collections::BTreeMap;

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{self, CopyRole, Exit, Head, Resources, Task, TaskPhase, WorkerStatus};
use cairn_state::table::View;
use cairn_state::{task, volume, worker};

use super::service::{NAME, Quality, Release, Room, has_actors};

const START_MS: u64 = 2_000;
/// From this age on, a program that hangs is unhealthy.
const HANG_MS: u64 = 6_000;
const HOOK_MS: u64 = 4_000;
const COPY_MS: u64 = 8_000;

/// The key that templates read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Config {
    pub number: u32,
    /// Programs hang with it.
    pub is_bad: bool,
}

#[derive(Clone, Debug)]
pub struct Process {
    pub worker: u64,
    pub task: u64,
    pub release: Option<Release>,
    /// Of an instance.
    pub place: Option<u32>,
    /// What its templates were rendered with.
    pub config: Option<Config>,
    pub is_killed: bool,
    started_ms: u64,
}

impl Process {
    /// Whether it stays healthy.
    pub fn is_sound(&self) -> bool {
        self.release.is_none_or(|it| it.quality == Quality::Sound) && self.config.is_none_or(|it| !it.is_bad)
    }
}

#[derive(Clone)]
pub struct Machine {
    zone: &'static str,
    cpu_milli: u64,
    pub is_up: bool,
    pub is_full: bool,
}

#[derive(Clone)]
pub struct Machines {
    pub all: BTreeMap<u64, Machine>,
    /// By token.
    pub processes: BTreeMap<u64, Process>,
    pub config: Config,
    /// The releases whose migration has started, in order.
    pub migrations: Vec<u32>,
    /// When each move's copy began, by its token.
    copies: BTreeMap<u64, u64>,
}

impl Machines {
    pub fn new(room: Room) -> Self {
        let (zones, cpu_milli) = match room {
            Room::Ample => (&["a", "b", "c", "a"][..], 8_000),
            Room::Scarce => (&["a", "b", "c"][..], 1_000),
        };
        let all =
            (2..).zip(zones).map(|(id, zone)| (id, Machine { zone, cpu_milli, is_up: true, is_full: false })).collect();
        let (processes, config, migrations, copies) = Default::default();
        Self { all, processes, config, migrations, copies }
    }

    pub fn power_off(&mut self, id: u64) {
        self.all.get_mut(&id).unwrap().is_up = false;
        self.processes.retain(|_, process| process.worker != id);
    }

    /// What the workers send at `now_ms`: their reports, and their renewals.
    pub fn step(&mut self, head: &Head, rows: &View, now_ms: u64) -> (Vec<Kind>, Vec<Kind>) {
        let (mut reports, mut renewals) = (Vec::new(), Vec::new());
        for (id, machine) in self.all.clone().into_iter().filter(|(_, machine)| machine.is_up) {
            let row = worker::find(rows, NodeId(id)).unwrap().filter(|row| row.status() != WorkerStatus::Offline);
            let epoch = row.as_ref().map_or(0, |row| row.epoch);
            for task in task::of_worker(rows, NodeId(id)).unwrap() {
                reports.extend(self.run(&task, (id, epoch), now_ms));
                reports.extend(register_actor_node(&task));
            }
            reports.extend(self.keep_volumes(head, rows, id, now_ms));
            let offer = v1::RegisterWorker {
                worker: id,
                capacity: Some(Resources { cpu_milli: machine.cpu_milli, memory_bytes: 8 << 30, disk_bytes: 8 << 30 }),
                features: vec![
                    "namespaces".into(),
                    "container".into(),
                    "container-network".into(),
                    format!("zone={}", machine.zone),
                ],
                understands: u32::MAX,
                is_disk_full: machine.is_full,
                ..Default::default()
            };
            renewals.push(match row {
                Some(_) => Kind::RenewWorker(v1::RenewWorker {
                    worker: id,
                    epoch,
                    registered: Some(offer),
                    ..Default::default()
                }),
                None => Kind::RegisterWorker(offer),
            });
        }
        (reports, renewals)
    }

    fn run(&mut self, task: &Task, (worker, epoch): (u64, u64), now_ms: u64) -> Option<Kind> {
        let token = task::current(task).unwrap().token;
        let report = v1::ReportAttempt { task: task.id, token, ..Default::default() };
        let process = self.processes.get(&token).cloned();
        let age_ms = process.as_ref().map_or(0, |it| now_ms - it.started_ms);
        let is_hook = task::name(task).ends_with("/before");
        let (reason, code) = match &process {
            None if task.phase() == TaskPhase::Running => (Reason::Lost, None),
            _ if task.stop_wanted => (Reason::Stopped, None),
            None if task.prepares_on > 0 => (Reason::Exited, Some(0)),
            None => {
                self.start(task, (worker, token), now_ms);
                let port = |it: &v1::Port| v1::Port { number: 20_000 + token as u32, ..it.clone() };
                let ports = task.options.iter().flat_map(|options| &options.ports).map(port).collect();
                return Some(Kind::ReportAttempt(v1::ReportAttempt { ports, ..report }));
            }
            Some(_) if is_hook && age_ms >= HOOK_MS => (Reason::Exited, Some(0)),
            Some(process) if process.is_killed => (Reason::Exited, Some(1)),
            Some(Process { place: Some(_), release: Some(Release { quality: Quality::Crashes, .. }), .. }) => {
                (Reason::Exited, Some(1))
            }
            Some(process) => return self.health(task, process, (epoch, token), age_ms),
        };
        self.processes.remove(&token);
        let exit = Some(Exit { reason: reason.into(), code, ..Exit::default() });
        Some(Kind::ReportAttempt(v1::ReportAttempt { exit, ..report }))
    }

    fn start(&mut self, task: &Task, (worker, token): (u64, u64), started_ms: u64) {
        let (release, place) =
            (Release::of_task(task), task.instance.as_ref().filter(|_| task.job == NAME).map(|it| it.place));
        if task::name(task).ends_with("/before") {
            self.migrations.extend(release.map(|release| release.number));
        }
        let config = task.options.as_ref().filter(|it| !it.templates.is_empty()).map(|_| self.config);
        self.processes
            .insert(token, Process { worker, task: task.id, release, place, config, is_killed: false, started_ms });
    }

    fn health(&self, task: &Task, process: &Process, (epoch, token): (u64, u64), age_ms: u64) -> Option<Kind> {
        let instance = task.instance.as_ref()?;
        let mut report = v1::ReportHealth { worker: process.worker, epoch, ..Default::default() };
        let seems_sound = process.is_sound() || has_actors(task) && process.config.is_none_or(|it| !it.is_bad);
        let healthy = age_ms >= START_MS && (seems_sound || age_ms < HANG_MS);
        if healthy != instance.healthy {
            report.changes.push(v1::HealthChange { task: task.id, token, healthy, trouble: String::new() });
        }
        let is_outdated = process.config.is_some_and(|config| config != self.config);
        if is_outdated != instance.templates.as_ref().is_some_and(|it| it.is_outdated) {
            let status = Some(v1::TemplateStatus { is_outdated, ..Default::default() });
            report.templates.push(v1::TemplateChange { task: task.id, token, status });
        }
        (epoch > 0 && report.changes.len() + report.templates.len() > 0).then_some(Kind::ReportHealth(report))
    }

    fn keep_volumes(&mut self, head: &Head, rows: &View, worker: u64, now_ms: u64) -> Option<Kind> {
        let manifest =
            |generation, role: CopyRole| Some(v1::Manifest { generation, role: role.into(), ..Default::default() });
        let mut volumes = Vec::new();
        for task in task::of_worker(rows, NodeId(worker)).unwrap() {
            let found = task.instance.and_then(|instance| volume::find(rows, &instance.volume).unwrap());
            if let Some(v1::Volume { name, attempt, .. }) = found.filter(|it| it.generation < it.attempt) {
                volumes.push(v1::VolumeReport {
                    name,
                    manifest: manifest(attempt, CopyRole::Active),
                    ..Default::default()
                });
            }
        }
        for volume in
            volume::work(head, rows, NodeId(worker)).unwrap()?.volumes.into_iter().filter(|it| it.attempt == 0)
        {
            let (token, verb) = (volume.orders[0].token, volume.orders[0].verb());
            let result = Some(v1::OrderResult { token, error: String::new() });
            let report = v1::VolumeReport { name: volume.name.clone(), token, result, ..Default::default() };
            if volume.home == worker && !volume.is_outgoing() {
                let role = if verb == Verb::Move { CopyRole::Outgoing } else { CopyRole::Active };
                volumes.push(v1::VolumeReport { manifest: manifest(token, role), ..report });
            } else if volume.home != worker && volume.is_outgoing() && self.all[&volume.home].is_up {
                volumes.extend((now_ms >= *self.copies.entry(token).or_insert(now_ms) + COPY_MS).then_some(report));
            }
        }
        (!volumes.is_empty()).then(|| Kind::ReportVolumes(v1::ReportVolumes { worker, volumes, ..Default::default() }))
    }
}

fn register_actor_node(task: &Task) -> Option<Kind> {
    if !has_actors(task) || !task.instance.as_ref()?.actor_nodes.is_empty() {
        return None;
    }
    let put = v1::PutActorNode { address: "a:1".into(), ttl_s: 10, task: task.id, ..Default::default() };
    let change = Some(v1::change_actors::Change::Put(put));
    Some(Kind::ChangeActors(v1::ChangeActors {
        node: format!("n{}", task.id),
        secret: task.id.to_le_bytes().repeat(4).into(),
        change,
    }))
}
