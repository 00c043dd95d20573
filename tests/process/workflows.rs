//! End-to-end workflow tests: `examples/orders.rs`, while hosts and leaders are killed.

use super::actors::Program;
use super::*;

fn start_host(dir: &std::path::Path, name: &str, endpoints: &str) -> Program {
    Program::spawn(dir.join(name), example("orders").env("CAIRN_ENDPOINTS", endpoints))
}

#[test]
fn an_order_outlives_its_host_and_the_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = three(dir.path());
    let endpoints = nodes.iter().map(|node| node.address.clone()).collect::<Vec<_>>().join(",");
    let workflow = |args: &[&str]| {
        let options = ["workflow", "--endpoints", &endpoints, "--command-timeout", "30", "-o", "json"];
        run(&[&options, args].concat())
    };
    let shown = |args: &[&str]| -> Value { serde_json::from_slice(&workflow(args).stdout).unwrap_or_default() };
    let unknown = workflow(&["start", "orders", "1", r#"{"item":"tea"}"#]);
    assert!(text(&unknown.stderr).contains("no host has ever served it"), "{}", text(&unknown.stderr));
    let first = start_host(dir.path(), "first", &endpoints);
    until("a host is there", || workflow(&["start", "orders", "1", r#"{"item":"tea"}"#]).status.success());
    until("the order waits", || shown(&["status", "orders/1"])["waits_for"] == r#"signal "approved""#);
    assert!(first.said().contains("charging for tea"), "{}", first.said());

    let mut second = start_host(dir.path(), "second", &endpoints);
    drop(first);
    let leader = nodes[0].status()["leader"].as_u64().unwrap();
    let at = nodes.iter().position(|node| node.status()["answered_by"] == leader).unwrap();
    nodes.remove(at).kill();
    let signalled = workflow(&["signal", "orders/1", "approved", r#""ann""#]);
    assert!(signalled.status.success(), "{}", text(&signalled.stderr));
    let result = workflow(&["result", "orders/1"]);
    assert_eq!(text(&result.stdout), "\"paid for tea, approved by ann\"\n", "{}", text(&result.stderr));
    assert_eq!(second.said(), "shipping tea\n", "what was recorded is done again");
    let history = shown(&["history", "orders/1"]);
    let kinds: Vec<&str> = history.as_array().unwrap().iter().filter_map(|entry| entry["kind"].as_str()).collect();
    assert_eq!(kinds, ["start", "step", "change", "sleep", "signal", "step", "end"]);
    let sold = run(&["kv", "--endpoints", &endpoints, "list", "--prefix", "sold/", "-o", "json"]);
    let sold: Value = serde_json::from_slice(&sold.stdout).unwrap();
    assert_eq!((sold[0]["version"].as_u64(), sold.as_array().unwrap().len()), (Some(1), 1), "{sold}");
    assert!(Command::new("kill").arg(second.child.id().to_string()).status().unwrap().success());
    assert!(second.child.wait().unwrap().success(), "SIGTERM is an orderly stop");
}
