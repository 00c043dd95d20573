//! A deployment may ask for anything, in any order. Apply must not fail, and must leave nothing behind.

use cairn_model::limits::RUNS_BYTES_MAX;
use cairn_model::proto::v1::attempt_progress::{End, Failure};
use cairn_model::proto::v1::change_deployment::Change as Deploy;
use cairn_model::proto::v1::operation::{Kind as Asked, Nothing};
use cairn_model::proto::v1::{
    AttemptProgress, CallOutcome, ChangeDeployment, DeleteObjects, Deployment, DurableHandler, DurableService,
    HandlerAccess, HandlerName, InvocationName, Invoke, Operation, PutDeployment, RemoveDeployment, RunName,
    SignalInvocation, durable_service, operation,
};
use cairn_model::table::{Read as _, Table};
use cairn_state::table::{self, ALL};
use cairn_state::workflow::object;

use super::*;

const INVOKER: u64 = 1_000_000;

fn service(name: &str, kind: durable_service::Kind, first: HandlerAccess, second: HandlerAccess) -> DurableService {
    let handler = |name: &str, access: HandlerAccess| DurableHandler {
        name: name.into(),
        access: access.into(),
        idempotency_ms: Some(20_000),
        retention_ms: Some(0),
        ..DurableHandler::default()
    };
    let handlers = vec![handler("a", first), handler("b", second)];
    DurableService { name: name.into(), kind: kind.into(), handlers, ..DurableService::default() }
}

fn word(rng: &mut RngStream) -> String {
    (*rng.pick(&["", "a", "a", "b"])).into()
}

fn invoke(rng: &mut RngStream) -> Invoke {
    let service = (*rng.pick(&["O", "O", "W", "S", "missing"])).into();
    let target = Some(HandlerName { service, key: word(rng), handler: (*rng.pick(&["a", "a", "b"])).into() });
    let (idempotency_key, delay_ms) =
        (if rng.chance(300) { word(rng) } else { String::new() }, *rng.pick(&[0, 0, 0, 900]));
    Invoke { target, idempotency_key, delay_ms, ..Invoke::default() }
}

fn outcome(rng: &mut RngStream) -> CallOutcome {
    let value = rng.chance(500).then(|| word(rng).into());
    CallOutcome { value, code: *rng.pick(&[0, 0, 409, u32::MAX]), message: word(rng), ..CallOutcome::default() }
}

fn operation(rng: &mut RngStream, runs: &[v1::Run]) -> Operation {
    let id = object::id_of(&rng.pick(runs).key);
    let kind = match rng.range(0, 14) {
        0 => Asked::ReadState(word(rng)),
        1 => Asked::WriteState(operation::State { name: word(rng), value: outcome(rng).value, is_repeat: false }),
        2 => Asked::ClearState(Nothing {}),
        3 => Asked::AwaitPromise(word(rng)),
        4 => Asked::CompletePromise(operation::Promise { name: word(rng), outcome: Some(outcome(rng)) }),
        5 => Asked::Sleep(operation::Sleep { span_ms: *rng.pick(&[0, 700, u64::MAX]), until_ms: 0 }),
        6 => Asked::StepResult(outcome(rng)),
        7 => Asked::Signal(SignalInvocation { id, number: rng.range(0, 3) as u32, ..SignalInvocation::default() }),
        8 | 9 => {
            let id = if rng.chance(500) { id } else { String::new() };
            let name = Some(InvocationName { id, target: invoke(rng).target, idempotency_key: word(rng) });
            Asked::Attach(operation::Attach { name, is_peek: rng.chance(200) })
        }
        _ => Asked::Call(operation::Call { invoke: Some(invoke(rng)), is_send: rng.chance(300), ..Default::default() }),
    };
    Operation { name: String::new(), answer: rng.range(0, 4), kind: Some(kind) }
}

fn record(rng: &mut RngStream, run: &v1::Run, runs: &[v1::Run]) -> RunRecord {
    let operations = (0..rng.range(0, 4)).map(|_| operation(rng, runs)).collect();
    let end = match rng.range(0, 8) {
        0 | 1 => Some(End::Result(outcome(rng))),
        2 => Some(End::Suspended(word(rng))),
        3 => Some(End::Failed(Failure { pause_ms: *rng.pick(&[0, u64::MAX]), ..Failure::default() })),
        _ => None,
    };
    RunRecord {
        run: Some(RunName { workflow: run.workflow.clone(), id: run.id.clone() }),
        fence: run.fence,
        number: run.recorded + 1,
        seen: rng.range(0, run.entries + 2),
        kind: Some(Said::Progress(AttemptProgress { operations, end, ..Default::default() })),
        ..RunRecord::default()
    }
}

impl TestCluster {
    fn all_runs(&self) -> Vec<v1::Run> {
        let mut runs = Vec::new();
        let note = |run| {
            runs.push(run);
            Ok(std::ops::ControlFlow::Continue(()))
        };
        table::each(&self.view().1, Table::Runs, ALL, note).unwrap();
        runs
    }

    fn turn_after(&mut self, span: Duration) {
        self.apply(Kind::KeepHost(KeepHost {
            id: INVOKER,
            member: 1,
            protocol: workflow::PROTOCOL,
            ..KeepHost::default()
        }));
        let now = self.time.lock().0;
        self.time.lock().0 = now + span;
        self.apply(Kind::TurnRuns(TurnRuns {}));
    }

    fn deploy_services(&mut self) {
        use HandlerAccess::{Exclusive, Main, Shared, Stateless};
        use durable_service::Kind::{Object, Service, Workflow};
        let services = vec![
            service("O", Object, Exclusive, Shared),
            service("W", Workflow, Main, Shared),
            service("S", Service, Stateless, Stateless),
        ];
        let deployment = Some(Deployment { namespace: "default".into(), ..Deployment::default() });
        self.change_deployment(Deploy::Put(PutDeployment { deployment, services, force: false }));
    }

    fn change_deployment(&mut self, change: Deploy) {
        let reply = self.apply(Kind::ChangeDeployment(ChangeDeployment { change: Some(change) }));
        assert!(matches!(reply, Some(reply::Kind::ChangeDeployment(_))), "{reply:?}");
    }
}

#[test]
fn any_operations_are_applied_and_leave_no_rows() {
    seeds(20, |mut cluster| {
        let mut rng = Rng::from_seed([0; 32]).stream(&cluster.rng.bits().to_string());
        cluster.deploy_services();
        for _ in 0..200 {
            cluster.turn_after(Duration::from_millis(300));
            let (id, runs) = ([rng.bits(), 0].map(u64::to_be_bytes).concat().into(), cluster.all_runs());
            let live: Vec<_> = runs.iter().filter(|run| !workflow::is_ended(run)).collect();
            let Some(run) = (!live.is_empty() && rng.chance(850)).then(|| *rng.pick(&live)) else {
                cluster.apply(Kind::Invoke(Invoke { id, ..invoke(&mut rng) }));
                continue;
            };
            match run.state() {
                _ if rng.chance(50) => {
                    let key = rng.chance(700).then(|| word(&mut rng));
                    let writes = |it: &v1::Invocation| {
                        matches!(it.access(), HandlerAccess::Exclusive | HandlerAccess::Main)
                            && key.as_ref().is_none_or(|key| *key == it.key)
                    };
                    let is_held = object::is_admitted(run) && run.invocation.as_ref().is_some_and(writes);
                    let change = Some(Deploy::DeleteObjects(DeleteObjects { service: run.workflow.clone(), key }));
                    let reply = cluster.apply(Kind::ChangeDeployment(ChangeDeployment { change }));
                    assert!(!is_held || matches!(reply, Some(reply::Kind::Rejection(_))), "{reply:?}");
                }
                _ if rng.chance(100) => {
                    cluster.change(&run.workflow, &run.id, Change::Cancel(CancelRun { force: rng.chance(500) }))
                }
                RunState::Stuck => cluster.retry(&run.workflow, &run.id),
                _ if rng.chance(50) && object::is_admitted(run) => {
                    cluster.change(&run.workflow, &run.id, Change::Pause(v1::PauseRun {}))
                }
                _ => drop(cluster.apply(Kind::RecordRuns(RecordRuns {
                    rooms: Vec::new(),
                    host: INVOKER,
                    records: vec![record(&mut rng, run, &runs)],
                }))),
            }
        }
        assert!(cluster.view().0.run_fences > 10);
        cluster.change_deployment(Deploy::Remove(RemoveDeployment { id: 1, force: true }));
        cluster.turn_after(Duration::ZERO);
        for run in cluster.all_runs() {
            assert!(run.state() != RunState::Running || run.invocation.is_some_and(|it| !it.is_pinned));
            cluster.change(&run.workflow, &run.id, Change::Cancel(CancelRun { force: true }));
        }
        (0..3).for_each(|_| cluster.turn_after(Duration::from_secs(60)));
        for service in ["O", "W"] {
            cluster.change_deployment(Deploy::DeleteObjects(DeleteObjects { service: service.into(), key: None }));
        }
        let (head, rows) = cluster.view();
        assert_eq!((object::counters(&head).state_bytes, object::counters(&head).names), (0, 0));
        for table in [
            Table::Runs,
            Table::RunEntries,
            Table::RunTimers,
            Table::RunIndexes,
            Table::Invocations,
            Table::CallEnds,
            Table::Objects,
        ] {
            rows.scan(table, ALL, &mut |key, _| panic!("{table:?} has {key:?}")).unwrap();
        }
        assert_eq!(
            (head.runs_live, head.runs_ended, head.runs_bytes, object::counters(&head).results_bytes),
            (0, 0, 0, 0)
        );
    });
}

#[test]
fn a_flood_leaves_room_for_other_services() {
    let mut cluster = TestCluster::new(1);
    cluster.deploy_services();
    cluster.turn_after(Duration::ZERO);
    let is_accepted = |cluster: &mut TestCluster, service: &str, bytes: usize| {
        let (id, input) = ([cluster.index, 0].map(u64::to_be_bytes).concat().into(), vec![0; bytes].into());
        let target = Some(HandlerName { service: service.into(), key: String::new(), handler: "a".into() });
        matches!(
            cluster.apply(Kind::Invoke(Invoke { id, input, target, ..Invoke::default() })),
            Some(reply::Kind::Invoke(_))
        )
    };
    assert!((0..3).all(|_| is_accepted(&mut cluster, "O", 1 << 20)));
    cluster.state.head_mut().runs_bytes = RUNS_BYTES_MAX / 20 * 19;
    assert_eq!(["O", "S"].map(|service| is_accepted(&mut cluster, service, 0)), [false, true]);
    for run in cluster.all_runs().iter().filter(|run| run.host > 0) {
        let operations = vec![Operation { kind: Some(Asked::Step(Nothing {})), ..Operation::default() }];
        let kind = Some(Said::Progress(AttemptProgress { operations, ..Default::default() }));
        let name = Some(RunName { workflow: run.workflow.clone(), id: run.id.clone() });
        let records = vec![RunRecord { run: name, fence: run.fence, number: 1, kind, ..RunRecord::default() }];
        cluster.apply(Kind::RecordRuns(RecordRuns { host: INVOKER, records, rooms: Vec::new() }));
    }
    let mut entries: Vec<_> = cluster.all_runs().into_iter().map(|run| (run.workflow, run.entries)).collect();
    entries.dedup();
    assert_eq!(entries, [("O".into(), 1), ("S".into(), 2)]);
}
