//! The rules for placement, from the command line and the job file to the process.

use tempfile::TempDir;

use super::*;

/// A server with one GPU in zone `a`.
struct Setup {
    server: Running,
    dir: TempDir,
}

impl Setup {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = "--bootstrap --label zone=a --resource gpu=1 --cpu 3 --reserved-cpu 1 --overcommit-cpu 1.5";
        let server = Running::member(dir.path(), "n1", "127.0.0.1:0", &options.split(' ').collect::<Vec<_>>());
        let setup = Self { server, dir };
        until("the worker registers", || setup.say(0, "worker list", &[]).contains("gpu"));
        setup
    }

    /// Adds a worker with two GPUs in zone `b`.
    fn add_worker(&self) -> Running {
        let options = ["--join", &self.server.address, "--role", "worker", "--label", "zone=b", "--resource", "gpu=2"];
        let worker = Running::member(self.dir.path(), "n2", "127.0.0.1:0", &options);
        until("the second worker registers", || self.say(0, "worker list", &[]).contains("zone=b"));
        worker
    }

    /// Runs a command, checks its exit status, and returns all that it has printed.
    fn say(&self, status: i32, words: &str, more: &[&str]) -> String {
        let (command, rest) = words.split_once(' ').unwrap();
        let start = [command, "--endpoints", &self.server.address];
        let output = run(&start.into_iter().chain(rest.split(' ')).chain(more.iter().copied()).collect::<Vec<_>>());
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{words}: {printed}");
        printed
    }

    fn json(&self, words: &str, more: &[&str]) -> Value {
        serde_json::Deserializer::from_str(&self.say(0, words, more)).into_iter().next().unwrap().unwrap()
    }

    fn write(&self, name: &str, lines: &str) -> String {
        let file = self.dir.path().join(name);
        fs::write(&file, lines).unwrap();
        file.to_str().unwrap().into()
    }
}

#[test]
fn a_task_gets_the_worker_and_the_units_that_it_asks_for() {
    let setup = Setup::new();
    let _worker = setup.add_worker();
    assert!(setup.say(0, "worker list -o json", &[]).contains("3000"), "(3 - 1) × 1.5 CPUs");
    let place = |rules: &str| {
        let printed =
            setup.say(0, &format!("run {rules} -- sh -c"), &["echo on $CAIRN_WORKER with $CAIRN_RESOURCE_GPU."]);
        printed.lines().find(|line| line.starts_with("on ")).unwrap().to_owned()
    };
    assert_eq!(place("--resource gpu=2"), "on 2 with 0,1.");
    assert_eq!(place("--resource gpu=1 --constraint zone!=b"), "on 1 with 0.");
    assert_eq!(place("--prefer zone=b:10"), "on 2 with .");
    assert_eq!(place("--prefer zone=b:10 --worker 1"), "on 1 with .");

    setup.say(0, "task submit --name waits --resource gpu=2 --constraint zone=a,c true", &[]);
    let why = setup.say(0, "task why waits", &[]);
    assert!(why.contains("gpu") && why.contains("zone=a,c"), "{why}");
}

#[test]
fn a_mistake_in_a_rule_is_refused_or_named() {
    let setup = Setup::new();
    for (status, rules, expected) in [
        (2, "--priority 101", "from -100 to 100"),
        (2, "--constraint zone=", "is not a rule"),
        (2, "--resource cpu=1", "not a counted resource"),
        (2, "--group ring", "has no size"),
        (1, "--constraint zone=a --constraint zone=b", "no worker can satisfy zone=a and zone=b"),
        (1, "--affinity db --anti-affinity db", "db is also an anti_affinity"),
        (0, "--constraint zone=x", "names zone=x, which no worker has"),
        (0, "--worker 1 --constraint zone!=a", "worker 1 does not satisfy the constraint zone!=a"),
        (0, "--resource fpga=1", "no worker has the resource fpga"),
        (0, "--name large --resource gpu=2", "the most is 1"),
        (0, "--name lost --worker 9", "there is no worker 9"),
    ] {
        let printed = setup.say(status, &format!("task submit {rules} true"), &[]);
        assert!(printed.contains(expected), "{rules}: {printed}");
    }
    assert!(setup.say(0, "task why large", &[]).contains("worker 1 has 1 gpu in all"));
    assert!(setup.say(0, "task why lost", &[]).contains("there is no such worker"));

    setup.say(0, "task submit --name kept --no-rerun --resource gpu=1 sleep 999", &[]);
    until("the task starts", || setup.say(0, "task why kept", &[]).contains("running"));
    setup.say(0, "task submit --name urgent --priority 5 --resource gpu=1 true", &[]);
    assert!(setup.say(0, "task why urgent", &[]).contains("it preempts nothing"));
    setup.say(0, "task stop kept", &[]);
}

#[test]
fn the_plan_of_a_group_is_what_the_scheduler_does() {
    let setup = Setup::new();
    let _worker = setup.add_worker();
    let step = |name: &str, gpus: u32| {
        format!(
            "[step.{name}]\ncommand = ['true']\ngroup = 'ring'\nresources = {{ gpu = {gpus} }}\nprefer = {{ 'zone=b' = 1 }}\n"
        )
    };
    let file = setup.write("ring.toml", &format!("name = 'ring'\n{}{}", step("a", 1), step("b", 2)));
    let plan = setup.json("job plan -o json", &[&file]);
    assert_eq!([0, 1].map(|at| plan["tasks"][at]["choice"]["worker"].as_u64()), [Some(1), Some(2)], "{plan}");
    setup.say(0, "job run", &[&file]);
}

#[test]
fn a_victim_gets_its_grace_period_and_runs_again() {
    let setup = Setup::new();
    let log = setup.dir.path().join("log");
    let logged = || fs::read_to_string(&log).unwrap_or_default();
    let victim = "trap 'echo saved >> $0; exit 1' TERM; echo started >> $0; sleep 999 & wait";
    setup.say(0, "task submit --name low --resource gpu=1 -- sh -c", &[victim, log.to_str().unwrap()]);
    until("the low task starts", || logged() == "started\n");

    let command = format!("command = ['sh', '-c', 'echo urgent >> {}']", log.display());
    let file =
        setup.write("urgent.toml", &format!("name = 'urgent'\n{command}\npriority = 5\nresources = {{ gpu = 1 }}"));
    let plan = setup.json("job plan -o json", &[&file]);
    assert_eq!(plan["tasks"][0]["choice"]["victims"][0]["name"], "low", "{plan}");
    setup.say(0, "job run", &[&file]);
    until("the victim runs again", || logged() == "started\nsaved\nurgent\nstarted\n");
    setup.say(0, "task stop low", &[]);
}

#[test]
fn a_rebalance_uses_a_new_zone() {
    let setup = Setup::new();
    let lines = "name = 'web'\nrun = 'always'\ncount = 2\nspread = 'zone'\ncommand = ['sleep', '999']\n\
        health = { exec = ['true'], interval = '200ms' }\nupdate = { min_healthy = '100ms' }";
    setup.say(0, "job run", &[&setup.write("web.toml", lines)]);
    let _worker = setup.add_worker();
    let workers = || {
        let of = |name| setup.json("task why -o json", &[name])["choice"]["worker"].as_u64().unwrap();
        let mut workers = [of("web/0"), of("web/1")];
        workers.sort_unstable();
        workers
    };
    assert_eq!(workers(), [1, 1]);
    setup.say(0, "job rebalance web", &[]);
    assert_eq!(workers(), [1, 2]);
    setup.say(0, "job stop web", &[]);
}
