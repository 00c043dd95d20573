//! Jobs through the CLI.

use std::fs;
use std::path::Path;

use super::*;

fn dev(dir: &Path) -> Running {
    Running::start(&["dev", "--listen", "127.0.0.1:0", "--data-dir", dir.join("dev").to_str().unwrap()])
}

fn job(node: &Running, args: &[&str]) -> Output {
    run(&[&["job", "--endpoints", &node.address], args].concat())
}

#[test]
fn steps_run_in_order_and_a_failure_is_seen() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let (file, out) = (dir.path().join("etl.toml"), dir.path().join("out"));
    let write = |code: u8| {
        let text = format!(
            "name = 'etl'\n[step.extract]\ncommand = ['sh', '-c', 'echo extract >> {0}; echo extracted']\n[step.load]\nafter = \
             ['extract']\ncommand = ['sh', '-c', 'echo load >> {0}; exit {code}']\n[step.alert]\nafter = ['extract', 'load']\nwhen = \
             'failed'\ncommand = ['sh', '-c', 'echo alert >> {0}']\n",
            out.display()
        );
        fs::write(&file, text).unwrap();
    };
    write(0);
    let file = file.to_str().unwrap();
    let done = job(&node, &["run", file]);
    assert_eq!(done.status.code(), Some(0), "{}", text(&done.stderr));
    write(1);
    let failed = job(&node, &["run", file]);
    assert_eq!(failed.status.code(), Some(1), "{}", text(&failed.stderr));
    assert_eq!(fs::read_to_string(&out).unwrap(), "extract\nload\nextract\nload\nalert\n");
    assert_eq!(text(&job(&node, &["logs", "etl", "--step", "extract"]).stdout), "extracted\n");
    let events = run(&["events", "--endpoints", &node.address, "--job", "etl", "-o", "json"]);
    let events: Value = serde_json::from_slice(&events.stdout).unwrap();
    let kinds: Vec<&str> = events.as_array().unwrap().iter().map(|event| event["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["put", "began", "succeeded", "put", "began", "failed"]);
}

#[test]
fn a_schedule_is_checked_and_shows_when_it_comes() {
    let dir = tempfile::tempdir().unwrap();
    let node = dev(dir.path());
    let file = dir.path().join("backup.toml");
    let put = |run: &str| {
        fs::write(&file, format!("name = 'backup'\nrun = '{run}'\ntimezone = 'Europe/Paris'\ncommand = ['true']\n"))
            .unwrap();
        job(&node, &["run", file.to_str().unwrap(), "-o", "json"])
    };
    let refused = put("0 0 31 2 *");
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused.stderr).contains("that moment never comes"), "{}", text(&refused.stderr));
    let taken: Value = serde_json::from_slice(&put("0 3 * * *").stdout).unwrap();
    let next = taken["next"].as_array().unwrap();
    assert!(next.len() == 3 && next.iter().all(|moment| moment.as_str().unwrap().contains(" 03:00 CE")), "{taken}");
    assert_eq!(text(&job(&node, &["stop", "backup", "--remove"]).stdout), "job backup is removed\n");
    assert_eq!(job(&node, &["status", "backup"]).status.code(), Some(1));
}
