//! An operator's verbs and the faults between them. [`Intent`] follows only the help texts, and what `job status` shows.

use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{self, Job, JobSpec, Resources, WorkerStatus};
use cairn_model::rules::service::rollout::Event;
use cairn_state::job;

use super::listed;
use super::oracle::{CONVERGES, OBEYS};
use super::service::{COUNT, Kind, NAME, Quality, Release};
use crate::machines::Config;
use crate::world::World;

/// The time between two actions.
const GAP_MS: u64 = 4_000;
/// The CPU quota with scarce room: four instances.
pub(crate) const QUOTA: u64 = 2_400;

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
pub(crate) struct Intent {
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

impl Intent {
    pub(crate) fn new(kind: Kind) -> Self {
        Self { count: if kind == Kind::Vm { 1 } else { COUNT }, ..Self::default() }
    }
}

impl World {
    /// Deploys the service, and updates it as far as `moment`.
    pub(crate) fn reach(&mut self, moment: Moment) {
        self.put(Quality::Sound, 0);
        if moment == Moment::First {
            return self.until(|it| it.machines.processes.values().any(|process| process.place.is_some()));
        }
        self.settle();
        self.put(Quality::Sound, 0);
        self.settle();
        let has_newest = |it: &Self| it.serving().values().any(|process| process.release == it.intent.release);
        match moment {
            Moment::First | Moment::Steady => {}
            Moment::Migrating => {
                self.put(Quality::Sound, 0);
                self.tick();
            }
            Moment::AwaitingPromotion => {
                self.put(Quality::Sound, 1);
                self.settle();
            }
            Moment::Rolling | Moment::Paused => {
                self.put(Quality::Sound, 0);
                self.until(has_newest);
                if moment == Moment::Paused {
                    self.act(Action::Pause);
                }
            }
            Moment::RollingBack => {
                self.put(Quality::Crashes, 0);
                self.until(|it| it.intent.has_rolled_back);
            }
            Moment::Restarting => self.act(Action::Restart),
        }
    }

    pub(crate) fn job(&self) -> (Job, JobSpec) {
        let rows = self.cluster.view().1;
        let job = job::find(&rows, NAME).unwrap().unwrap();
        let spec = job::spec(&rows, &job).unwrap();
        (job, spec)
    }

    pub(crate) fn until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        let deadline = self.cluster.now_ms + 300_000;
        while !is_reached(self) {
            self.expect(self.cluster.now_ms < deadline, CONVERGES, || format!("it stays at {:?}", self.job().0));
            self.tick();
        }
    }

    /// Does one action, and lets a little time pass.
    pub(crate) fn act(&mut self, action: Action) {
        if self.intent.release.is_none() {
            self.put(Quality::Sound, 0);
            return self.wait(GAP_MS);
        }
        let before = self.watched_phase();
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
        if let Some(before) = before {
            self.check_transition(before, event.as_slice());
        }
        self.wait(GAP_MS);
    }

    pub(crate) fn perform(&mut self, action: Action) -> Result<(), String> {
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
                self.cluster.request(Command::StopJob(v1::StopJob { name: NAME.into(), ..Default::default() }))?;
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
            Action::PowerOn => self.machines.mend(),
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

    pub(crate) fn drain(&mut self, worker: u64, moves_volumes: bool) {
        self.set_status(worker, WorkerStatus::Draining, moves_volumes);
        self.intent.drained.push(worker);
        self.intent.moves_volumes |= moves_volumes;
    }

    fn set_status(&mut self, worker: u64, status: WorkerStatus, moves_volumes: bool) {
        let set =
            v1::SetWorkerStatus { worker, status: status.into(), wish: true, moves_volumes, ..Default::default() };
        self.demand(Command::SetWorkerStatus(set));
    }

    pub(crate) fn submit(&mut self, priority: i32) {
        let resources = Some(Resources { cpu_milli: 600, ..Resources::default() });
        let spec = Some(v1::TaskSpec { command: vec!["work".into()], resources, ..Default::default() });
        let scheduling = Some(v1::Scheduling { priority, ..Default::default() });
        let options = Some(v1::TaskOptions { scheduling, ..Default::default() });
        self.demand(Command::SubmitWith(v1::SubmitWith { spec, options, ..Default::default() }));
        self.intent.tasks.push(self.cluster.view().0.tasks_submitted);
    }

    /// Sends a command that only another user's doing may get refused.
    pub(crate) fn demand(&mut self, command: Command) {
        let result = self.cluster.request(command);
        self.expect(result.is_ok(), OBEYS, || format!("{result:?}"));
    }

    fn control(&mut self, verb: Verb) -> Result<(), String> {
        self.cluster.request(Command::ControlJob(v1::ControlJob { name: NAME.into(), verb: verb.into() })).map(drop)
    }

    pub(crate) fn put(&mut self, quality: Quality, canary: u32) {
        self.intent.releases += 1;
        let release = Release { number: self.intent.releases, quality, canary };
        if let Err(why) = self.put_spec(self.kind.spec(release, self.intent.count)) {
            return self.expect(why.contains("quota") && self.intent.count > 4, OBEYS, || why);
        }
        (self.intent.release, self.intent.is_reverting, self.intent.has_rolled_back) = (Some(release), false, false);
    }

    pub(crate) fn put_spec(&mut self, spec: JobSpec) -> Result<(), String> {
        self.cluster.request(Command::PutJob(v1::PutJob { spec: Some(spec), ..Default::default() }))?;
        self.intent.is_paused &= !std::mem::take(&mut self.intent.is_stopped);
        Ok(())
    }

    pub(crate) fn scale(&mut self, count: u32) -> Result<(), String> {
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
            self.cluster.request(Command::RevertJob(v1::RevertJob { name: NAME.into(), ..Default::default() }));
        self.expect(reverted.is_ok() == target.is_some(), OBEYS, || format!("revert to {target:?}: {reverted:?}"));
        reverted?;
        let intent = &mut self.intent;
        if let Some(left) = intent.release.filter(|release| Some(*release) != target) {
            intent.good.retain(|good| *good != left);
            intent.is_reverting = true;
        }
        (intent.is_paused, intent.is_stopped) = (false, false);
        intent.release = target.or(intent.release);
        Ok(())
    }
}
