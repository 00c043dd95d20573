//! An operator's expectations:
//!
//! - A verb that was accepted has done what its help says, once nothing is in its way.
//! - No decision of the leader takes sound instances below what `update.parallel` allows.
//! - The service converges, or its status or the list of problems says why not.

use std::collections::{BTreeMap, BTreeSet};

use cairn_control::problems::Findings;
use cairn_model::ids::TaskId;
use cairn_model::problems::Problem;
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{self, StopTask, Task, Volume};
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::service::rollout::{Event, Phase};
use cairn_model::time::ClusterTime;
use cairn_state::{job, service, task, volume};

use super::operator::{Action, QUOTA};
use super::service::{DEADLINE_MS, Kind, NAME, Quality, Release, Room};
use crate::machines::Process;
use crate::world::{Trust, World};

pub(crate) const OBEYS: &str = "a verb does what its help says";
pub(crate) const CONVERGES: &str = "a service converges, or says why not";
const CAPACITY: &str = "an update leaves enough sound instances";
const PHASES: &str = "a rollout keeps to its phases";
const ALONE: &str = "a single instance or a migration has no rival";

/// For so long nothing must have happened before a service that has not converged counts as settled.
const QUIET_MS: u64 = DEADLINE_MS + 24_000;
/// A crash loop is never quiet.
const SETTLE_MAX_MS: u64 = 300_000;

/// The service just before a decision of the leader.
pub(crate) struct Watched {
    phase: Phase,
    sound_places: BTreeSet<u32>,
}

impl World {
    /// Reports an expectation that does not hold, unless other users have had a hand in the run.
    pub(crate) fn expect(&self, holds: bool, promise: &'static str, what: impl FnOnce() -> String) {
        if !holds && self.trust == Trust::Operated {
            self.violate(promise, what());
        }
    }

    /// The phase of the service, if the operator's expectations apply.
    pub(crate) fn watched_phase(&self) -> Option<Phase> {
        (self.trust == Trust::Operated && self.intent.release.is_some()).then(|| self.phase())
    }

    /// The workers' reports have been applied. `before` is the phase before them.
    pub(crate) fn check_reports(&self, before: Phase) -> Watched {
        self.check_processes();
        Watched { phase: self.check_transition(before, &[Event::Migrated]), sound_places: self.sound_places() }
    }

    /// The leader has decided something.
    pub(crate) fn check_decision(&mut self, before: Watched) {
        self.check_transition(before.phase, &[Event::Proven, Event::Failed]);
        self.check_capacity(&before.sound_places);
        self.follow_status();
    }

    /// Runs until the service has converged, or nothing happens any more.
    pub(crate) fn settle(&mut self) {
        let (began, mut active) = (self.cluster.now_ms, self.cluster.now_ms);
        while self.cluster.now_ms < (active + QUIET_MS).min(began + SETTLE_MAX_MS) {
            if self.tick() {
                active = self.cluster.now_ms;
            } else if self.deviation().is_none() {
                return;
            }
        }
    }

    pub(super) fn instances(&self) -> Vec<Task> {
        let all = service::instances(&self.cluster.view().1, NAME).unwrap();
        all.into_iter().filter(|task| !task::is_ended(task)).collect()
    }

    /// The processes that may have their place's address, by task.
    pub(crate) fn serving(&self) -> BTreeMap<u64, Process> {
        let rows = self.cluster.view().1;
        let serves =
            |it: &&Process| task::find(&rows, TaskId(it.task)).unwrap().is_some_and(|it| it.job == NAME && is_fit(&it));
        self.machines.processes.values().filter(serves).map(|it| (it.task, it.clone())).collect()
    }

    fn wanted(&self) -> BTreeSet<u32> {
        let is_usable = |id: &&u64| self.machines.all[*id].is_up && !self.intent.drained.contains(id);
        match self.kind {
            _ if self.intent.is_stopped => BTreeSet::new(),
            Kind::AllWorkers => self.machines.all.keys().filter(is_usable).map(|id| *id as u32).collect(),
            _ => (0..self.intent.count).collect(),
        }
    }

    fn sound_places(&self) -> BTreeSet<u32> {
        &self.serving().values().filter(|it| it.is_sound()).filter_map(|it| it.place).collect() & &self.wanted()
    }

    fn check_capacity(&self, before: &BTreeSet<u32>) {
        // For some seconds the leader cannot know that a worker is dead.
        let is_unnoticed =
            |task: &Task| is_fit(task) && !self.machines.all[&task.attempts.last().unwrap().worker].is_up;
        if self.machines.all.values().any(|machine| !machine.is_up) && self.instances().iter().any(is_unnoticed) {
            return;
        }
        let (after, wanted) = (self.sound_places(), self.wanted().len());
        let has_spare_room = self.room == Room::Ample
            && matches!(self.kind, Kind::Plain | Kind::Networked | Kind::Deployment | Kind::Actors);
        let least = wanted.saturating_sub(if has_spare_room { 0 } else { self.parallel });
        self.expect(before.is_subset(&after) || after.len() >= least, CAPACITY, || {
            format!("the leader has taken sound instances from the places {before:?} down to {after:?}, of {wanted}")
        });
    }

    pub(crate) fn phase(&self) -> Phase {
        let (job, spec) = self.job();
        Phase::of(&job, &spec)
    }

    /// Checks that the phase is as before, or that one of these events leads to it. Returns it.
    pub(crate) fn check_transition(&self, before: Phase, events: &[Event]) -> Phase {
        let after = self.phase();
        let is_listed = events.iter().any(|event| before.after(*event).contains(&after));
        self.expect(after == before || is_listed, PHASES, || {
            format!("no way leads from {before:?} to {after:?} by {events:?}")
        });
        after
    }

    fn check_processes(&self) {
        let mut places: Vec<u32> = self.machines.processes.values().filter_map(|it| it.place).collect();
        places.sort_unstable();
        let are_apart = places.windows(2).all(|two| two[0] != two[1]);
        self.expect(!self.kind.is_single() || are_apart, ALONE, || format!("two run in a place: {places:?}"));
        let migrations = &self.machines.migrations;
        self.expect(migrations.is_sorted(), ALONE, || format!("an old migration has run: {migrations:?}"));
    }

    /// Notes rollbacks and good releases, as an operator who watches `job status` does.
    fn follow_status(&mut self) {
        let ((job, spec), intent) = (self.job(), &self.intent);
        let (newest, expected) = (Release::of_spec(&spec), intent.release.unwrap());
        if newest != expected {
            let why = job::get(&self.cluster.view().1, NAME).unwrap().versions.pop().unwrap().why;
            self.expect(!why.is_empty(), OBEYS, || format!("{newest:?} is in force, and not {expected:?}"));
            let is_held = intent.is_reverting || intent.is_paused;
            self.expect(!is_held, OBEYS, || format!("a revert or a paused update was rolled back: {why}"));
            self.expect(Some(&newest) == intent.good.last(), OBEYS, || {
                format!("{newest:?} is not the last good release: {why}")
            });
            let may_fail = expected.quality != Quality::Sound || intent.has_had_bad_key;
            self.expect(may_fail, OBEYS, || format!("a sound release {why}"));
            (self.intent.release, self.intent.has_rolled_back) = (Some(newest), true);
        }
        let intent = &mut self.intent;
        if job.good_version == job.version {
            intent.is_reverting = false;
            if intent.good.last() != Some(&newest) {
                intent.good.push(newest);
            }
        }
    }

    /// How the service differs from what the operator has asked for, if it does.
    pub(crate) fn deviation(&self) -> Option<String> {
        let (serving, intent) = (self.serving(), &self.intent);
        let mut places: Vec<u32> = serving.values().filter_map(|it| it.place).collect();
        places.sort_unstable();
        let is_wrong = |it: &&Process| {
            it.release != intent.release
                || !it.is_sound()
                || it.task <= intent.restarted_up_to
                || it.config.is_some_and(|config| config != self.machines.config)
                || intent.drained.contains(&it.worker)
        };
        let is_reachable =
            |it: &&Task| task::current(it).is_none_or(|attempt| self.machines.all[&attempt.worker].is_up);
        let (job, instances) = (self.job().0, self.instances());
        if !places.iter().eq(&self.wanted()) {
            Some(format!("the places {places:?} serve, and not {:?}", self.wanted()))
        } else if let Some(process) = serving.values().find(is_wrong) {
            Some(format!("{process:?} serves"))
        } else if self.kind == Kind::Deployment && !places.is_empty() && job.deployments.len() != 1 {
            Some(format!("it has the deployments {:?}", job.deployments))
        } else if instances.iter().filter(is_reachable).count() > places.len() {
            Some("surplus instances are left".into())
        } else {
            (job.good_version != job.version && !places.is_empty()).then(|| "its version is not good".into())
        }
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let (head, rows) = self.cluster.view();
        Findings::of_state(&head, &rows, ClusterTime(self.cluster.now_ms)).unwrap().problems
    }

    /// What the list of problems says of the service.
    pub(crate) fn causes(&self) -> Vec<String> {
        let problems = self.problems();
        let is_cause = |kind: &str| kind != "update_rolled_back";
        problems.into_iter().filter(|it| it.name == NAME && is_cause(it.kind.name())).map(|it| it.text).collect()
    }

    /// Whether something that the operator knows of may keep the service from converging.
    fn is_hindered(&self) -> bool {
        let (intent, is_down) = (&self.intent, self.machines.all.values().any(|machine| !machine.is_up));
        let lacks_worker = is_down || !intent.drained.is_empty();
        let lacks_place = match self.kind {
            _ if self.room == Room::Scarce => lacks_worker || intent.count > 3 || !intent.tasks.is_empty(),
            Kind::Plain | Kind::Exclusive | Kind::AllWorkers | Kind::Networked | Kind::Deployment | Kind::Actors => {
                false
            }
            Kind::Volumes | Kind::Vm => is_down || lacks_worker && !intent.moves_volumes,
            Kind::FixedPort => intent.count + u32::from(lacks_worker) > 4,
            // Two of the four workers share a zone.
            Kind::Apart => intent.count > 3 || lacks_worker && [2, 5].iter().all(|id| self.is_usable(*id)),
        };
        lacks_place || self.machines.config.is_bad || intent.release.is_some_and(|it| it.quality != Quality::Sound)
    }

    fn is_usable(&self, worker: u64) -> bool {
        self.machines.all[&worker].is_up && !self.intent.drained.contains(&worker)
    }

    /// Checks where the incident ends, and where it ends once the operator has removed every obstacle.
    pub(crate) fn conclude(&mut self) {
        self.settle();
        let (job, spec) = self.job();
        if let Some(deviation) = self.deviation().filter(|_| !job.paused && !service::awaits_promotion(&job, &spec)) {
            self.expect(self.is_hindered(), CONVERGES, || {
                format!("nothing is in the way, but {deviation}; {:?}", self.causes())
            });
            self.expect(!self.causes().is_empty(), CONVERGES, || format!("no cause is named, but {deviation}"));
            let is_told = job.status.as_ref().is_some_and(|it| !it.halted.is_empty());
            let is_over = job.good_version == job.version || is_told;
            self.expect(is_over, CONVERGES, || format!("the rollout goes on past its deadline: {deviation}"));
        }
        self.expect(job.paused == self.intent.is_paused, OBEYS, || format!("paused is {}", job.paused));
        self.check_quota();
        self.heal();
        self.settle();
        if self.perform(Action::Promote).is_ok() {
            self.settle();
        }
        let deviation = self.deviation();
        self.expect(deviation.is_none(), CONVERGES, || {
            format!("after all repairs, {deviation:?}; {:?}", self.causes())
        });
        self.check_invariants();
    }

    fn check_quota(&self) {
        let sizes = self.instances().into_iter().map(|it| (it.instance.as_ref().unwrap().place, task::wanted(&it)));
        let used: u64 = sizes.collect::<BTreeMap<_, _>>().values().map(|it| it.cpu_milli).sum();
        self.expect(self.room == Room::Ample || used <= QUOTA, "a namespace keeps its quota", || {
            format!("{used}m are in use")
        });
    }

    fn heal(&mut self) {
        self.cluster.say(format_args!("== repair"));
        for id in std::mem::take(&mut self.intent.tasks) {
            self.demand(Command::StopTask(StopTask { id }));
        }
        let key = self.machines.config.is_bad.then_some(Action::GoodKey);
        let start = self.intent.is_stopped.then_some(Action::Start);
        for action in
            [Action::PowerOn, Action::ResumeWorkers].into_iter().chain(key).chain(start).chain([Action::Resume])
        {
            self.perform(action).unwrap();
        }
        if self.intent.count > 3 {
            self.scale(3).unwrap();
        }
        // No release that works is left to roll back to.
        if self.intent.release.is_some_and(|it| it.quality != Quality::Sound) {
            self.settle();
        }
        if self.intent.release.is_some_and(|it| it.quality != Quality::Sound) {
            let was_never_good = self.job().0.good_version == 0;
            self.put(Quality::Sound, 0);
            // No move could know that a larger release would follow.
            if was_never_good && (self.kind, self.room) == (Kind::Volumes, Room::Scarce) {
                self.settle();
                let homes: Vec<u64> = (0..self.intent.count).map(|place| self.volume(place).home).collect();
                let shared =
                    (0..homes.len()).find(|place| homes[*place] > 0 && homes[..*place].contains(&homes[*place]));
                shared.into_iter().for_each(|place| self.order(place as u32, Verb::Move, 0).unwrap());
            }
        }
    }

    pub(crate) fn volume(&self, place: u32) -> Volume {
        let owner = if self.kind == Kind::Vm { NAME.into() } else { format!("{NAME}/{place}") };
        volume::of_owner(&self.cluster.view().1, &owner).unwrap().unwrap()
    }

    pub(crate) fn order(&mut self, place: u32, verb: Verb, to: u64) -> Result<(), String> {
        let order = Some(v1::VolumeOrder { id: self.cluster.now_ms, verb: verb.into(), to, ..Default::default() });
        self.cluster.request(Command::OrderVolume(v1::OrderVolume { job: self.volume(place).owner(), order })).map(drop)
    }
}
