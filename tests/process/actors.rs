//! End-to-end tests of actors, applications and tuples: the two examples, and the CLI.

use std::path::{Path, PathBuf};

use cairn::actor::{ErrorKind, System};
use cairn::client::Client;
use futures_util::FutureExt as _;

use super::running::{PATIENCE, free_port};
use super::secured::Secured;
use super::*;

/// A running example.
pub(super) struct Program {
    pub(super) child: Process,
    said: PathBuf,
}

impl Program {
    /// Its output goes to the file `said`.
    pub(super) fn spawn(said: PathBuf, command: &mut Command) -> Self {
        Self { child: Process::start(command.stdout(fs::File::create(&said).unwrap())), said }
    }

    /// Returns when it has printed its first line.
    fn start(said: PathBuf, command: &mut Command) -> Self {
        let program = Self::spawn(said, command);
        until("the program is ready", || program.said().contains('\n'));
        program
    }

    pub(super) fn said(&self) -> String {
        fs::read_to_string(&self.said).unwrap()
    }

    fn terminate(mut self) {
        assert!(Command::new("kill").arg(self.child.id().to_string()).status().unwrap().success());
        assert!(self.child.wait().unwrap().success());
    }
}

fn refusal(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(!output.status.success());
    text(&output.stderr)
}

#[test]
fn a_counter_serves_those_who_have_the_permission() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("auth role add none");
    root.does("auth role add actors");
    root.does("auth role grant actors readwrite /cairn/actors/ --prefix");
    let [none, allowed] =
        ["none", "actors"].map(|role| cluster.holder(&root.does(&format!("token create --role {role}"))));
    let counter = |token: &str| {
        let mut command = example("counter");
        command.arg("node1").env("CAIRN_ENDPOINTS", &cluster.server.address).env("CAIRN_TOKEN", token);
        command
    };
    assert!(refusal(&mut counter(&none.token)).contains("write permission for /cairn/actors/directory/nodes/node1"));
    let first = Program::start(cluster.path("first").into(), &mut counter(&allowed.token));
    assert!(refusal(&mut counter(&allowed.token)).contains("an actor node named node1 runs at 127.0.0.1:"));
    allowed.does("actor tell counter@node1 2");
    assert_eq!(allowed.does("actor ask counter@node1 5"), "7\n");
    none.is_refused("actor ask counter@node1 5", "/cairn/actors/inbox/node1");
    root.does("auth role grant none write /cairn/actors/applications/shop");
    none.is_refused("app stop shop --node node1", "there is no application \"shop\"");
    none.is_refused("app stop db --node node1", "write permission for the key /cairn/actors/applications/db");
    none.is_refused("tuple take jobs [1]", "read and write permission for the key /cairn/tuples/jobs");
    allowed.is_refused("actor tell counter@node1 -1", "counter@node1 takes messages of the type u64");
    allowed.is_refused("actor ask other@node1 5", "node node1 has no actor named \"other\"");
    allowed.is_refused("kv delete /cairn/actors/directory/nodes/node1", "may not");
    assert_eq!((&root.json("actor list")[0]["handled"], none.json("actor list")), (&2.into(), serde_json::json!([])));
    none.is_refused("actor join counter@node1 pool", "/cairn/actors/directory/groups/pool/");
    allowed.is_refused("actor link counter@node1 typo@node1", "typo@node1 is not running");
    allowed.does("actor join counter@node1 pool");
    assert_eq!(root.json("actor list")[0]["groups"][0], "pool");
    assert_eq!(root.json("actor status counter@node1")["groups"][0], "pool");
    root.is_refused("actor status other@node1", "is not running");
    root.is_refused("app delete shop", "can only be stopped");
    let port = root.json("actor nodes")[0]["address"].as_str().unwrap().rsplit(':').next().unwrap().parse().unwrap();
    assert!(shipping::get(port, "/metrics").unwrap().contains("cairn_actor_node_actors 1\n"));
    // After `kill -9` the name is free when the lease has ended.
    drop(first);
    let second = Program::start(cluster.path("second").into(), &mut counter(&allowed.token));
    assert_eq!(allowed.does("actor ask counter@node1 5"), "5\n");
    second.terminate();
    allowed.is_refused("actor ask counter@node1 5", "there is no actor node named \"node1\"");
}

#[test]
fn a_chat_over_tls_keeps_its_lines_when_nodes_are_killed() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    assert!(run(&["credentials", "--dir", &path("tls"), "127.0.0.1"]).status.success());
    let [ca, token, certificate, key] =
        ["ca.pem", "token", "127.0.0.1.pem", "127.0.0.1.key"].map(|it| path(&format!("tls/{it}")));
    let options =
        ["--bootstrap", "--tls-ca", &ca, "--token-file", &token, "--tls-cert", &certificate, "--tls-key", &key];
    let member = Running::member(dir.path(), "n1", "127.0.0.1:0", &options);
    let access = [("CAIRN_ENDPOINTS", &member.address), ("CAIRN_TLS_CA", &ca), ("CAIRN_TOKEN_FILE", &token)];
    let chat = |name: &str| {
        let mut command = example("chat");
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/chat/release.toml"));
        command.envs(access).env("CAIRN_RELEASE_NODE__NAME", name).env("CAIRN_RELEASE_NODE__LISTEN", "0.0.0.0:0");
        command
    };
    let cairn = |args: &[&str]| {
        let output = node().args(args).args(["--command-timeout", "30"]).envs(access).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    let unknown = refusal(chat("x").env("CAIRN_RELEASE_APPLICATIONS__CHAT__CONFIG__HISTROY", "1"));
    assert!(unknown.contains("applications.chat.config: unknown key histroy"), "{unknown}");
    let mut nodes =
        Vec::from(["c1", "c2", "c3"].map(|name| (name, Program::start(path(name).into(), &mut chat(name)))));
    cairn(&["auth", "role", "add", "caller"]);
    cairn(&["auth", "role", "grant", "caller", "write", "/cairn/actors/inbox/c1"]);
    let caller = cairn(&["token", "create", "--role", "caller"]);
    let kill = node()
        .args(["actor", "kill", "chat@c1"])
        .envs(access)
        .env_remove("CAIRN_TOKEN_FILE")
        .env("CAIRN_TOKEN", caller.trim())
        .output()
        .unwrap();
    assert!(!kill.status.success() && text(&kill.stderr).contains("/cairn/actors/applications/"), "{kill:?}");
    assert!(cairn(&["actor", "tree", "c1"]).contains("\n  screen "));
    let reports: Value = serde_json::from_str(&cairn(&["actor", "nodes", "c1", "-o", "json"])).unwrap();
    let port = reports[0]["address"].as_str().unwrap().strip_prefix("127.0.0.1:").unwrap().parse().unwrap();
    assert!(shipping::get(port, "/readyz").unwrap().starts_with("200"));
    assert!(shipping::get(port, "/cairn.v1.ActorNode/Control").unwrap().contains("needs TLS"));
    for line in ["one", "two"] {
        cairn(&["actor", "ask", "room/lobby", &format!(r#"{{"Say": "{line}"}}"#)]);
        until("each screen shows it", || {
            nodes.iter().all(|(_, it)| it.said().contains(&format!("room/lobby: {line}")))
        });
        let home = cairn(&["kv", "get", "/cairn/actors/directory/virtual/room/lobby"]);
        nodes.retain(|(name, _)| *name != home.trim());
    }
    assert_eq!(cairn(&["actor", "ask", "room/lobby", r#""History""#]), "[\"one\",\"two\"]\n");
    let [(name, _)] = &nodes[..] else { panic!("one node is left") };
    assert_eq!(cairn(&["app", "stop", "chat"]), format!("{name}: stopped chat\n"));
    assert!(cairn(&["app", "list", "-o", "simple"]).starts_with(&format!("chat\t{name}\t1.0\tstopped")));
    assert_eq!(cairn(&["app", "start", "chat"]), format!("{name}: started chat\n"));
    assert_eq!(cairn(&["actor", "ask", "room/lobby", r#""History""#]), "[\"one\",\"two\"]\n");
    assert!(cairn(&["audit"]).contains("app stop"));
}

#[test]
fn tuples_make_a_work_queue() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.is_refused(r#"tuple write jobs ["resize",[7]]"#, "field 2 of the tuple is not a string");
    root.is_refused(r#"tuple take jobs ["resize",null]"#, "no tuple in jobs matches");
    let taken = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| root.does(r#"tuple take jobs ["resize",null] --wait 30s --hold 1m"#));
        root.does(r#"tuple write jobs ["resize",7]"#);
        waiting.join().unwrap()
    });
    assert_eq!(taken, "1.1\t[\"resize\",7]\n");
    assert_eq!(root.json("tuple count jobs [null,null]"), serde_json::json!({ "count": 0, "held": 1 }));
    root.does("tuple ack jobs 1.1");
    root.is_refused("tuple ack jobs 1.1", "the hold 1.1 in the space jobs has ended");
    assert_eq!(root.json("tuple spaces"), serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_token_is_revoked_is_denied_after_its_lease() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("auth role add actors");
    root.does("auth role grant actors readwrite /cairn/actors/ --prefix");
    let created = root.json("token create --role actors");
    let io = cairn::os::client_io(None).unwrap().with_tokens(created["token"].as_str().unwrap().parse().unwrap());
    let client = Client::new(io.clone(), &[cluster.server.address.parse().unwrap()], PATIENCE);
    let system = System::builder("n").heartbeat_interval_ms(100).start(io, client).await.unwrap();
    root.does(&format!("token revoke {}", created["id"]));
    // Without a name to give up, this call only needs the node to be registered.
    let refusal = || system.unregister_global("leader").now_or_never().unwrap().err();
    until("the node is denied", || refusal().is_some_and(|error| error.kind() == ErrorKind::Denied));
    assert!(!refusal().unwrap().to_string().contains("it needs"));
}

#[test]
fn a_restored_queue_refuses_old_receipts() {
    let dir = tempfile::tempdir().unwrap();
    let try_at = |member: &Running, line: &str| {
        node().args(line.split(' ')).env("CAIRN_ENDPOINTS", &member.address).current_dir(dir.path()).output().unwrap()
    };
    let at = |member: &Running, line: &str| {
        let output = try_at(member, line);
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout).split_whitespace().next().unwrap_or_default().to_owned()
    };
    let hold = "tuple take jobs [null] --hold 1h";
    let old = Running::member(dir.path(), "old", "127.0.0.1:0", &["--bootstrap"]);
    let [_, _, held, _, later] =
        ["tuple write jobs [1]", "tuple write jobs [2] --ttl 1h", hold, "snapshot save first", hold]
            .map(|line| at(&old, line));
    at(&old, "snapshot restore first --data-dir new");
    let older = Running::member(dir.path(), "older", "127.0.0.1:0", &["--bootstrap", "--format-max", "7"]);
    at(&older, "tuple write jobs [1]");
    at(&older, "snapshot save seven");
    assert!(text(&try_at(&older, "snapshot restore seven --data-dir plain").stderr).contains("--bump-revision"));
    let new = Running::member(dir.path(), "new", "127.0.0.1:0", &[]);
    let [one, two] = [hold; 2].map(|line| at(&new, line));
    at(&old, "snapshot restore first --data-dir twin");
    let of_twin = at(&Running::member(dir.path(), "twin", "127.0.0.1:0", &[]), hold);
    for receipt in [held, later, of_twin] {
        assert!(text(&try_at(&new, &format!("tuple ack jobs {receipt}")).stderr).contains("has ended"));
    }
    at(&new, &format!("tuple release jobs {one} --delay 0"));
    at(&new, &format!("tuple ack jobs {two} --write [3]"));
    assert_eq!(at(&new, "tuple take jobs [null] --max-deliveries 2 --dead-letters failed"), "[3]");
    assert_eq!(at(&new, "tuple read failed [null]"), "[1]");
    at(&new, "snapshot save second");
    at(&new, "snapshot check second");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_ends_subscriptions_and_a_restart_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let old = Running::member(dir.path(), "old", &address, &["--bootstrap"]);
    let does = |line: &str| {
        let output =
            node().args(line.split(' ')).env("CAIRN_ENDPOINTS", &address).current_dir(dir.path()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    };
    let client = Client::new(cairn::os::client_io(None).unwrap(), &[address.parse().unwrap()], PATIENCE);
    let mut jobs = client.tuples("jobs").subscribe([()]).await.unwrap();
    // The backup has no row for this space.
    let empty = client.tuples("empty").subscribe([()]).await.unwrap();
    old.kill();
    let old = Running::member(dir.path(), "old", &address, &[]);
    does("tuple write jobs [1]");
    assert_eq!(client.within(PATIENCE, jobs.next()).await.unwrap().unwrap().decode::<[u64; 1]>().unwrap(), [1]);

    does("snapshot save backup");
    does("snapshot restore backup --data-dir new");
    old.kill();
    let _new = Running::member(dir.path(), "new", &address, &[]);
    for (space, mut subscription) in [("jobs", jobs), ("empty", empty)] {
        does(&format!("tuple write {space} [2]"));
        let error = client.within(PATIENCE, subscription.next()).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("tuples may have been missed"), "{space}: {error}");
    }
}

#[test]
fn a_release_with_a_firecracker_table_runs_tasks_with_the_cairn_in_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let file = dir.path().join("release.toml");
    let release = include_str!("../../examples/chat/release.toml");
    fs::write(&file, format!("{release}\n[embedded]\ndata_dir = 'data'\nlisten = '{address}'\n[firecracker]")).unwrap();
    assert!(refusal(example("chat").arg(&file).env("PATH", dir.path())).contains("needs the program cairn"));
    let installed = Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
    let path = format!("{}:{}", installed.display(), std::env::var("PATH").unwrap());
    let chat = Program::start(dir.path().join("said"), example("chat").arg(&file).env("PATH", path));
    let output = run(&["run", "--endpoints", &address, "--", "echo", "hello"]);
    assert_eq!(text(&output.stdout), "hello\n", "{output:?}");
    chat.terminate();
}

#[test]
fn a_failed_start_that_keeps_an_instance_unhealthy_does_not_wait_for_the_deadline() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("auth role add app");
    root.does("auth role grant app readwrite /cairn/actors/ --prefix");
    let keys = "run = 'always'\nrole = 'app'\nexclusive = true\nupdate = { min_healthy = '1s', deadline = '60s' }";
    let command = format!("command = [{:?}, '{{var:bad}}']", example("actor-service").get_program());
    let health = "health.exec = ['test', '{var:bad}', '=', 'none']";
    apply::write(&cluster, "jobs/shop", &[keys, &command, health].join("\n"));
    let deploy = |bad: &str| format!("job run {} --var bad={bad}", cluster.path("jobs/shop.toml"));
    root.does(&deploy("none"));
    std::thread::scope(|scope| {
        let update = scope.spawn(|| root.runs(&deploy("cart")));
        until("the update has ended", || {
            root.runs("actor ask cart/1 null");
            root.runs("actor ask cart/2 null");
            update.is_finished()
        });
        let output = update.join().unwrap();
        assert!(!output.status.success() && format!("{output:?}").contains("its actors do not start"), "{output:?}");
    });
}

#[test]
fn a_revert_a_restart_and_a_changed_template_keep_the_instance_whose_singleton_runs() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("auth role add app");
    root.does("auth role grant app readwrite /cairn/actors/ --prefix");
    root.does("kv put /bad none");
    let (program, bad) = (example("actor-service").get_program().to_string_lossy().into_owned(), cluster.path("bad"));
    let command = format!("command = ['sh', '-c', 'exec {program} {{var:tag}} $(cat $TEMPLATE_DIR/bad {bad})']");
    let keys = "run = 'always'\nrole = 'app'\nupdate.min_healthy = '1s'\ntemplate.bad.text = '{{ key(\"/bad\") }} '";
    apply::write(&cluster, "jobs/shop", &format!("{keys}\n{command}"));
    let deploy = |tag: &str| root.does(&format!("job run {} --var tag={tag}", cluster.path("jobs/shop.toml")));
    let is_served = || {
        until("the singleton answers", || text(&root.runs("actor ask leader@global null").stdout).contains("second"));
    };
    deploy("first");
    deploy("second");

    root.does("kv put /bad leader");
    until("the trial fails", || root.does("job status shop").contains("its actors do not start"));
    is_served();
    root.does("kv put /bad none");
    until("the job has settled", || root.json("actor nodes").as_array().unwrap().len() == 1);

    fs::write(&bad, "leader").unwrap();
    for verb in ["restart", "revert"] {
        let output = root.runs(&format!("job {verb} shop"));
        assert!(!output.status.success() && format!("{output:?}").contains("its actors do not start"), "{output:?}");
        is_served();
    }
}

#[test]
fn a_node_that_gets_no_trial_for_its_token_is_reported() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("auth role add app");
    root.does("auth role grant app readwrite /cairn/actors/ --prefix");
    let token = root.does("token create --role app");
    let env = format!("env = {{ CAIRN_TOKEN = '{}', CAIRN_ENDPOINTS = '{}' }}", token.trim(), cluster.server.address);
    let command = format!("command = [{:?}]", example("actor-service").get_program());
    apply::write(&cluster, "jobs/shop", &["run = 'always'", "health.exec = ['false']", &env, &command].join("\n"));
    root.does(&format!("job run {} --detach", cluster.path("jobs/shop.toml")));
    until("an event names the node", || root.does("events").contains("are not tried; give the job a role"));
}

#[test]
fn a_version_whose_actors_cannot_start_is_rolled_back_even_without_a_health_check() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("auth role add actors");
    root.does("auth role grant actors readwrite /cairn/actors/ --prefix");
    let file = cluster.path("shop.toml");
    let deploy = |argument: &str| {
        let program = example("actor-service").get_program().to_owned();
        let keys = "name = 'shop'\nrun = 'always'\nrole = 'actors'\nupdate.min_healthy = '1s'";
        fs::write(&file, format!("{keys}\ncommand = [{program:?}, '{argument}']")).unwrap();
        let output = root.runs(&format!("job run {file}"));
        (output.status.success(), text(&output.stderr) + &text(&output.stdout))
    };
    let answers = |address: &str, version: &str| {
        until(address, || text(&root.runs(&format!("actor ask {address} null")).stdout).contains(version));
    };
    let (is_good, said) = deploy("first");
    assert!(is_good && said.contains("the kind cart has no actors"), "{said}");
    answers("cart/1", "first");
    for (broken, address) in [("cart", "cart/1"), ("leader", "leader@global")] {
        let (is_good, said) = deploy(broken);
        assert!(!is_good && said.contains("its actors do not start") && said.contains("no database"), "{said}");
        until("the bad version has stopped", || root.json("actor nodes").as_array().unwrap().len() == 1);
        answers(address, "first");
        answers("cart/1", "first");
    }
    let (is_good, said) = deploy("second");
    assert!(is_good && said.contains("has started leader@global, cart/1"), "{said}");
}
