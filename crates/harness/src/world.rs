//! Performs the steps of a plan, and lets the workers and the leader take their turns between them.

use std::rc::Rc;

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::{self, MemberRole, WorkerStatus, change_access};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::kind::{Sender, traits};
use cairn_state::{command, format, member};

use crate::cluster::{Cluster, needed_format};
use crate::commands::{self, Draw, Source};
use crate::incident::{Intent, Kind, QUOTA, Room};
use crate::machines::Machines;
use crate::models::{self, Models};
use crate::observer::{News, Observer};
use crate::plan::{Choices, Generated, Plan, Setup, Step};

/// The workers and the leader take a turn this often.
pub(crate) const TICK_MS: u64 = 2_000;
/// The invariants take longer to check than a step, so only every so many steps do that.
const STEPS_PER_CHECK: u64 = 40;
/// After the last step of a busy run, this outlasts the patience of most oracles.
const QUIET_MS: u64 = 130_000;

const INVARIANTS: &str = "the state keeps its invariants";

/// Which oracles still apply. A run begins at the highest level that its setup allows, and steps lower that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    /// Commands were forged, or had extreme values. The invariants and the models hold.
    Forged,
    /// Workers and the leader have told the truth, so the state must also agree with what has happened.
    Honest,
    /// Only the operator has acted, so the service must also do what that operator expects.
    Operated,
}

impl Trust {
    /// The highest level that a run can have after this step.
    pub fn after(step: &Step) -> Self {
        match step {
            Step::Act(_) | Step::Wait(_) | Step::Elect | Step::Restart | Step::Mend | Step::Upgrade => Self::Operated,
            Step::Command(Generated { is_forged: false, is_extreme: false, .. })
            | Step::Repeat(_)
            | Step::Secure
            | Step::PowerOff(_)
            | Step::Cut(_)
            | Step::DecideLate
            | Step::LoseBackups => Self::Honest,
            Step::Command(_) | Step::Jump(_) | Step::RemoveWorker => Self::Forged,
        }
    }
}

/// A cluster, its workers, and the operator of one service.
pub struct World {
    /// The server.
    pub cluster: Cluster,
    /// The workers.
    pub machines: Machines,
    /// Which oracles apply.
    pub trust: Trust,
    pub(crate) kind: Kind,
    pub(crate) room: Room,
    pub(crate) intent: Intent,
    /// The service's `update.parallel`.
    pub(crate) parallel: usize,
    favourites: Vec<u8>,
    /// The commands of clients and workers, which may arrive again.
    sent: Vec<v1::Command>,
    steps: u64,
    ticked_ms: u64,
}

impl World {
    /// Runs a plan to its end.
    pub fn run(plan: &Plan, observer: Rc<dyn Observer>) -> Self {
        let mut world = Self::new(plan.setup, observer);
        plan.steps.iter().for_each(|step| world.step_checked(step));
        world.finish();
        world
    }

    /// Founds the cluster, and brings its service to the setup's moment.
    pub fn new(setup: Setup, observer: Rc<dyn Observer>) -> Self {
        let Setup { format, room, kind, moment, favourites } = setup;
        let machines = Machines::new(room);
        let mut cluster = Cluster::found(format, &Vec::from_iter(machines.all.keys().copied()), observer);
        // Older formats keep the faults of their releases.
        let is_newest = format == format::NEWEST;
        cluster.models = is_newest.then(Models::default);
        let mut world = Self {
            ticked_ms: cluster.now_ms,
            cluster,
            machines,
            trust: if is_newest { Trust::Operated } else { Trust::Forged },
            kind,
            room,
            intent: Intent::new(kind),
            parallel: 1,
            favourites: Choices::Seeded(favourites).bytes(),
            sent: Vec::new(),
            steps: 0,
        };
        let namespace = v1::Namespace {
            name: "team".into(),
            drivers: vec!["process".into(), "qemu".into(), "container".into()],
            quota: (room == Room::Scarce).then(|| v1::Quota { cpu_milli: Some(QUOTA), ..Default::default() }),
            ..Default::default()
        };
        world.cluster.send(vec![
            Command::SetCredentialKey(v1::SetCredentialKey { key: vec![1; 32].into() }),
            Command::ChangeAccess(v1::ChangeAccess { change: Some(change_access::Change::CreateNamespace(namespace)) }),
            Command::EnableExecutor(commands::enable_executor()),
        ]);
        world.tick();
        if is_newest && let Some(moment) = moment {
            world.reach(moment);
        }
        world
    }

    /// A copy, with a new leader.
    #[cfg(test)]
    pub(crate) fn fork(&mut self) -> Self {
        let (cluster, machines, intent) = (self.cluster.fork(), self.machines.clone(), self.intent.clone());
        Self { cluster, machines, intent, favourites: self.favourites.clone(), sent: self.sent.clone(), ..*self }
    }

    /// Performs one step.
    pub fn step(&mut self, step: &Step) {
        self.trust = self.trust.min(Trust::after(step));
        if !matches!(step, Step::Act(_) | Step::Command(_)) {
            self.cluster.say(format_args!("== {step:?}"));
        }
        let worker = |position: u8| *self.machines.all.keys().cycle().nth(position.into()).unwrap();
        match *step {
            Step::Act(action) => self.act(action),
            Step::Wait(seconds) => self.wait(u64::from(seconds) * 1_000),
            Step::Command(ref generated) => self.generate(generated),
            Step::Repeat(back) => {
                if let Some(command) = self.sent.iter().rev().nth(back.into()) {
                    self.apply(&command.clone());
                }
            }
            Step::Secure => models::secure().into_iter().for_each(|kind| drop(self.cluster.request(kind))),
            Step::PowerOff(position) => self.machines.power_off(worker(position)),
            Step::Cut(position) => self.machines.cut(worker(position)),
            Step::Mend => self.machines.mend(),
            Step::LoseBackups => self.machines.restic.lose_backups(),
            Step::Elect | Step::Restart | Step::DecideLate => self.disturb_leader(step),
            Step::Jump(span_ms) => {
                self.cluster.now_ms += span_ms;
                self.ticked_ms += span_ms;
            }
            Step::RemoveWorker => {
                let last = *self.machines.all.keys().last().unwrap();
                if member::is_live(&self.cluster.view().1, NodeId(last)).unwrap() {
                    self.cluster.set_member(last, MemberRole::Removed);
                }
            }
            Step::Upgrade => self.cluster.raise_format(format::NEWEST),
        }
        self.tell_news();
        self.steps += 1;
    }

    /// Performs one step, and now and then checks the state's invariants.
    pub fn step_checked(&mut self, step: &Step) {
        self.step(step);
        if self.steps.is_multiple_of(STEPS_PER_CHECK) {
            self.check_invariants();
        }
    }

    /// Lets the cluster recover, and makes the last checks.
    pub fn finish(&mut self) {
        match self.trust {
            Trust::Operated if self.intent.release.is_some() => self.conclude(),
            Trust::Operated | Trust::Honest => {
                self.machines.mend();
                let has_work = self.cluster.view().0.tasks_submitted > 0;
                self.wait(if has_work { QUIET_MS } else { QUIET_MS / 5 });
            }
            Trust::Forged => {}
        }
        self.check_invariants();
        if self.trust < Trust::Operated && !self.cluster.replays() {
            self.violate("members agree", "a second member that applies the log has another state".into());
        }
    }

    /// Checks the invariants, and that no command has found its subject damaged.
    pub fn check_invariants(&self) {
        let (findings, damaged) = (self.cluster.findings(), self.cluster.view().0.damaged);
        if !findings.is_empty() {
            self.violate(INVARIANTS, findings.join("; "));
        }
        if damaged > 0 {
            self.violate(INVARIANTS, format!("commands have found {damaged} subjects damaged"));
        }
    }

    pub(crate) fn violate(&self, promise: &'static str, what: String) -> ! {
        self.cluster.observer.on_violation(promise, what)
    }

    pub(crate) fn wait(&mut self, span_ms: u64) {
        (0..span_ms / TICK_MS).for_each(|_| _ = self.tick());
    }

    /// Lets the workers and then the leader take a turn. Returns whether anything has happened.
    pub(crate) fn tick(&mut self) -> bool {
        self.ticked_ms += TICK_MS;
        self.cluster.now_ms = self.cluster.now_ms.max(self.ticked_ms);
        let (head, rows) = self.cluster.view();
        let (reports, renewals) = self.machines.step(&head, &rows, self.cluster.now_ms);
        drop(rows);
        self.tell_news();
        let has_reports = !reports.is_empty();

        let phase = self.watched_phase();
        self.cluster.send([reports, renewals].concat());
        let watched = phase.map(|phase| self.check_reports(phase));
        let has_decided = self.cluster.control();
        if has_decided && let Some(watched) = watched {
            self.check_decision(watched);
        }
        let has_assigned = self.cluster.schedule();

        if self.trust >= Trust::Honest
            && let Err((promise, what)) = self.machines.restic.check(&self.cluster)
        {
            self.violate(promise, what);
        }
        self.cluster.observer.on_tick(self);
        has_assigned || has_decided || has_reports
    }

    fn tell_news(&mut self) {
        for news in std::mem::take(&mut self.machines.news) {
            self.cluster.observer.on_news(&news, self);
        }
    }

    fn disturb_leader(&mut self, step: &Step) {
        match step {
            Step::Elect => self.cluster.elect(),
            Step::Restart => self.cluster.restart(),
            _ => self.cluster.decide_late(),
        }
        self.cluster.observer.on_news(&News::LeaderFailed, self);
    }

    fn generate(&mut self, generated: &Generated) {
        let until_ms = self.cluster.now_ms + u64::from(generated.pause_ms);
        while self.ticked_ms + TICK_MS <= until_ms {
            self.tick();
        }
        self.cluster.now_ms = until_ms;

        let choices = generated.choices.bytes();
        let draw = Draw::with_favourites(&choices, &self.favourites);
        let (head, rows) = self.cluster.view();
        let mut kind = commands::generate(&Source { draw: &draw, head: &head, rows: &rows }, generated);
        drop(rows);
        if !generated.is_forged && is_claim_about_a_worker(&kind) {
            return;
        }
        if matches!(traits(&kind).sender, Sender::Leader) {
            if traits(&kind).format <= head.format {
                self.apply(&command::plain(ROOT, kind));
            }
            return;
        }
        if generated.is_extreme {
            kind = commands::distort(&draw, kind);
        }

        // This is what a member does before it proposes a command.
        let seq = head.applied_index;
        if let Command::ChangeRun(v1::ChangeRun { key: id, .. }) | Command::Invoke(v1::Invoke { id, .. }) = &mut kind {
            *id = u128::from(seq).to_be_bytes().to_vec().into();
        }
        let is_supported = needed_format(&kind) <= head.format;
        let session =
            draw.one_in(10).then(|| v1::SessionHeader { session: 1, seq, acknowledged: seq.saturating_sub(30) });
        let is_limited = draw.one_in(if head.auth_enabled { 4 } else { 25 });
        let user = if is_limited { draw.pick(&[models::DEPLOYER, models::STRANGER]) } else { ROOT };
        let command = v1::Command { session, ..command::plain(user, kind) };
        if is_supported && command::check(&command).is_ok() {
            self.apply(&command);
            self.sent.push(command);
        }
        if !generated.is_forged {
            self.cluster.turn_runs();
        }
    }

    fn apply(&mut self, command: &v1::Command) {
        self.cluster.say(format_args!("== {:.1500}", Shown(command)));
        let reply = self.cluster.execute_command(command);
        self.cluster.say(format_args!("   {:.300}", Shown(&reply)));
    }
}

/// Displays a value's debug form, cut to the precision.
struct Shown<T>(T);

impl<T: std::fmt::Debug> std::fmt::Display for Shown<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&format!("{:?}", self.0))
    }
}

/// Whether root says that a worker has stopped, which only the worker or its operator can know.
fn is_claim_about_a_worker(kind: &Command) -> bool {
    match kind {
        Command::SetWorkerStatus(set) => !set.wish || set.status() == WorkerStatus::Offline,
        Command::DeclareDead(_) => true,
        _ => false,
    }
}
