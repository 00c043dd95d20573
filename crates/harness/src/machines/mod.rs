//! Workers and their programs: what runs is known here, and not taken from the state.

mod restic;

use std::collections::BTreeMap;

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::suspicion::Peer;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{self, CopyRole, Exit, Head, Resources, Task, TaskPhase, WorkerStatus};
use cairn_model::rules::backup;
use cairn_state::table::View;
use cairn_state::{service, task, volume, worker};

use self::restic::Restic;
use crate::incident::{NAME, Quality, Release, Room, has_actors};
use crate::observer::News;

const START_MS: u64 = 2_000;
/// The health checks take this long to notice that a program hangs.
const HANG_MS: u64 = 4_000;
const HOOK_MS: u64 = 4_000;
const COPY_MS: u64 = 8_000;
const LEASE_MS: u64 = 10_000;

/// The key that templates read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Config {
    pub number: u32,
    /// Programs hang with it.
    pub is_bad: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub worker: u64,
    pub task: u64,
    pub release: Option<Release>,
    /// Of an instance.
    pub place: Option<u32>,
    /// What its templates were rendered with.
    pub config: Option<Config>,
    pub is_killed: bool,
    started_ms: u64,
    /// For how long it may run after its worker's last renewal; `None`: without an end.
    lease_ms: Option<u64>,
    /// When it began to answer.
    answered_ms: Option<u64>,
}

impl Process {
    /// Whether it stays healthy.
    pub(crate) fn is_sound(&self) -> bool {
        self.release.is_none_or(|it| it.quality == Quality::Sound) && self.config.is_none_or(|it| !it.is_bad)
    }
}

/// The machine of one worker.
#[derive(Clone)]
pub struct Machine {
    /// What it offers.
    pub capacity: Resources,
    /// Whether it has power.
    pub is_up: bool,
    /// Whether it is cut off from the server.
    pub is_cut: bool,
    pub(crate) is_full: bool,
    zone: &'static str,
    /// Counts its starts.
    life: u64,
    renewed_ms: u64,
}

/// All workers.
#[derive(Clone)]
pub struct Machines {
    /// By id.
    pub all: BTreeMap<u64, Machine>,
    /// By token.
    pub(crate) processes: BTreeMap<u64, Process>,
    pub(crate) config: Config,
    /// The releases whose migration has started, in order.
    pub(crate) migrations: Vec<u32>,
    pub(crate) restic: Restic,
    /// What the observer has yet to hear.
    pub(crate) news: Vec<News>,
    /// When each move's copy began, by its token.
    copies: BTreeMap<u64, u64>,
}

/// A worker in its turn.
#[derive(Clone, Copy)]
struct Turn<'a> {
    worker: u64,
    /// 0 while it has no lease.
    epoch: u64,
    now_ms: u64,
    head: &'a Head,
}

impl Machines {
    pub(crate) fn new(room: Room) -> Self {
        let (zones, cpu_milli) = match room {
            Room::Ample => (&["a", "b", "c", "a"][..], 8_000),
            Room::Scarce => (&["a", "b", "c"][..], 1_000),
        };
        let capacity = Resources { cpu_milli, memory_bytes: 8 << 30, disk_bytes: 8 << 30 };
        let machine =
            |zone| Machine { capacity, is_up: true, is_cut: false, is_full: false, zone, life: 1, renewed_ms: 0 };
        let all = (2..).zip(zones.iter().copied().map(machine)).collect();
        let (processes, config, migrations, restic, news, copies) = Default::default();
        Self { all, processes, config, migrations, restic, news, copies }
    }

    pub(crate) fn power_off(&mut self, id: u64) {
        let machine = self.all.get_mut(&id).unwrap();
        (machine.is_up, machine.life) = (false, machine.life + 1);
        self.news.push(News::WorkerFailed(id));
        self.end_all(|_, process| process.worker == id);
    }

    pub(crate) fn cut(&mut self, id: u64) {
        self.all.get_mut(&id).unwrap().is_cut = true;
        self.news.push(News::WorkerFailed(id));
    }

    pub(crate) fn mend(&mut self) {
        for machine in self.all.values_mut() {
            (machine.is_up, machine.is_cut) = (true, false);
        }
    }

    /// What the workers send at `now_ms`: their reports, and their renewals.
    pub(crate) fn step(&mut self, head: &Head, rows: &View, now_ms: u64) -> (Vec<Kind>, Vec<Kind>) {
        let (mut reports, mut renewals) = (Vec::new(), Vec::new());
        for (id, machine) in self.all.clone().into_iter().filter(|(_, machine)| machine.is_up) {
            let is_expired = |lease_ms: u64| now_ms >= machine.renewed_ms.saturating_add(lease_ms);
            self.end_all(|_, process| process.worker == id && process.lease_ms.is_some_and(is_expired));
            if machine.is_cut {
                continue;
            }
            let found = worker::find(rows, NodeId(id)).unwrap();
            let is_suspect = found.as_ref().is_some_and(|row| row.is_suspect);
            let row = found.filter(|row| row.status() != WorkerStatus::Offline && row.life == machine.life);
            let turn = Turn { worker: id, epoch: row.as_ref().map_or(0, |row| row.epoch), now_ms, head };

            let tasks = task::of_worker(rows, NodeId(id)).unwrap();
            let is_assigned = |token| tasks.iter().filter_map(task::current).any(|attempt| attempt.token == token);
            self.end_all(|token, process| process.worker == id && !is_assigned(token));
            for task in &tasks {
                self.run(task, turn, &mut reports);
                reports.extend(register_actor_node(task));
            }
            reports.extend(self.keep_volumes(&tasks, rows, turn));

            let offer = || machine.offer(id);
            renewals.push(match row {
                Some(row) => {
                    let (epoch, registered) = (row.epoch, (row.is_disk_full != machine.is_full).then(offer));
                    Kind::RenewWorker(v1::RenewWorker { worker: id, epoch, registered, ..Default::default() })
                }
                None => Kind::RegisterWorker(offer()),
            });
            // The server that has a worker's stream reports that it is heard again.
            if is_suspect {
                let suspicions = vec![v1::Suspicion { peer: Some(Peer::Worker(id)), ..Default::default() }];
                renewals.push(Kind::SetSuspicions(v1::SetSuspicions { suspicions }));
            }
            self.all.get_mut(&id).unwrap().renewed_ms = now_ms;
        }
        (reports, renewals)
    }

    fn run(&mut self, task: &Task, turn: Turn<'_>, reports: &mut Vec<Kind>) {
        let Some(&v1::Attempt { token, .. }) = task::current(task) else { return };
        let report = v1::ReportAttempt { task: task.id, token, ..Default::default() };
        let process = self.processes.get(&token).cloned();
        let age_ms = process.as_ref().map_or(0, |it| turn.now_ms - it.started_ms);
        let is_hook = task::name(task).ends_with("/before");
        let (reason, code) = match &process {
            None if task.phase() == TaskPhase::Running => (Reason::Lost, None),
            _ if task::is_ending(task) => {
                self.news.push(News::IsStopped(token));
                (if task.suspend_wanted { Reason::Suspended } else { Reason::Stopped }, None)
            }
            // A worker starts nothing without a lease.
            None if turn.epoch == 0 => return,
            None if task.prepares_on > 0 => {
                self.start(task, token, turn);
                (Reason::Exited, Some(0))
            }
            None => {
                self.start(task, token, turn);
                let port = |it: &v1::Port| v1::Port { number: 20_000 + token as u32, ..it.clone() };
                let ports = task.options.iter().flat_map(|options| &options.ports).map(port).collect();
                return reports.push(Kind::ReportAttempt(v1::ReportAttempt { ports, ..report }));
            }
            Some(_) if let Some(work) = backup::work(task) => {
                let report = self.restic.run(task, work, turn.worker, turn.head);
                let code = i32::from(report.is_none());
                reports.extend(
                    report.map(|it| Kind::ReportBackup(v1::ReportBackup { task: task.id, token, report: Some(it) })),
                );
                (Reason::Exited, Some(code))
            }
            Some(_) if is_hook && age_ms >= HOOK_MS => (Reason::Exited, Some(0)),
            Some(process) if process.is_killed => (Reason::Exited, Some(1)),
            Some(Process { place: Some(_), release: Some(Release { quality: Quality::Crashes, .. }), .. }) => {
                (Reason::Exited, Some(1))
            }
            Some(_) if let Some(code) = exit_of_generated(task, token, age_ms) => (Reason::Exited, Some(code)),
            Some(process) => return reports.extend(self.health(task, (token, process), turn)),
        };
        if self.processes.remove(&token).is_some() {
            self.news.push(News::Ended { task: task.id, token, code });
        }
        let exit = Some(Exit { reason: reason.into(), code, ..Exit::default() });
        reports.push(Kind::ReportAttempt(v1::ReportAttempt { exit, ..report }));
    }

    fn start(&mut self, task: &Task, token: u64, turn: Turn<'_>) {
        let release = Release::of_task(task);
        if task::name(task).ends_with("/before") {
            self.migrations.extend(release.map(|release| release.number));
        }
        let disconnect_ms = task::disconnect(task).as_millis() as u64;
        let has_templates = task.options.as_ref().is_some_and(|options| !options.templates.is_empty());
        let process = Process {
            worker: turn.worker,
            task: task.id,
            release,
            place: task.instance.as_ref().filter(|_| task.job == NAME).map(|it| it.place),
            config: has_templates.then_some(self.config),
            is_killed: false,
            started_ms: turn.now_ms,
            lease_ms: if service::lasts(task) { None } else { Some(LEASE_MS.saturating_add(disconnect_ms)) },
            answered_ms: None,
        };
        self.processes.insert(token, process);
        self.news.push(News::Launched(Box::new(task.clone())));
    }

    /// Kills processes without a report.
    fn end_all(&mut self, ends: impl Fn(u64, &Process) -> bool) {
        for (token, process) in self.processes.extract_if(.., |token, process| ends(*token, process)) {
            self.news.push(News::Ended { task: process.task, token, code: None });
        }
    }

    fn health(&mut self, task: &Task, (token, process): (u64, &Process), turn: Turn<'_>) -> Option<Kind> {
        let (instance, age_ms) = (task.instance.as_ref()?, turn.now_ms - process.started_ms);
        let mut report = v1::ReportHealth { worker: process.worker, epoch: turn.epoch, ..Default::default() };
        let seems_sound = process.is_sound() || has_actors(task) && process.config.is_none_or(|it| !it.is_bad);
        let answered_ms = &mut self.processes.get_mut(&token)?.answered_ms;
        if age_ms >= START_MS && answered_ms.is_none() {
            *answered_ms = Some(turn.now_ms);
            self.news.push(News::Answers(token));
            if !seems_sound {
                self.news.push(News::Hangs(token));
            }
        }
        let healthy = answered_ms.is_some_and(|at| seems_sound || turn.now_ms - at < HANG_MS);
        if healthy != instance.healthy {
            report.changes.push(v1::HealthChange { task: task.id, token, healthy, trouble: String::new() });
        }
        let is_outdated = process.config.is_some_and(|config| config != self.config);
        if is_outdated != instance.templates.as_ref().is_some_and(|it| it.is_outdated) {
            let status = Some(v1::TemplateStatus { is_outdated, ..Default::default() });
            report.templates.push(v1::TemplateChange { task: task.id, token, status });
        }
        (turn.epoch > 0 && report.changes.len() + report.templates.len() > 0).then_some(Kind::ReportHealth(report))
    }

    fn keep_volumes(&mut self, tasks: &[Task], rows: &View, turn: Turn<'_>) -> Option<Kind> {
        let Turn { worker, now_ms, head, .. } = turn;
        let manifest =
            |generation, role: CopyRole| Some(v1::Manifest { generation, role: role.into(), ..Default::default() });
        let mut volumes = Vec::new();
        for task in tasks {
            let found = task.instance.as_ref().and_then(|instance| volume::find(rows, &instance.volume).unwrap());
            if let Some(v1::Volume { name, attempt, .. }) = found.filter(|it| it.generation < it.attempt) {
                volumes.push(v1::VolumeReport {
                    name,
                    manifest: manifest(attempt, CopyRole::Active),
                    ..Default::default()
                });
            }
        }
        for volume in volume::work(head, rows, NodeId(worker)).unwrap()?.volumes {
            let Some(order) = volume.orders.first() else { continue };
            let (token, verb) = (order.token, order.verb());
            let is_reachable = self.all.get(&volume.home).is_some_and(|home| home.is_up && !home.is_cut);
            let result = Some(v1::OrderResult { token, error: String::new() });
            let report = v1::VolumeReport { name: volume.name.clone(), token, result, ..Default::default() };
            if volume.attempt > 0 {
                // A VM's shim executes these while it runs. All other orders wait for the attempt's end.
                let is_live = matches!(verb, Verb::Snapshot | Verb::Restore | Verb::Forget | Verb::Suspend);
                if is_live && self.processes.get(&volume.attempt).is_some_and(|process| process.worker == worker) {
                    volumes.push(v1::VolumeReport { attempt: volume.attempt, ..report });
                }
            } else if volume.home == worker && !volume.is_outgoing() {
                let role = if verb == Verb::Move { CopyRole::Outgoing } else { CopyRole::Active };
                volumes.push(v1::VolumeReport { manifest: manifest(token, role), ..report });
            } else if volume.home != worker && volume.is_outgoing() && is_reachable {
                volumes.extend((now_ms >= *self.copies.entry(token).or_insert(now_ms) + COPY_MS).then_some(report));
            }
        }
        (!volumes.is_empty()).then(|| Kind::ReportVolumes(v1::ReportVolumes { worker, volumes, ..Default::default() }))
    }
}

impl Machine {
    fn offer(&self, worker: u64) -> v1::RegisterWorker {
        let zone = format!("zone={}", self.zone);
        let features =
            ["namespaces", "container", "container-network", "qemu", "restic", cairn_state::network::FEATURE, &zone];
        v1::RegisterWorker {
            worker,
            life: self.life,
            capacity: Some(self.capacity),
            features: features.map(String::from).into(),
            counted: vec![v1::Counted { name: "gpu".into(), count: 2 }],
            understands: u32::MAX,
            is_disk_full: self.is_full,
            ..Default::default()
        }
    }
}

/// The status with which the program of a generated command has exited by now, if it has. Most instances never do.
fn exit_of_generated(task: &Task, token: u64, age_ms: u64) -> Option<i32> {
    let may_fail = match task.spec.as_ref()?.command.first()?.as_str() {
        "old" => false,
        "new" => true,
        _ => return None,
    };
    let ends = task.instance.is_none() || may_fail && task.id.is_multiple_of(3);
    (ends && age_ms > token % 7 * 3_000).then_some(i32::from(may_fail && !token.is_multiple_of(3)))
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
