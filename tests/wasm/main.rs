//! WebAssembly programs on real nodes. `run` builds them and the runner.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests are the outside world

#[allow(dead_code)]
#[path = "../process/running.rs"]
mod running;
#[allow(dead_code)]
#[path = "../process/secured.rs"]
mod secured;
#[path = "../process/shipping.rs"]
mod shipping;

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use running::{PATIENCE, Running, text, until};
use secured::Secured;
use serde_json::json;
use shipping::get;

fn program(name: &str) -> String {
    format!("{}/{name}.wasm", std::env::var("WASM_PROGRAMS").expect("tests/wasm/run sets it"))
}

#[test]
fn commands_get_only_what_is_granted() {
    let cluster = Secured::start(&[]);
    let (root, command) = (cluster.root(), program("command"));
    let (address, token) = (&cluster.server.address, cluster.path("token"));
    root.does("namespace create shop --drivers wasm");
    cluster.shell("mkdir site; echo page > site/index");
    let tries =
        format!("read site/index write site/new read {token} connect {address} listen 127.0.0.1:0 env PATH env A");
    for namespace in ["default", "shop"] {
        let said = root.does(&format!(
            "run -n {namespace} --wasm {command} --env A=b --artifact {} {tries}",
            cluster.path("site")
        ));
        assert_eq!(said, "page\nno\nno\nno\nno\nno\nb\n");
        let run = format!("run -n {namespace} --wasm {command} --artifact {}", cluster.path("site"));
        let said = root.does(&format!("{run} --mount site=/ read /tmp/new write /tmp/new write /new read /index"));
        assert_eq!(said.lines().map(|line| line == "no").collect::<Vec<_>>(), [true, false, false, false], "{said}");
    }
    fs::write(
        cluster.path("task.toml"),
        format!("wasm = {{ path = '{command}', allow = ['{address}'], memory = '8Mi' }}"),
    )
    .unwrap();
    let granted = format!("run --file {}", cluster.path("task.toml"));
    assert_eq!(
        root.does(&format!("{granted} connect {address} listen 127.0.0.1:0 take 1000")),
        "connected\nno\n1000\n"
    );
    root.is_refused(&format!("{granted} connect 127.0.0.1:1 take 9000000"), "may not connect to 127.0.0.1:1");
    root.is_refused(&format!("{granted} take 9000000"), "out of memory: an instance may use 8 MiB");

    for status in [0, 3] {
        let ran = root.runs(&format!("run --wasm {} --env GREETING=hello {status}", program("module")));
        assert_eq!((ran.status.code(), &*text(&ran.stdout)), (Some(status), "hello \n"));
    }
    root.is_refused(&format!("run --wasm {}", program("needy")), "test:needy/gpu");
    root.is_refused(&format!("app deploy wrong {command}"), "is a command, and cannot serve a port");
    root.does("app stop wrong");
    root.is_refused(&format!("run --wasm {token}"), "it is no WebAssembly");
}

#[test]
fn a_request_that_loops_or_grows_ends_alone() {
    let cluster = Secured::start(&[]);
    let (root, address) = (cluster.root(), &cluster.server.address);
    root.does("auth role add web");
    root.does("kv put /secrets/word sesame");
    let wasm = format!(
        "path = '{}', keys = 'web/', memory = '32Mi', request_timeout = '2s', allow = ['{address}']",
        program("web")
    );
    let lines = "role = 'web'\nenv.WORD = '{key:/secrets/word}'\nvolumes = ['data']\nmounts.data = '/data'\nhealth.tcp = 'http'";
    root.does(&cluster.service(&format!("wasm = {{ {wasm} }}\n{lines}")));
    let port = root.ports("web")[0];
    std::thread::scope(|scope| {
        let spinning: Vec<_> = (0..8).map(|_| scope.spawn(|| get(port, "/spin").unwrap())).collect();
        assert_eq!(root.web("/grow"), "500 out of memory: an instance may use 32 MiB (wasm.memory)");
        assert_eq!(root.web("/config/WORD"), "200 sesame");
        spinning
            .into_iter()
            .for_each(|it| assert_eq!(it.join().unwrap(), "504 timed out after 2s (wasm.request_timeout)"));
    });
    assert_eq!(
        [root.web("/config/CAIRN_TOKEN"), root.web("/append/a"), root.web("/append/b")],
        ["200 ", "200 a", "200 ab"]
    );
    assert_eq!(root.web("/long/500000").len(), 500_004);
    assert_eq!(
        cluster.shell(&format!("curl -sf -o /dev/null 127.0.0.1:{port}/break || echo incomplete")),
        "incomplete\n"
    );
    assert_eq!(root.web(&format!("/fetch/{address}")), "200 200");
    assert!(root.web("/fetch/127.0.0.1:1").contains("HttpRequestDenied"));

    assert!(root.web("/count").contains("AccessDenied"));
    root.does("auth role grant web readwrite web/ --prefix");
    std::thread::scope(|scope| {
        (0..4).for_each(|_| drop(scope.spawn(|| (0..5).for_each(|_| drop(get(port, "/count"))))))
    });
    assert_eq!(root.does("kv get web/hits"), "20\n");
    assert_eq!(root.web("/keys"), r#"200 ["a", "d"] true Some([1]) true [None, Some(("d", [3]))]"#);
    assert_eq!(root.json("job status web")["instances"][0]["failures"], 0);
    root.is_refused("task exec web/0 -- true", "WebAssembly");
    root.does("job stop web");
}

#[test]
fn an_upgrade_loses_no_request_and_a_missing_import_stops_nothing() {
    let cluster = Secured::start(&[]);
    let (root, web) = (cluster.root(), program("web"));
    let backend = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = backend.local_addr().unwrap();
    root.does(&format!("app deploy web {web} --env VERSION=1 --allow {address}"));
    assert_eq!(root.json("app list")[0]["state"], "running");
    let (goes_on, old) = (AtomicBool::new(true), root.ports("web")[0]);
    std::thread::scope(|scope| {
        // This request is under way when its instance is stopped.
        let held = scope.spawn(|| get(old, &format!("/fetch/{address}")).unwrap());
        let mut call = backend.accept().unwrap().0;
        let client = scope.spawn(|| {
            let answers = std::iter::repeat_with(|| root.web("/"));
            answers.take_while(|_| goes_on.load(Ordering::Relaxed)).collect::<Vec<_>>()
        });
        let upgrade = root.runs(&format!("app deploy web {web} --env VERSION=2"));
        until("the old instance stops listening", || !upgrade.status.success() || get(old, "/").is_err());
        std::io::Write::write_all(&mut call, b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        let broken = root.runs(&format!("app deploy web {}", program("needy")));
        goes_on.store(false, Ordering::Relaxed);
        assert!(upgrade.status.success() && text(&broken.stdout).contains("test:needy/gpu"), "{upgrade:?} {broken:?}");
        assert_eq!(held.join().unwrap(), "200 204");
        let answers = client.join().unwrap();
        assert!(!answers.is_empty() && answers.iter().all(|answer| answer == "200 hello"), "{answers:?}");
    });
    assert_eq!(root.web("/config/VERSION"), "200 2");
    root.does("app stop web");
    assert_eq!(root.json("app list")[0]["state"], "stopped");
}

#[tokio::test]
async fn the_library_deploys_an_application() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let client =
        cairn::client::Client::new(cairn::os::client_io(None).unwrap(), &[node.address.parse().unwrap()], PATIENCE);
    until("its worker registers", || {
        text(&running::run(&["worker", "--endpoints", &node.address, "list"]).stdout).contains("online")
    });
    assert_eq!(client.deploy_wasm_application("web", fs::read(program("web")).unwrap()).await.unwrap(), 1);
    let failed = client.deploy_wasm_application("web", fs::read(program("needy")).unwrap()).await.unwrap_err();
    assert!(failed.to_string().contains("test:needy/gpu"), "{failed}");
    let row = client.get("/services/web/0").await.unwrap().unwrap();
    let port = serde_json::from_slice::<serde_json::Value>(&row.value).unwrap()["port"].as_u64().unwrap();
    assert_eq!(get(port as u16, "/").unwrap(), "200 hello");
    client.stop_job("web", true).await.unwrap();
    until("its instance has stopped", || get(port as u16, "/").is_err());
}

#[test]
fn components_of_two_languages_are_durable_objects() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    let key = root.does("deployment key");
    for name in ["audit", "counter"] {
        let lines = format!(
            "name = '{name}'\nrun = 'always'\nports = ['http']\ndeployment = 'http'\nhealth.http = '/health'
             wasm = {{ path = '{}', request_timeout = '2s' }}\nenv.CAIRN_DEPLOYMENT_KEY = '{}'",
            program(name),
            key.trim()
        );
        fs::write(cluster.path("job.toml"), lines).unwrap();
        root.does(&format!("job run {}", cluster.path("job.toml")));
    }
    assert!(get(root.ports("counter")[0], "/discover").unwrap().starts_with("401"));
    root.does("object call Counter/ann/add 5");
    assert_eq!(root.json("object call Counter/ann/add 2"), json!([5, 7]));
    root.is_refused("object call Counter/ann/add null", "no number");
    assert_eq!(root.json("object call Counter/ann/total"), 7);
    root.does("object call Counter/ann/reset");
    assert_eq!(root.json("object call Counter/ann/total"), 0);

    // The sleep is longer than the timeout, and its instance is killed: the step's number must be replayed.
    std::thread::scope(|scope| {
        let call = scope.spawn(|| root.json("object call Counter/bob/stamp 4000"));
        until("it sleeps", || root.json("object call Audit/bob/read") != json!([]));
        cluster.shell(&format!("pkill -KILL -f '[c]airn-wasm run.*counter.wasm.*{}'", cluster.dir.path().display()));
        let notes = call.join().unwrap();
        assert_eq!(notes, json!([notes[0], notes[0]]));
    });

    // The replay begins with another part of the state.
    root.does("object call Counter/cy/fill");
    assert_eq!(root.json("object call Counter/cy/weigh"), json!([[200_000, 200_000, 200_000], 0, 200_000]));

    // A cancellation reaches the callee, and a replay meets it at the same point.
    root.does("object send Counter/di/saga");
    until("the callee sleeps", || root.json("object call Audit/napper/read") == json!(["asleep"]));
    let runs = root.does("workflow list Counter -o simple");
    let saga = runs.split_whitespace().find(|word| word.starts_with("Counter/di/")).unwrap();
    root.does(&format!("workflow cancel {saga}"));
    until("the caller compensates", || root.json("object call Audit/di/read") == json!([409]));
    assert_eq!(root.json("object call Counter/napper/add 1"), json!(["asleep", 1]));

    root.does("object send Counter/ed/drift");
    let mismatch = "operation 2 is a set with other arguments";
    until("the mismatch is named", || root.does("workflow list Counter -o json").contains(mismatch));
    root.does("object send Counter/eve/spin");
    until("the loop is named", || root.does("workflow list Counter -o json").contains("timed out after 2s"));
    assert_eq!(root.json("object call Counter/ann/add 1"), json!([5, 7, 1]));
    ["audit", "counter"].into_iter().for_each(|name| drop(root.does(&format!("job stop {name}"))));
}
