//! The verbs of `cairn job` on a service, its warnings, and the metrics of jobs that keep failing.

use tempfile::TempDir;

use super::*;

struct Setup {
    node: Running,
    dir: TempDir,
}

impl Setup {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { node: Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap"]), dir }
    }

    /// Runs `cairn job`, checks its exit status, and returns all that it has printed.
    fn job(&self, status: i32, args: &str) -> String {
        let file = self.dir.path().join("job.toml");
        let args = args.split(' ').map(|arg| if arg == "FILE" { file.to_str().unwrap() } else { arg });
        let output = run(&["job", "--endpoints", &self.node.address].into_iter().chain(args).collect::<Vec<_>>());
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{printed}");
        printed
    }

    fn write(&self, lines: &str) {
        let dir = self.dir.path();
        fs::write(dir.join("job.toml"), format!("name = 's'\ndir = '{}'\n{lines}\n", dir.display())).unwrap();
    }

    /// Writes a service whose instances leave a file with their version and token while they run.
    fn write_service(&self, version: &str, canary: u32) {
        self.write(&format!(
            r#"run = 'always'
            count = 2
            command = ['sh', '-c', 'f=runs.{version}.$CAIRN_TASK_TOKEN; trap "rm $f; exit" TERM; touch $f; sleep 999 & wait']
            health = {{ exec = ['true'], interval = '200ms' }}
            update = {{ min_healthy = '100ms', canary = {canary} }}"#
        ));
    }

    /// Waits until the instances that run have these versions, and returns their files.
    fn await_running(&self, versions: &str) -> Vec<String> {
        let files = || {
            let names =
                fs::read_dir(self.dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let mut files: Vec<String> = names.filter_map(|name| Some(name.strip_prefix("runs.")?.into())).collect();
            files.sort();
            files
        };
        until(versions, || files().iter().map(|file| &file[..1]).collect::<String>() == versions);
        files()
    }

    fn has_metric(&self, line: &str) -> bool {
        http_get(&self.node.address, "/metrics", "").contains(line)
    }
}

#[test]
fn each_verb_changes_what_runs() {
    let it = Setup::new();
    it.write_service("a", 0);
    it.job(0, "run FILE");
    let first = it.await_running("aa");
    it.job(0, "restart s");
    assert!(it.await_running("aa").iter().all(|file| !first.contains(file)));
    it.job(0, "stop s");
    it.await_running("");
    it.job(0, "start s");
    it.await_running("aa");

    it.write_service("b", 1);
    assert!(it.job(0, "plan FILE").contains("after 1 it waits for promotion"));
    assert!(it.job(0, "run FILE").contains("waits for promotion"));
    it.await_running("ab");
    it.job(0, "pause s");
    assert!(it.job(1, "promote s").contains("is paused"));
    it.await_running("ab");
    it.job(0, "resume s");
    it.await_running("bb");

    // The broken version lies between two good ones, and is passed over.
    it.write("run = 'always'\ncommand = ['/no/such/program']");
    assert!(it.job(1, "run FILE").contains("rolled back"));
    it.write_service("c", 0);
    it.job(0, "run FILE");
    it.await_running("cc");
    it.job(0, "revert s");
    it.job(0, "promote s");
    it.await_running("bb");
    it.job(0, "scale s 0");
    it.await_running("");
}

#[test]
fn a_rollback_and_a_lower_count_pass_the_disk_floor() {
    let mut it = Setup::new();
    it.write_service("a", 0);
    it.job(0, "run FILE");
    it.write_service("b", 1);
    it.job(0, "run FILE");
    let address = it.node.address.clone();
    it.node.kill();
    it.node = Running::member(it.dir.path(), "n1", &address, &["--free-space-floor", "1000Ti"]);
    let put = || it.node.kv(&["put", "k", "v", "--command-timeout", "0.5"]);
    until("the floor is in force", || text(&put().stderr).contains("the floor is"));
    assert!(it.job(3, "scale s 3 --command-timeout 1").contains("the floor is"));
    it.job(0, "revert s");
    it.await_running("aa");
    it.job(0, "scale s 1");
    it.await_running("a");
}

#[test]
fn likely_mistakes_get_a_warning() {
    let it = Setup::new();
    for (lines, warning) in [
        ("run = ''", r#"run = "" means "once""#),
        ("[env]\nretries = 3", "retries is under [env]"),
        (
            "[template.up]\ntext = \"{{ service('db') | map(attribute='hots') | join }}\"",
            "the template up uses .hots of an instance, which has only address, host, index, port, ports, worker (in /",
        ),
        ("run = 'always'\nspread = 'zoen'", "no worker has a label zoen"),
    ] {
        it.write(&format!("command = ['true']\n{lines}"));
        let printed = it.job(0, "plan FILE");
        assert!(printed.contains(&format!("warning: {warning}")), "{printed}");
    }
}

#[test]
fn a_job_that_keeps_failing_keeps_its_metric() {
    let (it, failed) = (Setup::new(), r#"cairn_job_failed{name="s"} 1"#);
    it.write("command = ['false']");
    it.job(1, "run FILE");
    it.write("command = ['sh', '-c', 'touch begun; until test -e done; do sleep 0.1; done']");
    std::thread::scope(|scope| {
        scope.spawn(|| it.job(0, "run FILE"));
        until("the next run is under way", || it.dir.path().join("begun").exists());
        let is_kept = it.has_metric(failed);
        fs::write(it.dir.path().join("done"), "").unwrap();
        assert!(is_kept);
    });
    assert!(!it.has_metric(failed));

    it.job(0, "stop s --remove");
    it.write("run = 'always'\ncommand = ['false']");
    it.job(1, "run FILE");
    assert!(it.has_metric(r#"cairn_job_instances_failing{name="s"} 1"#));
}
