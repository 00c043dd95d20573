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
use cairn_model::proto::v1::{StopTask, Task};
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::service::rollout::{Event, Phase};
use cairn_model::time::ClusterTime;
use cairn_state::{job, service, task};

use super::machines::Process;
use super::operator::{Action, Incident, QUOTA, TICK_MS};
use super::service::{DEADLINE_MS, Kind, NAME, Quality, Release, Room};

/// For so long nothing must have happened before a service that has not converged counts as settled.
const QUIET_MS: u64 = DEADLINE_MS + 24_000;
/// A crash loop is never quiet.
const SETTLE_MAX_MS: u64 = 300_000;

impl Incident {
    /// Lets the workers and then the leader take one step. Returns whether anything has happened.
    pub fn tick(&mut self) -> bool {
        self.cluster.now_ms += TICK_MS;
        let (head, rows) = self.cluster.view();
        let (reports, renewals) = self.machines.step(&head, &rows, self.cluster.now_ms);
        drop(rows);
        let has_reports = !reports.is_empty();
        let phase = self.intent.release.map(|_| self.phase());
        self.cluster.send([reports, renewals].concat());
        self.check_processes();
        let phase = phase.map(|phase| self.check_transition(phase, &[Event::Migrated]));
        let before = self.sound_places();
        let has_decided = self.cluster.control();
        if let Some(phase) = phase.filter(|_| has_decided) {
            self.check_transition(phase, &[Event::Proven, Event::Failed]);
            self.check_capacity(&before);
            self.follow_status();
        }
        self.cluster.schedule() || has_decided || has_reports
    }

    /// Runs until the service has converged, or nothing happens any more.
    pub fn settle(&mut self) {
        let (began, mut active) = (self.cluster.now_ms, self.cluster.now_ms);
        while self.cluster.now_ms < (active + QUIET_MS).min(began + SETTLE_MAX_MS) {
            if self.tick() {
                active = self.cluster.now_ms;
            } else if self.deviation().is_none() {
                return;
            }
        }
    }

    fn instances(&self) -> Vec<Task> {
        let all = service::instances(&self.cluster.view().1, NAME).unwrap();
        all.into_iter().filter(|task| !task::is_ended(task)).collect()
    }

    /// The processes that may have their place's address, by task.
    pub fn serving(&self) -> BTreeMap<u64, Process> {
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
        assert!(
            before.is_subset(&after) || after.len() >= least,
            "the leader has taken sound instances from the places {before:?} down to {after:?}, of {wanted}"
        );
    }

    pub fn phase(&self) -> Phase {
        let (job, spec) = self.job();
        Phase::of(&job, &spec)
    }

    /// Checks that the phase is as before, or that one of these events leads to it. Returns it.
    pub fn check_transition(&self, before: Phase, events: &[Event]) -> Phase {
        let after = self.phase();
        let is_listed = events.iter().any(|event| before.after(*event).contains(&after));
        assert!(after == before || is_listed, "the table has no way from {before:?} to {after:?} by {events:?}");
        after
    }

    fn check_processes(&self) {
        let mut places: Vec<u32> = self.machines.processes.values().filter_map(|it| it.place).collect();
        places.sort_unstable();
        assert!(
            !self.kind.is_single() || places.windows(2).all(|two| two[0] != two[1]),
            "two run in a place: {places:?}"
        );
        let migrations = &self.machines.migrations;
        assert!(migrations.is_sorted(), "an old migration has run: {migrations:?}");
    }

    /// Notes rollbacks and good releases, as an operator who watches `job status` does.
    fn follow_status(&mut self) {
        let ((job, spec), intent) = (self.job(), &mut self.intent);
        let (newest, expected) = (Release::of_spec(&spec), intent.release.unwrap());
        if newest != expected {
            let why = job::get(&self.cluster.view().1, NAME).unwrap().versions.pop().unwrap().why;
            assert!(!why.is_empty(), "{newest:?} is in force, and not {expected:?}");
            assert!(!intent.is_reverting && !intent.is_paused, "a revert or a paused update was rolled back: {why}");
            assert_eq!(Some(&newest), intent.good.last(), "{why}");
            assert!(expected.quality != Quality::Sound || intent.has_had_bad_key, "a sound release {why}");
            (intent.release, intent.has_rolled_back) = (Some(newest), true);
        }
        if job.good_version == job.version {
            intent.is_reverting = false;
            if intent.good.last() != Some(&newest) {
                intent.good.push(newest);
            }
        }
    }

    /// How the service differs from what the operator has asked for, if it does.
    pub fn deviation(&self) -> Option<String> {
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

    pub fn problems(&self) -> Vec<Problem> {
        let (head, rows) = self.cluster.view();
        Findings::of_state(&head, &rows, ClusterTime(self.cluster.now_ms)).unwrap().problems
    }

    /// What the list of problems says of the service.
    pub fn causes(&self) -> Vec<String> {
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
    pub fn conclude(&mut self) {
        self.settle();
        let (job, spec) = self.job();
        if let Some(deviation) = self.deviation().filter(|_| !job.paused && !service::awaits_promotion(&job, &spec)) {
            assert!(self.is_hindered(), "nothing is in the way, but {deviation}; {:?}", self.causes());
            assert!(!self.causes().is_empty(), "no cause is named, but {deviation}");
            let is_told = job.status.as_ref().is_some_and(|it| !it.halted.is_empty());
            assert!(job.good_version == job.version || is_told, "the rollout goes on past its deadline: {deviation}");
        }
        assert_eq!(job.paused, self.intent.is_paused);
        self.check_quota();
        self.heal();
        self.settle();
        if self.perform(Action::Promote).is_ok() {
            self.settle();
        }
        assert_eq!(self.deviation(), None, "after everything was repaired; {:?}", self.causes());
        self.cluster.assert_consistent();
    }

    fn check_quota(&self) {
        let sizes = self.instances().into_iter().map(|it| (it.instance.as_ref().unwrap().place, task::wanted(&it)));
        let used: u64 = sizes.collect::<BTreeMap<_, _>>().values().map(|it| it.cpu_milli).sum();
        assert!(self.room == Room::Ample || used <= QUOTA, "{used}m are in use");
    }

    fn heal(&mut self) {
        self.cluster.say(format_args!("== repair"));
        for id in std::mem::take(&mut self.intent.tasks) {
            self.cluster.execute(Command::StopTask(StopTask { id })).unwrap();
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
}
