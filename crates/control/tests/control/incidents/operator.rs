//! An operator's verbs and the faults between them. [`Intent`] follows only the help texts, and what `job status` shows.

use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{self, Job, JobSpec, Resources, WorkerStatus, change_access};
use cairn_model::rules::service::rollout::Event;
use cairn_state::job;

use super::cluster::Cluster;
use super::listed;
use super::machines::{Config, Machines};
use super::service::{COUNT, Kind, NAME, Quality, Release, Room};

pub const TICK_MS: u64 = 2_000;
/// The time between two actions.
const GAP_MS: u64 = 4_000;
/// The CPU quota with scarce room: four instances.
pub const QUOTA: u64 = 2_400;

listed! {
    /// How far the service's rollout is when the first action comes.
    Moment {
        /// Its first release has begun to start.
        First,
        /// Its second release is good.
        Steady,
        Migrating,
        AwaitingPromotion,
        /// One instance of a sound release is healthy.
        Rolling,
        Paused,
        RollingBack,
        Restarting,
    }
}

listed! {
    /// A verb or a fault.
    Action {
        PutSound,
        PutCrashing,
        PutHanging,
        ScaleUp,
        ScaleDown,
        Revert,
        Restart,
        Rebalance,
        Pause,
        Resume,
        Promote,
        Stop,
        Start,
        Drain,
        DrainWithVolumes,
        ResumeWorkers,
        PowerOff,
        PowerOn,
        Crash,
        GoodKey,
        BadKey,
        /// A task that takes whatever room becomes free.
        QueueTask,
        UrgentTask,
    }
}

/// What the operator expects of the service.
#[derive(Clone, Debug, Default)]
pub struct Intent {
    /// What was put or reverted to last.
    pub release: Option<Release>,
    pub count: u32,
    pub is_stopped: bool,
    pub is_paused: bool,
    /// The releases that were good, in order, without those that a revert has left.
    pub good: Vec<Release>,
    /// The last verb that chose a release was a revert, which has not finished.
    pub is_reverting: bool,
    pub has_rolled_back: bool,
    /// The instances with task ids up to this one are to be replaced.
    pub restarted_up_to: u64,
    /// A fault may have failed a sound release.
    pub has_had_bad_key: bool,
    pub drained: Vec<u64>,
    pub moves_volumes: bool,
    /// Other tasks compete for the room.
    pub tasks: Vec<u64>,
    releases: u32,
}

pub struct Incident {
    pub cluster: Cluster,
    pub machines: Machines,
    pub kind: Kind,
    pub room: Room,
    pub intent: Intent,
    /// The service's `update.parallel`.
    pub parallel: usize,
}

impl Incident {
    /// A cluster without the service.
    pub fn new(kind: Kind, room: Room) -> Self {
        let machines = Machines::new(room);
        let cluster = Cluster::new(machines.all.keys().copied());
        let count = if kind == Kind::Vm { 1 } else { COUNT };
        let mut it = Self { cluster, machines, kind, room, intent: Intent { count, ..Intent::default() }, parallel: 1 };
        let namespace = v1::Namespace {
            name: "team".into(),
            drivers: vec!["process".into(), "qemu".into(), "container".into()],
            quota: (room == Room::Scarce).then(|| v1::Quota { cpu_milli: Some(QUOTA), ..Default::default() }),
            ..Default::default()
        };
        let change = Some(change_access::Change::CreateNamespace(namespace));
        it.cluster.execute(Command::ChangeAccess(v1::ChangeAccess { change })).unwrap();
        it.tick();
        it
    }

    pub fn at(kind: Kind, room: Room, moment: Moment) -> Self {
        let mut it = Self::new(kind, room);
        it.put(Quality::Sound, 0);
        if moment == Moment::First {
            it.until(|it| it.machines.processes.values().any(|process| process.place.is_some()));
            return it;
        }
        it.settle();
        it.put(Quality::Sound, 0);
        it.settle();
        let has_newest = |it: &Self| it.serving().values().any(|process| process.release == it.intent.release);
        match moment {
            Moment::First | Moment::Steady => {}
            Moment::Migrating => {
                it.put(Quality::Sound, 0);
                it.tick();
            }
            Moment::AwaitingPromotion => {
                it.put(Quality::Sound, 1);
                it.settle();
            }
            Moment::Rolling | Moment::Paused => {
                it.put(Quality::Sound, 0);
                it.until(has_newest);
                if moment == Moment::Paused {
                    it.act(Action::Pause);
                }
            }
            Moment::RollingBack => {
                it.put(Quality::Crashes, 0);
                it.until(|it| it.intent.has_rolled_back);
            }
            Moment::Restarting => it.act(Action::Restart),
        }
        it
    }

    pub fn fork(&mut self) -> Self {
        Self { cluster: self.cluster.fork(), machines: self.machines.clone(), intent: self.intent.clone(), ..*self }
    }

    pub fn job(&self) -> (Job, JobSpec) {
        let rows = self.cluster.view().1;
        let job = job::find(&rows, NAME).unwrap().unwrap();
        let spec = job::spec(&rows, &job).unwrap();
        (job, spec)
    }

    pub fn wait(&mut self, span_ms: u64) {
        (0..span_ms / TICK_MS).for_each(|_| _ = self.tick());
    }

    pub fn until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        let deadline = self.cluster.now_ms + 300_000;
        while !is_reached(self) {
            assert!(self.cluster.now_ms < deadline, "it has not happened: {:?}", self.job().0);
            self.tick();
        }
    }

    /// Does one action, and lets a little time pass.
    pub fn act(&mut self, action: Action) {
        let before = self.phase();
        let refusal = self.perform(action).err().unwrap_or_default();
        self.cluster.say(format_args!("== {action:?} {refusal}"));
        let event = match action {
            _ if !refusal.is_empty() => None,
            Action::PutSound | Action::PutCrashing | Action::PutHanging | Action::Start => Some(Event::Put),
            Action::ScaleUp | Action::ScaleDown | Action::Revert => Some(Event::Put),
            Action::Restart => Some(Event::Restart),
            Action::Pause => Some(Event::Pause),
            Action::Resume => Some(Event::Resume),
            Action::Promote => Some(Event::Promote),
            Action::Stop => Some(Event::Stop),
            _ => None,
        };
        self.check_transition(before, event.as_slice());
        self.wait(GAP_MS);
    }

    pub fn perform(&mut self, action: Action) -> Result<(), String> {
        match action {
            Action::PutSound => self.put(Quality::Sound, 0),
            Action::PutCrashing => self.put(Quality::Crashes, 0),
            Action::PutHanging => self.put(Quality::Hangs, 0),
            Action::ScaleUp => self.scale(self.intent.count + 1)?,
            Action::ScaleDown => self.scale(self.intent.count.saturating_sub(2))?,
            Action::Revert => self.revert()?,
            Action::Restart => {
                self.control(Verb::Restart)?;
                self.intent.restarted_up_to = self.cluster.view().0.tasks_submitted;
            }
            Action::Rebalance => self.control(Verb::Rebalance)?,
            Action::Pause | Action::Resume => {
                self.control(if action == Action::Pause { Verb::Pause } else { Verb::Resume })?;
                self.intent.is_paused = action == Action::Pause;
            }
            Action::Promote => self.control(Verb::Promote)?,
            Action::Stop => {
                self.cluster.execute(Command::StopJob(v1::StopJob { name: NAME.into(), ..Default::default() }))?;
                self.intent.is_stopped = true;
            }
            Action::Start => self.put_spec(self.job().1)?,
            Action::Drain | Action::DrainWithVolumes => self.drain(self.busiest(), action == Action::DrainWithVolumes),
            Action::ResumeWorkers => {
                for worker in std::mem::take(&mut self.intent.drained) {
                    self.set_status(worker, WorkerStatus::Online, false);
                }
                self.intent.moves_volumes = false;
            }
            Action::PowerOff => self.machines.power_off(self.busiest()),
            Action::PowerOn => self.machines.all.values_mut().for_each(|machine| machine.is_up = true),
            Action::Crash => {
                let instances = self.machines.processes.values_mut().filter(|it| it.place.is_some());
                instances.take(1).for_each(|process| process.is_killed = true);
            }
            Action::GoodKey | Action::BadKey => {
                let is_bad = action == Action::BadKey && self.kind != Kind::Vm;
                self.machines.config = Config { number: self.machines.config.number + 1, is_bad };
                self.intent.has_had_bad_key |= is_bad;
            }
            Action::QueueTask => self.submit(0),
            Action::UrgentTask => self.submit(1),
        }
        Ok(())
    }

    /// The worker of the oldest instance that runs. It may be down, if none runs.
    fn busiest(&self) -> u64 {
        let down = self.machines.all.iter().find(|(_, machine)| !machine.is_up).map(|(id, _)| *id);
        let oldest = self.machines.processes.values().find(|it| it.place.is_some()).map(|it| it.worker);
        // A second fault or drain hits the same worker.
        down.or(self.intent.drained.first().copied()).or(oldest).unwrap_or(2)
    }

    pub fn drain(&mut self, worker: u64, moves_volumes: bool) {
        self.set_status(worker, WorkerStatus::Draining, moves_volumes);
        self.intent.drained.push(worker);
        self.intent.moves_volumes |= moves_volumes;
    }

    fn set_status(&mut self, worker: u64, status: WorkerStatus, moves_volumes: bool) {
        let set =
            v1::SetWorkerStatus { worker, status: status.into(), wish: true, moves_volumes, ..Default::default() };
        self.cluster.execute(Command::SetWorkerStatus(set)).unwrap();
    }

    pub fn submit(&mut self, priority: i32) {
        let resources = Some(Resources { cpu_milli: 600, ..Resources::default() });
        let spec = Some(v1::TaskSpec { command: vec!["work".into()], resources, ..Default::default() });
        let scheduling = Some(v1::Scheduling { priority, ..Default::default() });
        let options = Some(v1::TaskOptions { scheduling, ..Default::default() });
        self.cluster.execute(Command::SubmitWith(v1::SubmitWith { spec, options, ..Default::default() })).unwrap();
        self.intent.tasks.push(self.cluster.view().0.tasks_submitted);
    }

    fn control(&mut self, verb: Verb) -> Result<(), String> {
        self.cluster.execute(Command::ControlJob(v1::ControlJob { name: NAME.into(), verb: verb.into() })).map(drop)
    }

    pub fn put(&mut self, quality: Quality, canary: u32) {
        self.intent.releases += 1;
        let release = Release { number: self.intent.releases, quality, canary };
        if let Err(why) = self.put_spec(self.kind.spec(release, self.intent.count)) {
            return assert!(why.contains("quota") && self.intent.count > 4, "{why}");
        }
        (self.intent.release, self.intent.is_reverting, self.intent.has_rolled_back) = (Some(release), false, false);
    }

    pub fn put_spec(&mut self, spec: JobSpec) -> Result<(), String> {
        self.cluster.execute(Command::PutJob(v1::PutJob { spec: Some(spec), ..Default::default() }))?;
        self.intent.is_paused &= !std::mem::take(&mut self.intent.is_stopped);
        Ok(())
    }

    pub fn scale(&mut self, count: u32) -> Result<(), String> {
        if self.kind == Kind::AllWorkers {
            return Err("it has no count".into());
        }
        let mut spec = self.job().1;
        spec.service.iter_mut().for_each(|service| service.count = count);
        self.put_spec(spec)?;
        self.intent.count = count;
        Ok(())
    }

    fn revert(&mut self) -> Result<(), String> {
        let Intent { release, good, is_reverting, has_rolled_back, .. } = &self.intent;
        let target = match *is_reverting || *has_rolled_back {
            true => *release,
            false => good.iter().rev().find(|good| Some(**good) != *release).copied(),
        };
        let reverted =
            self.cluster.execute(Command::RevertJob(v1::RevertJob { name: NAME.into(), ..Default::default() }));
        assert_eq!(reverted.is_ok(), target.is_some(), "revert to {target:?}: {reverted:?}");
        reverted?;
        let intent = &mut self.intent;
        if let Some(left) = intent.release.filter(|release| Some(*release) != target) {
            intent.good.retain(|good| *good != left);
            intent.is_reverting = true;
        }
        (intent.is_paused, intent.is_stopped) = (false, false);
        intent.release = target;
        Ok(())
    }
}
