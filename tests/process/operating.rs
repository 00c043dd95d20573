//! Operator scenarios: bootstrapping, lost directories, files that change while a node runs, and bug reports.

use std::path::{Path, PathBuf};

use super::*;

/// A node run like a system service: without a terminal, and logging to a file. Paths are relative to the directory.
struct Service {
    node: Running,
    log: PathBuf,
}

impl Service {
    fn start(dir: &Path, name: &str, args: &str) -> Self {
        let log = dir.join(format!("{name}.log"));
        let mut command = Command::new("setsid");
        command.args([env!("CARGO_BIN_EXE_node"), "start", "--data-dir", name]).args(args.split_whitespace());
        command
            .current_dir(dir)
            .env_remove("CAIRN_LOG")
            .env("CAIRN_LISTEN", "127.0.0.1:0")
            .stderr(fs::File::create(&log).unwrap());
        let node =
            Running::spawn_saying(&mut command).unwrap_or_else(|what| panic!("{what}: {:?}", fs::read_to_string(&log)));
        Self { node, log }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn logs(&self, words: &str) {
        until(words, || self.log().contains(words));
    }
}

fn run_in(dir: &Path, args: &str) -> Output {
    node().current_dir(dir).args(args.split_whitespace()).output().unwrap()
}

#[test]
fn a_member_that_founded_another_cluster_is_named_at_both_ends() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(run_in(dir, "init --data-dir n1").status.success());
    assert!(text(&run_in(dir, "init --data-dir n1").stderr).contains("holds member 1"));
    let mut first = Service::start(dir, "n1", "");
    let address = first.node.address.clone();
    let others = ["n2", "n3"].map(|name| Service::start(dir, name, &format!("--join {address}")));
    let is_whole =
        |status: Value| voters(&status) == 3 && status["joint"] == false && status["members"][0]["address"] == address;
    until("three voters", || others.iter().all(|other| is_whole(other.node.status())));
    first.node.signal("-TERM");
    assert!(first.node.child.wait().unwrap().success());
    assert!(!first.log().contains("frames"), "{}", first.log());
    others[0].logs("member 1 transferred leadership");

    fs::remove_dir_all(dir.join("n1")).unwrap();
    assert!(text(&run_in(dir, "start --data-dir n1 --listen 127.0.0.1:0").stderr).contains("holds no member"));
    let stranger = Service::start(dir, "n1", &format!("--listen {address} --bootstrap"));
    stranger.logs("this member belongs to cluster");
    others[0].logs("this member belongs to cluster");
    until("the status names it", || {
        others[0].node.status()["troubles"].to_string().contains("member 1 belongs to another cluster")
    });
    assert_eq!(others[0].node.status()["members"][0]["health"], "no answer");
}

#[test]
fn a_wrong_advertised_address_is_logged_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let other = Service::start(dir.path(), "other", "--bootstrap");
    Service::start(dir.path(), "n", &format!("--bootstrap --advertise {}", other.node.address))
        .logs("check --advertise");
}

#[test]
fn certificates_tokens_and_the_log_level_change_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for made in ["old --days 2", "new"] {
        assert!(run_in(dir, &format!("credentials 127.0.0.1 --dir {made}")).status.success());
    }
    let install = |from: &str, names: &[&str]| {
        names.iter().for_each(|name| assert!(fs::copy(dir.join(from).join(name), dir.join(name)).is_ok()))
    };
    let all = ["ca.pem", "127.0.0.1.pem", "127.0.0.1.key", "token"];
    install("old", &all);
    fs::write(dir.join("cairn.toml"), "").unwrap();
    let files =
        "--config cairn.toml --tls-ca ca.pem --tls-cert 127.0.0.1.pem --tls-key 127.0.0.1.key --token-file token";
    let first = Service::start(dir, "n1", &format!("{files} --bootstrap"));
    let second = Service::start(dir, "n2", &format!("{files} --join {}", first.node.address));
    // Call the second member, which forwards with its own credentials.
    let call = |what: &str, ca: &str, token: &str| {
        run_in(
            dir,
            &format!(
                "{what} --endpoints {} --tls-ca {ca}/ca.pem --token-file {token}/token --command-timeout 2",
                second.node.address
            ),
        )
    };
    let works = |ca, token| call("kv put k v", ca, token).status.success();
    until("the status warns", || {
        text(&call("cluster status", "old", "old").stdout).contains("certificate of member 1 expires in 47 hours")
    });
    let worker = Service::start(dir, "w", &format!("{files} --role worker --join {}", first.node.address));
    worker.logs("certificate expires soon");
    until("the status warns of the worker", || {
        text(&call("cluster status", "old", "old").stdout).contains("certificate of member 3 expires in 47 hours")
    });

    fs::write(dir.join("token"), "short").unwrap();
    fs::write(dir.join("cairn.toml"), "log_level = 'loud'").unwrap();
    install("new", &all[1..3]);
    for what in ["tokens", "certificates", "log level"] {
        second.logs(&format!("could not reload the {what}"));
    }
    until("the old ones hold", || works("old", "old"));

    install("new", &all);
    until("the new ones hold", || works("new", "new"));
    assert!(!works("new", "old") && !works("old", "new"));
    second.logs("a TLS handshake failed");
    second.node.signal("-HUP");
    until("SIGHUP reloads", || second.log().matches("reloaded the tokens").count() == 2);
    fs::write(dir.join("cairn.toml"), "log_level = 'debug'").unwrap();
    second.logs("DEBUG");
}

#[test]
fn an_expired_certificate_is_refused_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let (key, mut params) = (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::default());
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    fs::write(dir.path().join("pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.path().join("key"), key.serialize_pem()).unwrap();
    let refused =
        run_in(dir.path(), "start --data-dir n --listen 127.0.0.1:0 --tls-ca pem --tls-cert pem --tls-key key");
    assert!(text(&refused.stderr).contains("it expired"), "{refused:?}");
    assert!(!dir.path().join("n").exists());
}

#[test]
fn a_bundle_has_each_member_and_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::write(dir.join("token"), "a-very-secret-token").unwrap();
    let first = Service::start(dir, "n1", "--token-file token --bootstrap");
    drop(Service::start(dir, "n2", &format!("--token-file token --join {}", first.node.address)));
    first.logs("is unreachable");
    for what in ["kv put very-secret very-secret", "debug bundle"] {
        assert!(run_in(dir, &format!("{what} --token-file token --endpoints {}", first.node.address)).status.success());
    }
    let tar =
        |how| text(&Command::new("tar").current_dir(dir).args([how, "cairn-debug.tar.gz"]).output().unwrap().stdout);
    assert!(tar("tzf").contains("cairn-debug/member-2/error.txt"));
    let all = tar("xzOf");
    for part in ["cluster_id", "token_file", "cairn_raft_term", "is unreachable", "role: Leader"] {
        assert!(all.contains(part), "{part}");
    }
    assert!(!all.contains("very-secret"));
}

#[test]
fn variables_configure_a_node_and_do_not_reach_its_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("cairn.toml");
    fs::write(&config, "name = 'configured'\nstandby = true").unwrap();
    let mut command = node();
    command.args(["start", "--listen", "127.0.0.1:0"]).env("CAIRN_START_CONFIG", config);
    command.env("CAIRN_START_DATA_DIR", dir.path().join("n1")).env("CAIRN_START_LISTEN", "127.0.0.1:1");
    command.env("CAIRN_START_BOOTSTRAP", "true").env("CAIRN_START_STANDBY", "false").env("CAIRN_START_NAME", "laptop");
    let member = Running::spawn(command);
    let inherited = text(&run(&["run", "--endpoints", &member.address, "--", "env"]).stdout);
    assert!(inherited.contains("CAIRN_TASK_ID=") && !inherited.contains("CAIRN_START_"), "{inherited}");
    assert!(text(&run(&["worker", "list", "--endpoints", &member.address]).stdout).contains("laptop"));
}

#[test]
fn dev_without_a_worker_serves_keys_and_offers_no_room_for_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().to_str().unwrap();
    let dev = Running::start(&["dev", "--no-worker", "--data-dir", data, "--listen", "127.0.0.1:0"]);
    assert!(dev.kv(&["put", "k", "v"]).status.success());
    assert_eq!(text(&run(&["worker", "list", "-o", "json", "--endpoints", &dev.address]).stdout).trim(), "[]");
    assert!(!dir.path().join("tasks").exists());
}
