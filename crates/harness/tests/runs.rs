//! The rules of runs that need large journals, exact times or many lost hosts, on the state alone.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use base64::prelude::*;
use cairn_model::proto::descriptors;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, HandlerName, Invoke, Run, RunEntry, RunState, reply, run_entry};
use cairn_model::time::ClusterTime;
use cairn_state::format::NEWEST;
use cairn_state::workflow::{Indexed, object};
use cairn_state::{calendar, command, workflow};
use prost::Message as _;
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};

const INVOKER: u64 = 100;
/// The JSON `1`, in base64.
const ONE: &str = "MQ==";

/// Hosts serve the workflow `w`, and deployments the workflow `flow` and the object `box`.
struct Cluster {
    world: cairn_harness::Cluster,
    hosts: Vec<u64>,
}

impl Cluster {
    fn new(format: u32) -> Self {
        let mut it = Self { world: cairn_harness::Cluster::new(format), hosts: vec![INVOKER] };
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
        let services = json!([
            {"name": "flow", "kind": 2, "handlers": [{"name": "run", "access": 3}, {"name": "shared", "access": 2}]},
            {"name": "box", "kind": 1, "handlers": [{"name": "run", "access": 1}]},
        ]);
        let put = json!({"deployment": {"url": url, "namespace": "default"}, "services": services, "force": force});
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
            self.turn_after(1_000);
        }
    }

    /// Fires each timer on time, while `wait` rounds it up to a second.
    fn wait_exactly(&mut self, span_ms: u64) {
        let until = self.now_ms() + span_ms;
        while self.now_ms() < until {
            let next = workflow::next_due(&self.world.view().1).unwrap().map_or(until, |due| due.0.min(until));
            self.turn_after(next.saturating_sub(self.now_ms()).clamp(1, 1_000));
        }
    }

    fn turn_after(&mut self, span_ms: u64) {
        self.hosts.clone().into_iter().for_each(|id| self.send(json!({"keep_host": {"id": id, "protocol": 1}})));
        self.world.wait(Duration::from_millis(span_ms));
        self.send(json!({"turn_runs": {}}));
    }

    fn now_ms(&self) -> u64 {
        calendar::now(&self.world.view().0).unwrap().0
    }

    fn change(&mut self, name: &str, verb: &str, change: Value) -> Run {
        let (workflow, id) = name.split_once('/').unwrap();
        let key = format!("{:A<22}==", id.split('/').next().unwrap());
        self.send(json!({"change_run": {"workflow": workflow, "id": id, "key": key, verb: change}}));
        self.run(name)
    }

    fn start(&mut self, name: &str) -> Run {
        self.change(name, "start", json!({"input": ONE}))
    }

    /// Calls a handler of the key `a`, and returns the name of the call's run.
    fn call(&mut self, service: &str, handler: &str) -> String {
        let id = u128::from(self.world.view().0.runs_started + 1).to_be_bytes();
        let target = Some(HandlerName { service: service.into(), key: "a".into(), handler: handler.into() });
        let reply = self.world.execute(Kind::Invoke(Invoke { id: id.to_vec().into(), target, ..Invoke::default() }));
        assert!(matches!(reply, reply::Kind::Invoke(_)), "{reply:?}");
        format!("{service}/a/{}", object::id_of(&id))
    }

    fn last_entry(&self, name: &str) -> RunEntry {
        let run = self.run(name);
        workflow::entry(&self.world.view().1, &run, run.entries - 1).unwrap().unwrap()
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
fn dropped_tasks_count_against_nothing_and_a_reset_or_a_cancellation_stops_them() {
    let mut it = Cluster::new(NEWEST);
    it.host(1, true);
    it.start("w/a");
    let spec = Some(v1::TaskSpec { command: vec!["true".into()], ..Default::default() });
    let submit = v1::Command {
        kind: Some(Kind::SubmitWith(v1::SubmitWith { spec, ..Default::default() })),
        ..Default::default()
    };
    let task = BASE64_STANDARD.encode(submit.encode_to_vec());
    for call in 1..=1_001 {
        assert_eq!(it.record("w/a", json!({"call": call, "task": task})).pending.len(), 1);
        it.record("w/a", json!({"call": call, "woken": {}}));
    }
    assert_eq!(it.world.view().0.tasks_live, 1_001);
    it.send(json!({"stop_task": {"id": 1}}));
    assert_eq!(it.last_entry("w/a").call, 1);
    it.record("w/a", json!({"end": {"error": "a bug"}}));
    it.send(json!({"stop_task": {"id": 2}}));
    assert_eq!(it.change("w/a", "reset", json!({"call": 11})).pending.len(), 8);
    assert_eq!((it.last_entry("w/a").call, it.world.view().0.tasks_live), (2, 8));
    assert_eq!(it.record("w/a", json!({"call": 3, "woken": {}})).pending.len(), 7);
    it.change("w/a", "cancel", json!({}));
    assert_eq!(it.world.view().0.tasks_live, 0);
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

#[test]
fn a_call_that_is_out_of_attempts_or_paused_holds_its_object() {
    for (is_paused, is_retried) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut it = Cluster::new(NEWEST);
        let holder = it.call("box", "run");
        let earlier = it.call("box", "run");
        if is_paused {
            it.fail(&holder);
            it.change(&holder, "pause", json!({}));
        } else {
            it.record(&holder, json!({"progress": {"stuck": "70 attempts have failed"}}));
        }
        let later = it.call("box", "run");
        let hosts = |it: &Cluster| [it.run(&earlier).host, it.run(&later).host];
        it.wait(30);
        assert_eq!((it.run(&holder).state(), hosts(&it)), (RunState::Stuck, [0, 0]));
        if is_retried {
            assert_eq!((it.change(&holder, "retry", json!({})).host, hosts(&it)), (INVOKER, [0, 0]));
            it.record(&holder, json!({"progress": {"result": {"value": ONE}}}));
        } else {
            it.change(&holder, "cancel", json!({"force": true}));
        }
        assert_eq!(hosts(&it), [INVOKER, 0]);
    }
}

#[test]
fn a_possible_call_cycle_is_listed_after_30_seconds() {
    let listed = |it: &Cluster| -> Vec<String> {
        let blocked = workflow::indexed(&it.world.view().1, Indexed::Blocked).unwrap();
        blocked.into_iter().map(|(_, run)| run.blocked).collect()
    };
    let mut it = Cluster::new(NEWEST);
    let holder = it.call("box", "run");
    let call = json!({"invoke": {"target": {"service": "box", "key": "a", "handler": "run"}}});
    it.operate(&holder, [json!({"answer": 1, "call": call}), json!({"answer": 2, "sleep": {"span_ms": 3_600_000}})]);
    // The call races with the sleep, so the handler needs neither.
    it.record(&holder, json!({"progress": {"suspended": "", "needed": {}}}));
    it.wait_exactly(29_999);
    assert_eq!(listed(&it), [""; 0]);
    it.wait_exactly(1_001);
    assert_eq!(listed(&it), ["possible call cycle: box/a/run -> box/a/run"]);
}

#[test]
fn a_shared_handler_awaits_a_promise_until_the_next_run_or_its_cancellation() {
    let mut it = Cluster::new(NEWEST);
    it.start("flow/a");
    let waiters = [it.call("flow", "shared"), it.call("flow", "shared")];
    for waiter in &waiters {
        it.operate(waiter, [json!({"answer": 7, "await_promise": "go"})]);
        it.record(waiter, json!({"progress": {"suspended": ""}}));
    }
    let idle = |it: &Cluster| waiters.each_ref().map(|waiter| it.run(waiter).idle);
    it.record("flow/a", json!({"progress": {"result": {"value": ONE}}}));
    it.send(json!({"change_run": {"workflow": "flow", "id": "a", "delete": {}}}));
    it.wait(2);
    assert_eq!(idle(&it), [true, true]);
    it.change(&waiters[0], "cancel", json!({}));
    assert_eq!((idle(&it), it.last_entry(&waiters[0]).kind()), ([false, true], run_entry::Kind::Cancel));
    it.start("flow/a");
    it.operate("flow/a", [json!({"answer": 1, "complete_promise": {"name": "go", "outcome": {"value": ONE}}})]);
    let answer = it.last_entry(&waiters[1]);
    assert_eq!((idle(&it), answer.call, &answer.value[..]), ([false, false], 7, &b"1"[..]));
}

#[test]
fn any_number_of_calls_wait_for_one_promise_or_result() {
    let mut it = Cluster::new(NEWEST);
    it.start("flow/a");
    let waiters: Vec<_> = (0..300).map(|_| it.call("flow", "shared")).collect();
    for waiter in &waiters {
        let attach = json!({"answer": 8, "attach": {"name": {"target": {"service": "flow", "key": "a"}}}});
        assert_eq!(it.operate(waiter, [json!({"answer": 7, "await_promise": "go"}), attach]).blocked, "");
    }
    let answered = |it: &Cluster, call| {
        waiters.iter().map(|waiter| it.last_entry(waiter)).filter(|last| last.call == call && last.value == "1").count()
    };
    it.operate("flow/a", [json!({"answer": 1, "complete_promise": {"name": "go", "outcome": {"value": ONE}}})]);
    assert_eq!(answered(&it, 7), 128);
    it.wait(2);
    assert_eq!(answered(&it, 7), 300);
    it.record("flow/a", json!({"progress": {"result": {"value": ONE}}}));
    it.send(json!({"change_run": {"workflow": "flow", "id": "a", "delete": {}}}));
    it.wait(2);
    assert_eq!(answered(&it, 8), 300);
}

#[test]
fn a_sleep_counts_while_no_host_and_no_member_is_up() {
    for (passed_ms, expected) in [(3_599_999, run_entry::Kind::Start), (3_600_000, run_entry::Kind::Sleep)] {
        let mut it = Cluster::new(NEWEST);
        it.host(1, true);
        it.start("w/a");
        it.record("w/a", json!({"call": 1, "sleep": {"span_ms": 3_600_000}}));
        let now_ms = it.now_ms() + passed_ms;
        it.hosts.pop();
        it.wait(10);
        assert_eq!(it.run("w/a").host, 0);
        // Cluster time stands still during an outage. The next leader sets the calendar, and proposes what is due.
        it.send(json!({"set_calendar": {"now_ms": now_ms, "after_outage": true}}));
        let head = it.world.view().0;
        if workflow::is_due(&head, &it.world.view().1, ClusterTime(head.cluster_time_ms)).unwrap() {
            it.send(json!({"turn_runs": {}}));
        }
        assert_eq!(it.last_entry("w/a").kind(), expected);
    }
}

#[test]
fn the_id_of_a_child_stays_taken_after_its_parent_restarts_or_is_deleted() {
    let child = json!({"call": 1, "name": "w/b", "child": {"run": {"workflow": "w", "id": "b"}, "input": ONE}});
    for (restarts, has_child_ended) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut it = Cluster::new(NEWEST);
        it.host(1, true);
        it.start("w/a");
        assert_eq!(it.record("w/a", child.clone()).children.len(), 1);
        if has_child_ended {
            it.record("w/b", json!({"end": {"value": ONE}}));
        }
        it.record("w/a", json!({"end": {"value": ONE, "restart": restarts}}));
        if !restarts {
            it.send(json!({"change_run": {"workflow": "w", "id": "a", "delete": {}}}));
            it.start("w/a");
        }
        it.record("w/a", child.clone());
        let answer = it.last_entry("w/a");
        assert!(answer.call == 1 && answer.error.contains("run w/b exists already"), "{answer:?}");
    }
}

#[test]
fn a_reset_repeats_no_child_that_was_deleted() {
    for format in [9, NEWEST] {
        let mut it = Cluster::new(format);
        it.host(1, true);
        it.start("w/order");
        let ask = |it: &mut Cluster, call: u64, id: &str| {
            it.record("w/order", json!({"call": call, "child": {"run": {"workflow": "w", "id": id}, "input": ONE}}))
        };
        let delete = |it: &mut Cluster, id| it.send(json!({"change_run": {"workflow": "w", "id": id, "delete": {}}}));
        ask(&mut it, 1, "paid");
        it.record("w/paid", json!({"end": {"value": ONE}}));
        ask(&mut it, 2, "failed");
        // The second call of the object must not get the id of the first, which is still there.
        let target = json!({"service": "box", "key": "a", "handler": "run"});
        let call = json!({"call": 1, "operation": {"call": {"invoke": {"target": target}, "is_send": true}}});
        it.record("w/failed", call.clone());
        let key = it.record("w/failed", json!({"end": {"error": "no"}})).key;
        it.record("w/order", json!({"end": {"error": "no"}}));
        // The result must also outlast a second reset, and a deletion after the first.
        it.change("w/order", "reset", json!({"call": 1}));
        delete(&mut it, "paid");
        delete(&mut it, "failed");
        it.change("w/order", "reset", json!({"call": 1}));
        assert_eq!(it.world.findings(), [""; 0]);

        let order = ask(&mut it, 1, "paid");
        assert_eq!(order.children.is_empty() && it.last_entry("w/order").value == "1", format == NEWEST);
        assert_eq!(order.kept_results, 0);
        ask(&mut it, 2, "failed");
        assert_eq!(it.record("w/failed", call).key == key, format == NEWEST);

        // This time the child succeeds after the reset, and a cancellation comes between the next two resets.
        it.change("w/order", "reset", json!({"call": 2}));
        it.record("w/failed", json!({"end": {"value": ONE}}));
        delete(&mut it, "failed");
        if format == NEWEST {
            it.change("w/order", "cancel", json!({}));
            let child = json!({"run": {"workflow": "w", "id": "failed"}, "input": ONE});
            it.record("w/order", json!({"call": 2, "child": child, "yields_to_cancel": true}));
            it.change("w/order", "reset", json!({"call": 2}));
            assert!(ask(&mut it, 2, "failed").children.is_empty());
        }
    }
}

#[test]
fn a_long_call_cycle_ends_with_an_error() {
    for format in [9, NEWEST] {
        let mut it = Cluster::new(format);
        let mut caller = it.call("box", "run");
        for key in (1..200).map(|key| key.to_string()).chain(["a".into()]) {
            let call = json!({"invoke": {"target": {"service": "box", "key": key, "handler": "run"}}});
            it.operate(&caller, [json!({"answer": 1, "call": call})]);
            let callee = it.record(&caller, json!({"progress": {"suspended": ""}})).children.remove(0);
            caller = format!("{}/{}", callee.workflow, callee.id);
        }
        it.wait(4);
        let error = it.last_entry(&caller).error;
        assert_eq!(error.contains("box/3/run -> ... -> box/197/run"), format == NEWEST, "{error}");
    }
}

#[test]
fn a_run_shows_unread_signals_and_refuses_signals_while_it_is_closed() {
    let mut it = Cluster::new(NEWEST);
    it.host(1, true);
    it.start("w/a");
    let accepts = |it: &mut Cluster| {
        let signal = v1::SignalRun { name: "item".into(), value: "1".into(), ..Default::default() };
        let change = Some(v1::change_run::Change::Signal(signal));
        let change = v1::ChangeRun { workflow: "w".into(), id: "a".into(), change, ..Default::default() };
        matches!(it.world.execute(Kind::ChangeRun(change)), reply::Kind::ChangeRun(_))
    };
    let reopenings: [fn(&mut Cluster) -> Run; 2] = [
        |it| it.change("w/a", "reset", json!({"call": 1})),
        |it| it.record("w/a", json!({"end": {"restart": true, "value": ONE, "seen": 100}})),
    ];
    for reopen in reopenings {
        it.record("w/a", json!({"call": 1, "sleep": {"closes_signals": true}}));
        assert!(!accepts(&mut it));
        it.change("w/a", "reset", json!({"call": 2}));
        assert!(!accepts(&mut it));
        reopen(&mut it);
        assert!(accepts(&mut it));
    }

    // The handler has seen the first signal, and ends before it gets the second.
    assert!(accepts(&mut it));
    assert_eq!(it.run("w/a").unread_signals[0].places, [1, 2], "a signal is listed without a host's report");
    let Run { host, fence, recorded, .. } = it.run("w/a");
    let unread = json!([{"name": "item", "count": 1, "places": [1]}]);
    let run = json!({"workflow": "w", "id": "a"});
    let end =
        json!({"run": run, "fence": fence, "number": recorded + 1, "seen": 2, "end": {}, "unread_signals": unread});
    it.send(json!({"record_runs": {"host": host, "records": [end]}}));
    assert_eq!(it.run("w/a").unread_signals, [v1::UnreadSignals { name: "item".into(), count: 2, places: vec![1, 2] }]);
}

#[test]
fn runs_that_a_full_host_gives_back_wait_in_order_for_any_host_with_room() {
    let mut it = Cluster::new(NEWEST);
    it.host(1, true);
    let names = ["w/c", "w/b", "w/a", "w/d"];
    it.start(names[0]);
    assert_eq!(it.record(names[0], json!({"release": {"lacks_room": true}})).host, 0);
    for name in &names[1..] {
        it.wait(20);
        it.start(name);
    }
    let (head, rows) = it.world.view();
    let counts = workflow::counts(&head, &rows, ClusterTime(head.cluster_time_ms)).unwrap().remove("w").unwrap();
    assert_eq!((counts.waiting, counts.hostless, counts.queue_age.as_secs()), (4, 0, 60));
    drop(rows);

    it.send(json!({"record_runs": {"host": 1, "rooms": [{"workflow": "w", "runs": 2}]}}));
    assert_eq!(names.map(|name| it.run(name).host), [1, 1, 0, 0]);
    it.record(names[1], json!({"release": {"lacks_room": true}}));
    it.send(json!({"record_runs": {"host": 1, "rooms": [{"workflow": "w", "runs": 1}]}}));
    assert_eq!(names.map(|name| it.run(name).host), [1, 1, 0, 0], "a run keeps its place");
    it.record(names[1], json!({"release": {"lacks_room": true}}));
    it.change(names[1], "signal", json!({"name": "stop", "value": ONE}));
    it.change(names[3], "cancel", json!({}));
    it.wait(1);
    assert_eq!(names.map(|name| it.run(name).host), [1, 1, 0, 1], "a handler hears of news without room");
    it.host(2, true);
    it.wait(1);
    assert_eq!(it.run(names[2]).host, 2);
}

#[test]
fn a_moved_run_reaches_its_new_host_only_after_the_old_one_has_dropped_it() {
    for is_paused in [false, true] {
        let mut it = Cluster::new(NEWEST);
        for id in [1, 2] {
            let serves = json!([{"workflow": "w", "version": id}]);
            it.send(json!({"keep_host": {"id": id, "protocol": 1, "serves": serves, "gives_back": true}}));
        }
        it.start("w/a");
        if is_paused {
            it.change("w/a", "pause", json!({}));
        }
        let place = |run: Run| (run.version, run.host);
        assert_eq!(place(it.change("w/a", "resume", json!({"version": 1}))), (1, 2));
        assert_eq!(place(it.record("w/a", json!({"release": {"lacks_room": true}}))), (1, 1));
    }
}

#[test]
fn a_run_gets_no_withdrawn_version_and_can_leave_one() {
    for format in [9, NEWEST] {
        let mut it = Cluster::new(format);
        it.send(json!({"keep_host": {"id": 2, "protocol": 1, "serves": [{"workflow": "w", "version": 2}]}}));
        it.start("w/begun");
        it.send(json!({"keep_host": {"id": 2, "leaves": true}}));
        it.start("w/new");
        it.host(1, true);
        it.wait(1);
        let place = |run: Run| (run.version, run.host);
        assert_eq!(place(it.run("w/new")), if format == NEWEST { (1, 1) } else { (2, 0) });
        assert_eq!(place(it.run("w/begun")), (2, 0));
        if format == NEWEST {
            assert_eq!(place(it.change("w/begun", "resume", json!({"version": 1}))), (1, 1));
        }
    }
}
