//! `cairn run` in shell pipelines: its input, its output, and its messages when either is incomplete.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use super::*;

/// Runs the `cairn` executable, whose exit statuses differ from those of `node`.
fn cairn(address: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cairn"));
    command.env_remove("CAIRN_USER").env_remove("CAIRN_PASSWORD").args(["run", "--endpoints", address]).args(args);
    command
}

fn dev(dir: &Path) -> Running {
    Running::start(&["dev", "--listen", "127.0.0.1:0", "--data-dir", dir.join("dev").to_str().unwrap()])
}

#[test]
fn a_program_waits_for_a_slow_reader() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    // More than a worker keeps: 24 MiB before the reader takes anything.
    let mut run =
        cairn(&node.address, &["head", "-c", "40000000", "/dev/zero"]).stdout(Stdio::piped()).spawn().unwrap();
    until("the program is far ahead", || {
        let status = super::run(&["task", "--endpoints", &node.address, "logs", "task-1", "-o", "json"]);
        status.stdout.len() > 4_000_000
    });
    let mut read = Vec::new();
    run.stdout.take().unwrap().read_to_end(&mut read).unwrap();
    assert_eq!((read.len(), run.wait().unwrap().code()), (40_000_000, Some(0)));
}

#[test]
fn what_is_repeated_is_taken_back() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let mark = dir.path().join("tried");
    let script = format!("echo begun; test -e {0} || {{ touch {0}; exit 3; }}; echo done", mark.display());
    let args = ["--retries", "1", "sh", "-c", &script];
    let path = dir.path().join("out");
    fs::write(&path, "before\n").unwrap();
    let file = File::options().append(true).open(&path).unwrap();
    assert_eq!(cairn(&node.address, &args).stdout(file).status().unwrap().code(), Some(0));
    assert_eq!(fs::read_to_string(&path).unwrap(), "before\nbegun\ndone\n");
    fs::remove_file(&mark).unwrap();
    let piped = cairn(&node.address, &args).output().unwrap();
    assert_eq!((text(&piped.stdout).as_str(), piped.status.code()), ("begun\ndone\n", Some(0)));
}

#[test]
fn standard_input_is_passed_on_when_asked() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let feed = |args: &[&str], bytes: &[u8]| {
        let mut command = cairn(&node.address, args);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(bytes);
        child.wait_with_output().unwrap()
    };
    let counted = feed(&["--stdin", "wc", "-c"], &vec![7; 1_000_000]);
    assert_eq!(text(&counted.stdout).trim(), "1000000", "{}", text(&counted.stderr));
    let large = feed(&["--stdin", "wc", "-c"], &vec![7; 1_100_000]);
    assert_eq!(large.status.code(), Some(2));
    assert!(text(&large.stderr).contains("more than 1048576 bytes"), "{}", text(&large.stderr));
}

#[test]
fn a_task_ends_when_nobody_reads_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let mut run = cairn(&node.address, &["yes"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut first = [0; 2];
    run.stdout.take().unwrap().read_exact(&mut first).unwrap();
    assert_eq!((&first, run.wait().unwrap().code()), (b"y\n", Some(141)));
    until("the task is stopped", || {
        let status = super::run(&["task", "--endpoints", &node.address, "status", "task-1", "-o", "json"]);
        serde_json::from_slice::<Value>(&status.stdout).is_ok_and(|task| task["phase"] == "stopped")
    });
}

#[test]
fn the_status_says_whether_anything_ran() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let code = |args: &[&str]| cairn(&node.address, args).output().unwrap().status.code();
    assert_eq!(code(&["sh", "-c", "exit 3"]), Some(3));
    assert_eq!(code(&["/no/such/program"]), Some(127));
    assert_eq!(code(&["--name", "no name", "true"]), Some(126));
    assert_eq!(code(&["--file", "/no/such/file"]), Some(2));
    let nobody = cairn("127.0.0.1:1", &["--command-timeout", "1", "true"]).output().unwrap();
    assert_eq!(nobody.status.code(), Some(126), "{}", text(&nobody.stderr));
    // The `node` executable keeps its original exit status.
    let nobody = run(&["run", "--endpoints", "127.0.0.1:1", "--command-timeout", "1", "--", "true"]);
    assert_eq!(nobody.status.code(), Some(3));
}

#[test]
fn a_key_is_used_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let count = dir.path().join("count");
    let script = format!("echo x >> {}; echo done", count.display());
    for _ in 0..2 {
        let output = cairn(&node.address, &["--once", "invoice-1", "sh", "-c", &script]).output().unwrap();
        assert_eq!((text(&output.stdout).as_str(), output.status.code()), ("done\n", Some(0)));
        assert!(!text(&output.stderr).contains("warning"));
    }
    let other = cairn(&node.address, &["--once", "invoice-1", "true"]).output().unwrap();
    assert!(text(&other.stderr).contains("this command does not run"));
    assert_eq!(fs::read_to_string(count).unwrap(), "x\n");
}

#[test]
fn a_task_runs_where_it_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let place = dir.path().canonicalize().unwrap();
    let place = place.to_str().unwrap();
    let output = cairn(&node.address, &["--dir", place, "sh", "-c", "pwd; echo $PWD; echo $HOME"]).output().unwrap();
    let said = text(&output.stdout);
    let lines: Vec<&str> = said.lines().collect();
    assert_eq!(lines[..2], [place, place], "{}", text(&output.stderr));
    assert!(lines[2].starts_with('/'));
    let missing = cairn(&node.address, &["--dir", "/no/such/place", "true"]).output().unwrap();
    assert_eq!(missing.status.code(), Some(127));
    assert!(text(&missing.stderr).contains("/no/such/place"), "{}", text(&missing.stderr));
}

#[test]
fn a_paused_task_handles_its_termination() {
    let dir = tempfile::tempdir().unwrap();
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]);
    let script = "trap 'echo clean; exit' TERM; kill -STOP $$";
    let output = run(&["run", "--endpoints", &node.address, "--timeout", "3s", "--", "sh", "-c", script]);
    assert_eq!((output.status.code(), &*text(&output.stdout)), (Some(124), "clean\n"));
}
