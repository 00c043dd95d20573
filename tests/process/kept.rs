//! Tasks that survive a node's restart, and what is retained of finished tasks.

use std::fs;

use super::*;

fn task(node: &Running, args: &[&str]) -> Output {
    run(&[&["task", "--endpoints", &node.address], args].concat())
}

fn status(node: &Running, name: &str) -> Value {
    serde_json::from_slice(&task(node, &["status", name, "-o", "json"]).stdout).unwrap_or(Value::Null)
}

#[test]
fn tasks_go_on_while_their_node_is_started_anew() {
    let dir = tempfile::tempdir().unwrap();
    let start = |origin: &[&str]| {
        let origin = [&["--keep-tasks"], origin].concat();
        Running::member(dir.path(), "n1", "127.0.0.1:0", &origin)
    };
    let node = start(&["--bootstrap"]);
    let (begun, may_end) = (dir.path().join("begun"), dir.path().join("may-end"));
    let script = format!("echo x >> {}; until test -e {}; do sleep 0.1; done", begun.display(), may_end.display());
    assert!(task(&node, &["submit", "--name", "long", "--", "sh", "-c", &script]).status.success());
    until("it has begun", || begun.exists());
    until("that is known", || status(&node, "long")["phase"] == "running");
    node.signal("-TERM");
    let mut node = node;
    assert!(node.child.wait().unwrap().success());
    let node = start(&[]);
    until("the worker is back", || {
        let workers = run(&["worker", "--endpoints", &node.address, "-o", "json", "list"]).stdout;
        text(&workers).contains("online")
    });
    fs::write(may_end, "").unwrap();
    until("it ends", || status(&node, "long")["phase"] == "succeeded");
    assert_eq!((fs::read_to_string(begun).unwrap().as_str(), &status(&node, "long")["losses"]), ("x\n", &0.into()));
}

#[test]
fn why_a_task_failed_is_kept_with_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let script = "seq 1 5 >&2; echo 'no such table: users' >&2; exit 3";
    assert!(task(&node, &["submit", "--name", "bad", "--", "sh", "-c", script]).status.success());
    until("it fails", || status(&node, "bad")["phase"] == "failed");
    assert_eq!(status(&node, "bad")["attempts"][0]["exit"]["message"], "no such table: users");
    let tail = task(&node, &["logs", "--tail", "2", "bad"]);
    assert_eq!((text(&tail.stdout).as_str(), text(&tail.stderr).as_str()), ("", "5\nno such table: users\n"));
}

#[test]
fn a_stopped_worker_is_not_shown_as_drained() {
    let dir = tempfile::tempdir().unwrap();
    let server = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
    let options = ["--role", "worker", "--keep-tasks", "--join", &server.address];
    let mut worker = Running::member(dir.path(), "n2", "127.0.0.1:0", &options);
    let workers = |output| text(&run(&["worker", "list", "--endpoints", &server.address, "-o", output]).stdout);
    assert!(task(&server, &["submit", "--name", "kept", "--", "sleep", "600"]).status.success());
    until("it runs", || status(&server, "kept")["phase"] == "running");
    worker.signal("-TERM");
    assert!(worker.child.wait().unwrap().success());
    assert!(workers("table").contains(" stopped"), "{}", workers("table"));
    assert!(workers("json").contains("draining"));
    assert!(task(&server, &["submit", "--name", "waits", "--", "true"]).status.success());
    let why = text(&task(&server, &["why", "waits"]).stdout);
    assert!(why.contains("start the node of worker 2 again"), "{why}");

    let _worker = Running::member(dir.path(), "n2", "127.0.0.1:0", &options);
    assert!(task(&server, &["stop", "kept"]).status.success());
    until("it has ended", || status(&server, "kept")["phase"] != "running");
}
