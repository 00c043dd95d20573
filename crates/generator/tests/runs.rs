//! The rules of runs that need large journals, exact times or many lost hosts, on the state alone.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cairn_generator::World;
use cairn_model::proto::descriptors;
use cairn_model::proto::v1::{Run, RunState, reply};
use cairn_state::format::NEWEST;
use cairn_state::workflow::object;
use cairn_state::{command, workflow};
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};

const INVOKER: u64 = 100;
/// The JSON `1`, in base64.
const ONE: &str = "MQ==";

/// Hosts serve the workflow `w`, and deployments the workflow `flow`.
struct Cluster {
    world: World<'static>,
    hosts: Vec<u64>,
}

impl Cluster {
    fn new(format: u32) -> Self {
        let mut it = Self { world: World::new(&[], format), hosts: vec![INVOKER] };
        it.send(json!({"keep_host": {"id": INVOKER, "protocol": 1, "member": 1}}));
        it.deploy("a", false);
        it
    }

    #[track_caller]
    fn send(&mut self, mut command: Value) {
        command["user"] = json!("root");
        let command =
            DynamicMessage::deserialize(descriptors().get_message_by_name("cairn.v1.Command").unwrap(), command);
        if let reply::Kind::Rejection(it) = self.world.execute_command(&command.unwrap().transcode_to().unwrap()) {
            panic!("{:?}", command::reject(&it));
        }
    }

    fn deploy(&mut self, url: &str, force: bool) {
        let service = json!({"name": "flow", "kind": 2, "handlers": [{"name": "run", "access": 3}]});
        let put = json!({"deployment": {"url": url, "namespace": "default"}, "services": [service], "force": force});
        self.send(json!({"change_deployment": {"put": put}}));
        self.wait(2);
    }

    fn host(&mut self, id: u64, has_large_limits: bool) {
        let serves = json!([{"workflow": "w", "version": 1}]);
        self.send(
            json!({"keep_host": {"id": id, "protocol": 1, "serves": serves, "has_large_limits": has_large_limits}}),
        );
        self.hosts.push(id);
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.hosts.clone().into_iter().for_each(|id| self.send(json!({"keep_host": {"id": id, "protocol": 1}})));
            self.world.wait(Duration::from_secs(1));
            self.send(json!({"turn_runs": {}}));
        }
    }

    fn change(&mut self, name: &str, verb: &str, change: Value) -> Run {
        let (workflow, id) = name.split_once('/').unwrap();
        self.send(json!({"change_run": {"workflow": workflow, "id": id, "key": format!("{id:A<22}=="), verb: change}}));
        self.run(name)
    }

    fn start(&mut self, name: &str) -> Run {
        self.change(name, "start", json!({"input": ONE}))
    }

    fn run(&self, name: &str) -> Run {
        let (workflow, id) = name.split_once('/').unwrap();
        workflow::find(&self.world.view().1, workflow, id).unwrap().unwrap()
    }

    fn record(&mut self, name: &str, mut record: Value) -> Run {
        let Run { workflow, id, host, fence, recorded, entries, .. } = self.run(name);
        record["run"] = json!({"workflow": workflow, "id": id});
        (record["fence"], record["number"], record["seen"]) = (json!(fence), json!(recorded + 1), json!(entries));
        self.send(json!({"record_runs": {"host": host, "records": [record]}}));
        self.run(name)
    }

    fn operate(&mut self, name: &str, operations: impl IntoIterator<Item = Value>) -> Run {
        self.record(name, json!({"progress": {"operations": Value::from_iter(operations)}}))
    }

    fn fail(&mut self, name: &str) -> Run {
        self.record(name, json!({"progress": {"failed": {"why": "down", "pause_ms": 20_000}}}))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.world.findings(), [""; 0]);
        }
    }
}

#[test]
fn only_its_time_an_operator_or_a_registration_ends_a_retry_pause() {
    let ends: [fn(&mut Cluster); 4] = [
        |it| it.wait(10),
        |it| drop(it.change("flow/a", "retry", json!({}))),
        |it| drop(it.change("flow/a", "cancel", json!({}))),
        |it| it.deploy("a", false),
    ];
    for (format, end) in [(7, ends[0])].into_iter().chain(ends.map(|end| (NEWEST, end))) {
        let mut it = Cluster::new(format);
        it.start("flow/a");
        it.operate("flow/a", [json!({"answer": 1, "sleep": {"span_ms": 1_000}})]);
        it.fail("flow/a");
        it.deploy("b", false);
        it.wait(10);
        assert_eq!((it.run("flow/a").entries, it.run("flow/a").idle), (3, format == NEWEST));
        end(&mut it);
        assert!(!it.run("flow/a").idle);
    }
}

#[test]
fn an_old_url_takes_calls_back_only_by_force() {
    for (format, force, expected) in [(7, false, 1), (NEWEST, false, 2), (NEWEST, true, 1)] {
        let mut it = Cluster::new(format);
        it.deploy("b", false);
        it.deploy("a", force);
        assert_eq!(it.start("flow/a").version, expected);
    }
}

#[test]
fn a_pause_lets_the_attempt_end_and_a_move_keeps_the_journal() {
    let mut it = Cluster::new(NEWEST);
    it.start("flow/a");
    assert_eq!(it.change("flow/a", "pause", json!({})).state(), RunState::Running);
    it.operate("flow/a", [json!({"answer": 1, "step": {}}), json!({"answer": 1, "step_result": {"value": ONE}})]);
    assert_eq!(it.record("flow/a", json!({"progress": {"suspended": ""}})).state(), RunState::Stuck);
    it.deploy("b", false);
    let moved = it.change("flow/a", "resume", json!({"deployment": 0}));
    assert_eq!((moved.state(), moved.version, moved.entries, moved.idle), (RunState::Running, 2, 3, false));
    assert_eq!(object::first_run(&it.world.view().1, 1).unwrap(), None);
}

#[test]
fn the_abandoned_waits_of_a_deployment_count_against_nothing() {
    let mut it = Cluster::new(NEWEST);
    it.start("flow/a");
    for round in 0..30 {
        let waits = (round * 40..round * 40 + 40).flat_map(|at: u64| {
            let target = json!({"service": "flow", "key": at.to_string(), "handler": "run"});
            [
                json!({"answer": 3 * at + 1, "sleep": {"span_ms": 3_600_000}}),
                json!({"answer": 3 * at + 2, "await_promise": "stop"}),
                json!({"answer": 3 * at + 3, "call": {"invoke": {"target": target}}}),
            ]
        });
        assert_eq!(it.operate("flow/a", waits).blocked, "");
    }
    let before = it.operate("flow/a", [json!({"answer": 9_999, "sleep": {"span_ms": 1_000}})]);
    it.wait(2);
    assert_eq!(it.run("flow/a").entries, before.entries + 1);
    it.change("flow/a", "cancel", json!({"force": true}));
    assert_eq!(it.world.view().0.runs_live, 0);
}

#[test]
fn abandoned_waits_for_promises_grow_neither_the_row_nor_the_journal() {
    let mut it = Cluster::new(NEWEST);
    it.start("flow/a");
    for at in 0..300 {
        it.operate(
            "flow/a",
            [
                json!({"answer": 2 * at + 1, "await_promise": "stop"}),
                json!({"answer": 2 * at + 2, "await_promise": format!("turn {at}")}),
            ],
        );
    }
    assert_eq!(it.run("flow/a").promises.len(), 64);
    for (name, waits) in [("stop", 300), ("turn 200", 1)] {
        let before = it.run("flow/a");
        let complete = json!({"name": name, "outcome": {"value": "MTEx".repeat((1 << 20) / 3)}});
        let after = it.operate("flow/a", [json!({"answer": 1_000 + waits, "complete_promise": complete})]);
        assert_eq!(after.entries, before.entries + waits + 2);
        assert!(after.bytes < before.bytes + (3 << 20));
    }
    it.change("flow/a", "cancel", json!({"force": true}));
}

#[test]
fn a_cancellation_reaches_the_children_that_a_handler_has_dropped() {
    let mut it = Cluster::new(NEWEST);
    it.host(1, true);
    it.start("w/a");
    it.record("w/a", json!({"call": 1, "name": "w/b", "child": {"run": {"workflow": "w", "id": "b"}, "input": ONE}}));
    let run = it.record("w/a", json!({"call": 1, "woken": {}}));
    assert_eq!((run.children.len(), run.pending.len()), (0, 0));
    it.change("w/a", "cancel", json!({}));
    assert!(it.run("w/b").cancelled);
}

#[test]
fn a_full_journal_fails_a_call_and_leaves_room_to_cancel_a_workflow() {
    let mebibyte = "MTEx".repeat((1 << 20) / 3);
    let mut it = Cluster::new(NEWEST);
    it.start("flow/a");
    let result = json!({"answer": 1, "step_result": {"value": mebibyte.repeat(4)}});
    assert_eq!((0..99).find(|_| it.operate("flow/a", [result.clone()]).state() == RunState::Failed), Some(32));
    it.host(1, false);
    it.start("w/b");
    let step = |it: &mut Cluster, call| it.record("w/b", json!({"call": call, "step": {"value": mebibyte}})).state();
    assert_eq!((1..99).find(|call| step(&mut it, *call) == RunState::Stuck), Some(32), "a released host's limit");
    it.change("w/b", "cancel", json!({}));
    assert_eq!(step(&mut it, 33), RunState::Running);
}

#[test]
fn a_stuck_run_gives_up_its_place_and_queues_for_another() {
    let mut it = Cluster::new(7);
    it.host(1, true);
    it.send(json!({"configure_workflow": {"workflow": "w", "max_runs": 1}}));
    it.start("w/a");
    it.record("w/a", json!({"stuck": "a bug"}));
    assert!(it.start("w/b").is_queued);
    it.send(json!({"raise_format": {"to": NEWEST, "members": [1]}}));
    it.wait(1);
    assert!(!it.run("w/b").is_queued && it.change("w/a", "retry", json!({})).is_queued);
    it.change("w/b", "pause", json!({}));
    it.wait(1);
    assert!(it.run("w/a").is_queued);
    it.change("w/b", "cancel", json!({"force": true}));
    it.wait(1);
    assert_eq!(it.run("w/a").host, 1);
}

#[test]
fn a_culprit_clears_its_neighbour() {
    for (format, losses) in [(7, 2), (NEWEST, 0)] {
        let mut it = Cluster::new(format);
        it.host(1, true);
        let both = ["w/poison", "w/long"];
        both.iter().for_each(|name| drop(it.start(name)));
        for (next, executing) in [(2, &both[..]), (3, &both), (4, &both[..1])] {
            executing.iter().for_each(|name| drop(it.record(name, json!({"waits": {}}))));
            it.hosts.pop();
            it.host(next, true);
            it.wait(7);
        }
        assert_eq!((it.run("w/poison").state(), it.run("w/long").losses), (RunState::Stuck, losses));
    }
}

#[test]
fn a_culprit_clears_a_neighbour_that_has_no_host() {
    let mut it = Cluster::new(NEWEST);
    let serves = json!([{"workflow": "v", "version": 1}, {"workflow": "w", "version": 1}]);
    it.send(json!({"keep_host": {"id": 1, "protocol": 1, "serves": serves}}));
    it.hosts.push(1);
    it.start("w/poison");
    it.start("v/long");
    for (next, losses) in [(2, 1), (3, 1), (4, 0)] {
        it.record("w/poison", json!({"waits": {}}));
        it.hosts.pop();
        it.host(next, true);
        it.wait(7);
        assert_eq!(it.run("v/long").losses, losses);
    }
}

#[test]
fn a_workflow_and_its_state_go_a_day_after_its_end() {
    let mut it = Cluster::new(NEWEST);
    it.start("flow/a");
    it.operate("flow/a", [json!({"write_state": {"name": "n", "value": ONE}})]);
    it.record("flow/a", json!({"progress": {"result": {"value": ONE}}}));
    for (hours, is_kept) in [(23, true), (2, false)] {
        it.world.wait(Duration::from_secs(hours * 3_600));
        it.send(json!({"turn_runs": {}}));
        let rows = it.world.view().1;
        let (state, _) = object::state_page(&rows, ("flow", "a"), "", 1_000).unwrap();
        assert_eq!([workflow::find(&rows, "flow", "a").unwrap().is_some(), !state.is_empty()], [is_kept; 2]);
    }
}
