//! An instance on its machine: all its processes, commands beside it, and what happens while its node is stopped.

use std::path::Path;

use super::*;

fn cairn(node: &Running, args: &[&str]) -> Output {
    run(&[&[args[0], "--endpoints", &node.address], &args[1..]].concat())
}

/// Puts a service `s` with these lines, and waits until it is healthy.
fn serve(node: &Running, dir: &Path, lines: &str) {
    let file = dir.join("s.toml");
    fs::write(&file, format!("name = 's'\nrun = 'always'\ndir = '{}'\n{lines}\n", dir.display())).unwrap();
    let output = cairn(node, &["job", "run", file.to_str().unwrap()]);
    assert!(output.status.success(), "{}", text(&output.stderr));
}

fn alone(dir: &Path) -> Running {
    Running::member(dir, "n1", "127.0.0.1:0", &["--bootstrap"])
}

fn lines(path: &Path) -> Vec<String> {
    fs::read_to_string(path).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn is_alive(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

fn kill(signal: &str, pid: &str) {
    assert!(Command::new("kill").args([signal, pid]).status().unwrap().success());
}

#[test]
fn the_grace_and_the_kill_reach_every_process() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path());
    // The server is in a session of its own, without the variable that marks the attempt, under a shell that does not wait.
    let server = "trap 'sleep 1; touch saved; exit' USR1; echo $$ $SHIM >> servers; while :; do sleep 0.1; done";
    fs::write(dir.path().join("server"), server).unwrap();
    serve(
        &node,
        dir.path(),
        "command = ['sh', '-c', 'SHIM=$PPID setsid env -u CAIRN_TASK_DIR sh server; echo ended']\nkill_signal = 'USR1'\n\
         kill_grace = '1m'\nhealth = { exec = ['sh', '-c', 'sleep 100 & echo $! >> probes'], interval = '200ms' }",
    );
    let probe = lines(&dir.path().join("probes")).remove(0);
    until("what a probe has left is killed", || !is_alive(&probe));
    let first = lines(&dir.path().join("servers")).remove(0);
    let (server, shim) = first.split_once(' ').unwrap();
    kill("-KILL", shim);
    until("it runs again", || lines(&dir.path().join("servers")).len() == 2);
    assert!(!is_alive(server), "a process of the first attempt runs beside the second");
    assert!(cairn(&node, &["job", "stop", "s"]).status.success());
    until("it has ended", || text(&cairn(&node, &["task", "list", "-o", "simple"]).stdout).is_empty());
    assert!(dir.path().join("saved").exists(), "the server did not get its grace");
}

#[test]
fn an_instance_that_was_never_healthy_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path());
    let file = dir.path().join("s.toml");
    let health = "health.exec = ['sh', '-c', 'echo no luck; exit 3']";
    fs::write(&file, format!("name = 's'\nrun = 'always'\ncommand = ['sleep', '1000']\n{health}")).unwrap();
    let mut put = super::node();
    put.args(["job", "--endpoints", &node.address, "run"]).arg(file).stdout(Stdio::null()).stderr(Stdio::null());
    let _waiting = Process::start(&mut put);
    until("the cause is shown", || {
        text(&cairn(&node, &["job", "status", "s"]).stdout).contains("sh: exit status: 3: no luck")
    });
    assert!(cairn(&node, &["job", "stop", "s"]).status.success());
}

#[test]
fn a_command_runs_as_part_of_an_instance() {
    let dir = tempfile::tempdir().unwrap();
    let server = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
    let join = ["--join", &server.address, "--role", "worker", "--service-ports", "30100-30199"];
    let _worker = Running::member(dir.path(), "w1", "127.0.0.1:0", &join);
    assert!(server.kv(&["put", "/password", "sesame"]).status.success());
    serve(
        &server,
        dir.path(),
        "command = ['sleep', '1000']\nports = ['a']\nenv = { URL = 'x:{key:/password}@$PORT_A' }",
    );
    let exec = |script: &str| {
        let mut command = node();
        command.args(["task", "--endpoints", &server.address, "exec", "s/0", "--", "sh", "-c", script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let mut child = exec("echo $URL >&2; cat; exit 3");
    let (mut stdin, input) = (child.stdin.take().unwrap(), vec![b'x'; 5 << 20]);
    let output = std::thread::scope(|scope| {
        let input = &input;
        scope.spawn(move || stdin.write_all(input).unwrap());
        child.wait_with_output().unwrap()
    });
    assert!(output.stdout == input && text(&output.stderr).starts_with("x:sesame@301"), "{}", text(&output.stderr));
    assert_eq!(output.status.code(), Some(3));

    let mut child = exec("echo $$ > pid; exec sleep 1000");
    until("it runs", || lines(&dir.path().join("pid")).len() == 1);
    child.kill().unwrap();
    child.wait().unwrap();
    until("it ends with its caller", || !is_alive(&lines(&dir.path().join("pid"))[0]));
    fails(127, &["/absent"], &["task", "--endpoints", &server.address, "exec", "s/0", "--", "/absent"]);
}

#[test]
fn a_stopped_node_keeps_its_addresses_until_its_machine_shuts_down() {
    let dir = tempfile::tempdir().unwrap();
    let server = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
    let join = ["--join", &server.address, "--role", "worker"];
    let mut worker = Running::member(dir.path(), "w1", "127.0.0.1:0", &[&join[..], &["--label", "zone=a"]].concat());
    let program = "command = ['sh', '-c', 'trap \"echo >> stops; exit\" TERM; while :; do sleep 0.1; done']";
    serve(&server, dir.path(), &format!("{program}\nports = ['a']\nfeatures = ['zone=a']"));
    let is_published = || server.kv(&["get", "/services/s/0"]).status.success();
    let data = dir.path().join("w1");
    let stop_tasks = ["stop-tasks", "--data-dir", data.to_str().unwrap()];
    fails(1, &["stop it first"], &stop_tasks);
    worker.signal("-TERM");
    assert!(worker.child.wait().unwrap().success());
    assert!(is_published());
    fails(2, &["tasks still run"], &["start", "--role", "server", "--data-dir", data.to_str().unwrap()]);
    assert!(run(&stop_tasks).status.success());
    assert_eq!(lines(&dir.path().join("stops")).len(), 1);
    until("the address is withdrawn", || !is_published());
    let _worker = Running::member(dir.path(), "w1", "127.0.0.1:0", &join);
    until("the worker has kept its label", is_published);
}

#[test]
fn a_worker_without_a_leader_restarts_a_crashed_instance() {
    let dir = tempfile::tempdir().unwrap();
    let server = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
    let _worker = Running::member(dir.path(), "w1", "127.0.0.1:0", &["--join", &server.address, "--role", "worker"]);
    assert!(server.kv(&["put", "/password", "sesame"]).status.success());
    let program = "echo started; echo $$ $CAIRN_TASK_TOKEN $WORD >> starts; exec sleep 1000";
    serve(&server, dir.path(), &format!("command = ['sh', '-c', '{program}']\nenv = {{ WORD = '{{key:/password}}' }}"));
    let crash_and_await_start = |count: usize| {
        let starts = || lines(&dir.path().join("starts"));
        let before = starts().remove(count - 2);
        kill("-KILL", before.split_once(' ').unwrap().0);
        until("it runs again", || starts().len() == count);
        [before, starts().remove(count - 1)].map(|line| line.split_once(' ').unwrap().1.to_owned())
    };
    let [first, second] = crash_and_await_start(2);
    assert_ne!(first, second, "with a leader, the cluster starts a new attempt");

    kill("-STOP", &server.child.id().to_string());
    let [second, third] = crash_and_await_start(3);
    assert!(second == third && third.ends_with(" sesame"), "{second}, {third}");
    let data = dir.path().join("w1");
    let local =
        |more: &[&str]| text(&run(&[&["local-tasks", "--data-dir", data.to_str().unwrap()], more].concat()).stdout);
    until("it is listed", || local(&[]).lines().any(|line| line.contains("s/0") && line.ends_with(" healthy")));
    let log = local(&["--logs", "s/0"]);
    assert!(
        log.starts_with("started\ncairn: the program was killed by signal 9") && log.ends_with("\nstarted\n"),
        "{log}"
    );

    kill("-CONT", &server.child.id().to_string());
    until("it takes commands", || cairn(&server, &["task", "exec", "s/0", "--", "true"]).status.success());
    assert!(cairn(&server, &["job", "stop", "s"]).status.success());
    until("it has ended", || text(&cairn(&server, &["task", "list", "-o", "simple"]).stdout).is_empty());
}

#[test]
fn a_removed_job_is_no_target_of_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let node = alone(dir.path());
    serve(&node, dir.path(), "command = ['sh', '-c', 'trap \"\" TERM; sleep 1000']\nkill_grace = '5s'");
    let said = text(&cairn(&node, &["job", "stop", "s", "--remove"]).stdout);
    assert!(said.contains("and then the job is removed"), "{said}");
    let file = dir.path().join("broken.toml");
    fs::write(&file, "name = 's'\nrun = 'always'\ncommand = ['false']").unwrap();
    let said = text(&cairn(&node, &["job", "run", file.to_str().unwrap()]).stdout);
    assert!(said.contains("does not get healthy"), "{said}");
    assert_eq!(cairn(&node, &["job", "revert", "s"]).status.code(), Some(1));
}
