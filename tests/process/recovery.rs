//! The ways back from a broken invariant, and from a command that no member can apply.
//!
//! 797a3e9 wrote `poisoned-797a3e9.tar.gz`, and stops on each of its states. All have the key `kept`.
//!
//! | member of the archive | what happened |
//! |---|---|
//! | `reset/` | a run called an object with an idempotency key, was reset, and started a deployment's workflow as that call; that child was deleted, and the key's retention ended |
//! | `reset.backup` | the same, before the retention ended |
//! | `restart/` | a host restarted a run, and listed one signal of 1 MB 100,000 times as unused |

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use cairn::ids::Index;
use cairn_state::machine::State;
use cairn_state::table::Table;

use super::*;

fn poisoned() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/poisoned-797a3e9.tar.gz");
    assert!(Command::new("tar").args(["-xzf", archive]).current_dir(&dir).status().unwrap().success());
    dir
}

/// Runs a command line in `dir` with at most 768 MiB of memory, checks its status, and returns all that it printed.
#[track_caller]
pub(super) fn exits(code: Option<i32>, dir: &Path, line: &str) -> String {
    let mut command = Command::new("timeout");
    command.args(["60", "prlimit", "--core=0", "--data=805306368", env!("CARGO_BIN_EXE_cairn")]).args(line.split(' '));
    let output = command.env("TMPDIR", dir).current_dir(dir).output().unwrap();
    let said = text(&[output.stdout, output.stderr].concat());
    assert_eq!(output.status.code(), code, "{line}: {said}");
    said
}

fn start(dir: &Path, name: &str) -> Running {
    Running::member(dir, name, "127.0.0.1:0", &["--role", "server"])
}

#[track_caller]
fn assert_serves(node: &Running) {
    assert_eq!(text(&node.kv(&["get", "kept"]).stdout).trim(), "yes");
    assert!(node.kv(&["put", "new", "1"]).status.success());
}

#[test]
fn a_directory_and_a_backup_that_a_reset_has_poisoned_serve() {
    let dir = poisoned();
    let dir = dir.path();
    assert!(exits(Some(1), dir, "snapshot check reset.backup").contains("results_bytes"));
    exits(Some(0), dir, "snapshot restore reset.backup --data-dir restored");
    for name in ["reset", "restored"] {
        let node = start(dir, name);
        let at = format!("--endpoints {}", node.address);
        until("the format is raised", || node.status()["format"] == cairn_state::format::NEWEST);
        assert_serves(&node);
        exits(Some(0), dir, &format!("cluster repair {at}"));
        exits(Some(0), dir, &format!("snapshot save {name}.new {at}"));
        exits(Some(0), dir, &format!("snapshot check {name}.new"));
    }
}

#[test]
fn a_member_names_the_command_that_ends_it_and_a_salvage_skips_only_that() {
    let dir = poisoned();
    let dir = dir.path();
    let starts = [(); 2].map(|()| exits(None, dir, "start --data-dir restart --listen 127.0.0.1:0 --role server"));
    let entry = starts[1].split_once("while it applied entry ").unwrap().1.split(' ').next().unwrap();
    let files = || -> BTreeMap<_, _> {
        fs::read_dir(dir.join("restart"))
            .unwrap()
            .map(|it| it.unwrap().path())
            .map(|it| (it.clone(), fs::read(it).ok()))
            .collect()
    };
    let before = files();
    let salvage = "snapshot salvage --data-dir restart salvaged";
    assert!(exits(None, dir, salvage).contains(&format!("--skip {entry}:1")));
    assert!(exits(Some(2), dir, &format!("{salvage} --skip 9999")).contains("the log ends at"));
    assert!(exits(Some(0), dir, &format!("{salvage} --skip {entry}:1")).contains("record_runs from token 1"));
    assert!(files() == before, "the data directory has changed");
    exits(Some(0), dir, "snapshot check salvaged");
    exits(Some(0), dir, "snapshot restore salvaged --data-dir new");
    let node = start(dir, "new");
    assert_serves(&node);
    exits(Some(0), dir, &format!("workflow status a-w/1 --endpoints {}", node.address));
    assert!(exits(Some(1), dir, "snapshot salvage --data-dir new other").contains("a node is using it"));
}

#[test]
fn a_salvage_uses_the_file_that_is_whole_and_loses_nothing_unasked() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut node = Running::member(dir, "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
    let log = dir.join("n1").join(cairn_model::consensus::LOG_FILE);
    let early_log = fs::read(&log).unwrap();
    assert!(node.kv(&["put", "kept", "yes"]).status.success());
    node.signal("-TERM");
    node.child.wait().unwrap();
    let serves = |backup: &str| {
        exits(Some(0), dir, &format!("snapshot restore {backup} --data-dir {backup}.dir"));
        assert_serves(&start(dir, &format!("{backup}.dir")));
    };
    let state = dir.join("n1/state-0.redb");
    let whole_state = fs::read(&state).unwrap();
    fs::write(&state, vec![7; whole_state.len()]).unwrap();
    assert!(exits(Some(0), dir, "snapshot salvage --data-dir n1 by-log").contains("recovered exactly"));
    serves("by-log");
    fs::write(&state, whole_state).unwrap();
    for (name, bytes) in [("short", early_log), ("garbage", vec![7; 100_000])] {
        fs::write(&log, bytes).unwrap();
        assert!(exits(Some(1), dir, &format!("snapshot salvage --data-dir n1 {name}")).contains("--state-only"));
        exits(Some(0), dir, &format!("snapshot salvage --data-dir n1 {name} --state-only"));
        serves(name);
    }
}

#[test]
fn a_damaged_state_that_the_log_cannot_replace_is_named_and_left_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut node =
        Running::member(dir, "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server", "--log-entries", "10"]);
    for _ in 0..60 {
        assert!(node.kv(&["put", "kept", "yes"]).status.success());
    }
    until("the log is compacted", || node.status()["first_index"].as_u64().is_some_and(|first| first > 1));
    node.signal("-TERM");
    node.child.wait().unwrap();
    let state = dir.join("n1/state-0.redb");
    let whole = fs::read(&state).unwrap();
    let with_header = |byte| [&[byte; 512], &whole[512..]].concat();
    // A salvage finds the rows without the header.
    for (bytes, status) in [(with_header(0), 0), (with_header(7), 0), (whole[..8192].to_vec(), 1), (Vec::new(), 1)] {
        fs::write(&state, &bytes).unwrap();
        let said = exits(Some(1), dir, "start --listen 127.0.0.1:0 --data-dir n1");
        assert!(said.contains("is damaged") && said.contains("cairn reset"), "{said}");
        for line in ["snapshot salvage out", "snapshot salvage out --state-only"] {
            let said = exits(Some(status), dir, &format!("{line} --data-dir n1"));
            assert!(said.contains("is damaged"), "{line}: {said}");
            assert_eq!(fs::remove_file(dir.join("out")).is_ok(), status == 0);
        }
        assert!(fs::read(&state).unwrap() == bytes);
    }
}

#[test]
fn a_salvage_says_that_a_directory_is_not_a_servers() {
    let dir = tempfile::tempdir().unwrap();
    let said = exits(Some(1), dir.path(), "snapshot salvage --data-dir . out");
    assert!(said.contains("neither a log nor a state file") && !said.contains("--state-only"), "{said}");
}

#[test]
fn a_damaged_job_is_named_and_deleted_while_all_else_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut node = Running::member(dir, "n1", "127.0.0.1:0", &["--bootstrap"]);
    let exits =
        |node: &Running, code, line: &str| exits(Some(code), dir, &format!("{line} --endpoints {}", node.address));
    for name in ["a", "b"] {
        fs::write(dir.join(name), format!("name = '{name}'\nrun = '0 0 1 1 *'\ncommand = ['true']")).unwrap();
        exits(&node, 0, &format!("job run {name}"));
    }
    exits(&node, 0, "kv put kept yes");
    node.signal("-TERM");
    node.child.wait().unwrap();
    let disk = Arc::new(cairn::os::DataDir::open(&dir.join("n1")).unwrap());
    State::open(disk, Index(0)).unwrap().lose_row(Table::JobVersions, b"a\0\0\0\0\0\0\0\0\x01").unwrap();

    let node = Running::member(dir, "n1", "127.0.0.1:0", &[]);
    assert_serves(&node);
    assert!(exits(&node, 0, "cluster status").contains("job/a is damaged: its version 1 is lost"));
    assert!(exits(&node, 1, "job pause a").contains("cairn cluster repair"));
    exits(&node, 0, "job list");
    exits(&node, 0, "job trigger b");
    assert!(exits(&node, 1, "cluster repair --delete job/b").contains("not marked as damaged"));
    assert!(exits(&node, 1, "cluster repair").contains("job/a is damaged"));
    exits(&node, 0, "cluster repair --delete job/a");
    exits(&node, 0, "cluster status --check");
    exits(&node, 0, "job run a");
}
