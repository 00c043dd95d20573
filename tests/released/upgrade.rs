//! A rolling upgrade from a release, whose `cairn` and `orders` are in the directory `CAIRN_RELEASED`.
//! `.ci/long` builds them.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests are the outside world

#[path = "../process/running.rs"]
#[allow(dead_code)] // shared with the other tests of processes
mod running;
#[path = "../guests/small.rs"]
mod small;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use running::{Running, free_port, text, until, voters};
use serde_json::Value;
use small::{boot, small_guest};

/// Three members, and a worker-only node.
const ROLES: [&str; 4] = ["both", "both", "both", "worker"];

/// The nodes' binaries and data. Removing the directory also ends their attempts.
struct Site(tempfile::TempDir);

impl Site {
    /// Replaces a node's binary as a package manager does, and starts it.
    fn start(&self, node: usize, binary: &Path, listen: &str, origin: &[&str]) -> Running {
        let installed = self.0.path().join(format!("cairn{node}"));
        fs::copy(binary, installed.with_extension("new")).unwrap();
        fs::rename(installed.with_extension("new"), &installed).unwrap();
        let mut command = Command::new(&installed);
        command.args(["start", "--listen", listen, "--role", ROLES[node], "--feature", ROLES[node]]).args(origin);
        command.arg("--data-dir").arg(installed.with_extension("data"));
        Running::spawn(command)
    }

    fn write(&self, name: &str, content: &str) -> String {
        let path = self.0.path().join(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    }
}

#[test]
fn a_service_a_vm_and_a_run_live_through_a_rolling_upgrade() {
    let released = PathBuf::from(std::env::var_os("CAIRN_RELEASED").expect("CAIRN_RELEASED is not set; see .ci/long"));
    let old = &released.join("cairn");
    let new = Path::new(env!("CARGO_BIN_EXE_cairn"));
    let site = Site(tempfile::tempdir().unwrap());
    let mut nodes = vec![site.start(0, old, "127.0.0.1:0", &["--bootstrap"])];
    for node in 1..ROLES.len() {
        nodes.push(site.start(node, old, "127.0.0.1:0", &["--join", &nodes[0].address]));
    }
    until("three voters", || voters(&nodes[0].status()) == 3);
    let endpoints = nodes[..3].iter().map(|node| &*node.address).collect::<Vec<_>>().join(",");
    let call = |binary: &Path, args: &[&str]| {
        Command::new("timeout").arg("180").arg(binary).args(args).env("CAIRN_ENDPOINTS", &endpoints).output().unwrap()
    };
    let done = |binary: &Path, args: &[&str]| {
        let output = call(binary, args);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };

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
    done(old, &["job", "run", &site.write("web.toml", &web)]);
    done(old, &["job", "run", &site.write("vm.toml", &vm)]);
    done(old, &["vm", "snapshot", "tiny", "before"]);
    let ids = ports.map(|port| Some(boot(port).unwrap()));
    let host_log = site.0.path().join("host.log");
    let mut host = Command::new(released.join("orders"));
    host.env("CAIRN_ENDPOINTS", &endpoints).stdout(fs::File::create(&host_log).unwrap());
    let _host = Running { child: host.spawn().unwrap(), address: String::new() };
    until("a host serves", || call(old, &["workflow", "start", "orders", "1", r#"{"item":"tea"}"#]).status.success());
    let run_waits = || done(old, &["workflow", "status", "orders/1"]).contains(r#"signal "approved""#);
    until("the run waits", run_waits);

    std::thread::scope(|scope| {
        let (_upgrading, upgraded) = mpsc::channel::<()>();
        let ids = &ids;
        scope.spawn(move || {
            while upgraded.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
                assert_eq!(&ports.map(boot), ids, "a request failed, or an instance was restarted");
            }
        });
        let version = done(old, &["--version"]);
        let mut versions = [version.trim().trim_start_matches("cairn "); ROLES.len()];
        for (index, node) in nodes.iter_mut().enumerate() {
            node.signal("-TERM");
            assert!(node.child.wait().unwrap().success());
            *node = site.start(index, new, &node.address, &[]);
            versions[index] = env!("CARGO_PKG_VERSION");
            until("the status shows each node's version", || {
                let status: Value = serde_json::from_str(&done(new, &["cluster", "status", "-o", "json"])).unwrap();
                status["members"].as_array().unwrap().iter().map(|member| &member["version"]).eq(&versions)
            });
            until("all workers are online", || done(old, &["worker", "list"]).matches("online").count() == ROLES.len());
            until("the run still waits", run_waits);
        }
        // Longer than a worker lease, after which an attempt that no node has adopted would be replaced.
        done(old, &["run", "--", "sleep", "12"]);
    });
    assert!(done(new, &["kv", "list", "--prefix", "/services/web/"]).contains(&web_port.to_string()));

    done(new, &["workflow", "signal", "orders/1", "approved", r#""ann""#]);
    assert!(done(new, &["workflow", "result", "orders/1"]).contains("paid for tea, approved by ann"));
    assert_eq!(fs::read_to_string(host_log).unwrap().matches("charging").count(), 1);
    // The released shim takes a snapshot and suspends; a new shim resumes and restores.
    done(new, &["vm", "snapshot", "tiny", "after"]);
    done(new, &["vm", "suspend", "tiny"]);
    done(new, &["vm", "start", "tiny"]);
    assert_eq!(ports.map(boot), ids);
    done(new, &["vm", "restore", "tiny", "before"]);
    done(new, &["vm", "delete", "tiny"]);
    done(new, &["job", "stop", "web"]);
    until("both have stopped", || ports.map(boot) == [None, None]);
}
