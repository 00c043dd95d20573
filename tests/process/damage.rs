//! Wrong bytes in the files of real members: healing, named errors, and the salvage of a single server.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use cairn_model::io::Rng;

use super::recovery::exits;
use super::secured::Secured;
use super::*;

const KEYS: usize = 30;
/// With so short a log, no member can rebuild its state alone.
const SERVER: [&str; 4] = ["--role", "server", "--log-entries", "10"];

fn start(dir: &Path, name: &str, origin: &[&str]) -> Running {
    Running::member(dir, name, "127.0.0.1:0", &[origin, &SERVER].concat())
}

fn stop(node: &mut Running) {
    node.signal("-TERM");
    node.child.wait().unwrap();
}

fn value(key: usize) -> String {
    format!("<{key}>").repeat(500)
}

fn fill(node: &Running) {
    for key in 0..KEYS {
        assert!(node.kv(&["put", &format!("k{key}"), &value(key)]).status.success());
    }
    until("the log is compacted", || node.status()["first_index"].as_u64().is_some_and(|first| first > 1));
}

fn state_file(data_dir: &Path) -> PathBuf {
    let mut paths = fs::read_dir(data_dir).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.extension().is_some_and(|end| end == "redb")).unwrap()
}

fn flip(path: &Path, at: usize, bits: u8) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ bits], at as u64).unwrap();
}

/// Changes the first byte of each copy of a value, because the file may also have it in free pages.
fn damage_value(path: &Path, key: usize, bits: u8) {
    let value = value(key);
    for (at, bytes) in fs::read(path).unwrap().windows(value.len()).enumerate() {
        if bytes == value.as_bytes() {
            flip(path, at, bits);
        }
    }
}

#[test]
fn twenty_flipped_bits_end_in_right_answers_or_a_named_error() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let first = start(dir, "n1", &["--bootstrap"]);
    let [_second, mut victim] = ["n2", "n3"].map(|name| start(dir, name, &["--join", &first.address]));
    until("three voters", || voters(&victim.status()) == 3 && victim.status()["joint"] == false);
    fill(&victim);
    let read = |node: &Running| node.kv(&["list", "--prefix", "k", "-o", "simple"]).stdout;
    let right = read(&first);
    assert!(text(&right).contains(&value(KEYS - 1)));
    let address = victim.address.clone();
    let restart = || {
        let mut command = node();
        command.args(["start", "--data-dir", "n3", "--listen", &address]).args(SERVER).current_dir(dir);
        Running::spawn_saying(command.stderr(fs::File::create(dir.join("said")).unwrap()))
    };

    let mut rng = Rng::from_seed([1; 32]).stream("bits");
    for round in 0..20 {
        stop(&mut victim);
        let path = if round % 4 == 3 { dir.join("n3/log") } else { state_file(&dir.join("n3")) };
        let whole = fs::read(&path).unwrap();
        // Most of a file is unused, and zero.
        let used: Vec<usize> = (0..whole.len()).filter(|at| whole[*at] != 0).collect();
        let at = *rng.pick(&used);
        flip(&path, at, 1 << rng.range(0, 8));
        victim = restart().unwrap_or_else(|what| {
            let said = fs::read_to_string(dir.join("said")).unwrap();
            let is_named = said.contains("cairn reset") && !said.contains("panicked");
            assert!(is_named && what.starts_with("ended"), "byte {at} of {path:?}: it {what}: {said}");
            fs::write(&path, whole).unwrap();
            restart().unwrap()
        });
        assert!(read(&victim) == right, "byte {at} of {path:?}");
    }

    stop(&mut victim);
    let _ = fs::remove_file(dir.join("n3/damaged-state"));
    damage_value(&state_file(&dir.join("n3")), 7, 1);
    let victim = restart().unwrap();
    assert!(read(&victim) == right);
    let is_listed = || first.status()["problems"].to_string().contains("damaged-state");
    until("the damaged disk is a problem", is_listed);
    fs::remove_file(dir.join("n3/damaged-state")).unwrap();
    until("the problem has ended", || !is_listed());
}

#[test]
fn a_single_server_is_salvaged_with_its_blobs_and_names_what_may_be_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut server = start(dir, "n1", &["--bootstrap"]);
    fs::write(dir.join("app"), "the only copy\n").unwrap();
    let job = "name = 'report'\nrun = '0 3 1 1 *'\nartifacts = ['./app']\ncommand = ['cat', 'app']";
    fs::write(dir.join("report.toml"), job).unwrap();
    exits(Some(0), dir, &format!("job run report.toml --endpoints {}", server.address));
    fill(&server);
    stop(&mut server);
    let state = state_file(&dir.join("n1"));
    let whole = fs::read(&state).unwrap();

    damage_value(&state, 7, 0b1);
    assert!(exits(Some(1), dir, "start --data-dir n1 --listen 127.0.0.1:0").contains("cairn snapshot salvage"));
    assert!(exits(Some(0), dir, "snapshot salvage --data-dir n1 exact").contains("recovered exactly"));

    fs::write(&state, whole).unwrap();
    damage_value(&state, 7, 0b111);
    assert!(exits(Some(1), dir, "snapshot salvage --data-dir n1 rest").contains("--accept-damage"));
    assert!(!dir.join("rest").exists());
    let said = exits(Some(0), dir, "snapshot salvage --data-dir n1 rest --accept-damage");

    for (backup, wrong_key) in [("exact", None), ("rest", Some(7))] {
        exits(Some(0), dir, &format!("snapshot restore {backup} --data-dir {backup}.dir"));
        let restored = Running::member(dir, &format!("{backup}.dir"), "127.0.0.1:0", &[]);
        for key in 0..KEYS {
            if wrong_key == Some(key) {
                assert!(said.contains(&format!("the key \"k{key}\"")), "{said}");
            } else {
                assert_eq!(text(&restored.kv(&["get", &format!("k{key}")]).stdout).trim(), value(key));
            }
        }
        let at = &restored.address;
        exits(Some(0), dir, &format!("job trigger report --endpoints {at}"));
        assert!(exits(Some(0), dir, &format!("job logs report --endpoints {at}")).contains("the only copy"));
    }
}

#[test]
fn a_salvage_without_its_users_and_workers_can_be_administered_and_repaired() {
    let mut cluster = Secured::start(&["--log-entries", "10", "--feature", "marks-the-worker"]);
    let root = cluster.root();
    let (binary, address) = (env!("CARGO_BIN_EXE_cairn"), &cluster.server.address);
    cluster.shell(&format!("echo pw | '{binary}' auth user add root --endpoints {address} --token-file token"));
    for line in ["user add marks-the-users --no-password", "user grant root root", "enable"] {
        root.does(&format!("auth {line}"));
    }
    fs::write(cluster.path("web.toml"), "name = 'web'\nrun = 'always'\ncommand = ['sleep', '60']").unwrap();
    root.does(&format!("job run --detach {}", cluster.path("web.toml")));
    until("it runs", || root.does("task list").contains("running"));
    until("the log is compacted", || {
        root.does("kv put a b");
        root.json("cluster status")["first_index"].as_u64() > Some(50)
    });
    stop(&mut cluster.server);
    let dir = cluster.dir.path();
    exits(Some(0), dir, "stop-tasks --data-dir n1");
    let mut bytes = fs::read(state_file(&dir.join("n1"))).unwrap();
    bytes.chunks_mut(4096).filter(|page| text(page).contains("marks-the-")).for_each(|page| page.fill(0));
    fs::write(state_file(&dir.join("n1")), bytes).unwrap();
    let said = exits(Some(0), dir, "snapshot salvage --data-dir n1 rest --accept-damage");
    assert!(said.contains("root has lost its password") && said.contains("\"workers\""), "{said}");
    exits(Some(0), dir, "snapshot restore rest --data-dir new");
    cluster.server = Running::member(dir, "new", "127.0.0.1:0", &["--token-file", &cluster.path("token")]);
    let root = cluster.root();
    root.does("cluster repair");
    until("the instance is replaced", || text(&root.runs("task exec web/0 -- echo alive").stdout) == "alive\n");
    root.does("job stop web");
}
