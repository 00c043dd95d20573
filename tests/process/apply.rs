//! `cairn apply`, and `cairn job validate` and `export`.

use super::secured::Secured;
use super::*;

pub const SERVICE: &str = "run = 'always'\ncommand = ['sleep', '600']\nupdate.min_healthy = '100ms'";

pub fn write(cluster: &Secured, path: &str, keys: &str) {
    let (dir, name) = path.rsplit_once('/').unwrap();
    fs::create_dir_all(cluster.path(dir)).unwrap();
    fs::write(cluster.path(path) + ".toml", format!("name = '{name}'\n{keys}")).unwrap();
}

/// Checks the exit status, and returns each job with its action.
#[track_caller]
fn apply(cluster: &Secured, line: &str, status: i32) -> String {
    let output = cluster.root().runs(&format!("apply -o simple {}", cluster.path(line)));
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    text(&output.stdout).lines().flat_map(|line| line.split('\t').take(2)).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_folder_is_checked_applied_in_order_once_and_pruned() {
    let cluster = Secured::start(&[]);
    let (root, log) = (cluster.root(), cluster.path("log"));
    let note = |script: &str| format!("command = ['sh', '-c', '{script} >> {log}']");
    write(&cluster, "jobs/a", &format!("needs = ['b']\n{}", note("echo a")));
    write(&cluster, "jobs/b", &format!("needs = ['db']\n{}", note("sleep 1; echo b")));
    write(&cluster, "jobs/db", &format!("count.initial = 1\nvolumes = ['data']\n{SERVICE}"));
    // Until the worker has registered, any size may fit.
    root.does("run -- true");
    for bad in ["colour = 1", "cpu = 999", "needs = ['z']", "needs = ['none']", "namespace = 'none'"] {
        write(&cluster, "jobs/z", &format!("{bad}\n{SERVICE}"));
        apply(&cluster, "jobs", 1);
    }
    fs::remove_file(cluster.path("jobs/z.toml")).unwrap();
    assert_eq!(apply(&cluster, "jobs --check", 5), "a create b create db create");
    apply(&cluster, "jobs", 0);
    root.does("job scale db 2");
    assert_eq!(apply(&cluster, "jobs --check", 0), "a none b none db none");
    apply(&cluster, "jobs", 0);
    assert_eq!(fs::read_to_string(&log).unwrap(), "b\na\n");

    write(&cluster, "other/jobs/foreign", "command = ['true']");
    root.is_refused(&format!("apply {} --prune", cluster.path("other/jobs")), "has applied only other jobs");
    assert_eq!(apply(&cluster, "other/jobs --name other --prune", 0), "foreign create");
    root.is_refused(&format!("apply {} --name third", cluster.path("other/jobs")), "--adopt");

    fs::remove_file(cluster.path("jobs/db.toml")).unwrap();
    write(&cluster, "jobs/b", "command = ['true']\nvolumes_of = 'db/0'");
    root.is_refused(&format!("apply {} --prune", cluster.path("jobs")), "uses the job db");
    write(&cluster, "jobs/b", "command = ['false']");
    apply(&cluster, "jobs --prune", 1);
    assert_eq!(root.json("job status db")["healthy"], 2);
    write(&cluster, "jobs/b", "command = ['true']");
    assert_eq!(apply(&cluster, "jobs --prune", 0), "a none b update db delete");
    until("db is gone", || root.json("job list").as_array().unwrap().len() == 3);
    assert_eq!(root.json("volume status db/1")[0]["state"], "current");
}

#[test]
fn pruning_spares_other_environments_and_what_a_canary_replaces() {
    let cluster = Secured::start(&[]);
    cluster.root().does("namespace create test");
    let keys = format!("namespace = '{{var:env}}'\n{SERVICE}");
    write(&cluster, "jobs/old", &keys);
    write(&cluster, "jobs/web", &format!("{keys}\ncount = 2"));
    apply(&cluster, "jobs --var env=test", 0);
    assert_eq!(apply(&cluster, "jobs --var env=default --prune", 0), "old create web create");
    fs::remove_file(cluster.path("jobs/old.toml")).unwrap();
    write(&cluster, "jobs/web", &format!("{keys}\ncount = 2\nenv.A = 'b'\nupdate.canary = 1"));
    apply(&cluster, "jobs --var env=default --prune", 1);
    assert_eq!(cluster.root().json("job status old")["healthy"], 1);
}

#[test]
fn applying_the_earlier_file_ends_the_problem_of_a_rollback() {
    let cluster = Secured::start(&[]);
    for (keys, status) in [(SERVICE, 0), (&*SERVICE.replace("sleep", "missing"), 1), (SERVICE, 0)] {
        write(&cluster, "jobs/web", keys);
        apply(&cluster, "jobs", status);
        let problems = text(&cluster.root().runs("cluster status --check -o simple").stdout);
        assert_eq!(problems.contains("update_rolled_back"), status == 1, "{problems}");
    }
    assert_eq!(cluster.root().json("job status web")["version"], 3);
}

#[test]
fn a_service_does_not_start_empty_beside_what_was_imported_for_it() {
    let cluster = Secured::start(&["--name", "oak"]);
    let root = cluster.root();
    root.does("run -- true");
    cluster.shell("mkdir pgdata data; tar cf wrong.tar pgdata; tar cf right.tar data");
    root.does(&format!("volume import db/0 {}", cluster.path("wrong.tar")));
    write(&cluster, "jobs/db", &format!("volumes = ['data']\n{SERVICE}"));
    root.is_refused(&format!("apply {}", cluster.path("jobs")), "its volume has \"pgdata\"");
    root.does("job stop db");
    root.does(&format!("volume import db/0 {} --replace", cluster.path("right.tar")));
    assert!(!root.does("volume list").contains("stale"));
    apply(&cluster, "jobs", 0);
    for command in ["volume list", "job status db"] {
        assert!(root.does(command).contains("1 (oak)"), "{command}");
        assert!(!root.does(&format!("{command} -o simple")).contains("oak"), "{command}");
    }
}

#[test]
fn a_revert_keeps_a_job_in_the_folder_that_adopted_it() {
    let cluster = Secured::start(&[]);
    write(&cluster, "a/web", SERVICE);
    write(&cluster, "b/web", &format!("{SERVICE}\nenv.A = 'b'"));
    apply(&cluster, "a", 0);
    apply(&cluster, "b --adopt", 0);
    cluster.root().does("job revert web");
    assert_eq!(apply(&cluster, "b --check", 5), "web update");
}

#[test]
fn an_export_is_the_same_job_without_its_files() {
    let cluster = Secured::start(&[]);
    let (root, file) = (cluster.root(), cluster.path("j/a.toml"));
    write(&cluster, "j/a", "run = '@yearly'\nartifacts = ['data']\ncommand = ['cat', 'data']");
    let validate = || run(&["job", "validate", &cluster.path("j"), "--endpoints", "127.0.0.1:1"]).status.code();
    assert_eq!(validate(), Some(1));
    fs::write(cluster.path("j/data"), "x").unwrap();
    assert_eq!(validate(), Some(0));
    assert_eq!(root.json(&format!("job run --detach {file}"))["changed"], true);
    fs::remove_file(cluster.path("j/data")).unwrap();
    fs::write(&file, root.does("job export a")).unwrap();
    assert_eq!(apply(&cluster, "j --check", 0), "a none");
    Secured::start(&[]).root().is_refused(&format!("job run {file}"), "does not have the blob data");
}

#[test]
fn a_time_limit_ends_the_wait_and_a_failed_run_gives_its_status() {
    let cluster = Secured::start(&[]);
    write(&cluster, "jobs/a", "command = ['sleep', '600']");
    write(&cluster, "jobs/b", "needs = ['a']\ncommand = ['true']");
    apply(&cluster, "jobs --timeout 1s", 4);
    until("the run goes on", || cluster.root().runs("job stop a").status.success());
    assert!(!cluster.root().runs("job status b").status.success());
    write(&cluster, "bad/c", "command = ['sh', '-c', 'exit 7']");
    cluster.root().is_refused(&format!("apply {}", cluster.path("bad")), "exited with status 7");
}
