//! The list of problems and `cairn top`, with a separate worker and users of single namespaces. `tests/browser` has
//! those of runs and applications.

use super::secured::{Holder, Secured};
use super::*;

/// The kind and the name of each problem, and all their texts.
fn listed(holder: &Holder) -> (Vec<String>, String) {
    let output = holder.runs("cluster status --check -o simple");
    let all = text(&output.stdout);
    assert_eq!(output.status.code(), Some((!all.is_empty()).into()), "{output:?}");
    let rows = all.lines().map(|line| line.split('\t').collect::<Vec<_>>());
    (rows.map(|cells| format!("{} {}", cells[1], cells[3])).collect(), all)
}

#[test]
fn each_user_is_told_what_is_wrong_in_its_namespaces() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let worker = cluster.worker("w", Some(&root.does("token create --worker")));
    root.does("namespace create team");
    let (viewer, team) = (cluster.role("viewer", "default", "view"), cluster.role("team", "team", "view"));
    let put = |name: &str, rest: &str| {
        fs::write(cluster.path(name), format!("name = '{name}'\n{rest}")).unwrap();
        root.runs(&format!("job run {}", cluster.path(name)));
    };
    let web = |command: &str| format!("run = 'always'\ncommand = ['sh', '-c', '{command}']");
    put("web", &web("exec sleep 120"));
    assert_eq!(root.does("cluster status --check").trim(), "No problems.");

    for _ in 0..2 {
        put("backup", "command = ['sh', '-c', 'echo disk full >&2; exit 3']");
    }
    put("web", &web("exit 4"));
    until("the failing instance is gone", || !listed(&viewer).1.contains("keeps failing"));
    let (names, texts) = listed(&viewer);
    assert_eq!(names, ["job_failed backup", "update_rolled_back web"]);
    assert!(texts.contains("in its last 2 runs") && texts.contains("status 3: disk full"), "{texts}");
    assert_eq!(team.does("cluster status --check").trim(), "No problems in what you may view.");
    let status = root.json("cluster status");
    assert_eq!((&status["troubles"], &status["problems"][0]["name"]), (&serde_json::json!([]), &"backup".into()));

    root.does("job stop backup");
    worker.kill();
    until("the worker is lost", || team.does("events").contains("worker lost"));
    let events = root.does("events");
    assert!(events.contains("web/0 on worker 2 (") && events.contains(") has not renewed"), "no name in {events}");
    assert_eq!(listed(&team).0, ["worker_offline 2"]);
    assert_eq!(listed(&root).0, ["worker_offline 2", "service_degraded web", "update_rolled_back web"]);
    let _worker = cluster.worker("w", None);
    root.does("job stop web");
    until("nothing is wrong", || listed(&root).0.is_empty());
}

#[test]
fn top_measures_all_processes_of_the_tasks_that_the_user_may_view() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let _worker = cluster.worker("w", Some(&root.does("token create --worker")));
    root.does("namespace create team");
    // A grandchild that keeps a buffer of 64 MiB busy.
    fs::write(cluster.path("busy"), "timeout 60 dd if=/dev/zero of=/dev/null bs=64M; exit").unwrap();
    root.does("task submit --name idle -- sleep 60");
    root.does(&format!("task submit --name busy -- sh {}", cluster.path("busy")));
    until("both are measured", || {
        let top = root.json("top");
        let used = |at: usize, what: &str| top["tasks"][at]["used"][what].as_u64().unwrap_or(u64::MAX);
        top["tasks"][0]["name"] == "busy"
            && (64 << 20..80 << 20).contains(&used(0, "memory_bytes"))
            && (10..1_200).contains(&used(0, "cpu_milli"))
            && used(1, "cpu_milli") == 0
    });
    let shown = cluster.role("team", "team", "view").does("top");
    assert!(shown.contains("online") && !shown.contains("busy"), "{shown}");
    root.does("task stop busy");
}

#[test]
fn a_lost_instance_is_listed_until_it_is_healthy_again() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    let [job, shim, ready] = ["job", "shim", "ready"].map(|name| cluster.path(name));
    let spec = format!(
        "name = 'web'\nrun = 'always'\ncommand = ['sh', '-c', 'echo -n $PPID >{shim}; exec sleep 120']\n\
         health = {{ exec = ['test', '-e', '{ready}'], start_period = '5m' }}"
    );
    fs::write(&job, spec).unwrap();
    fs::write(&ready, "").unwrap();
    root.does(&format!("job run {job}"));
    let first = fs::read_to_string(&shim).unwrap();
    fs::remove_file(&ready).unwrap();
    assert!(Command::new("kill").args(["-KILL", &first]).status().unwrap().success());
    until("it has started again", || fs::read_to_string(&shim).unwrap() != first);
    let texts = listed(&root).1;
    assert!(texts.contains("has 0 of 1 instances healthy: web/0 lost"), "{texts}");
    fs::write(&ready, "").unwrap();
    until("nothing is wrong", || listed(&root).0.is_empty());
    root.does("job stop web");
}

#[test]
fn a_silent_instance_that_was_replaced_is_no_problem_of_a_scale_up() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let join = |name| cluster.worker(name, Some(&root.does("token create --worker")));
    let (first, job) = (join("first"), cluster.path("job"));
    let spec = "name = 'web'\nrun = 'always'\ncommand = ['sleep', '120']\n\
                health = { exec = ['sh', '-c', 'test $CAIRN_TASK_NAME = web/0'], start_period = '5m' }";
    fs::write(&job, spec).unwrap();
    root.does(&format!("job run {job}"));
    let _second = join("second");
    first.kill();
    until("it is replaced", || listed(&root).0 == ["worker_offline 2"]);
    std::thread::scope(|scope| {
        scope.spawn(|| root.runs("job scale web 2"));
        until("another one starts", || root.does("job status web").contains("web/1"));
        let names = listed(&root).0;
        root.does("job stop web");
        assert_eq!(names, ["worker_offline 2"]);
    });
}

#[test]
fn a_run_that_neither_fails_nor_ends_is_listed() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    for (name, rest) in [("hangs", "command = ['sleep', '60']"), ("retries", "command = ['false']\nretries = 100")] {
        fs::write(cluster.path(name), format!("name = '{name}'\nrun = '@every 1s'\n{rest}")).unwrap();
        root.does(&format!("job run {}", cluster.path(name)));
    }
    let causes = ["Job hangs keeps skipping its schedule", "Job retries keeps failing"];
    until("both are listed", || causes.iter().all(|cause| listed(&root).1.contains(cause)));
    root.does("job stop hangs");
    assert_eq!(listed(&root).0, ["job_stalled retries"]);
}
