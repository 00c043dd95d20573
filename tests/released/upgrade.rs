//! A rolling upgrade from a release, whose `cairn` and examples are in the directory `CAIRN_RELEASED`.
//! `.ci/long` builds them.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests are the outside world

#[path = "../process/running.rs"]
#[allow(dead_code)] // shared with the other tests of processes
mod running;
#[path = "../guests/small.rs"]
mod small;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use running::{Running, free_port, text, until, voters};
use serde_json::Value;
use small::{boot, small_guest};

/// Three members, and a worker-only node.
const ROLES: [&str; 4] = ["both", "both", "both", "worker"];

const NEW: &str = env!("CARGO_BIN_EXE_cairn");

fn released(program: &str) -> PathBuf {
    Path::new(&std::env::var_os("CAIRN_RELEASED").expect("CAIRN_RELEASED is not set; see .ci/long")).join(program)
}

/// The nodes' binaries and data. Removing the directory also ends their attempts.
struct Site {
    dir: tempfile::TempDir,
    endpoints: String,
}

impl Site {
    /// Starts a cluster of the release.
    fn found() -> (Self, Vec<Running>) {
        let old = &released("cairn");
        let mut site = Self { dir: tempfile::tempdir().unwrap(), endpoints: String::new() };
        let mut nodes = vec![site.start(0, old, "127.0.0.1:0", &["--bootstrap"])];
        for node in 1..ROLES.len() {
            nodes.push(site.start(node, old, "127.0.0.1:0", &["--join", &nodes[0].address]));
        }
        until("three voters", || voters(&nodes[0].status()) == 3);
        site.endpoints = nodes[..3].iter().map(|node| &*node.address).collect::<Vec<_>>().join(",");
        (site, nodes)
    }

    /// Replaces a node's binary as a package manager does, and starts it.
    fn start(&self, node: usize, binary: &Path, listen: &str, origin: &[&str]) -> Running {
        let installed = self.dir.path().join(format!("cairn{node}"));
        fs::copy(binary, installed.with_extension("new")).unwrap();
        fs::rename(installed.with_extension("new"), &installed).unwrap();
        let mut command = Command::new(&installed);
        command.args(["start", "--listen", listen, "--role", ROLES[node], "--feature", ROLES[node]]).args(origin);
        command.args((ROLES[node] == "worker").then_some("--keep-tasks"));
        command.arg("--data-dir").arg(installed.with_extension("data"));
        Running::spawn(command)
    }

    fn write(&self, name: &str, content: &str) -> String {
        let path = self.dir.path().join(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env("CAIRN_ENDPOINTS", &self.endpoints).current_dir(&self.dir);
        command
    }

    fn call(&self, program: &Path, args: &[&str]) -> Output {
        self.command("timeout".as_ref()).arg("180").arg(program).args(args).output().unwrap()
    }

    fn done(&self, program: &Path, args: &[&str]) -> String {
        let output = self.call(program, args);
        assert!(output.status.success(), "{args:?}: {}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    }

    /// Starts a program of the release, with its output in the file `log`.
    fn spawn(&self, program: &str, args: &[&str], log: &str) -> Running {
        let log = fs::File::create(self.dir.path().join(log)).unwrap();
        Running {
            child: self.command(&released(program)).args(args).stdout(log).spawn().unwrap(),
            address: String::new(),
        }
    }

    /// Upgrades one node after the other, and calls `check` after each. All the while, each port must serve the same id.
    fn upgrade(&self, nodes: &mut [Running], ports: [u16; 2], mut check: impl FnMut()) {
        let old = &released("cairn");
        let new = Path::new(NEW);
        let ids = ports.map(|port| Some(boot(port).unwrap()));
        std::thread::scope(|scope| {
            let (_upgrading, upgraded) = mpsc::channel::<()>();
            let ids = &ids;
            scope.spawn(move || {
                while upgraded.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
                    assert_eq!(&ports.map(boot), ids, "a request failed, or an instance was restarted");
                }
            });
            let version = self.done(old, &["--version"]);
            let mut versions = [version.trim().trim_start_matches("cairn "); ROLES.len()];
            for (index, node) in nodes.iter_mut().enumerate() {
                node.signal("-TERM");
                assert!(node.child.wait().unwrap().success());
                *node = self.start(index, new, &node.address, &[]);
                versions[index] = env!("CARGO_PKG_VERSION");
                until("the status shows each node's version", || {
                    let status: Value =
                        serde_json::from_str(&self.done(new, &["cluster", "status", "-o", "json"])).unwrap();
                    status["members"].as_array().unwrap().iter().map(|member| &member["version"]).eq(&versions)
                });
                until("all workers are online", || {
                    self.done(old, &["worker", "list"]).matches("online").count() == ROLES.len()
                });
                check();
            }
            // Longer than a worker lease, after which an attempt that no node has adopted would be replaced.
            self.done(old, &["run", "--", "sleep", "12"]);
        });
    }
}

#[test]
fn a_service_a_vm_and_a_run_live_through_a_rolling_upgrade() {
    let old = &released("cairn");
    let new = Path::new(NEW);
    let (site, mut nodes) = Site::found();

    // The service and the VM each serve an id that a restart would change.
    let ports @ [web_port, vm_port] = [free_port(), free_port()];
    let web = format!(
        "name = 'web'\nrun = 'always'\nfeatures = ['both']\nports = [{{ http = {web_port} }}]\n\
         health = {{ exec = ['test', '-s', 'boot'] }}\n\
         command = ['sh', '-c', 'cat /proc/sys/kernel/random/uuid > boot; exec busybox httpd -f -p $PORT_HTTP']\n"
    );
    let vm = format!(
        "name = 'tiny'\nmemory = '128Mi'\nfeatures = ['worker']\nports = [{{ http = {vm_port}, guest = 80 }}]\n\
         health = {{ http = '/boot' }}\n\
         vm = {{ kernel = '{0}/vmlinuz', initrd = '{0}/initrd.img', append = 'console=ttyS0 quiet' }}\n",
        small_guest().display()
    );
    site.done(old, &["job", "run", &site.write("web.toml", &web)]);
    site.done(old, &["job", "run", &site.write("vm.toml", &vm)]);
    site.done(old, &["vm", "snapshot", "tiny", "before"]);
    let ids = ports.map(|port| Some(boot(port).unwrap()));
    let _host = site.spawn("orders", &[], "host.log");
    until("a host serves", || {
        site.call(old, &["workflow", "start", "orders", "1", r#"{"item":"tea"}"#]).status.success()
    });
    let run_waits = || site.done(old, &["workflow", "status", "orders/1"]).contains(r#"signal "approved""#);
    until("the run waits", run_waits);

    site.upgrade(&mut nodes, ports, || until("the run still waits", run_waits));
    assert!(site.done(new, &["kv", "list", "--prefix", "/services/web/"]).contains(&web_port.to_string()));

    site.done(new, &["workflow", "signal", "orders/1", "approved", r#""ann""#]);
    assert!(site.done(new, &["workflow", "result", "orders/1"]).contains("paid for tea, approved by ann"));
    assert_eq!(site.read("host.log").matches("charging").count(), 1);
    // The released shim takes a snapshot and suspends; a new shim resumes and restores.
    site.done(new, &["vm", "snapshot", "tiny", "after"]);
    site.done(new, &["vm", "suspend", "tiny"]);
    site.done(new, &["vm", "start", "tiny"]);
    assert_eq!(ports.map(boot), ids);
    site.done(new, &["vm", "restore", "tiny", "before"]);
    site.done(new, &["vm", "delete", "tiny"]);
    site.done(new, &["job", "stop", "web"]);
    until("both have stopped", || ports.map(boot) == [None, None]);
}

const OBJECT: &str = "import restate
total = restate.VirtualObject('Total')
@total.handler()
async def add(ctx, more: int) -> int:
    ctx.set('sum', (await ctx.get('sum') or 0) + more)
    return await ctx.get('sum')
app = restate.app([total])
";

/// A container, a shipped program on a volume, a deployment, a schedule, a task, an actor, a lock, a watch and a held tuple.
#[test]
fn the_work_of_format_7_lives_through_a_rolling_upgrade() {
    let (site, mut nodes) = Site::found();
    let old = |line: &str| site.done(&released("cairn"), &Vec::from_iter(line.split(' ')));
    let new = |line: &str| site.done(NEW.as_ref(), &Vec::from_iter(line.split(' ')));
    let dir = site.dir.path().display();
    site.write("total.py", OBJECT);
    site.write("serve", "cd $VOLUME_DATA; busybox cat /proc/sys/kernel/random/uuid | busybox tee -a boots > boot; exec busybox httpd -f -p $PORT_HTTP");
    site.write("wait", &format!("echo begun >> {dir}/task; until [ -e {dir}/end ]; do sleep 0.2; done"));
    let image = "install -Dt root/bin $(which busybox); ln -s busybox root/bin/sh; umoci init --layout oci; umoci new --image oci:a; umoci insert --image oci:a root /";
    site.done("sh".as_ref(), &["-ec", image]);
    let ports = [free_port(), free_port()];
    let serves = |port| {
        format!(
            "run = 'always'\nports.http = {port}\nhealth.http = '/boot'\nvolumes = ['data']\nartifacts = ['serve']\ncommand = ['sh', '$ARTIFACT_DIR/serve']"
        )
    };
    let jobs = [
        ("process", serves(ports[0])),
        ("container", serves(ports[1]) + "\nimage = 'oci:oci:a'"),
        (
            "tick",
            format!(
                "run = '@every 2s'\nfeatures = ['worker']\ncommand = ['sh', '-c', 'echo $CAIRN_SCHEDULED_TIME >> {dir}/ticks']"
            ),
        ),
        (
            "total",
            format!(
                "run = 'always'\nports = ['http']\nhealth.tcp = 'http'\ndeployment = 'http'\nartifacts = ['total.py']\n\
            command = [{:?}, '--bind', '127.0.0.1:$PORT_HTTP', 'total:app']",
                released("python/bin/hypercorn")
            ),
        ),
    ];
    for (name, keys) in jobs {
        old(&format!("job run {}", site.write(name, &format!("name = '{name}'\n{keys}"))));
    }
    old(&format!("task submit --name long --feature worker sh {dir}/wait"));
    old("tuple write jobs [1]");
    let held = old("tuple take jobs [1] --hold 1h");
    let _actor = site.spawn("counter", &["a"], "actor");
    let _watch = site.spawn("cairn", &["kv", "watch", "round", "--revision", "1"], "watch");
    let mut lock = site.spawn("cairn", &["lock", "one", "--", "sh", "wait"], "lock");
    until("all have begun", || site.read("actor").contains("serving") && site.read("task").lines().count() == 2);

    let mut round = 0;
    let mut check = || {
        round += 1;
        let ticks = site.read("ticks");
        assert_eq!(old("actor ask counter@a 1").trim(), round.to_string());
        assert_eq!(old("object call Total/a/add 1").trim(), round.to_string());
        old(&format!("kv put round value-{round}"));
        until("the watch has each change once", || site.read("watch").matches("value-").count() == round);
        until("the schedule goes on", || site.read("ticks") != ticks);
    };
    check();
    site.upgrade(&mut nodes, ports, &mut check);
    check();

    new(&format!("tuple ack jobs {}", held.split_whitespace().next().unwrap()));
    site.write("end", "");
    new("task wait long");
    assert!(lock.child.wait().unwrap().success());
    assert_eq!(site.read("task").lines().count(), 2, "the task has started again");
    assert!(site.read("ticks").lines().is_sorted_by(|one, next| one < next), "a scheduled time was repeated");
    for job in ["process", "container"] {
        assert!(new(&format!("job run {job}")).contains("unchanged"));
        // Through the released shim, and then through a new one on the same volume.
        let boots = || {
            site.done(
                NEW.as_ref(),
                &["task", "exec", &format!("{job}/0"), "--", "sh", "-c", "busybox cat $VOLUME_DATA/boots"],
            )
            .lines()
            .count()
        };
        assert_eq!(boots(), 1);
        new(&format!("job restart {job}"));
        assert_eq!(boots(), 2);
    }
    for job in ["process", "container", "tick", "total"] {
        new(&format!("job stop {job}"));
    }
}
