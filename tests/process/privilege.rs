//! Least privilege: the credentials of workers and attempts, namespaces, task users, secrets and the audit log.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;

use super::secured::{CLUSTER_TOKEN, Secured};
use super::*;

const DENIED: &str = "may not do that";
const INVALID: &str = "the token is not valid";

/// Whether a node can run tasks as other users. Otherwise it must say that it cannot.
fn is_privileged(cluster: &Secured) -> bool {
    until("its worker registers", || cluster.root().json("worker list")[0].is_object());
    cluster.root().json("worker list")[0]["features"].as_array().unwrap().contains(&"namespaces".into())
}

#[test]
fn a_worker_moves_from_the_clusters_token_to_a_credential_that_can_be_revoked() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let credential = || root.json("token list")["workers"][0]["credential"].as_str().unwrap().to_owned();
    let worker = cluster.worker("w", Some(CLUSTER_TOKEN));
    assert_eq!(credential(), "cluster token");
    root.is_refused("token revoke --worker 2", "no credential of its own");
    worker.kill();

    let join = root.does("token create --worker --ttl 1h");
    cluster.holder(&join).is_refused("kv get k", "the token is a join token");
    cluster.worker("w", Some(&join)).kill();
    root.does("token revoke 1");
    // It needs neither the join token nor a file any more.
    let worker = cluster.worker("w", None);
    assert_eq!(credential(), "own");
    assert_eq!(root.does("run -- echo $CAIRN_WORKER"), "2\n");
    assert!(http_get(&worker.address, "/health", "").starts_with("HTTP/1.1 200"));
    let with_token = format!("Authorization: Bearer {CLUSTER_TOKEN}\r\n");
    assert!(http_get(&worker.address, "/metrics", &with_token).starts_with("HTTP/1.1 401"), "it knows the root token");
    let other = ["start", "--role", "worker", "--listen", "127.0.0.1:0", "--join", &cluster.server.address];
    let files = ["--data-dir", &cluster.path("late"), "--token-file", &cluster.path("w.token")];
    fails(1, &[INVALID], &[&other[..], &files].concat());

    root.does("token revoke --worker 2");
    until("its lease ends", || root.json("worker list")[0]["status"] == "offline");
    assert!(root.does("cluster status").contains("The credential of worker 2 is revoked"));
    assert!(http_get(&worker.address, "/health", "").contains("restart it with a join token"));
    worker.kill();
    let _worker = cluster.worker("w", Some(&root.does("token create --worker")));
    assert_eq!((credential(), root.does("run -- echo $CAIRN_WORKER")), ("own".into(), "2\n".into()));
}

#[test]
fn an_attempt_has_its_role_until_it_ends() {
    let cluster = Secured::start(&[]);
    let (root, deployer) = (cluster.root(), cluster.role("deployer", "default", "deploy"));
    root.does("auth role add web");
    root.does("auth role grant web readwrite web/ --prefix");
    deployer.is_refused("run --role web -- true", "you do not hold this role");
    let cairn = env!("CARGO_BIN_EXE_cairn");
    let script = format!("{cairn} kv put web/a 1 >&2 && ! {cairn} kv put other 1 && echo $CAIRN_TOKEN");
    let token = root.does(&format!("run --role web -- {script}"));
    assert_eq!(root.does("kv get web/a"), "1\n");
    cluster.holder(&token).is_refused("kv get web/a", INVALID);
    assert_eq!(root.does("run -- echo [$CAIRN_TOKEN]"), "[]\n", "a task without a role");

    // A workflow host needs no configuration.
    for prefix in ["/cairn/workflows/orders/", "sold/"] {
        root.does(&format!("auth role grant web readwrite {prefix} --prefix"));
    }
    root.does(&format!("task submit --name host --role web -- exec {}", example("orders").get_program().display()));
    until("it serves", || root.runs(r#"workflow start orders 1 {"item":"tea"}"#).status.success());
    until("its handler writes a key", || root.runs("kv get sold/tea/1").status.success());
    root.does("task stop host");
}

#[test]
fn a_team_stays_within_its_namespace() {
    let cluster = Secured::start(&["--feature", "namespaces"]);
    let root = cluster.root();
    root.does("namespace create shop --instances 3 --drivers process");
    root.does("namespace create bank");
    root.does("kv put /bank/password sesame");
    let (shop, bank) = (cluster.role("shop", "shop", "deploy"), cluster.role("bank", "bank", "deploy,exec"));
    let job = |lines: &str| {
        fs::write(
            cluster.path("web.toml"),
            format!("name = 'web'\nrun = 'always'\ncommand = ['sleep', '600']\n{lines}"),
        )
        .unwrap();
        format!("job run {}", cluster.path("web.toml"))
    };
    shop.is_refused(&job(""), DENIED);
    for (lines, why) in [
        ("count = 4", "has a quota of 3 for instances"),
        ("env = { P = '{key:/bank/password}' }", "you may not read the key /bank/password"),
        ("run_as = 'root'", "the namespace shop allows none"),
        ("template.a.text = \"{{ service('bank:web') }}\"", "you may not read the addresses of bank:web"),
    ] {
        shop.is_refused(&(job(lines) + " -n shop"), why);
    }
    shop.does(&(job("count = 2\nupdate.min_healthy = '1ms'") + " -n shop"));
    bank.does(&(job("update.min_healthy = '1ms'") + " -n bank"));
    let names = |jobs: Value| jobs.as_array().unwrap().iter().map(|job| job["name"].to_string()).collect::<String>();
    assert_eq!(names(shop.json("job list")), r#""shop:web""#);
    assert_eq!(names(root.json("job list")), r#""bank:web""shop:web""#);
    assert_eq!(names(root.json("job list -n bank")), r#""bank:web""#);
    assert_eq!(root.json("job status bank:web -n shop")["name"], "bank:web");
    shop.is_refused("-n shpo job list", "needs the permission view in the namespace shpo");
    shop.is_refused("audit", "needs the role root");
    shop.is_refused("job scale web 4 -n shop", "uses 2, and this needs 2 more");
    for line in ["job status bank:web", "job stop web -n bank", "task logs bank:web/0", "task exec web/0 -n shop -- id"]
    {
        shop.is_refused(line, DENIED);
    }
    assert_eq!(bank.does("task exec web/0 -n bank -- echo $CAIRN_TASK_NAME"), "bank:web/0\n");
    root.is_refused("namespace delete shop", "has the job shop:web");
    root.is_refused("kv get k -n shop", "--namespace does not apply to `kv`");

    let audit = root.does("audit -o simple");
    let records: Vec<Vec<&str>> = audit.lines().map(|line| line.split('\t').skip(2).take(3).collect()).collect();
    for record in [
        ["root (no login)", "namespace create", "shop"],
        ["token 1 (role shop)", "job put", "shop:web"],
        ["token 2 (role bank)", "exec", "bank:web/0"],
    ] {
        assert_eq!(records.iter().filter(|other| **other == record).count(), 1, "{record:?} in {audit}");
    }
    for (team, job) in [(&shop, "shop:web"), (&bank, "bank:web")] {
        team.does(&format!("job stop --remove {job}"));
    }
    until("the namespace is empty", || root.runs("namespace delete shop").status.success());
}

#[test]
fn a_teams_volume_is_reported_and_deleted_like_any_other() {
    let cluster = Secured::start(&["--feature", "namespaces"]);
    let root = cluster.root();
    root.does("namespace create shop");
    let shop = cluster.role("shop", "shop", "deploy");
    let job = "name = 'db'\nrun = 'always'\nvolumes = ['data']\nupdate.min_healthy = '1ms'\n\
               command = ['sh', '-c', 'echo row >> $VOLUME_DATA/table; exec sleep 600']";
    fs::write(cluster.path("db.toml"), job).unwrap();
    shop.does(&format!("job run -n shop {}", cluster.path("db.toml")));
    until("its worker reports the copy", || shop.json("volume list")[0]["state"] == "current");
    let volume = cluster.path(&format!("n1/volumes/{}", shop.json("volume list")[0]["name"].as_str().unwrap()));
    shop.does("job stop --remove shop:db");
    until("the job is gone", || shop.json("job list") == serde_json::json!([]));
    assert_eq!(fs::read_to_string(format!("{volume}/data/data/table")).unwrap(), "row\n");
    shop.does("volume delete -n shop db/0");
    until("its data is gone", || !fs::exists(&volume).unwrap());
}

#[test]
fn a_task_cannot_reach_its_nodes_files_or_another_teams() {
    if !is_privileged(&Secured::start(&[])) {
        let dir = tempfile::tempdir().unwrap();
        let start = ["start", "--bootstrap", "--data-dir", dir.path().to_str().unwrap(), "--task-user", "nobody"];
        return fails(2, &["task_user \"nobody\"", "must run as root"], &start);
    }
    let cluster = Secured::start(&["--task-user", "nobody"]);
    let root = cluster.root();
    // Only the node's own permissions are to protect its files.
    fs::set_permissions(cluster.dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    root.does("namespace create shop");
    root.does("kv put /password sesame");
    let (token, data) = (cluster.path("token"), cluster.path("n1"));
    let script = format!(
        "! cat {token} && ! ls {data} && ! cat /proc/$PPID/environ && echo kept > ~/file && echo ok > /dev/stderr && \
         echo $(id -un) $(cat file) $SECRET [$CARGO_MANIFEST_DIR]"
    );
    fs::write(cluster.path("task.toml"), "env = { SECRET = '{key:/password}' }").unwrap();
    let run = format!("run --file {}", cluster.path("task.toml"));
    assert_eq!(root.does(&format!("{run} -- {script}")), "nobody kept sesame []\n");
    assert_eq!(root.does(&format!("{run} -n shop -- {script}")), "cairn.shop kept sesame []\n");

    // The loader writes this file as whichever user reads the variable.
    let log = cluster.dir.path().join("loaded");
    fs::create_dir(&log).and_then(|()| fs::set_permissions(&log, fs::Permissions::from_mode(0o777))).unwrap();
    root.does(&format!("run --env LD_DEBUG=libs --env LD_DEBUG_OUTPUT={}/by -- true", log.display()));
    let owners: Vec<u32> = fs::read_dir(&log).unwrap().map(|file| file.unwrap().metadata().unwrap().uid()).collect();
    assert!(!owners.is_empty() && !owners.contains(&0), "a task's variables reached a process of root: {owners:?}");

    root.does("task submit -n shop --name other -- echo $$; exec sleep 600");
    until("it runs", || !root.runs("task logs shop:other").stdout.is_empty());
    let pid = root.does("task logs shop:other");
    root.does(&format!("run -- ! kill -0 {0} && ! ls /proc/{0}/cwd/", pid.trim()));
    root.does("task stop shop:other");
    for (user, why) in [("root", "that user is root"), ("no-such-user", "there is no user")] {
        fails(2, &[why], &["start", "--bootstrap", "--data-dir", &cluster.path("other"), "--task-user", user]);
    }
}

#[test]
fn secrets_stay_out_of_events_bundles_and_encrypted_backups() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("kv put /secrets/db made-up-password");
    let job = "name = 'api'\nenv = { DB = 'pg://{key:/secrets/db}' }\ncommand = ['sh', '-c', 'echo no login at $DB >&2; exit 1']";
    fs::write(cluster.path("api.toml"), job).unwrap();
    assert_eq!(root.runs(&format!("job run {}", cluster.path("api.toml"))).status.code(), Some(1));
    root.does(&format!("debug bundle {}", cluster.path("bundle.tar.gz")));
    let mut told = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(cluster.path("bundle.tar.gz")).unwrap())
        .read_to_end(&mut told)
        .unwrap();
    let told = text(&told) + &root.does("events") + &root.does("task list --all -o json");
    assert!(told.contains("no login at pg://***") && !told.contains("made-up-password"), "{told}");

    let identity = cairn_drivers::storage::encrypted::generate_identity();
    let (backup, key) = (cluster.path("backup"), cluster.path("key"));
    fs::write(&key, age::secrecy::ExposeSecret::expose_secret(&identity.to_string())).unwrap();
    root.does(&format!("snapshot save {backup} --encrypt-to {}", identity.to_public()));
    let bytes = fs::read(&backup).unwrap();
    assert!(text(&age::decrypt(&identity, &bytes).unwrap()).contains("made-up-password"));
    assert!(!text(&bytes).contains("made-up-password"));
    let restore = format!("snapshot restore {backup} --data-dir {}", cluster.path("restored"));
    root.is_refused(&restore, "--identity");
    root.does(&format!("{restore} --identity {key}"));
    let restored = Running::member(cluster.dir.path(), "restored", "127.0.0.1:0", &[]);
    assert_eq!(text(&restored.kv(&["get", "/secrets/db"]).stdout), "made-up-password\n");
}

#[test]
fn a_node_without_a_token_notifies_its_service_manager_and_refuses_rebound_pages() {
    let dir = tempfile::tempdir().unwrap();
    let manager = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    manager.set_read_timeout(Some(running::PATIENCE)).unwrap();
    let mut command = node();
    command.args(["start", "--bootstrap", "--listen", "127.0.0.1:0", "--data-dir"]).arg(dir.path().join("n1"));
    command.env("NOTIFY_SOCKET", dir.path().join("notify"));
    let node = Running::spawn(command);
    let mut message = [0; 64];
    let len = manager.recv(&mut message).unwrap();
    assert!(text(&message[..len]).contains("READY=1"));

    let get = |host: &str, agent: &str| {
        let mut socket = TcpStream::connect(&node.address).unwrap();
        write!(socket, "GET /v1/runs HTTP/1.1\r\nHost: {host}\r\nUser-Agent: {agent}\r\nConnection: close\r\n\r\n")
            .unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        answer.starts_with("HTTP/1.1 200")
    };
    let browser = "Mozilla/5.0";
    assert_eq!(
        [get("rebound.example", browser), get(&node.address, browser), get("cairn", "curl")],
        [false, true, true]
    );
}

#[test]
fn the_first_credential_of_a_cluster_may_be_that_of_a_task() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("auth role add keys");
    root.does("task submit --name first --role keys -- test -n \"$CAIRN_TOKEN\"");
    until("the task has run", || root.does("task status first").contains("succeeded"));
}
