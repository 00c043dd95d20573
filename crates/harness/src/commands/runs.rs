//! Commands on runs and durable objects. Hosts serve the workflow `w` and the object `o`; deployments have the workflow
//! `flow`, the object `cart` and the service `mail`.

use bytes::Bytes;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::*;
use cairn_model::rules::workflow::pending_calls;
use cairn_state::table::Table;
use cairn_state::workflow::{self, object};
use prost::Message as _;

use super::draw::{Source, default};
use super::{store, work};

fn value(it: &Source<'_, '_>) -> Bytes {
    if it.one_in(4) { format!("\"{}\"", "x".repeat(10_000)).into() } else { "1".into() }
}

fn name(it: &Source<'_, '_>) -> RunName {
    RunName { workflow: it.text(&["w", "w", "flow"]), id: it.text(&["1", "2", "3"]) }
}

fn any_run(it: &Source<'_, '_>) -> Run {
    it.row(Table::Runs, |_| true)
}

pub(crate) fn change(it: &Source<'_, '_>) -> ChangeRun {
    use change_run::Change;
    let change = match it.below(14) {
        0..3 => Change::Start(StartRun { input: "1".into() }),
        3..6 => Change::Signal(SignalRun {
            name: "s".into(),
            value: value(it),
            start: it.one_in(2).then(|| "1".into()),
            idempotency_key: it.text(&["", "", "once"]),
        }),
        6 => Change::Cancel(CancelRun { force: it.one_in(2) }),
        7 => Change::Retry(default()),
        12 => Change::Pause(default()),
        13 if it.one_in(2) => Change::Resume(ResumeRun { deployment: None, version: Some(it.pick(&[1, 2])) }),
        13 => Change::Resume(ResumeRun { deployment: it.one_in(2).then(|| it.below(3) as u32), version: None }),
        8 | 9 => Change::Reset(ResetRun { call: 1 + it.below(2), ..default() }),
        _ => Change::Delete(default()),
    };
    let Run { workflow, id, .. } = any_run(it);
    let RunName { workflow, id } = it.pick(&[name(it), name(it), RunName { workflow, id }]);
    ChangeRun { workflow, id, change: Some(change), ..default() }
}

fn service(it: &Source<'_, '_>, name: &str) -> DurableService {
    let (kind, own, shared) = match name {
        "flow" => (durable_service::Kind::Workflow, HandlerAccess::Main, HandlerAccess::Shared),
        "mail" => (durable_service::Kind::Service, HandlerAccess::Stateless, HandlerAccess::Stateless),
        _ => (durable_service::Kind::Object, HandlerAccess::Exclusive, HandlerAccess::Shared),
    };
    let handler = |name: &str, access: HandlerAccess| DurableHandler {
        name: name.into(),
        access: access.into(),
        idempotency_ms: it.rarely(2, || Some(8_000)),
        ..default()
    };
    DurableService {
        name: name.into(),
        kind: kind.into(),
        handlers: vec![handler("run", own), handler("get", shared)],
        version: 1,
        ..default()
    }
}

pub(crate) fn host(it: &Source<'_, '_>) -> KeepHost {
    let id = 1 + it.below(3);
    let common = KeepHost {
        id,
        leaves: it.one_in(16),
        protocol: (!it.one_in(12)).into(),
        survived: it.below(3),
        task: it.row(Table::Tasks, |task: &Task| task.instance.is_some()).id,
        called: vec![it.below(3) as u32],
        has_large_limits: !it.one_in(4),
        ..default()
    };
    let served = |workflow: &str, version| Served { workflow: workflow.into(), version };
    match id {
        1 => KeepHost { serves: vec![served("w", 1), served("o", 1)], objects: vec![service(it, "o")], ..common },
        2 => KeepHost { member: 1, protocol: 1, ..common },
        _ => KeepHost {
            serves: vec![served(it.pick(&["w", "w", "w", "flow"]), it.pick(&[1, 2]))],
            gives_back: it.pick(&[true, false]),
            ..common
        },
    }
}

pub(crate) fn configure(it: &Source<'_, '_>) -> ConfigureWorkflow {
    ConfigureWorkflow {
        workflow: any_run(it).workflow,
        max_runs: Some(it.below(3)),
        retention_ms: Some(it.pick(&[0, 60_000])),
    }
}

pub(crate) fn deployment(it: &Source<'_, '_>) -> ChangeDeployment {
    use change_deployment::Change;
    let deployment = Deployment {
        url: it.text(&["http://a", "http://b"]),
        role: it.text(&["root", ""]),
        namespace: "default".into(),
        ..default()
    };
    let names = it.pick(&[&["flow", "cart", "mail"][..], &["flow", "cart", "mail"], &["flow"], &["cart", "o"]]);
    let put = PutDeployment {
        deployment: Some(deployment),
        services: names.iter().map(|name| service(it, name)).collect(),
        force: it.one_in(2),
    };
    ChangeDeployment {
        change: Some(match it.below(9) {
            0..4 => Change::Put(put),
            8 => Change::SetState(SetObjectState {
                service: target(it).service,
                key: "1".into(),
                name: "x".into(),
                value: it.one_in(2).then(|| value(it)),
            }),
            4 => Change::Remove(RemoveDeployment {
                id: it.row::<Deployment>(Table::Deployments, |_| true).id,
                force: it.one_in(2),
            }),
            5 => Change::DeleteObjects(DeleteObjects {
                service: target(it).service,
                key: it.one_in(2).then(|| "1".into()),
            }),
            _ => {
                let task = it.row(Table::Tasks, |task: &Task| task.instance.as_ref().is_some_and(|it| it.program > 0));
                let asked = task.instance.map(|instance| JobDeployment {
                    program: instance.program,
                    attempt: task.id,
                    ..default()
                });
                Change::Register(RegisterJob { job: task.job, asked, found: Some(put), ..default() })
            }
        }),
    }
}

fn target(it: &Source<'_, '_>) -> HandlerName {
    let service = it.text(&["o", "o", "cart", "cart", "flow", "mail"]);
    HandlerName {
        key: if service == "mail" { default() } else { it.text(&["1", "1", "2"]) },
        service,
        handler: it.text(&["run", "run", "get"]),
    }
}

pub(crate) fn invoke(it: &Source<'_, '_>) -> Invoke {
    Invoke {
        target: Some(target(it)),
        input: value(it),
        idempotency_key: it.text(&["", "once", "twice"]),
        delay_ms: it.rarely(6, || 2_000),
        ..default()
    }
}

fn outcome(it: &Source<'_, '_>) -> CallOutcome {
    CallOutcome { value: Some(value(it)), code: it.pick(&[0, 0, 409, 500]), ..default() }
}

pub(crate) fn signal(it: &Source<'_, '_>) -> SignalInvocation {
    SignalInvocation {
        id: object::id_of(&any_run(it).key),
        number: it.pick(&[1, 17]),
        outcome: Some(outcome(it)),
        ..default()
    }
}

fn encoded(kind: Kind) -> Bytes {
    Command { kind: Some(kind), ..default() }.encode_to_vec().into()
}

fn operation(it: &Source<'_, '_>, answer: u64) -> Operation {
    use operation::{Attach, Call, Kind as Asked, Promise, Sleep, State};
    let name = it.text(&["x", "y"]);
    let kind = match it.below(20) {
        0..7 => Asked::Call(Call { invoke: Some(invoke(it)), is_send: it.one_in(3), ..default() }),
        7..10 => Asked::WriteState(State { name, value: (!it.one_in(4)).then(|| value(it)), is_repeat: false }),
        10 => Asked::ReadState(name),
        11 => Asked::ListState(default()),
        12 => Asked::ClearState(default()),
        13 => Asked::AwaitPromise(name),
        14 => Asked::CompletePromise(Promise { name, outcome: Some(outcome(it)) }),
        15 => Asked::Sleep(Sleep { span_ms: 1_000, until_ms: 0 }),
        16 => Asked::Signal(signal(it)),
        17 => Asked::Attach(Attach {
            name: Some(InvocationName { id: signal(it).id, ..default() }),
            is_peek: it.one_in(3),
        }),
        18 => Asked::StepResult(outcome(it)),
        _ => {
            let target = Some(HandlerName { service: "cairn".into(), handler: "task".into(), ..default() });
            Asked::Call(Call {
                invoke: Some(Invoke { target, ..default() }),
                command: encoded(Kind::SubmitWith(work::submit(it))),
                ..default()
            })
        }
    };
    Operation { answer, kind: Some(kind), ..default() }
}

/// A record of a run's own host. Its call has the next number, as that of a correct host does.
pub(crate) fn records(it: &Source<'_, '_>) -> RecordRuns {
    let run = it.row(Table::Runs, |run: &Run| run.host > 0 && !workflow::is_ended(run));
    let journal = workflow::entries(it.rows, &run, 0).unwrap();
    let calls = journal.iter().map(|entry| entry.call).chain(pending_calls(&run).map(|pending| pending.call));
    let call = calls.max().unwrap_or(0).saturating_add(1);
    let record = RunRecord {
        kind: Some(if object::is_deployed(&run) { progress(it, call) } else { said(it, &journal) }),
        fence: run.fence,
        number: run.recorded.saturating_add(1),
        call,
        seen: run.entries.saturating_sub(it.below(2)),
        yields_to_cancel: it.one_in(2),
        is_cleared: it.one_in(2),
        run: Some(RunName { workflow: run.workflow, id: run.id }),
        ..default()
    };
    let dropped = run.pending.last().filter(|_| it.one_in(8)).map(|pending| RunRecord {
        call: pending.call,
        kind: Some(Said::Woken(default())),
        ..record.clone()
    });
    let mut record = dropped.unwrap_or(record);
    if it.one_in(16) {
        record.kind = Some(Said::Release(Release { lacks_room: true }));
    }
    let mut rooms = workflow::dispatch::rooms(it.rows, run.host).unwrap();
    rooms.iter_mut().for_each(|room| room.runs = it.pick(&[None, Some(1), Some(3)]));
    RecordRuns { host: run.host, records: vec![record], rooms }
}

fn said(it: &Source<'_, '_>, journal: &[RunEntry]) -> Said {
    match it.below(26) {
        0..7 => Said::Operation(operation(it, 0)),
        7..11 => Said::Child(StartChild { run: Some(name(it)), input: "1".into() }),
        11..14 => Said::End(RunEnd {
            value: value(it),
            error: it.text(&["", "", "failed"]),
            cancelled: it.one_in(6),
            ..default()
        }),
        14 | 15 => {
            let seen = journal.len() as u64;
            let unused = (0..seen).filter(|at| journal[*at as usize].kind() == run_entry::Kind::Signal).collect();
            Said::End(RunEnd { restart: true, value: "1".into(), unused, seen, upgrade: it.one_in(2), ..default() })
        }
        16 => Said::Step(StepDone { value: value(it), ..default() }),
        17 => Said::StepFailed(StepFailed { attempts: 3, error: "failed".into(), ..default() }),
        18 => Said::Sleep(Sleep { span_ms: 1_000, closes_signals: it.one_in(3) }),
        19 if it.one_in(2) => Said::Change(encoded(Kind::RunExecutor(store::run_executor(it)))),
        19 => Said::Change(encoded(Kind::Put(store::put(it)))),
        20 | 21 => Said::Change(encoded(Kind::ChangeRun(change(it)))),
        22 | 23 => Said::Task(encoded(Kind::SubmitWith(work::submit(it)))),
        24 => Said::Waits(Waits { idle: it.one_in(2), ..default() }),
        _ => it.pick(&[
            Said::Stuck("stuck".into()),
            Said::Woken(default()),
            Said::SetAside(default()),
            Said::Release(default()),
        ]),
    }
}

fn progress(it: &Source<'_, '_>, call: u64) -> Said {
    use attempt_progress::{End, Failure};
    let end = match it.below(10) {
        0..4 => Some(End::Result(outcome(it))),
        4 => Some(End::Suspended("a call".into())),
        5 => Some(End::Failed(Failure {
            why: "failed".into(),
            pause_ms: 500,
            is_unsent: it.one_in(2),
            is_undelivered: it.one_in(2),
            crash: it.below(4) as i32,
        })),
        6 => Some(End::Stuck("stuck".into())),
        _ => None,
    };
    Said::Progress(AttemptProgress {
        operations: (0..it.below(3)).map(|at| operation(it, call.saturating_add(at))).collect(),
        end,
        ..default()
    })
}
