//! The state, and a leader that proposes into it without Raft.

use std::sync::Arc;

use cairn_control::controller::{self, Services, Trial};
use cairn_control::scheduler::Scheduler;
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, TaskId, Term};
use cairn_model::io::MemoryDisk;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, Command, Head, MemberRole, reply};
use cairn_model::rules::auth::ROOT;
use cairn_model::time::ClusterTime;
use cairn_state::machine::State;
use cairn_state::table::View;
use cairn_state::{check, command, event, format, task};
use prost::Message as _;

use super::service::{Quality, Release};

pub struct Cluster {
    disk: Arc<MemoryDisk>,
    state: State,
    services: Services,
    scheduler: Scheduler,
    pub now_ms: u64,
    /// The last event that was printed, if they are.
    printed: Option<u64>,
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
    let release = Release::of_task(&task::find(rows, TaskId(trial.task)).unwrap().unwrap()).unwrap();
    let failures = if release.quality == Quality::Sound { Vec::new() } else { vec!["it hangs".into()] };
    let result = Some(v1::TrialResult { failures, ..Default::default() });
    command::plain(ROOT, Kind::ReportTrial(v1::ReportTrial { task: trial.task, token: trial.token, result }))
}

impl Cluster {
    /// One server, and these workers.
    pub fn new(workers: impl Iterator<Item = u64>) -> Self {
        let mut cluster = Self::open(MemoryDisk::default(), 1_000);
        for (id, role) in workers.map(|id| (id, MemberRole::Worker)).chain([(1, MemberRole::Voter)]) {
            let members =
                vec![v1::Member { id, address: format!("node{id}:1"), role: role.into(), ..Default::default() }];
            let change = v1::MemberChange { members, ..Default::default() }.encode_to_vec().into();
            cluster.append(Body::Members { conf_state: Default::default(), change });
        }
        cluster.send(vec![
            Kind::RaiseFormat(v1::RaiseFormat { to: format::NEWEST, members: vec![1] }),
            Kind::SetCredentialKey(v1::SetCredentialKey { key: vec![1; 32].into() }),
            Kind::SetCalendar(v1::SetCalendar { now_ms: 1_800_000_000_000, ..Default::default() }),
        ]);
        cluster
    }

    fn open(disk: MemoryDisk, now_ms: u64) -> Self {
        let disk = Arc::new(disk);
        let state = State::open(disk.clone(), Index(0)).unwrap();
        Self { disk, state, services: Services::default(), scheduler: Scheduler::default(), now_ms, printed: None }
    }

    /// A copy, with a new leader.
    pub fn fork(&mut self) -> Self {
        self.state.checkpoint().unwrap();
        Self::open(self.disk.copy(), self.now_ms)
    }

    pub fn view(&self) -> (Head, View) {
        self.state.reader().view().unwrap()
    }

    pub fn print_events(&mut self) {
        let newest = event::list(&self.view().1, &v1::ListEvents { limit: 1, ..Default::default() }).unwrap().events;
        self.printed = Some(newest.last().map_or(0, |event| event.number));
    }

    pub fn say(&self, text: std::fmt::Arguments<'_>) {
        if self.printed.is_some() {
            println!("{:4} s  {text}", self.now_ms / 1_000);
        }
    }

    /// Applies a command of root, and returns its reply or why it was refused.
    pub fn execute(&mut self, kind: Kind) -> Result<reply::Kind, String> {
        let command = command::plain(ROOT, kind);
        command::check(&command).map_err(|reject| reject.to_string())?;
        match v1::Reply::decode(&*self.propose(vec![command])[0]).unwrap().kind.unwrap() {
            reply::Kind::Rejection(rejection) => Err(command::reject(&rejection).unwrap().to_string()),
            reply => Ok(reply),
        }
    }

    /// Applies commands in one entry, whatever their replies.
    pub fn send(&mut self, kinds: Vec<Kind>) {
        self.propose(kinds.into_iter().map(|kind| command::plain(ROOT, kind)).collect());
    }

    /// Runs the controllers, and returns whether they have proposed anything.
    pub fn control(&mut self) -> bool {
        let ((head, rows), now) = (self.view(), ClusterTime(self.now_ms));
        let mut due = self.services.due(&head, &rows, now).unwrap();
        due.extend(self.services.discoveries.iter().map(|(job, discovery)| registration(job, discovery.asked)));
        due.extend(self.services.trials.values().filter(|it| it.is_healthy).map(|trial| verdict(&rows, trial)));
        let workers = self.services.workers.all();
        due.extend(controller::expire_among(&head, &rows, workers, Default::default(), now, false).unwrap());
        drop(rows);
        !due.is_empty() && !self.propose(due).is_empty()
    }

    /// Runs the scheduler, and returns whether it has proposed anything.
    pub fn schedule(&mut self) -> bool {
        let (head, rows) = self.view();
        let plan = self.scheduler.plan(&head, &rows, true).unwrap();
        drop(rows);
        plan.map(|plan| self.send(vec![Kind::AssignTasks(plan)])).is_some()
    }

    pub fn assert_consistent(&self) {
        let (head, rows) = self.view();
        assert_eq!((check::run(&head, &rows).unwrap().findings, head.damaged), (Vec::new(), 0));
    }

    fn propose(&mut self, commands: Vec<Command>) -> Vec<bytes::Bytes> {
        let commands = commands.iter().map(|command| command.encode_to_vec().into()).collect();
        let replies = self.append(Body::Commands { stamp: ClusterTime(self.now_ms), commands });
        if let Some(after) = self.printed {
            for event in event::list(&self.view().1, &v1::ListEvents { after, ..Default::default() }).unwrap().events {
                self.say(format_args!("{} (task {}): {}", event.kind, event.task, event.text));
                self.printed = Some(event.number);
            }
        }
        replies
    }

    fn append(&mut self, body: Body) -> Vec<bytes::Bytes> {
        let entry = Entry { index: self.state.applied().0.next(), term: Term(1), body };
        self.state.apply(&[entry]).unwrap().remove(0).replies
    }
}
