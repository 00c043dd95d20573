//! The state, its log, and a leader that proposes into it without Raft.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cairn_control::controller::{self, Renewals, Schedules, Services, Trial};
use cairn_control::problems::Findings;
use cairn_control::scheduler::Scheduler;
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, TaskId, Term};
use cairn_model::io::MemoryDisk;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, Command, Head, MemberRole, reply};
use cairn_model::rules::auth::ROOT;
use cairn_model::rules::kind::traits;
use cairn_model::time::ClusterTime;
use cairn_state::executor::Registry;
use cairn_state::machine::{State, StateReader};
use cairn_state::table::{ALL, Read as _, Table, View};
use cairn_state::{check, command, event, task};
use prost::Message as _;

use crate::commands::{Numbers, name_of};
use crate::incident::{Quality, Release};
use crate::models::Models;
use crate::observer::{Observer, Panics};

const DAY_MS: u64 = 86_400_000;
/// The id of the only server.
const SERVER: u64 = 1;

/// One server. Its methods panic at any fault.
pub struct Cluster {
    /// Cluster time.
    pub now_ms: u64,
    /// The kinds of commands that were applied, and not refused.
    pub accepted: BTreeSet<&'static str>,
    pub(crate) observer: Rc<dyn Observer>,
    pub(crate) models: Option<Models>,
    disk: Arc<MemoryDisk>,
    state: State,
    /// Empty in a fork.
    log: Vec<Entry>,
    term: Term,
    leader: Leader,
    /// Decisions that the leader has made, and that have yet to reach the log.
    late: Vec<Command>,
    /// The last event that was printed, if they are.
    printed: Option<u64>,
}

/// What a leader keeps in memory.
#[derive(Default)]
struct Leader {
    services: Services,
    schedules: Schedules,
    scheduler: Scheduler,
}

impl Cluster {
    /// Founds a cluster in `format`, with the workers 2 and 3.
    pub fn new(format: u32) -> Self {
        Self::found(format, &[2, 3], Rc::new(Panics))
    }

    pub(crate) fn found(format: u32, workers: &[u64], observer: Rc<dyn Observer>) -> Self {
        let disk = Arc::new(MemoryDisk::default());
        let mut cluster = Self {
            now_ms: 1,
            accepted: BTreeSet::new(),
            observer,
            models: None,
            state: open_state(disk.clone()),
            disk,
            log: Vec::new(),
            term: Term(1),
            leader: Leader::default(),
            late: Vec::new(),
            printed: None,
        };
        cluster.set_member(SERVER, MemberRole::Voter);
        workers.iter().for_each(|id| cluster.set_member(*id, MemberRole::Worker));
        cluster.raise_format(format);
        cluster.execute(Kind::SetCalendar(v1::SetCalendar { now_ms: 20_000 * DAY_MS, ..Default::default() }));
        cluster
    }

    /// A copy, with a new leader.
    #[cfg(test)]
    pub(crate) fn fork(&mut self) -> Self {
        self.state.checkpoint().unwrap();
        let disk = Arc::new(self.disk.copy());
        Self {
            accepted: BTreeSet::new(),
            observer: self.observer.clone(),
            models: self.models.clone(),
            state: open_state(disk.clone()),
            disk,
            log: Vec::new(),
            leader: Leader::default(),
            late: Vec::new(),
            ..*self
        }
    }

    /// The state as it is now.
    pub fn view(&self) -> (Head, View) {
        self.state.reader().view().unwrap()
    }

    /// Reads the state.
    pub fn reader(&self) -> StateReader {
        self.state.reader()
    }

    /// Lets time pass before the next command.
    pub fn wait(&mut self, span: Duration) {
        self.now_ms += span.as_millis() as u64;
    }

    /// Applies a command of root.
    pub fn execute(&mut self, kind: Kind) -> reply::Kind {
        self.execute_command(&command::plain(ROOT, kind))
    }

    /// Applies a command of any user or session.
    pub fn execute_command(&mut self, command: &Command) -> reply::Kind {
        self.propose(std::slice::from_ref(command)).remove(0).kind.unwrap()
    }

    /// Validates and applies a command of root, and returns its reply or why it was refused.
    pub(crate) fn request(&mut self, kind: Kind) -> Result<reply::Kind, String> {
        if needed_format(&kind) > self.view().0.format {
            return Err("the cluster's format is too old".into());
        }
        let command = command::plain(ROOT, kind);
        command::check(&command).map_err(|reject| reject.to_string())?;
        match self.execute_command(&command) {
            reply::Kind::Rejection(rejection) => Err(command::reject(&rejection).unwrap().to_string()),
            reply => Ok(reply),
        }
    }

    /// Applies those commands that the format has in one entry, whatever their replies.
    pub(crate) fn send(&mut self, mut kinds: Vec<Kind>) {
        let format = self.view().0.format;
        kinds.retain(|kind| needed_format(kind) <= format);
        self.propose(&Vec::from_iter(kinds.into_iter().map(|kind| command::plain(ROOT, kind))));
    }

    /// Raises the format.
    pub fn raise_format(&mut self, to: u32) {
        self.execute(Kind::RaiseFormat(v1::RaiseFormat { to, members: vec![SERVER] }));
    }

    /// Adds a member, or changes its role.
    pub fn set_member(&mut self, id: u64, role: MemberRole) {
        let members =
            vec![v1::Member { id, address: format!("machine-{id}:1"), role: role.into(), ..Default::default() }];
        let change = v1::MemberChange { members, ..Default::default() }.encode_to_vec().into();
        self.append(Body::Members { conf_state: Default::default(), change });
    }

    /// Begins a term, whose leader knows only the state.
    pub(crate) fn elect(&mut self) {
        self.term.0 += 1;
        self.leader = Leader::default();
        self.append(Body::Empty);
    }

    /// Opens the state again from its file.
    pub(crate) fn restart(&mut self) {
        self.state.checkpoint().unwrap();
        self.disk = Arc::new(self.disk.copy());
        self.state = open_state(self.disk.clone());
        self.elect();
    }

    /// Runs the controllers, and returns whether they have proposed anything.
    pub(crate) fn control(&mut self) -> bool {
        let mut due = std::mem::take(&mut self.late);
        due.extend(self.decide());
        if !due.is_empty() {
            self.propose(&due);
        }
        !due.is_empty()
    }

    /// Runs the scheduler, and returns whether it has proposed anything.
    pub(crate) fn schedule(&mut self) -> bool {
        let plan = self.assign();
        if let Some(plan) = &plan {
            self.execute_command(plan);
        }
        plan.is_some()
    }

    /// Lets the leader decide now, and holds its commands back until its next turn.
    pub(crate) fn decide_late(&mut self) {
        self.late = self.decide();
        let plan = self.assign();
        self.late.extend(plan);
    }

    /// Advances the workflow runs, if any is due.
    pub(crate) fn turn_runs(&mut self) {
        let (head, rows) = self.view();
        let turn = controller::turn_runs(&head, &rows, ClusterTime(self.now_ms)).unwrap();
        drop(rows);
        if let Some(turn) = turn {
            self.execute_command(&turn);
        }
    }

    fn decide(&mut self) -> Vec<Command> {
        let ((head, rows), now) = (self.view(), ClusterTime(self.now_ms));
        let Leader { services, schedules, .. } = &mut self.leader;
        let mut due = services.due(&head, &rows, now).unwrap();
        due.extend(services.discoveries.iter().map(|(job, discovery)| registration(job, discovery.asked)));
        due.extend(services.trials.values().filter(|it| it.is_healthy).map(|trial| verdict(&rows, trial)));
        let leases = Renewals::default().expiry(&head, &rows, self.term, now).unwrap();
        due.extend(controller::expire_among(&head, &rows, services.workers.all(), leases, now, false).unwrap());
        due.extend(controller::suspect_overdue(&head, services.workers.all(), &[], now));
        due.extend(schedules.due(&head, &rows, now).unwrap());
        due.extend(controller::turn_runs(&head, &rows, now).unwrap());
        due.extend(controller::sweep(&head));
        due.retain(|command| command.kind.as_ref().is_some_and(|kind| needed_format(kind) <= head.format));
        due
    }

    fn assign(&mut self) -> Option<Command> {
        let (head, rows) = self.view();
        let plan = self.leader.scheduler.plan(&head, &rows, true).unwrap()?;
        Some(command::plain(ROOT, Kind::AssignTasks(plan)))
    }

    /// The broken invariants of the state. It also lists the problems, which must not fail on any state.
    pub fn findings(&self) -> Vec<String> {
        let (head, rows) = self.view();
        Findings::of_state(&head, &rows, ClusterTime(self.now_ms)).unwrap();
        check::run(&head, &rows).unwrap().findings
    }

    /// Removes a row of one of these tables, as a bug would. `choice` says which. Returns its table, unless all are empty.
    pub fn lose_row(&mut self, tables: &[Table], choice: u64) -> Option<Table> {
        let mut filled = Vec::new();
        for table in tables {
            let mut keys = Vec::new();
            let mut collect = |key: &[u8], _: &[u8]| {
                keys.push(key.to_vec());
                Ok(ControlFlow::Continue(()))
            };
            self.view().1.scan(*table, ALL, &mut collect).unwrap();
            if !keys.is_empty() {
                filled.push((*table, keys));
            }
        }
        let (table, keys) = filled.get(choice.checked_rem(filled.len() as u64)? as usize)?;
        self.state.lose_row(*table, &keys[(choice >> 32) as usize % keys.len()]).unwrap();
        // The leader's caches would hide the loss until the next election, and no model knows of it.
        (self.leader, self.models) = (Leader::default(), None);
        Some(*table)
    }

    /// Whether the digest matches the rows, and a member that applies the log in large batches agrees.
    pub(crate) fn replays(&self) -> bool {
        let mut other = open_state(Arc::default());
        while !other.apply(&self.log[other.applied().0.0 as usize..]).unwrap().is_empty() {}
        self.state.reader().full_digest().unwrap() == self.state.digest() && other.digest() == self.state.digest()
    }

    /// Prints all later events to standard error.
    pub fn print_events(&mut self) {
        let newest = event::list(&self.view().1, &v1::ListEvents { limit: 1, ..Default::default() }).unwrap().events;
        self.printed = Some(newest.last().map_or(0, |event| event.number));
    }

    #[allow(clippy::disallowed_macros)] // for a person who replays a case
    pub(crate) fn say(&self, text: std::fmt::Arguments<'_>) {
        if self.printed.is_some() {
            eprintln!("{:8.1} s  {text}", self.now_ms as f64 / 1_000.0);
        }
    }

    fn propose(&mut self, commands: &[Command]) -> Vec<v1::Reply> {
        let before = self.models.is_some().then(|| self.view().0);
        let encoded = commands.iter().map(|command| command.encode_to_vec().into()).collect();
        let replies = self.append(Body::Commands { stamp: ClusterTime(self.now_ms), commands: encoded });
        let replies = Vec::from_iter(replies.into_iter().map(|reply| v1::Reply::decode(reply).unwrap()));
        for (command, reply) in commands.iter().zip(&replies) {
            if command::refused(reply).is_none() {
                self.accepted.insert(name_of(command.kind.as_ref().unwrap()));
            }
        }
        self.print_new_events();
        // Users' commands come one in an entry, and the models follow only those.
        if let (Some(models), Some(before), [command], [reply]) = (&mut self.models, before, commands, &replies[..]) {
            let (head, rows) = self.state.reader().view().unwrap();
            if let Err((promise, what)) = models.check(command, reply, &before, (&head, &rows)) {
                self.observer.on_violation(promise, format!("{what}, after {:.500}", format!("{command:?}")));
            }
        }
        replies
    }

    fn print_new_events(&mut self) {
        let Some(after) = self.printed else { return };
        for event in event::list(&self.view().1, &v1::ListEvents { after, ..Default::default() }).unwrap().events {
            self.say(format_args!("{} {} (task {}): {}", event.kind, event.job, event.task, event.text));
            self.printed = Some(event.number);
        }
    }

    fn append(&mut self, body: Body) -> Vec<bytes::Bytes> {
        let entry = Entry { index: self.state.applied().0.next(), term: self.term, body };
        let outcome = self.state.apply(std::slice::from_ref(&entry)).unwrap().remove(0);
        self.observer.on_entry(&entry, &outcome, self.now_ms);
        if self.log.len() as u64 + 1 == entry.index.0 {
            self.log.push(entry);
        }
        outcome.replies
    }
}

/// The first format in which a leader proposes this command. It also holds back records whose own commands need a later
/// format.
pub fn needed_format(kind: &Kind) -> u32 {
    let Kind::RecordRuns(request) = kind else { return traits(kind).format };
    let inner = request.records.iter().filter_map(|record| match &record.kind {
        Some(v1::run_record::Kind::Change(command)) => Command::decode(command.clone()).ok()?.kind,
        _ => None,
    });
    inner.map(|kind| traits(&kind).format).fold(traits(kind).format, u32::max)
}

/// Opens the state on a disk, with the executor that the generated commands call.
pub fn open_state(disk: Arc<MemoryDisk>) -> State {
    let mut executors = Registry::default();
    executors.add(Numbers);
    State::open(disk, Index(0)).unwrap().with_executors(executors).unwrap()
}

/// What the leader proposes once an instance has named its services.
fn registration(job: &str, asked: v1::JobDeployment) -> Command {
    let handlers = vec![v1::DurableHandler {
        name: "send".into(),
        access: v1::HandlerAccess::Stateless.into(),
        ..Default::default()
    }];
    let services = vec![v1::DurableService {
        name: "mail".into(),
        kind: v1::durable_service::Kind::Service.into(),
        handlers,
        ..Default::default()
    }];
    let found = Some(v1::PutDeployment { force: false, deployment: Some(Default::default()), services });
    let register = v1::RegisterJob { job: job.into(), asked: Some(asked), found, ..Default::default() };
    let change = Some(v1::change_deployment::Change::Register(register));
    command::plain(ROOT, Kind::ChangeDeployment(v1::ChangeDeployment { change }))
}

/// What the leader proposes once an instance has tried its actors.
fn verdict(rows: &View, trial: &Trial) -> Command {
    let release = task::find(rows, TaskId(trial.task)).unwrap().as_ref().and_then(Release::of_task);
    let is_sound = release.is_none_or(|release| release.quality == Quality::Sound);
    let failures = if is_sound { Vec::new() } else { vec!["it hangs".into()] };
    let result = Some(v1::TrialResult { failures, ..Default::default() });
    command::plain(ROOT, Kind::ReportTrial(v1::ReportTrial { task: trial.task, token: trial.token, result }))
}
