//! Golden scripts: commands with their expected output. `UPDATE_GOLDENFILES=1 cargo test -p cairn-control golden`
//! regenerates them; review the diff before you commit it.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write;
use std::path::Path;

use bytes::Bytes;
use cairn_control::{controller, scheduler};
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::io::Rng;
use cairn_model::proto::authpb::Permission;
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, ResponseHeader,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::change_auth::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, change_run, reply, run_record};
use cairn_model::rules::kv::NoAnswer;
use cairn_model::time::ClusterTime;
use cairn_raft::codec;
use cairn_raft::core::{Core, CoreConfig, Flow, genesis};
use cairn_raft::log::{Recovered, Write as LogWrite};
use cairn_raft::tail::Retention;
use cairn_simdisk::SimDisk;
use cairn_state::auth::Auth;
use cairn_state::kv::Store;
use cairn_state::lease;
use cairn_state::machine::State;
use cairn_state::table::View;
use cairn_state::{command, event, job, member, service, task, worker, workflow};
use goldenscript::{ArgumentConsumer, Command, Context, Runner};
use prost::Message as _;
use raft::eraftpb::{HardState, Message};

type Outcome = Result<String, Box<dyn Error>>;

fn scripts(folder: &str, mut run: impl FnMut(&Path)) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(folder);
    let mut paths: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {folder}");
    paths.iter().for_each(|path| run(path));
}

fn number(args: &mut ArgumentConsumer<'_>, name: &str) -> Result<Option<u64>, Box<dyn Error>> {
    Ok(args.take_key(name).map(str::parse).transpose()?)
}

fn word(args: &mut ArgumentConsumer<'_>, what: &str) -> Result<String, Box<dyn Error>> {
    Ok(args.next_pos().ok_or(format!("{what} is missing"))?.to_owned())
}

fn resources(args: &mut ArgumentConsumer<'_>) -> Result<v1::Resources, Box<dyn Error>> {
    Ok(v1::Resources {
        cpu_milli: number(args, "cpu")?.unwrap_or(0),
        memory_bytes: number(args, "memory")?.unwrap_or(0) << 20,
        disk_bytes: number(args, "disk")?.unwrap_or(0) << 20,
    })
}

fn spec(args: &mut ArgumentConsumer<'_>) -> Result<v1::TaskSpec, Box<dyn Error>> {
    Ok(v1::TaskSpec {
        resources: Some(resources(args)?),
        retries: number(args, "retries")?.unwrap_or(0) as u32,
        features: args.take_key("feature").map(str::to_owned).into_iter().collect(),
        name: args.next_pos().unwrap_or_default().to_owned(),
        command: vec!["true".into()],
        ..v1::TaskSpec::default()
    })
}

/// Runs the scheduler on the tasks and workers that the script declares.
#[derive(Default)]
struct SchedulerRunner {
    tasks: Vec<v1::Task>,
    workers: Vec<v1::Worker>,
}

impl Runner for SchedulerRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Outcome {
        let mut args = command.consume_args();
        let now = ClusterTime(number(&mut args, "now")?.unwrap_or(0));
        match command.name.as_str() {
            "clear" => *self = Self::default(),
            "task" => {
                let id = self.tasks.len() as u64 + 1;
                self.tasks.push(v1::Task { id, spec: Some(spec(&mut args)?), ..v1::Task::default() });
            }
            "worker" => {
                let id = self.workers.len() as u64 + 1;
                let status = args.take_key("status").unwrap_or("ONLINE").to_uppercase();
                let status = v1::WorkerStatus::from_str_name(&format!("WORKER_STATUS_{status}")).ok_or("no status")?;
                let features = args.take_key("feature").map(str::to_owned).into_iter().collect();
                let capacity = Some(resources(&mut args)?);
                let row =
                    v1::Worker { id, capacity, features, status: status.into(), epoch: 1, ..v1::Worker::default() };
                self.workers.push(row);
            }
            "place" => {
                let placed = scheduler::place(&self.tasks, &self.workers, now);
                return Ok(placed.iter().map(|one| format!("task {} to worker {}\n", one.task, one.worker)).collect());
            }
            "explain" => {
                let line = |task| format!("task {}: {}\n", task, self.explain(task, now));
                return Ok((1..=self.tasks.len()).map(line).collect());
            }
            other => return Err(format!("no command {other}").into()),
        }
        Ok(String::new())
    }
}

impl SchedulerRunner {
    fn explain(&self, task: usize, now: ClusterTime) -> String {
        scheduler::explain_text(&self.tasks[task - 1], &self.workers, now)
    }
}

#[test]
fn scheduling() {
    scripts("scheduler", |path| goldenscript::run(&mut SchedulerRunner::default(), path).unwrap());
}

/// Runs commands against a state, one entry each.
struct StateRunner {
    disk: SimDisk,
    state: State,
    time: u64,
    term: Term,
}

impl StateRunner {
    fn apply(&mut self, body: Body) -> Outcome {
        let index = self.state.applied().0.next();
        let outcomes = self.state.apply(&[Entry { index, term: self.term, body }])?;
        let replies = outcomes[0].replies.iter().map(|reply| Ok(show_reply(v1::Reply::decode(&**reply)?.kind)));
        replies.collect::<Result<String, Box<dyn Error>>>()
    }
}

/// A reply on one line.
fn show_reply(reply: Option<reply::Kind>) -> String {
    let revision = |header: &Option<ResponseHeader>| header.as_ref().map_or(0, |header| header.revision);
    match reply {
        Some(reply::Kind::Put(put)) => format!("put at {}\n", revision(&put.header)),
        Some(reply::Kind::DeleteRange(delete)) => {
            format!("{} deleted, at {}\n", delete.deleted, revision(&delete.header))
        }
        Some(reply::Kind::Compact(compact)) => format!("compacted, at {}\n", revision(&compact.header)),
        other => format!("{other:?}\n"),
    }
}

impl Runner for StateRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Outcome {
        let mut args = command.consume_args();
        let session = match number(&mut args, "session")? {
            None => None,
            Some(session) => Some(v1::SessionHeader {
                session,
                seq: number(&mut args, "seq")?.ok_or("seq is missing")?,
                acknowledged: number(&mut args, "ack")?.unwrap_or(0),
            }),
        };
        let user = args.take_key("as").unwrap_or_default().to_owned();
        let since = number(&mut args, "since")?;
        let kind = match command.name.as_str() {
            "rights" => return Ok(rights(&self.state.reader().auth())),
            "put" => Kind::Put(PutRequest {
                lease: number(&mut args, "lease")?.unwrap_or(0) as i64,
                key: word(&mut args, "key")?.into(),
                value: word(&mut args, "value")?.into(),
                ..PutRequest::default()
            }),
            "delete" => Kind::DeleteRange(DeleteRangeRequest {
                key: word(&mut args, "key")?.into(),
                range_end: args.next_pos().unwrap_or_default().to_owned().into(),
                prev_kv: false,
            }),
            "compact" => {
                let revision = word(&mut args, "revision")?.parse()?;
                Kind::Compact(CompactionRequest { revision, physical: false })
            }
            "sweep" => Kind::SweepVersions(v1::SweepVersions::default()),
            "open" => Kind::OpenSession(v1::OpenSession::default()),
            "keep" => Kind::KeepSession(v1::KeepSession {}),
            "close" => Kind::CloseSession(v1::CloseSession { session: word(&mut args, "id")?.parse()? }),
            "expire" => {
                let sessions = std::iter::from_fn(|| args.next_pos()).map(str::parse).collect::<Result<_, _>>()?;
                Kind::ExpireSessions(v1::ExpireSessions { sessions })
            }
            "sleep" => {
                self.time += word(&mut args, "milliseconds")?.parse::<u64>()?;
                return Ok(String::new());
            }
            "elect" => {
                self.term.0 += 1;
                return self.apply(Body::Commands { stamp: ClusterTime(self.time), commands: Vec::new() });
            }
            "grant" => Kind::LeaseGrant(LeaseGrantRequest {
                id: word(&mut args, "id")?.parse()?,
                ttl: word(&mut args, "seconds")?.parse()?,
            }),
            "ttl" => {
                let (head, rows) = self.state.reader().view()?;
                let asked = LeaseTimeToLiveRequest { id: word(&mut args, "id")?.parse()?, keys: false };
                return Ok(format!("{} s\n", lease::time_to_live(&head, &rows, &asked, ClusterTime(self.time))?.ttl));
            }
            "submit" => Kind::SubmitTask(v1::SubmitTask { spec: Some(spec(&mut args)?) }),
            "stop" => Kind::StopTask(v1::StopTask { id: word(&mut args, "id")?.parse()? }),
            "register" => Kind::RegisterWorker(v1::RegisterWorker {
                volumes: args.take_key("volume").map(str::to_owned).into_iter().collect(),
                worker: word(&mut args, "id")?.parse()?,
                capacity: Some(resources(&mut args)?),
                features: args.take_key("label").map(str::to_owned).into_iter().collect(),
                understands: match args.next_pos() {
                    Some("services") => 2,
                    Some("volumes") => 3,
                    _ => 0,
                },
                ..v1::RegisterWorker::default()
            }),
            "renew" => Kind::RenewWorker(v1::RenewWorker {
                worker: word(&mut args, "id")?.parse()?,
                epoch: word(&mut args, "epoch")?.parse()?,
                registered: None,
                keep_ms: 0,
                number: 0,
            }),
            "report" => Kind::ReportAttempt(v1::ReportAttempt {
                ports: number(&mut args, "port")?
                    .map(|number| v1::Port { name: "http".into(), number: number as u32 })
                    .into_iter()
                    .collect(),
                task: word(&mut args, "task")?.parse()?,
                token: word(&mut args, "token")?.parse()?,
                exit: match args.next_pos().map(str::to_owned) {
                    None => None,
                    Some(reason) => {
                        let reason = v1::exit::Reason::from_str_name(&format!("REASON_{}", reason.to_uppercase()));
                        let code = args.next_pos().map(str::parse).transpose()?;
                        Some(v1::Exit { reason: reason.ok_or("no such reason")?.into(), code, ..v1::Exit::default() })
                    }
                },
                ..v1::ReportAttempt::default()
            }),
            "health" => {
                let (task, token) = (word(&mut args, "task")?.parse()?, word(&mut args, "token")?.parse()?);
                let healthy = word(&mut args, "good or bad")? == "good";
                let change = v1::HealthChange { task, token, healthy, trouble: String::new() };
                let (worker, epoch) = (word(&mut args, "worker")?.parse()?, number(&mut args, "epoch")?.unwrap_or(1));
                Kind::ReportHealth(v1::ReportHealth { worker, epoch, changes: vec![change], ..Default::default() })
            }
            "suspect" => {
                let peer = Some(v1::suspicion::Peer::Worker(word(&mut args, "worker")?.parse()?));
                let suspicion = v1::Suspicion { peer, is_suspect: true, renewed_ms: self.time, last_index: 0 };
                Kind::SetSuspicions(v1::SetSuspicions { suspicions: vec![suspicion] })
            }
            "drain" => Kind::SetWorkerStatus(v1::SetWorkerStatus {
                worker: word(&mut args, "id")?.parse()?,
                status: v1::WorkerStatus::Draining.into(),
                wish: true,
                ..v1::SetWorkerStatus::default()
            }),
            "instances" => {
                let (_, rows) = self.state.reader().view()?;
                return Ok(service::instances(&rows, &word(&mut args, "job")?)?.iter().map(show_instance).collect());
            }
            "clock" => {
                let time: jiff::Timestamp = word(&mut args, "time")?.parse()?;
                let after_outage = args.next_pos() == Some("outage");
                Kind::SetCalendar(v1::SetCalendar {
                    now_ms: time.as_millisecond() as u64,
                    after_outage,
                    without_jump_ms: 0,
                })
            }
            "job" => Kind::PutJob(v1::PutJob {
                replaces: number(&mut args, "replaces")?,
                spec: Some(job_spec(&mut args)?),
                ..Default::default()
            }),
            "stop-job" => {
                let name = word(&mut args, "name")?;
                let how = args.next_pos();
                Kind::StopJob(v1::StopJob {
                    name,
                    remove: how == Some("remove"),
                    suspend: how == Some("suspend"),
                    deploy: String::new(),
                })
            }
            "control" => {
                let name = word(&mut args, "name")?;
                let verb = format!("VERB_{}", word(&mut args, "verb")?.to_uppercase());
                let verb = v1::control_job::Verb::from_str_name(&verb).ok_or("no such verb")?.into();
                Kind::ControlJob(v1::ControlJob { name, verb })
            }
            "jobs" => {
                let (_, rows) = self.state.reader().view()?;
                let mut text = String::new();
                for row in job::all(&rows)? {
                    let stopped = if row.stopped { ", stopped" } else { "" };
                    writeln!(text, "{} version {}{stopped}", row.name, row.version)?;
                    for run in job::get(&rows, &row.name)?.runs {
                        let step = |step: &v1::RunStep| match step.skipped {
                            true => format!("{} skipped", step.name),
                            false => format!("{} {:?}", step.name, step.phase()),
                        };
                        let steps: Vec<String> = run.steps.iter().map(step).collect();
                        writeln!(text, "  run {} {:?}: {}", run.run, run.phase(), steps.join(", ").trim())?;
                    }
                }
                return Ok(text);
            }
            "events" => {
                let (_, rows) = self.state.reader().view()?;
                let job = args.next_pos().unwrap_or_default().to_owned();
                let events = event::list(&rows, &v1::ListEvents { job, ..v1::ListEvents::default() })?.events;
                let line =
                    |event: &v1::Event| format!("{} {} {} {}\n", event.number, event.job, event.kind, event.text);
                return Ok(events.iter().map(line).collect());
            }
            "lead" => {
                // Apply the commands that a leader would propose in this state.
                let (head, rows) = self.state.reader().view()?;
                let mut due = controller::Schedules::default().due(&head, &rows, ClusterTime(self.time))?;
                due.extend(controller::Services::default().due(&head, &rows, ClusterTime(self.time))?);
                let commands = controller::expire(&head, &rows, ClusterTime(head.cluster_time_ms), true)?
                    .into_iter()
                    .chain(due)
                    .chain(controller::assign(&head, &rows)?);
                let commands: Vec<Bytes> = commands.map(|command| command.encode_to_vec().into()).collect();
                return self.apply(Body::Commands { stamp: ClusterTime(self.time), commands });
            }
            "tasks" => {
                let (_, rows) = self.state.reader().view()?;
                let tasks = task::list(&rows, &v1::ListTasks::default())?.tasks;
                let line = |task: &v1::Task| {
                    let attempts =
                        task.attempts.iter().map(|a| format!("{}@{}", a.token, a.worker)).collect::<Vec<_>>();
                    let (phase, failures, losses) = (task.phase(), task.failures, task.losses);
                    format!("{} {phase:?} failures {failures} losses {losses} attempts {attempts:?}\n", task.id)
                };
                return Ok(tasks.iter().map(line).collect());
            }
            "workers" => {
                let (_, rows) = self.state.reader().view()?;
                let line = |worker: &v1::Worker| {
                    let (used, has) = (worker.used.unwrap_or_default(), worker.capacity.unwrap_or_default());
                    let (id, status, epoch) = (worker.id, worker.status(), worker.epoch);
                    format!("{id} {status:?} epoch {epoch} cpu {} of {}\n", used.cpu_milli, has.cpu_milli)
                };
                return Ok(worker::all(&rows)?.iter().map(line).collect());
            }
            "member" => {
                let id = word(&mut args, "id")?.parse()?;
                let role = match word(&mut args, "role")?.as_str() {
                    "learner" => v1::MemberRole::Learner,
                    "voter" => v1::MemberRole::Voter,
                    "removed" => v1::MemberRole::Removed,
                    "worker" => v1::MemberRole::Worker,
                    other => return Err(format!("no role {other}").into()),
                };
                let row =
                    v1::Member { id, role: role.into(), address: format!("host-{id}:7400"), ..v1::Member::default() };
                let change = v1::MemberChange { members: vec![row], author: String::new() }.encode_to_vec().into();
                return self.apply(Body::Members { conf_state: Bytes::new(), change });
            }
            "members" => {
                let (_, rows) = self.state.reader().view()?;
                let line = |member: v1::Member| format!("{} {} {:?}\n", member.id, member.address, member.role());
                return Ok(member::all(&rows)?.into_iter().map(line).collect());
            }
            "range" => {
                let range = RangeRequest {
                    limit: number(&mut args, "limit")?.unwrap_or(0) as i64,
                    revision: number(&mut args, "revision")?.unwrap_or(0) as i64,
                    key: args.next_pos().unwrap_or("\0").to_owned().into(),
                    range_end: args.next_pos().unwrap_or("\0").to_owned().into(),
                    ..RangeRequest::default()
                };
                let (head, rows) = self.state.reader().view()?;
                let reply = match Store::of(&head, &rows).range(&range) {
                    Ok(reply) => reply,
                    Err(NoAnswer::Rejected(reject)) => return Err(reject.into()),
                    Err(other) => return Err(format!("{other:?}").into()),
                };
                let line = |row: &KeyValue| {
                    let (created, revision, version) = (row.create_revision, row.mod_revision, row.version);
                    format!("{:?} = {:?} at {revision}, created at {created}, version {version}\n", row.key, row.value)
                };
                return Ok(reply.kvs.iter().map(line).collect::<String>() + if reply.more { "…\n" } else { "" });
            }
            "raise" => {
                let to = word(&mut args, "format")?.parse()?;
                let members = std::iter::from_fn(|| args.next_pos()).map(str::parse).collect::<Result<_, _>>()?;
                Kind::RaiseFormat(v1::RaiseFormat { to, members })
            }
            "restart" => {
                self.state.checkpoint()?;
                self.state = State::open(self.disk.boot(), Index(0))?;
                assert_eq!(self.state.digest(), self.state.reader().full_digest()?);
                return Ok(format!("applied {:?}\n", self.state.applied()));
            }
            "runs" => {
                let (head, rows) = self.state.reader().view()?;
                return Ok(workflow::list(&head, &rows, &v1::ListRuns::default())?
                    .runs
                    .iter()
                    .map(|run| show_run(run, &rows))
                    .collect());
            }
            "host" | "leave" | "run" | "record" | "turn" => of_runs(&command.name, &mut args)?,
            other => change_auth(other, &mut args)?,
        };
        args.reject_next()?;
        let bytes = v1::Command { session, since, ..command::plain(&user, kind) }.encode_to_vec().into();
        self.apply(Body::Commands { stamp: ClusterTime(self.time), commands: vec![bytes] })
    }
}

fn show_run(run: &v1::Run, rows: &View) -> String {
    let host = match run.host {
        0 => "no host".to_owned(),
        host => format!("host {host} under {}", run.fence),
    };
    let (state, trouble) = (run.state(), &run.trouble);
    let mut text = format!("{}/{} version {} {state:?}, {host} {trouble}\n", run.workflow, run.id, run.version);
    for entry in workflow::entries(rows, run, 0).unwrap() {
        let (kind, call, value) = (entry.kind(), entry.call, entry.value.len());
        writeln!(text, "  {kind:?} {call} {:?}: {value} bytes {}", entry.name, entry.error).unwrap();
    }
    text
}

/// Parses a workflow command of a user or a host.
fn of_runs(command: &str, args: &mut ArgumentConsumer<'_>) -> Result<Kind, Box<dyn Error>> {
    Ok(match command {
        "host" | "leave" => {
            let id = word(args, "id")?.parse()?;
            let served = |text: &str| {
                let (workflow, version) = text.split_once(':').unwrap_or((text, "1"));
                Ok::<_, Box<dyn Error>>(v1::Served { workflow: workflow.into(), version: version.parse()? })
            };
            let serves = std::iter::from_fn(|| args.next_pos()).map(served).collect::<Result<_, _>>()?;
            Kind::KeepHost(v1::KeepHost { id, serves, leaves: command == "leave", ..v1::KeepHost::default() })
        }
        "turn" => Kind::TurnRuns(v1::TurnRuns {}),
        "run" => {
            let (workflow, id, what) = (word(args, "workflow")?, word(args, "id")?, word(args, "what")?);
            let mut rest = || args.next_pos().unwrap_or("null").to_owned();
            let change = match &*what {
                "start" => change_run::Change::Start(v1::StartRun { input: rest().into() }),
                "cancel" => change_run::Change::Cancel(v1::CancelRun { force: rest() == "force" }),
                "retry" => change_run::Change::Retry(v1::RetryRun {}),
                name => {
                    let signal = v1::SignalRun { name: name.into(), value: rest().into(), ..Default::default() };
                    change_run::Change::Signal(signal)
                }
            };
            Kind::ChangeRun(v1::ChangeRun {
                workflow,
                id,
                change: Some(change),
                key: "drawn".into(),
                trace: String::new(),
            })
        }
        _ => {
            let (fence, number) = (number(args, "fence")?.unwrap_or(1), number(args, "number")?.unwrap_or(1));
            let (call, seen) = (self::number(args, "call")?.unwrap_or(0), self::number(args, "seen")?.unwrap_or(0));
            let host = word(args, "host")?.parse()?;
            let run = Some(v1::RunName { workflow: word(args, "workflow")?, id: word(args, "id")? });
            let (what, value) = (word(args, "what")?, args.next_pos().unwrap_or("null").to_owned());
            let kind = match &*what {
                "step" => run_record::Kind::Step(v1::StepDone { value: value.into(), ..v1::StepDone::default() }),
                "sleep" => run_record::Kind::Sleep(v1::Sleep { span_ms: value.parse()?, closes_signals: false }),
                "end" => run_record::Kind::End(v1::RunEnd { value: value.into(), ..v1::RunEnd::default() }),
                "stuck" => run_record::Kind::Stuck(value),
                "put" => {
                    let put = PutRequest { key: value.into(), ..PutRequest::default() };
                    run_record::Kind::Change(command::plain("", Kind::Put(put)).encode_to_vec().into())
                }
                other => return Err(format!("no record {other}").into()),
            };
            let record =
                v1::RunRecord { run, fence, number, call, name: what, seen, kind: Some(kind), ..Default::default() };
            Kind::RecordRuns(v1::RecordRuns { host, records: vec![record], rooms: Vec::new() })
        }
    })
}

/// Parses a job. A step is `name`, `name:before`, or `name:!before` if it runs when `before` has failed.
fn job_spec(args: &mut ArgumentConsumer<'_>) -> Result<v1::JobSpec, Box<dyn Error>> {
    let (schedule, timezone) = (args.take_key("run").unwrap_or_default(), args.take_key("zone").unwrap_or_default());
    let (schedule, timezone) = (schedule.to_owned(), timezone.to_owned());
    let skip_missed = args.take_key("missed") == Some("skip");
    let overlap = args.take_key("overlap") == Some("allow");
    let count = number(args, "count")?;
    let publish: Vec<String> = args.take_key("publish").map(str::to_owned).into_iter().collect();
    let service = count.map(|count| v1::Service {
        count: count as u32,
        rule: if publish.is_empty() { String::new() } else { "Host(`a`)".into() },
        publish,
        exclusive: args.take_key("exclusive").is_some(),
        spread: args.take_key("spread").unwrap_or_default().into(),
        ..v1::Service::default()
    });
    let ports = args.take_key("port").map(|port| v1::Port { name: "http".into(), number: port.parse().unwrap_or(0) });
    let guest = number(args, "guest")?.map(|mebibytes| v1::Guest {
        cpu: 1,
        memory_bytes: mebibytes << 20,
        kernel: Some(v1::File { hash: "a".repeat(64), bytes: 1, name: "kernel".into() }),
        ..v1::Guest::default()
    });
    let memory_bytes = guest.as_ref().map_or(0, |guest| guest.memory_bytes);
    let resources = v1::Resources { cpu_milli: number(args, "cpu")?.unwrap_or(0), memory_bytes, disk_bytes: 0 };
    let resources = (resources != v1::Resources::default()).then_some(resources);
    let options = v1::TaskOptions { ports: ports.into_iter().collect(), guest, ..v1::TaskOptions::default() };
    let options = (options != v1::TaskOptions::default()).then_some(options);
    let command = vec![args.take_key("command").unwrap_or("true").to_owned()];
    let name = word(args, "name")?;
    let task = v1::TaskSpec { command, resources, ..v1::TaskSpec::default() };
    let step = |text: &str| {
        let (name, before) = text.split_once(':').unwrap_or((text, ""));
        let (before, when_failed) = before.strip_prefix('!').map_or((before, false), |before| (before, true));
        let after = if before.is_empty() { Vec::new() } else { vec![before.to_owned()] };
        v1::JobStep {
            workflow: None,
            name: name.into(),
            task: Some(task.clone()),
            after,
            when_failed,
            options: options.clone(),
        }
    };
    let mut steps: Vec<v1::JobStep> = std::iter::from_fn(|| args.next_pos()).map(step).collect();
    if steps.is_empty() {
        steps.push(step(""));
    }
    Ok(v1::JobSpec { name, schedule, timezone, steps, skip_missed, overlap, service, ..Default::default() })
}

/// An instance of a service on one line.
fn show_instance(task: &v1::Task) -> String {
    let instance = task.instance.clone().unwrap_or_default();
    let on = task::current(task).map_or("-".into(), |attempt| format!("{}@{}", attempt.token, attempt.worker));
    let marks = [
        (instance.healthy, "healthy"),
        (instance.silent, "silent"),
        (instance.retired_ms > 0, "retired"),
        (instance.reserved_on > 0, "reserved"),
        (task.stop_wanted, "stopping"),
        (task.suspend_wanted, "by being suspended"),
    ];
    let marks: String = marks.iter().filter(|(is_so, _)| *is_so).map(|(_, word)| format!(" {word}")).collect();
    let (place, version, phase) = (instance.place, instance.version, task.phase());
    format!("{} in place {place}, version {version}: {phase:?} {on}{marks}\n", task.id)
}

/// Formats the users, roles and permissions.
fn rights(auth: &Auth) -> String {
    let user = |name: &String| format!("{name} has {:?}\n", auth.user(name).unwrap().roles);
    let says = |permission: &Permission| {
        let kind = permission.perm_type().as_str_name().to_lowercase();
        format!(" {kind} {:?} {:?}", permission.key, permission.range_end)
    };
    let role = |name: &String| {
        let permissions: String = auth.role(name).unwrap().permissions.iter().map(says).collect();
        format!("{name} may{permissions}\n")
    };
    let enabled = if auth.is_enabled() { "enabled" } else { "not enabled" };
    let lines: String = auth.users().map(user).chain(auth.roles().map(role)).collect();
    format!("{enabled}, {}\n{lines}", auth.revision())
}

/// A command that changes users and roles.
fn change_auth(name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Kind, Box<dyn Error>> {
    let change = match name {
        "enable" => Change::Enable(AuthEnableRequest {}),
        "disable" => Change::Disable(AuthDisableRequest {}),
        "user" => Change::AddUser(AuthUserAddRequest {
            name: word(args, "name")?,
            hashed_password: args.next_pos().unwrap_or_default().into(),
            ..AuthUserAddRequest::default()
        }),
        "passwd" => Change::ChangePassword(AuthUserChangePasswordRequest {
            name: word(args, "name")?,
            hashed_password: word(args, "password")?,
            ..AuthUserChangePasswordRequest::default()
        }),
        "drop-user" => Change::DeleteUser(AuthUserDeleteRequest { name: word(args, "name")? }),
        "role" => Change::AddRole(AuthRoleAddRequest { name: word(args, "name")? }),
        "drop-role" => Change::DeleteRole(AuthRoleDeleteRequest { role: word(args, "name")? }),
        "role-to" => {
            Change::GrantRole(AuthUserGrantRoleRequest { user: word(args, "user")?, role: word(args, "role")? })
        }
        "role-from" => {
            Change::RevokeRole(AuthUserRevokeRoleRequest { name: word(args, "user")?, role: word(args, "role")? })
        }
        "allow" => {
            let name = word(args, "role")?;
            let kind = Type::from_str_name(&word(args, "what")?.to_uppercase()).ok_or("it may be read or write")?;
            let (key, range_end) = (word(args, "key")?.into(), args.next_pos().unwrap_or_default().to_owned().into());
            let perm = Some(Permission { perm_type: kind.into(), key, range_end });
            Change::GrantPermission(AuthRoleGrantPermissionRequest { name, perm })
        }
        "forbid" => {
            let (role, key) = (word(args, "role")?, word(args, "key")?.into());
            let range_end = args.next_pos().unwrap_or_default().to_owned().into();
            Change::RevokePermission(AuthRoleRevokePermissionRequest { role, key, range_end })
        }
        other => return Err(format!("no command {other}").into()),
    };
    Ok(Kind::ChangeAuth(v1::ChangeAuth { change: Some(change), ..v1::ChangeAuth::default() }))
}

#[test]
fn state() {
    scripts("state", |path| {
        let disk = SimDisk::new("disk".into());
        let state = State::open(disk.boot(), Index(0)).unwrap();
        goldenscript::run(&mut StateRunner { disk, state, time: 0, term: Term(1) }, path).unwrap();
    });
}

/// Runs several consensus cores. Nothing happens except on the script's commands.
#[derive(Default)]
struct CoreRunner {
    nodes: BTreeMap<u64, CoreNode>,
    /// Messages in flight, in the order sent.
    wire: Vec<Message>,
}

struct CoreNode {
    core: Core,
    writes: Vec<LogWrite>,
    applied: Vec<Entry>,
}

impl CoreRunner {
    /// Performs the core's immediate effects, queues its messages and writes, and returns a trace of them.
    fn perform(&mut self, id: u64) -> Outcome {
        let node = self.nodes.get_mut(&id).ok_or("no such node")?;
        let mut out = String::new();
        while let Some(effects) = node.core.take_effects()? {
            for message in effects.send {
                writeln!(out, "{id} sends {}", show(&message))?;
                self.wire.push(message);
            }
            if let Some(write) = effects.write {
                let entries: Vec<u64> = write.entries.iter().map(|entry| entry.index).collect();
                let (term, vote) = (write.hard_state.term, write.hard_state.vote);
                writeln!(out, "{id} writes entries {entries:?} term {term} vote {vote}")?;
                node.writes.push(write);
            }
            for entry in effects.apply {
                writeln!(out, "{id} applies {} {}", entry.index, show_body(&entry.body))?;
                node.core.on_applied(entry.index);
                node.applied.push(entry);
            }
            for (context, index) in effects.reads {
                writeln!(out, "{id} may read {:?} at {index}", Bytes::from(context))?;
            }
        }
        Ok(out)
    }
}

fn show(message: &Message) -> String {
    let mut text = format!("{:?} to {} term {}", message.get_msg_type(), message.to, message.term);
    if !message.entries.is_empty() {
        let entries: Vec<u64> = message.entries.iter().map(|entry| entry.index).collect();
        text += &format!(" entries {entries:?}");
    }
    if message.reject {
        text += " reject";
    }
    text + &format!(" index {} commit {}", message.index, message.commit)
}

fn show_body(body: &Body) -> String {
    match body {
        Body::Empty => "nothing".into(),
        Body::Commands { stamp, commands } => format!("{commands:?} at {}", stamp.0),
        Body::Members { conf_state, .. } => {
            let state = codec::conf_state(conf_state).unwrap();
            format!("voters {:?} outgoing {:?} learners {:?}", state.voters, state.voters_outgoing, state.learners)
        }
    }
}

impl Runner for CoreRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Outcome {
        let mut args = command.consume_args();
        let id: u64 = word(&mut args, "node")?.parse()?;
        match command.name.as_str() {
            // A member that knows the voters given, with only the founding entry applied.
            "new" => {
                let voters: Vec<u64> =
                    std::iter::from_fn(|| args.next_pos()).map(str::parse).collect::<Result<_, _>>()?;
                let mut state = raft::eraftpb::ConfState::default();
                state.voters = voters;
                let mut hard_state = HardState::default();
                (hard_state.term, hard_state.commit) = (1, 1);
                let founder = v1::Member { id: 1, ..v1::Member::default() };
                let recovered = Recovered {
                    incarnation: Incarnation(1),
                    hard_state,
                    compacted: (Index(0), Term(0)),
                    entries: vec![genesis(&founder)],
                };
                let config = CoreConfig {
                    id: NodeId(id),
                    election_ticks: 10,
                    retention: Retention::default(),
                    flow: Flow::default(),
                };
                let core = Core::new(config, recovered, Index(1), state, Rng::from_seed([id as u8; 32]))?;
                self.nodes.insert(id, CoreNode { core, writes: Vec::new(), applied: Vec::new() });
                return Ok(String::new());
            }
            "deliver" => {
                let (mine, others) = std::mem::take(&mut self.wire).into_iter().partition(|message| message.to == id);
                self.wire = others;
                let mine: Vec<Message> = mine;
                let node = self.nodes.get_mut(&id).ok_or("no such node")?;
                for message in mine {
                    node.core.step(message)?;
                }
            }
            "lose" => self.wire.retain(|message| message.to != id),
            _ => {
                let node = self.nodes.get_mut(&id).ok_or("no such node")?;
                match command.name.as_str() {
                    "tick" => (0..number(&mut args, "times")?.unwrap_or(1)).for_each(|_| node.core.tick()),
                    "campaign-alone" => node.core.maybe_campaign_alone(),
                    "persist" => {
                        let last = node.writes.drain(..).next_back().ok_or("nothing to persist")?;
                        node.core.on_persisted(last.number);
                    }
                    "propose" => {
                        let data = word(&mut args, "command")?.into();
                        match node.core.propose(ClusterTime(7), vec![data]) {
                            Ok((index, term)) => return Ok(format!("at {index} term {term}\n{}", self.perform(id)?)),
                            Err(refused) => return Ok(format!("{refused:?}\n")),
                        }
                    }
                    "promote" => {
                        let ids =
                            std::iter::from_fn(|| args.next_pos()).map(str::parse).collect::<Result<Vec<u64>, _>>()?;
                        let voter = |id| v1::Member { id, role: v1::MemberRole::Voter.into(), ..v1::Member::default() };
                        let change =
                            v1::MemberChange { members: ids.into_iter().map(voter).collect(), author: String::new() };
                        match node
                            .core
                            .propose_members(&change, number(&mut args, "based")?.map_or(Index(u64::MAX), Index))
                        {
                            Ok((index, _)) => return Ok(format!("at {index}\n{}", self.perform(id)?)),
                            Err(refused) => return Ok(format!("{refused:?}\n")),
                        }
                    }
                    "admit-worker" => {
                        let worker = number(&mut args, "id")?.ok_or("no id")?;
                        let role = v1::MemberRole::Worker.into();
                        let members = vec![v1::Member { id: worker, role, ..v1::Member::default() }];
                        let change = v1::MemberChange { members, author: String::new() };
                        match node.core.propose_members(&change, Index(u64::MAX)) {
                            Ok((index, _)) => return Ok(format!("at {index}\n{}", self.perform(id)?)),
                            Err(refused) => return Ok(format!("{refused:?}\n")),
                        }
                    }
                    "active" => return Ok(format!("{:?}\n", node.core.status().active)),
                    "leave-joint" => node.core.maybe_leave_joint(),
                    "hand-over" => drop(node.core.hand_over(number(&mut args, "to")?.map(NodeId))),
                    "read" => node.core.read_index(word(&mut args, "context")?.into_bytes()),
                    "status" => {
                        let status = node.core.status();
                        return Ok(format!(
                            "{:?} term {} leader {:?} commit {} applied {} last {} voters {:?} joint {}\n",
                            status.role,
                            status.term,
                            status.leader.map(|id| id.0),
                            status.commit,
                            status.applied,
                            status.last,
                            status.voters.iter().map(|id| id.0).collect::<Vec<_>>(),
                            status.joint
                        ));
                    }
                    other => return Err(format!("no command {other}").into()),
                }
            }
        }
        self.perform(id)
    }
}

#[test]
fn core() {
    scripts("core", |path| goldenscript::run(&mut CoreRunner::default(), path).unwrap());
}
