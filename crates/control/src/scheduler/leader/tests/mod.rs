//! The scheduler on the real apply path, with workers that exist only as rows.

mod cases;
mod properties;

use bytes::Bytes;
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, NodeId, TaskId, Term};
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{
    self, AssignTasks, Counted, Resources, Scheduling, Task, TaskOptions, TaskSpec, Worker, reply,
};
use cairn_model::rules::namespace;
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;
use cairn_simdisk::SimDisk;
use cairn_state::machine::State;
use cairn_state::{command, format, task, worker};

use super::Scheduler;
use crate::controller::Services;

struct World {
    state: State,
    time: u64,
    scheduler: Scheduler,
    services: Services,
    named: u64,
}

fn cpu(cpu_milli: u64) -> Resources {
    Resources { cpu_milli, ..Resources::default() }
}

fn gpus(count: u32) -> Vec<Counted> {
    (count > 0).then(|| Counted { name: "gpu".into(), count }).into_iter().collect()
}

fn spec(wanted: Resources) -> TaskSpec {
    TaskSpec { command: vec!["true".into()], resources: Some(wanted), ..TaskSpec::default() }
}

fn options(rules: Scheduling) -> Option<TaskOptions> {
    Some(TaskOptions { scheduling: Some(rules), ..TaskOptions::default() })
}

impl World {
    /// A cluster with so many members, none of which has registered as a worker.
    fn new(members: u64) -> Self {
        let state = State::open(SimDisk::new("disk".into()).boot(), Index(0)).unwrap();
        let mut world =
            Self { state, time: 1, scheduler: Scheduler::default(), services: Services::default(), named: 0 };
        let role = |id| if id == 1 { v1::MemberRole::Voter } else { v1::MemberRole::Worker };
        let members = (1..=members).map(|id| v1::Member { id, role: role(id).into(), ..v1::Member::default() });
        let change = v1::MemberChange { members: members.collect(), author: String::new() }.encode_to_vec().into();
        world.entry(Body::Members { conf_state: Bytes::new(), change });
        world.apply(Kind::RaiseFormat(v1::RaiseFormat { to: format::NEWEST, members: vec![1] }));
        world.apply(Kind::SetCalendar(v1::SetCalendar { now_ms: 1 << 40, ..Default::default() }));
        world
    }

    fn entry(&mut self, body: Body) -> Option<reply::Kind> {
        let entry = Entry { index: self.state.applied().0.next(), term: Term(1), body };
        let outcome = self.state.apply(&[entry]).unwrap().pop().unwrap();
        v1::Reply::decode(&*outcome.replies.into_iter().next()?.to_vec()).ok()?.kind
    }

    fn apply(&mut self, kind: Kind) -> reply::Kind {
        let commands = vec![command::plain("", kind).encode_to_vec().into()];
        self.entry(Body::Commands { stamp: ClusterTime(self.time), commands }).unwrap()
    }

    fn register(&mut self, worker: u64, capacity: Resources, labels: &[String], gpu_count: u32) {
        self.apply(Kind::RegisterWorker(v1::RegisterWorker {
            worker,
            capacity: Some(capacity),
            features: labels.iter().cloned().chain([task::NAMESPACES.into()]).collect(),
            counted: gpus(gpu_count),
            understands: task::VOLUMES,
            ..v1::RegisterWorker::default()
        }));
    }

    /// Lets time pass, in which all workers but the `silent` one renew their leases.
    fn wait(&mut self, millis: u64, silent: u64) {
        for step in (0..millis).step_by(5_000).map(|at| (millis - at).min(5_000)) {
            self.time += step;
            for Worker { id, epoch, .. } in self.workers().into_iter().filter(|worker| worker.id != silent) {
                self.apply(Kind::RenewWorker(v1::RenewWorker { worker: id, epoch, ..v1::RenewWorker::default() }));
            }
        }
    }

    fn create_namespace(&mut self, name: &str, quota: Option<v1::Quota>) {
        let change = Some(Change::CreateNamespace(v1::Namespace { quota, ..v1::Namespace::new(name) }));
        let reply = self.apply(Kind::ChangeAccess(v1::ChangeAccess { change }));
        assert!(matches!(reply, reply::Kind::ChangeAccess(_)), "{reply:?}");
    }

    /// The id of the new task; `None` if it was refused.
    fn try_submit(&mut self, namespace: &str, wanted: Resources, options: Option<TaskOptions>) -> Option<u64> {
        self.named += 1;
        let name = namespace::qualify(namespace, &format!("t{}", self.named));
        let spec = Some(TaskSpec { name, ..spec(wanted) });
        match self.apply(Kind::SubmitWith(v1::SubmitWith { spec, options, ..v1::SubmitWith::default() })) {
            reply::Kind::SubmitTask(reply) => Some(reply.id),
            _ => None,
        }
    }

    fn submit(&mut self, cpu_milli: u64, rules: Scheduling) -> u64 {
        self.try_submit("default", cpu(cpu_milli), options(rules)).unwrap()
    }

    fn put_service(&mut self, name: &str, service: v1::Service, wanted: Resources, rules: Scheduling) -> reply::Kind {
        let step = v1::JobStep { task: Some(spec(wanted)), options: options(rules), ..v1::JobStep::default() };
        let spec = v1::JobSpec { name: name.into(), steps: vec![step], service: Some(service), ..Default::default() };
        self.apply(Kind::PutJob(v1::PutJob { spec: Some(spec), ..Default::default() }))
    }

    /// What the leader does beside scheduling.
    fn control(&mut self) {
        let (head, rows) = self.state.reader().view().unwrap();
        let mut commands = crate::controller::expire(&head, &rows, ClusterTime(self.time), true).unwrap();
        commands.extend(self.services.due(&head, &rows, ClusterTime(self.time)).unwrap());
        commands.into_iter().filter_map(|command| command.kind).for_each(|kind| drop(self.apply(kind)));
    }

    fn plan(&mut self, is_thorough: bool) -> Option<AssignTasks> {
        let (head, rows) = self.state.reader().view().unwrap();
        self.scheduler.plan(&head, &rows, is_thorough).unwrap()
    }

    /// Runs the scheduler until it has nothing to decide.
    fn schedule(&mut self) {
        for _ in 0..20 {
            let Some(plan) = self.plan(true) else { return };
            self.apply(Kind::AssignTasks(plan));
        }
        panic!("the scheduler does not come to rest: {:?}", self.plan(true));
    }

    /// Reports that a task's attempt has started, or has ended.
    fn report(&mut self, id: u64, end: Option<(Reason, i32)>) {
        let token = task::current(&self.task(id)).unwrap().token;
        let exit = end.map(|(reason, code)| v1::Exit { reason: reason.into(), code: Some(code), ..Default::default() });
        self.apply(Kind::ReportAttempt(v1::ReportAttempt { task: id, token, exit, ..v1::ReportAttempt::default() }));
    }

    fn task(&self, id: u64) -> Task {
        task::find(&self.state.reader().view().unwrap().1, TaskId(id)).unwrap().unwrap()
    }

    fn live(&self) -> Vec<Task> {
        let mut tasks = Vec::new();
        task::each_live(&self.state.reader().view().unwrap().1, |task| tasks.push(task)).unwrap();
        tasks.sort_by_key(|task| task.id);
        tasks
    }

    fn workers(&self) -> Vec<Worker> {
        worker::all(&self.state.reader().view().unwrap().1).unwrap()
    }

    fn worker(&self, id: u64) -> Worker {
        worker::find(&self.state.reader().view().unwrap().1, NodeId(id)).unwrap().unwrap()
    }

    /// The worker of a task's attempt; 0 if it has none.
    fn place(&self, id: u64) -> u64 {
        task::current(&self.task(id)).map_or(0, |attempt| attempt.worker)
    }
}
