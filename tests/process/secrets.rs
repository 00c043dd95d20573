//! Sealed secrets: jobs get them, a rotation and a missing key stop nothing, and no file or answer of a server has them.

use std::path::Path;

use super::secured::{CLUSTER_TOKEN, Holder, Secured};
use super::*;

/// Every value begins with this, and nothing else does.
const PLANTED: &str = "planted-";
const BINARY: &[u8] = b"planted-\xff\0\r\n";
const WEB: &str = r#"name = 'web'
run = 'always'
exclusive = true
update = { min_healthy = '1ms', deadline = '2s' }
command = ['sleep', '600']
env = { URL = 'pg://web:{secret:db}@db' }
template.text = { text = '{{ secret("db") }} {{ secret("absent", "default") }}', on_change = 'none' }
template.binary = { text = '{{ secret("keystore") }}' }
"#;

/// Creates a file of keys with the command that users run, and returns its text.
fn new_key(dir: &Path) -> String {
    assert!(run(&["credentials", "--dir", dir.to_str().unwrap(), "localhost"]).status.success());
    assert_eq!(fs::metadata(dir.join("sealing-key")).unwrap().permissions().mode() & 0o777, 0o600);
    fs::read_to_string(dir.join("sealing-key")).unwrap()
}

/// Runs a script in which `cairn` and `api` act for this holder.
fn script(cluster: &Secured, holder: &Holder, script: &str) -> String {
    let (binary, address, token) = (env!("CARGO_BIN_EXE_cairn"), &cluster.server.address, &holder.token);
    cluster.shell(&format!(
        r#"cairn() {{ CAIRN_ENDPOINTS={address} CAIRN_TOKEN={token} '{binary}' "$@"; }}
        api() {{ curl -sS --noproxy '*' --fail-with-body --oauth2-bearer {token} "http://{address}/v1/$@"; }}
        {script}"#
    ))
}

#[test]
fn jobs_get_secrets_and_nothing_else_has_them() {
    let keys = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| new_key(&keys.path().join(name)));
    let key_file = keys.path().join("old/sealing-key");
    let cluster = Secured::start(&["--role", "server", "--sealing-key", key_file.to_str().unwrap()]);
    let root = cluster.root();
    let _worker = cluster.worker("w", Some(CLUSTER_TOKEN));
    root.does("namespace create team");
    let team = cluster.role("team", "team", "deploy,exec");
    fs::write(cluster.path("web.toml"), WEB.replace(", deadline = '2s'", "")).unwrap();
    fs::write(cluster.path("update.toml"), WEB.replace("600", "601")).unwrap();
    fs::write(cluster.path("keystore"), BINARY).unwrap();
    script(&cluster, &root, "echo planted-other | cairn secret set db");
    script(&cluster, &team, "echo planted-1 | cairn secret set db -n team; api secrets/team:keystore -T keystore");
    team.is_refused("secret set team:db", "the value is empty");
    team.is_refused("secret delete db", "deploy");
    team.is_refused("run -n team --env A={secret:db} -- true", "not that secret's value");
    assert_eq!(team.json("secret list").as_array().unwrap().len(), 2);

    script(&cluster, &team, "cairn job run -n team web.toml");
    let inside = |command: &str| team.runs(&format!("task exec team:web/0 -- {command}")).stdout;
    let instance = || team.json("task status team:web/0")["attempts"].clone();
    let first = instance();
    assert!(first.is_array());
    assert_eq!(text(&inside("echo $URL; cat text")), "pg://web:planted-1@db\nplanted-1 default");
    assert_eq!(inside("cat binary"), BINARY);
    team.is_refused("secret delete team:db", "job team:web uses");
    assert!(script(&cluster, &team, "echo planted-2 | cairn secret set team:db 2>&1").contains("job restart team:web"));
    until("the template has the new value", || inside("cat text") == b"planted-2 default");
    script(&cluster, &root, "mkdir out; cairn snapshot save out/old.backup");

    fs::write(&key_file, old.trim_end().to_owned() + &new).unwrap();
    until("a broken file is a problem", || root.does("cluster status").contains("cannot read its sealing keys"));
    root.is_refused("secret reseal", "line 2 is not a private key");
    // The operator replaces the key instead of adding one.
    fs::write(&key_file, &new).unwrap();
    let lacks_key = || root.json("cluster status")["problems"].to_string().contains("lacks the sealing key");
    until("the missing key is a problem", lacks_key);
    root.is_refused("secret reseal", "lacks the sealing key");
    team.is_refused("secret set team:stray --file /dev/null", "lacks the cluster's sealing key");
    let update = |verb: &str| team.runs(&format!("job {verb} -n team {}", cluster.path("update.toml")));
    let is_blocked = || format!("{:?}", update("plan")).contains("lacks a sealing key");
    until("the worker knows", is_blocked);
    assert!(!update("run").status.success());
    team.does("job revert team:web");
    fs::write(&key_file, old.clone() + &new).unwrap();
    until("the problem has ended", || !lacks_key() && !is_blocked());
    assert!(new.contains(root.json("secret reseal")["sealing_key"].as_str().unwrap()));
    assert_eq!(instance(), first);
    fs::write(&key_file, &new).unwrap();
    team.does("job restart team:web");
    assert_eq!(text(&inside("echo $URL")), "pg://web:planted-2@db\n");

    let failing = "name = 'fails'\nrun = 'once'\ncommand = ['sh', '-c', 'echo $A $(cat b) >&2; exit 1']\n\
                   env.A = '{secret:db}'\ntemplate.b.text = '{{ secret(\"brief\") }}'";
    fs::write(cluster.path("fails.toml"), failing).unwrap();
    let everything = "echo planted-3 | cairn secret set brief; cairn job run fails.toml >/dev/null 2>&1 || true
        for it in events audit 'secret list' 'job status team:web' 'job status fails' 'task list' \
            'task status team:web/0' 'cluster status'; do cairn $it -o json; done > out/answers
        (cairn job export team:web; cairn job plan -n team update.toml; api secrets; api jobs/team:web) >> out/answers
        cairn secret delete brief --force
        cairn snapshot save out/new.backup; cairn debug bundle bundle.tar.gz; tar -xf bundle.tar.gz -C out";
    script(&cluster, &root, everything);
    let restored = script(&cluster, &root, "cairn snapshot restore out/old.backup --data-dir out/restored 2>&1");
    assert!(restored.contains(old.split_whitespace().nth(3).unwrap()), "{restored}");
    let files_with = |text: &str| cluster.shell(&format!("grep -rlaF -- '{text}' n1 out || true"));
    assert_eq!([PLANTED, old.lines().last().unwrap(), new.lines().last().unwrap()].map(files_with), [""; 3]);
    // The search does find what is there.
    assert!(["n1/log", "out/new.backup", "out/answers"].iter().all(|file| files_with("{secret:db}").contains(file)));
    assert!(files_with("secret reseal").contains("out/answers"));
    team.does("job stop team:web");

    // An old key still opens an old backup, and may arrive after the server has started.
    let late = cluster.path("late-key");
    let restored = Running::member(cluster.dir.path(), "out/restored", "127.0.0.1:0", &["--sealing-key", &late]);
    let is_listed = || restored.status()["problems"].to_string().contains("lacks the sealing key");
    until("the missing key is a problem", is_listed);
    fs::write(&late, old + &new).unwrap();
    assert_eq!(value_in_task(&restored, cluster.dir.path()), "planted-other\n");
}

#[test]
fn a_secret_counts_once_for_each_variable_and_a_byte_order_mark_is_warned_of() {
    let keys = tempfile::tempdir().unwrap();
    new_key(&keys.path().join("keys"));
    let cluster = Secured::start(&["--sealing-key", keys.path().join("keys/sealing-key").to_str().unwrap()]);
    fs::write(cluster.path("value"), format!("\u{feff}{}", "k".repeat(100_000))).unwrap();
    let variables = String::from_iter((0..6).map(|n| format!("env.V{n} = '{{secret:db}}'\n")));
    fs::write(cluster.path("task.toml"), format!("command = ['true']\n{variables}")).unwrap();
    let said = script(&cluster, &cluster.root(), "cairn secret set db --file value 2>&1 && cairn run --file task.toml");
    assert!(said.contains("begins with a byte order mark"), "{said}");
}

#[test]
fn a_health_check_quotes_no_value_before_or_after_a_restart_of_its_node() {
    let dir = tempfile::tempdir().unwrap();
    new_key(&dir.path().join("keys"));
    let path = |name: &str| dir.path().join(name).display().to_string();
    let start = |address: &str| {
        Running::member(dir.path(), "n1", address, &["--bootstrap", "--sealing-key", &path("keys/sealing-key")])
    };
    let node = start("127.0.0.1:0");
    let address = node.address.clone();
    let cairn =
        |line: &str| text(&run(&[&Vec::from_iter(line.split(' '))[..], &["--endpoints", &address]].concat()).stdout);
    let set = |value: String| {
        fs::write(path("value"), value).unwrap();
        cairn(&format!("secret set db --file {}", path("value")));
    };
    // The check remembers the beginnings of all values.
    let check =
        "f=$VOLUME_DATA/seen; (head -c 30 db; echo) >> $f; echo $(sort -u $f | wc -l) values: $(sort -u $f); exit 1";
    let job = format!(
        "name = 'web'\nrun = 'always'\nvolumes = ['data']\ncommand = ['sleep', '600']\nhealth = {{ exec = ['sh', '-c', '{check}'], interval = '1s' }}\n\
         template.db = {{ text = '{{{{ secret(\"db\") }}}}', on_change = 'none' }}"
    );
    fs::write(path("web.toml"), job).unwrap();
    set(format!("{PLANTED}1"));
    cairn(&format!("job run --detach {}", path("web.toml")));
    let shows = |words: &str| until(words, || cairn("job status web -o json").contains(words));
    shows("1 values: ***");
    set(format!("{PLANTED}{}", "long".repeat(30_000)));
    shows("2 values: *** ***");
    cairn("job stop web");
    set(format!("{PLANTED}3"));
    cairn(&format!("job run --detach {}", path("web.toml")));
    shows("3 values: *** *** ***");
    set(format!("{PLANTED}4"));
    shows("4 values: *** *** *** ***");
    node.kill();
    let _node = start(&address);
    shows("its output is not quoted");
    // The volume still has the values that this node has never seen.
    cairn("job stop web");
    cairn(&format!("job run --detach {}", path("web.toml")));
    until("the new instance's check fails", || {
        let status = cairn("job status web -o json");
        status.contains("its output is not quoted") || status.contains("4 values")
    });
    cairn("job stop web");
    assert!(!String::from_utf8_lossy(&fs::read(path("n1/log")).unwrap()).contains(PLANTED));
}

/// Runs a task that prints the secret `db`.
fn value_in_task(node: &Running, dir: &Path) -> String {
    let file = dir.join("task.toml");
    fs::write(&file, "command = ['printenv', 'A']\nenv.A = '{secret:db}'").unwrap();
    text(&run(&["run", "--endpoints", &node.address, "--file", file.to_str().unwrap()]).stdout)
}

#[test]
fn dev_makes_its_key_outside_its_data_and_a_server_refuses_one_inside() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let start = || {
        let mut command = node();
        command.args(["dev", "--listen", "127.0.0.1:0"]).env("XDG_STATE_HOME", dir.path());
        Running::spawn(command)
    };
    let dev = start();
    fs::write(path("value"), "planted-1").unwrap();
    assert!(run(&["secret", "set", "db", "--file", &path("value"), "--endpoints", &dev.address]).status.success());
    dev.kill();
    assert_eq!(value_in_task(&start(), dir.path()), "planted-1\n");
    let inside = ["start", "--data-dir", &path("cairn"), "--sealing-key", &path("cairn/dev-sealing-key")];
    fails(2, &["inside the data directory"], &inside);
}
