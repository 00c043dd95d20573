//! What a namespace keeps on the servers stays within its bounds, and other namespaces go on.

#![allow(clippy::unwrap_used)]

mod team;

use cairn_control::problems::Findings;
use cairn_model::limits::{BLOB_RESERVATION, REPLIES_BYTES_MAX};
use cairn_model::problems::Kind;
use cairn_model::proto::v1::{Run, RunState};
use cairn_model::rules::namespace::quota::STORE_DEFAULT;
use cairn_model::time::ClusterTime;
use cairn_state::format::NEWEST;
use cairn_state::{command, job, namespace, service, workflow};
use serde_json::{Value, json};

use self::team::{Cluster, assert_refused, team};

/// About so many bytes of JSON, in base64.
fn value(bytes: usize) -> String {
    "MTEx".repeat(bytes / 3)
}

impl Cluster {
    fn bounded(store_quota: Value) -> Self {
        Self::new(NEWEST, json!({"store_quota": store_quota}))
    }

    fn put(&mut self, name: &str, count: u32, cpu_milli: u64, options: Value) -> Result<(), String> {
        let step = json!({"task": {"command": ["true"], "resources": {"cpu_milli": cpu_milli}}, "options": options});
        self.root(json!({"put_job": {"spec": {"name": name, "service": {"count": count}, "steps": [step]}}}))
    }

    fn host(&mut self, user: &str, id: u64, name: &str) -> Result<(), String> {
        self.send(user, json!({"keep_host": {"id": id, "protocol": 1, "serves": [{"workflow": name, "version": 1}]}}))
    }

    fn start(&mut self, name: &str, id: &str, bytes: usize) -> Result<(), String> {
        self.root(json!({"change_run": {"workflow": name, "id": id, "start": {"input": value(bytes)}}}))
    }

    fn run(&self, id: &str) -> Run {
        workflow::find(&self.0.view().1, "w", id).unwrap().unwrap()
    }

    /// Sends a record of the team's host 1 for a run of `w`.
    fn record(&mut self, id: &str, kind: &str, said: Value) -> RunState {
        let Run { fence, recorded, entries, .. } = self.run(id);
        let record = json!({
            "run": {"workflow": "w", "id": id}, "fence": fence, "seen": entries,
            "number": recorded + 1, "call": recorded + 1, kind: said,
        });
        self.send(&team(), json!({"record_runs": {"host": 1, "records": [record]}})).unwrap();
        self.run(id).state()
    }
}

#[test]
fn only_new_namespaces_get_bounds_and_released_clients_keep_them() {
    for (format, expected) in [(7, None), (NEWEST, Some(STORE_DEFAULT))] {
        let mut it = Cluster::new(format, json!({}));
        it.root(json!({"raise_format": {"to": NEWEST, "members": [1]}})).unwrap();
        it.root(json!({"change_access": {"update_namespace": {"name": "a"}}})).unwrap();
        assert_eq!(namespace::find(&it.0.view().1, "a").unwrap().unwrap().store_quota, expected);
    }
}

#[test]
fn jobs_volumes_inputs_and_hosts_are_bounded() {
    let mut it = Cluster::bounded(json!({"jobs": 2, "share_percent": 1}));
    let volume = || json!({"volumes": ["data"]});
    it.put("a:one", 60, 0, volume()).unwrap();
    assert_refused(it.put("a:two", 41, 0, volume()), "volumes of services");
    it.put("a:two", 40, 0, volume()).unwrap();
    assert_refused(it.put("a:three", 0, 0, json!({})), "--jobs");
    it.put("a:two", 40, 1, volume()).unwrap();
    it.put("three", 200, 0, volume()).unwrap();

    let submit = json!({"submit_with": {"spec": {"name": "a:", "command": ["true"]}, "input": value(400_000)}});
    it.root(submit.clone()).unwrap();
    assert_refused(it.root(submit.clone()), "standard input");
    it.root(json!({"stop_task": {"id": 1}})).unwrap();
    it.root(submit).unwrap();

    (1..=10).for_each(|id| it.host(&team(), id, "w").unwrap());
    assert_refused(it.host(&team(), 11, "w"), "hosts of workflows");
    it.host("root", 11, "w").unwrap();
}

#[test]
fn a_repeated_submission_must_have_the_same_options() {
    for (format, differs) in [(7, false), (NEWEST, true)] {
        let mut it = Cluster::new(format, json!({}));
        let mut submit = |options: Value| {
            it.root(json!({"submit_with": {"spec": {"name": "t", "command": ["true"]}, "options": options}}))
        };
        submit(json!({"no_rerun": true})).unwrap();
        submit(json!({"no_rerun": true})).unwrap();
        assert_eq!(submit(json!({})).is_err(), differs);
    }
}

#[test]
fn runs_count_against_the_namespace_of_their_host() {
    let mut it = Cluster::bounded(json!({"runs": 2, "stored_bytes": 100_000}));
    it.host(&team(), 1, "w").unwrap();
    it.host("root", 2, "other").unwrap();
    it.start("w", "1", 85_000).unwrap();
    assert_refused(it.start("w", "2", 6_000), "--stored");
    it.start("w", "2", 3).unwrap();
    assert_refused(it.start("w", "3", 3), "--runs");
    it.start("other", "1", 500_000).unwrap();

    let result = || json!({"value": value(10_000)});
    assert_eq!(it.record("2", "step", result()), RunState::Running);
    assert_eq!(it.record("2", "step", result()), RunState::Stuck);
    let later = |it: &mut Cluster| {
        for _ in 0..3 {
            it.0.wait(std::time::Duration::from_secs(2));
            it.host(&team(), 1, "w").unwrap();
            it.root(json!({"turn_runs": {}})).unwrap();
        }
        workflow::find(&it.0.view().1, "w", "2").unwrap().unwrap().state()
    };
    assert_eq!(later(&mut it), RunState::Stuck);
    assert_eq!(it.record("1", "end", result()), RunState::Succeeded);
    assert_eq!(later(&mut it), RunState::Running);
    assert_eq!(it.record("2", "step", result()), RunState::Running);
    assert_refused(it.root(json!({"change_run": {"workflow": "w", "id": "1", "reset": {"call": 1}}})), "--stored");
    assert_eq!(it.0.findings(), [""; 0]);
}

#[test]
fn waiting_runs_resume_only_as_far_as_the_free_space_reaches() {
    // Format 8 resumes all of them for the same bytes.
    for (format, resumed) in [(8, 5), (NEWEST, 2)] {
        let mut it = Cluster::new(format, json!({"store_quota": {"stored_bytes": 100_000}}));
        it.host(&team(), 1, "w").unwrap();
        it.start("w", "large", 85_000).unwrap();
        let ids = ["1", "2", "3", "4", "5"];
        let result = || json!({"value": value(40_000)});
        for id in ids {
            it.start("w", id, 3).unwrap();
            assert_eq!(it.record(id, "step", result()), RunState::Stuck);
        }
        let running_later = |it: &mut Cluster| {
            for _ in 0..8 {
                it.0.wait(std::time::Duration::from_secs(2));
                it.host(&team(), 1, "w").unwrap();
                it.root(json!({"turn_runs": {}})).unwrap();
            }
            assert_eq!(it.0.findings(), [""; 0]);
            Vec::from_iter(ids.into_iter().filter(|id| it.run(id).state() == RunState::Running))
        };
        it.record("large", "end", json!({"value": value(3)}));
        // The host is away for a while.
        for _ in 0..8 {
            it.0.wait(std::time::Duration::from_secs(6));
            it.root(json!({"turn_runs": {}})).unwrap();
        }
        let running = running_later(&mut it);
        assert_eq!(running.len(), resumed);
        if format == NEWEST {
            // One stores its bytes, and the other leaves them to a third.
            assert_eq!(it.record(running[0], "step", result()), RunState::Running);
            it.root(json!({"change_run": {"workflow": "w", "id": running[1], "cancel": {"force": true}}})).unwrap();
            assert_eq!(running_later(&mut it).len(), 2);
        }
    }
}

#[test]
fn a_blocked_task_names_the_permission_that_it_lacks() {
    use base64::prelude::*;
    use cairn_model::proto::v1;
    use prost::Message as _;

    let resources = Some(v1::Resources { cpu_milli: 100, ..Default::default() });
    let spec = v1::TaskSpec { name: "b:report".into(), command: vec!["true".into()], resources, ..Default::default() };
    let submit = v1::command::Kind::SubmitWith(v1::SubmitWith { spec: Some(spec), ..Default::default() });
    let task = BASE64_STANDARD.encode(command::plain("", submit).encode_to_vec());
    for format in [8, NEWEST] {
        let mut it = Cluster::new(format, json!({}));
        it.host(&team(), 1, "w").unwrap();
        it.start("w", "1", 3).unwrap();
        it.record("1", "task", json!(task));
        let blocked = it.run("1").blocked;
        assert_eq!(blocked.ends_with("the role a needs deploy in the namespace b"), format > 8, "{blocked}");
    }
}

#[test]
fn ended_runs_make_space_and_small_runs_pass_a_full_quota() {
    let mut it = Cluster::bounded(json!({"stored_bytes": 100_000}));
    it.host(&team(), 1, "w").unwrap();
    for id in ["1", "2", "3"] {
        it.start("w", id, 3).unwrap();
        it.record(id, "end", json!({"value": value(39_000)}));
    }
    assert_refused(it.start("w", "4", 3), "just ended");
    it.0.wait(cairn_model::limits::RUN_KEPT_MIN * 2);
    it.start("w", "4", 80_000).unwrap();
    assert_eq!(["1", "2"].map(|id| workflow::find(&it.0.view().1, "w", id).unwrap().is_some()), [false, true]);

    it.root(json!({"change_access": {"update_namespace": {"name": "a", "store_quota": {"stored_bytes": 50_000}}}}))
        .unwrap();
    it.start("w", "5", 3).unwrap();
    assert_eq!(it.record("5", "step", json!({"value": value(300)})), RunState::Running);
    assert_eq!(it.0.findings(), [""; 0]);
}

#[test]
fn a_signal_that_no_run_takes_evicts_nothing() {
    for (format, is_kept) in [(9, false), (NEWEST, true)] {
        for id in ["ended", "missing"] {
            let mut it = Cluster::new(format, json!({"store_quota": {"stored_bytes": 100_000}}));
            it.host(&team(), 1, "w").unwrap();
            for id in ["oldest", "ended"] {
                it.start("w", id, 3).unwrap();
                it.record(id, "end", json!({"value": value(45_000)}));
            }
            it.0.wait(cairn_model::limits::RUN_KEPT_MIN * 2);
            it.root(json!({"change_run": {"workflow": "w", "id": id, "signal": {"name": "go"}}})).unwrap_err();
            assert_eq!(workflow::find(&it.0.view().1, "w", "oldest").unwrap().is_some(), is_kept, "{format} {id}");
        }
    }
}

#[test]
fn a_full_quota_is_a_problem_and_takes_a_few_small_signals() {
    let mut it = Cluster::bounded(json!({"stored_bytes": 10_000}));
    let problems = |it: &Cluster| {
        let (head, rows) = it.0.view();
        let all = Findings::of_state(&head, &rows, ClusterTime(head.cluster_time_ms)).unwrap().problems;
        all.into_iter().filter(|it| it.kind == Kind::QuotaNear).count()
    };
    it.host(&team(), 1, "w").unwrap();
    assert_eq!(problems(&it), 0);
    (0..12).for_each(|id| it.start("w", &id.to_string(), 900).unwrap());
    assert_eq!(problems(&it), 1);
    let signal = json!({"change_run": {"workflow": "w", "id": "0", "signal": {"name": "go", "value": value(900)}}});
    let taken = (0..100).take_while(|_| it.root(signal.clone()).is_ok()).count();
    assert!((12..40).contains(&taken), "{taken}");
}

#[test]
fn a_lower_count_is_a_retreat_and_an_untried_version_is_none() {
    let mut it = Cluster::bounded(json!({}));
    let is_retreat = |it: &Cluster, version: u64, count: u32| {
        let mut spec = job::version(&it.0.view().1, "web", version).unwrap().unwrap();
        spec.service.as_mut().unwrap().count = count;
        service::is_retreat(&it.0.view().1, &spec).unwrap()
    };
    it.put("web", 2, 1, json!({})).unwrap();
    assert_eq!([1, 2, 3].map(|count| is_retreat(&it, 1, count)), [true, false, false]);
    it.put("web", 2, 2, json!({})).unwrap();
    assert!(!is_retreat(&it, 1, 2), "it was never good");
}

#[test]
fn results_of_children_do_not_grow_a_journal_without_bound() {
    let mut it = Cluster::bounded(json!({}));
    it.host(&team(), 1, "w").unwrap();
    it.start("w", "parent", 3).unwrap();
    let ids = || (0..72).map(|id: u32| id.to_string());
    for id in ids() {
        it.record("parent", "child", json!({"run": {"workflow": "w", "id": id}, "input": value(3)}));
    }
    for id in ids() {
        it.record(&id, "end", json!({"value": value(1 << 20)}));
    }
    assert_eq!(it.run("parent").entries, 73);
    assert!(it.run("parent").bytes < cairn_model::rules::workflow::Bounds::SMALL.ceiling() + (2 << 20));
}

#[test]
fn a_blob_counts_once_from_its_upload_until_nothing_needs_it() {
    let mut it = Cluster::bounded(json!({"blob_bytes": 100}));
    let upload = |it: &mut Cluster, digit: &str, bytes: u64| {
        it.send(&team(), json!({"reserve_blob": {"hash": digit.repeat(64), "bytes": bytes}}))
    };
    let naming = |digit: &str| {
        let file = json!({"hash": digit.repeat(64), "bytes": 1, "name": "f"});
        json!({"package": {"artifacts": [{"file": file, "name": "f"}]}})
    };
    upload(&mut it, "1", 60).unwrap();
    upload(&mut it, "1", 60).unwrap();
    upload(&mut it, "2", 40).unwrap();
    assert_refused(upload(&mut it, "3", 1), "--blobs");
    assert_refused(it.put("a:job", 1, 0, naming("3")), "--blobs");
    it.put("a:job", 1, 0, naming("1")).unwrap();
    it.0.wait(BLOB_RESERVATION);
    assert_refused(upload(&mut it, "3", 41), "--blobs");
    upload(&mut it, "3", 40).unwrap();
}

#[test]
fn scaling_during_an_update_is_checked_against_the_rollback() {
    for format in [7, NEWEST] {
        let mut it = Cluster::new(format, json!({"quota": {"cpu_milli": 2_000}}));
        it.put("a:web", 1, 900, json!({})).unwrap();
        let seen = job::find(&it.0.view().1, "a:web").unwrap().unwrap().changes;
        it.root(json!({"change_instances": {"job": "a:web", "seen": seen, "is_good": true}})).unwrap();
        it.put("a:web", 1, 100, json!({})).unwrap();
        assert_eq!(it.put("a:web", 3, 100, json!({})).is_ok(), format == 7);
        it.put("a:web", 2, 100, json!({})).unwrap();
        assert_eq!(it.put("a:other", 1, 300, json!({})).is_ok(), format == 7);
    }
}

#[test]
fn many_sessions_do_not_fill_the_disk_with_replies() {
    let mut it = Cluster::bounded(json!({}));
    it.root(json!({"put": {"key": "aw==", "value": value(1_500_000)}})).unwrap();
    for id in 1..200 {
        it.root(json!({"open_session": {"id": id}})).unwrap();
        let read = json!({"success": [{"request_range": {"key": "aw=="}}]});
        it.root(json!({"session": {"session": id, "seq": 1}, "txn": read})).unwrap();
    }
    assert!(it.0.view().0.replies_bytes.abs_diff(REPLIES_BYTES_MAX) < 2 << 20);
    assert_eq!(it.0.findings(), [""; 0]);
}

#[test]
fn other_deploys_displace_no_running_apply() {
    let mut it = Cluster::new(NEWEST, json!({}));
    let of_job = json!({"change_deploy": {"begin": {"namespace": "a", "change": {"job": "a:web"}}}});
    it.root(json!({"change_deploy": {"begin": {"namespace": "a", "folder": "jobs"}}})).unwrap();
    for _ in 0..=cairn_model::limits::DEPLOYS_KEPT {
        it.root(of_job.clone()).unwrap();
    }
    it.root(json!({"change_deploy": {"proceed": "a:1"}})).unwrap();
    assert_refused(it.root(json!({"change_deploy": {"proceed": "a:2"}})), "deploy a:2");
    assert_eq!(it.0.findings(), [""; 0]);
}
