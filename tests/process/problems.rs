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

/// Starts a receiver that refuses its first call. Returns its URL, and the messages that it has taken.
fn receiver() -> (String, std::sync::Arc<std::sync::Mutex<Vec<serde_json::Value>>>) {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hooks/sesame", listener.local_addr().unwrap());
    let messages = std::sync::Arc::<std::sync::Mutex<Vec<_>>>::default();
    let taken = messages.clone();
    std::thread::spawn(move || {
        for (call, stream) in listener.incoming().enumerate() {
            let mut stream = BufReader::new(stream.unwrap());
            let head = Vec::from_iter(stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
            assert_eq!(head[0], "POST /hooks/sesame HTTP/1.1");
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
            let mut body = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut body).unwrap();
            if call > 0 {
                taken.lock().unwrap().push(serde_json::from_slice(&body).unwrap());
            }
            let status = if call > 0 { "204 No Content" } else { "503 Busy" };
            write!(stream.get_mut(), "HTTP/1.1 {status}\r\nconnection: close\r\n\r\n").unwrap();
        }
    });
    (url, messages)
}

#[test]
fn a_webhook_gets_the_start_and_the_end_of_a_problem() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    let (url, messages) = receiver();
    let first = root.runs(&format!("webhook set {url}"));
    assert!(first.status.code() == Some(1) && text(&first.stdout).contains("503"), "{first:?}");
    fs::write(cluster.path("job"), "name = 'report'\ncommand = ['sh', '-c', 'echo \"<!channel>\" >&2; exit 1']")
        .unwrap();
    root.runs(&format!("job run {}", cluster.path("job")));
    let message = |number: usize| {
        until("the message has come", || messages.lock().unwrap().len() > number);
        messages.lock().unwrap()[number].clone()
    };
    assert_eq!(message(0)["event"], "test");
    let start = message(1);
    let listed: serde_json::Value =
        serde_json::from_slice(&root.runs("cluster status --check -o json").stdout).unwrap();
    for field in ["id", "since_ms", "impact", "cause", "remedy", "deploy"] {
        assert!(
            start["problem"][field] == listed["problems"][0][field] && !start["problem"][field].is_null(),
            "{field}"
        );
    }
    assert!(start["text"].as_str().unwrap().contains("status 1: ‹!channel›"), "{start}");
    root.does("job stop report");
    assert_eq!((&message(2)["event"], &message(2)["problem"]["id"]), (&"end".into(), &start["problem"]["id"]));
    for line in ["webhook status", "webhook status -o json", "audit"] {
        let shown = root.does(line);
        assert!(shown.contains("http://127.0.0.1") && !shown.contains("sesame"), "{shown}");
    }
}
