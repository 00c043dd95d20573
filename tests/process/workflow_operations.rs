//! Operating workflows by commands and by HTTP, against a workflow host that runs in the test's process.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::JoinHandle;
use std::time::Duration;

use cairn::client::{Client, ClientError};
use cairn::proto::v1::{SubmitWith, TaskSpec};
use cairn::workflow::{Host, Run, Stop};
use serde_json::json;
use tokio::sync::oneshot;

use super::monitoring::Collector;
use super::users::told;
use super::*;

/// Pays, which fails for good the first time if the input says so, and then waits for its approval.
async fn order(run: Run, declines: bool) -> Result<String, Stop> {
    static DECLINED: AtomicU32 = AtomicU32::new(0);
    assert_ne!(run.id(), "bad", "this run gets stuck");
    run.run::<()>("note", &format!("of {}", run.id()), &()).await?;
    let pay = |_| async { if declines && DECLINED.fetch_add(1, SeqCst) == 0 { Err("declined") } else { Ok(()) } };
    run.step("pay", pay).retry_if(|_| false).await?;
    run.signal("approved").await
}

/// Runs a task, which does not end for a status from 100.
async fn exits(run: Run, status: u8) -> Result<Option<i32>, Stop> {
    let spec = TaskSpec {
        command: vec!["sh".into(), "-c".into(), format!("test {status} -lt 100 || exec sleep 600; exit {status}")],
        ..TaskSpec::default()
    };
    Ok(run.task(SubmitWith { spec: Some(spec), ..SubmitWith::default() }).await?.exit_code)
}

/// Writes a key when it is told to.
async fn writes(run: Run, bytes: usize) -> Result<(), Stop> {
    run.signal::<()>("go").await?;
    run.put(format!("written/{}", run.id()), vec![b'x'; bytes]).await.map(drop)
}

/// Fills more of a journal than a released host may, and waits.
async fn long(run: Run, (): ()) -> Result<usize, Stop> {
    static STEPS: AtomicU32 = AtomicU32::new(0);
    let mut bytes = 0;
    for _ in 0..9 {
        let text = |_| async { Ok::<_, String>("x".repeat(4_000_000 + STEPS.fetch_add(1, SeqCst) as usize)) };
        bytes += run.step("text", text).await?.len();
    }
    run.signal("go").await.map(|()| bytes)
}

/// Lets the step of [`slow`] end.
static MAY_END: tokio::sync::Notify = tokio::sync::Notify::const_new();
static SLOW_ATTEMPTS: AtomicU32 = AtomicU32::new(0);

/// Has a step whose first attempt fails, and whose second takes until it may end.
async fn slow(run: Run, (): ()) -> Result<(), Stop> {
    let attempt = |_| async {
        if SLOW_ATTEMPTS.fetch_add(1, SeqCst) == 0 {
            return Err("busy");
        }
        MAY_END.notified().await;
        Ok(())
    };
    run.step("slow", attempt).await?;
    run.signal("never").await
}

struct Served {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<Result<(), ClientError>>>,
}

impl Served {
    fn start(member: &Running, user: Option<&'static str>) -> Self {
        let (address, (stop, stopped)) = (member.address.parse().unwrap(), oneshot::channel());
        let serve = async move {
            let io = cairn::os::client_io(None).unwrap();
            let client = Client::new(io.clone(), &[address], Duration::from_secs(3));
            let client = if let Some(user) = user { client.as_user(user, user) } else { client };
            let host = Host::new(io, client).workflow("writes", 1, writes).until(async { drop(stopped.await) });
            if user.is_some() {
                return host.serve().await;
            }
            let host = host.workflow("orders", 1, order).workflow("note", 1, |_, (): ()| async { Ok(()) });
            let host = host.workflow("family", 1, |run: Run, (): ()| run.run::<()>("writes", "child", &1));
            host.workflow("slow", 1, slow).workflow("long", 1, long).workflow("exits", 1, exits).serve().await
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self { stop: Some(stop), thread: Some(std::thread::spawn(move || runtime.block_on(serve))) }
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.stop.take();
        self.thread.take().map(JoinHandle::join);
    }
}

/// A member of its own with a workflow host.
fn served(dir: &std::path::Path, options: &[&str]) -> (Running, Served) {
    let member = Running::member(dir, "n", "127.0.0.1:0", &[&["--bootstrap"], options].concat());
    let host = Served::start(&member, None);
    until("the host is there", || workflow(&member, &["configure", "orders"]).status.success());
    (member, host)
}

fn workflow(member: &Running, args: &[&str]) -> std::process::Output {
    run(&[&["workflow", "--endpoints", &member.address, "-o", "json"], args].concat())
}

fn shown(member: &Running, args: &[&str]) -> Value {
    let output = workflow(member, args);
    assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn ids(runs: &Value) -> Vec<&str> {
    runs.as_array().unwrap().iter().map(|run| run["id"].as_str().unwrap()).collect()
}

/// The status and the JSON of an answer.
fn ask(member: &Running, what: &str, headers: &str, body: &str) -> (u16, Value) {
    let answer = http(&member.address, what, headers, body);
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
}

#[test]
fn every_verb_has_a_route() {
    let (dir, collector) = (tempfile::tempdir().unwrap(), Collector::default());
    let (member, _host) = served(dir.path(), &["--otlp", &collector.start()]);
    let post =
        |path: &str, headers: &str, body: &str| ask(&member, &format!("POST /v1/runs/orders/{path}"), headers, body);
    let get = |path: &str| ask(&member, &format!("GET /v1/{path}"), "", "");
    let trace = format!("traceparent: 00-{}-{}-01\r\n", "1".repeat(32), "2".repeat(16));
    assert_eq!(post("a%2Fb", &trace, "false").0, 201);
    assert_eq!(get("runs/orders/a%2Fb/result?wait=0").0, 202);
    assert_eq!(post("a%2Fb/signal/approved", "", "5").0, 200);
    let key = "Idempotency-Key: k\r\n";
    assert_eq!(post("a%2Fb/signal/approved", key, r#""ann""#).1["changed"], true);
    assert_eq!(get("runs/orders/a%2Fb/result"), (200, json!("ann")));
    assert_eq!(post("a%2Fb/signal/approved", key, r#""ann""#).1["changed"], false);
    assert_eq!(post("a%2Fb/signal/approved", key, r#""bob""#).0, 409);
    assert_eq!(get("runs/orders/a%2Fb").1["signals_set_aside"], 1);
    assert_eq!(get("workflows/orders/a/b").1["result"], "ann");
    assert_eq!(get("runs/orders/a%2Fb/history").1["entries"][0]["run"]["id"], "a/b");
    let (whole, step) = (collector.find(|it| it.name == "workflow orders"), collector.find(|it| it.name == "step pay"));
    let child = collector.find(|it| it.name == "workflow note");
    assert_eq!(
        [&step.parent_span_id, &child.parent_span_id, &whole.trace_id],
        [&whole.span_id, &whole.span_id, &vec![0x11; 16]]
    );

    assert_eq!(post("mistyped", "", "[]").0, 201);
    assert_eq!(get("runs/orders/mistyped/result").0, 422);
    assert_eq!(post("mistyped/reset?to=1", "", "").0, 200);
    assert_eq!(get("runs/orders/mistyped/result").0, 422);
    assert_eq!(get("runs/orders/mistyped").1["state"], "failed");

    assert_eq!(post("bad", "", "false").0, 201);
    assert_eq!(get("runs/orders/bad/result").0, 409);
    assert_eq!(ids(&get("runs?state=stuck").1["runs"]), ["bad"]);
    assert!(http_get(&member.address, "/metrics", "").contains(r#"cairn_workflow_runs_stuck{workflow="orders"} 1"#));
    for (query, why) in
        [("force=x", r#"force="x" is not true or false"#), ("x=1", r#"this route has no parameter "x""#)]
    {
        let (status, answer) = ask(&member, &format!("POST /v1/runs/orders/bad/cancel?{query}"), "", "");
        assert_eq!((status, &answer["error"]), (400, &why.into()));
    }
    assert_eq!(ask(&member, "DELETE /v1/runs/orders/bad", "", "").0, 409);
    assert_eq!(post("bad/cancel?froce=true", "", "").0, 400);
    assert_eq!(post("bad/retry", "", "").0, 200);
    assert_eq!(post("bad/cancel?force=true", "", "").0, 200);
    assert_eq!(get("runs/orders/bad/result").0, 422);
    assert_eq!(ask(&member, "DELETE /v1/runs/orders/bad", "", "").0, 200);
    assert_eq!(get("runs/orders/bad").0, 404);
    assert_eq!(post("a%2Fb/reset?to=pay", "", "").0, 200);
    assert_eq!(ask(&member, "PATCH /v1/runs/orders", "", r#"{"max_runs":3}"#).1["max_runs"], 3);
    assert!(get("runs/orders/a%2Fb/cancel").1["error"].as_str().unwrap().contains("does not take GET"));
    assert_eq!(post("x", "Origin: http://example.org\r\n", "").0, 403);
}

#[test]
fn an_operator_resets_limits_filters_and_schedules_runs() {
    let dir = tempfile::tempdir().unwrap();
    let (member, _host) = served(dir.path(), &[]);
    let shown = |args: &[&str]| shown(&member, args);
    shown(&["signal", "orders/1", "approved", r#""ann""#, "--start", "true"]);
    assert!(text(&workflow(&member, &["result", "orders/1"]).stderr).contains("declined"));
    assert!(
        http_get(&member.address, "/metrics", "").contains(r#"cairn_workflow_runs_failed_total{workflow="orders"} 1"#)
    );
    assert!(text(&workflow(&member, &["reset", "orders/1", "--to", "pya"]).stderr).contains(r#"step "pya""#));
    // The child has ended, and the signal was never taken: both still count.
    shown(&["reset", "orders/1", "--to", "1"]);
    assert_eq!(shown(&["result", "orders/1"]), "ann");

    shown(&["start", "exits", "long", "100"]);
    let tasks = || {
        let listed = run(&["task", "--endpoints", &member.address, "list", "--all", "-o", "simple"]);
        text(&listed.stdout)
    };
    until("its task runs", || tasks().contains("running"));
    shown(&["reset", "exits/long", "--to", "1"]);
    until("the first task is stopped", || tasks().contains("stopped") && tasks().contains("running"));
    shown(&["cancel", "exits/long"]);
    assert!(text(&workflow(&member, &["result", "exits/long"]).stderr).contains("was cancelled"));
    assert_eq!(tasks().matches("stopped").count(), 2);
    shown(&["delete", "exits/long"]);

    shown(&["start", "family", "1"]);
    until("its child exists", || workflow(&member, &["status", "writes/child"]).status.success());
    shown(&["cancel", "family/1"]);
    assert!(text(&workflow(&member, &["result", "family/1"]).stderr).contains("was cancelled"));
    shown(&["reset", "family/1", "--to", "1"]);
    until("its child starts over", || workflow(&member, &["signal", "writes/child", "go"]).status.success());
    shown(&["result", "family/1"]);

    shown(&["configure", "orders", "--max-runs", "1", "--retention", "30d"]);
    ["2", "3", "4"].into_iter().for_each(|id| drop(shown(&["start", "orders", id, "false"])));
    shown(&["signal", "orders/3", "approved", r#""bob""#]);
    assert_eq!(shown(&["configure", "orders"])["queued"], 2);
    shown(&["cancel", "orders/2"]);
    assert_eq!(shown(&["result", "orders/3"]), "bob");
    assert_eq!(ids(&shown(&["list", "orders", "--state", "succeeded", "--since", "1h", "--version", "1"])), ["1", "3"]);
    assert_eq!(shown(&["list", "orders", "--until", "1h"]), json!([]));
    assert_eq!(workflow(&member, &["list", "--since", "1h", "--until", "2h"]).status.code(), Some(2));
    assert_eq!(ids(&shown(&["cancel", "--all", "orders", "--dry-run"])), ["4"]);
    assert_eq!(shown(&["cancel", "--all", "orders", "--force"])["ids"], json!(["4"]));
    assert_eq!(shown(&["delete", "--all", "orders", "--state", "cancelled"])["ids"], json!(["2", "4"]));

    let job = dir.path().join("job.toml");
    fs::write(&job, "name = 'nightly'\nrun = '0 3 * * *'\nworkflow = 'exits'\ninput = 3\n").unwrap();
    for args in [["run", job.to_str().unwrap()], ["trigger", "nightly"]] {
        let done = run(&[&["job", "--endpoints", &member.address], &args[..]].concat());
        assert!(done.status.success(), "{done:?}");
    }
    assert_eq!(shown(&["result", &format!("exits/{}", ids(&shown(&["list", "exits"]))[0])]), 3);
}

#[test]
fn a_host_that_stops_lets_its_step_finish() {
    let dir = tempfile::tempdir().unwrap();
    let (member, mut host) = served(dir.path(), &[]);
    let status = || shown(&member, &["status", "slow/1"]);
    shown(&member, &["start", "slow", "1"]);
    until("the second attempt is under way", || {
        SLOW_ATTEMPTS.load(SeqCst) == 2 && status()["failing"][0]["attempts"] == 1
    });
    assert!(status()["trouble"].as_str().unwrap().contains("busy"), "{}", status());

    shown(&member, &["start", "writes", "1", "1"]);
    let is_hostless = |workflow: &str| {
        http_get(&member.address, "/metrics", "")
            .contains(&format!(r#"cairn_workflow_runs_hostless{{workflow="{workflow}"}} 1"#))
    };
    until("the other run waits", || shown(&member, &["status", "writes/1"])["waits_for"] == r#"signal "go""#);
    host.stop.take();
    until("the other run has left the host", || is_hostless("writes"));
    assert!(!is_hostless("slow"));
    MAY_END.notify_one();
    host.thread.take().unwrap().join().unwrap().unwrap();
    assert!(is_hostless("slow"));
    assert_eq!(shown(&member, &["history", "slow/1"])[1]["kind"], "step");
}

#[test]
fn a_paused_run_with_a_long_journal_resumes_on_another_host() {
    let dir = tempfile::tempdir().unwrap();
    let (member, host) = served(dir.path(), &[]);
    shown(&member, &["start", "long", "1"]);
    until("it waits", || shown(&member, &["status", "long/1"])["entries"] == 10);
    assert_eq!(ask(&member, "POST /v1/runs/long/1/pause", "", "").0, 200);
    shown(&member, &["signal", "long/1", "go"]);
    drop(host);
    let _host = Served::start(&member, None);
    assert_eq!(shown(&member, &["status", "long/1"])["paused"], true);
    shown(&member, &["resume", "long/1"]);
    assert_eq!(shown(&member, &["result", "long/1"]), 36_000_036);
}

#[test]
fn a_host_serves_a_restored_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (member, _host) = served(dir.path(), &[]);
    let [backup, restored] = ["backup", "restored"].map(|name| dir.path().join(name).display().to_string());
    let address = member.address.clone();
    shown(&member, &["start", "writes", "1", "1"]);
    assert!(run(&["snapshot", "save", &backup, "--endpoints", &address]).status.success());
    member.kill();
    assert!(run(&["snapshot", "restore", &backup, "--data-dir", &restored]).status.success());
    let member = Running::member(dir.path(), "restored", &address, &[]);
    until("it takes the signal", || workflow(&member, &["signal", "writes/1", "go"]).status.success());
    until("the run ends", || shown(&member, &["status", "writes/1"])["state"] == "succeeded");
}

#[test]
fn a_write_waits_for_the_quota_and_for_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (member, host) = served(dir.path(), &["--keys-quota", "64Ki"]);
    let is_blocked = |member: &Running, run: &str, why: &str| {
        let waits = shown(member, &["status", run])["waits_for"].to_string();
        waits.contains("blocked") && waits.contains(why)
    };
    shown(&member, &["signal", "writes/large", "go", "--start", "100000"]);
    until("the quota blocks it", || is_blocked(&member, "writes/large", "alarm"));
    drop(host);
    let address = member.address.clone();
    member.kill();
    let member = Running::member(dir.path(), "n", &address, &["--free-space-floor", "1000Ti"]);
    let disarm = || run(&["alarm", "--endpoints", &address, "disarm"]).status.success();
    until("the alarm is disarmed", disarm);
    until("the floor is in force", || {
        member.kv(&["put", "k", "v", "--command-timeout", "0.5"]).status.code() == Some(3)
    });
    let _host = Served::start(&member, None);
    until("the floor blocks it", || is_blocked(&member, "writes/large", "disk"));
    member.kill();
    let member = Running::member(dir.path(), "n", &address, &[]);
    assert_eq!(shown(&member, &["result", "writes/large"]), Value::Null);
}

#[test]
fn a_host_has_the_permissions_of_its_user_for_as_long_as_they_last() {
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    fs::write(&token, "0123456789abcdef").unwrap();
    let as_root = ["--token-file", token.to_str().unwrap()];
    let member = Running::member(dir.path(), "n", "127.0.0.1:0", &[&["--bootstrap"], &as_root[..]].concat());
    let auth = |args: &str| {
        let args: Vec<&str> =
            ["auth", "--endpoints", &member.address].into_iter().chain(as_root).chain(args.split(' ')).collect();
        assert!(told(&args, "ann").status.success(), "{args:?}");
    };
    ["user add root", "user grant root root", "user add ann", "role add own", "user grant ann own", "enable"]
        .into_iter()
        .for_each(auth);
    auth("role grant own readwrite /cairn/workflows/writes/ --prefix");
    let mut host = Served::start(&member, Some("ann"));
    let login = ask(&member, "POST /v3/auth/authenticate", "", r#"{"name":"ann","password":"ann"}"#).1;
    let [bare, bearer] =
        ["", "Bearer "].map(|it| format!("Authorization: {it}{}\r\n", login["token"].as_str().unwrap()));
    until("the host is there", || ask(&member, "POST /v1/runs/writes/1/signal/go?start=1", &bearer, "").0 == 200);
    assert_eq!(ask(&member, "POST /v1/runs/other/1", &bearer, "").0, 403);
    assert_eq!(ask(&member, "GET /v1/workflows/writes/1", &bare, "").0, 200);
    assert_eq!(ask(&member, "GET /v1/runs/writes/1", "", "").0, 401);
    until("it is blocked", || {
        ask(&member, "GET /v1/runs/writes/1", &bare, "").1["waits_for"].to_string().contains("may not")
    });
    auth("role grant own write written/ --prefix");
    assert_eq!(ask(&member, "GET /v1/runs/writes/1/result", &bearer, "").0, 200);
    auth("user revoke ann own");
    let thread = host.thread.take().unwrap();
    until("the host exits", || thread.is_finished());
    assert!(thread.join().unwrap().unwrap_err().to_string().contains("may not"));
}
