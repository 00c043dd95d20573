//! A cluster of the release on the loopback address, and its upgrade.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use serde_json::Value;

use crate::running::{Running, text, until, voters};
use crate::small::boot;
use crate::{NEW, released};

/// Three members, and a worker-only node.
const ROLES: [&str; 4] = ["both", "both", "both", "worker"];

/// The nodes' binaries and data. Removing the directory also ends their attempts.
pub struct Site {
    pub dir: tempfile::TempDir,
    endpoints: String,
}

impl Site {
    /// Starts a cluster of the release.
    pub fn found() -> (Self, Vec<Running>) {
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

    /// Replaces a node's binaries as a package manager does, and starts it.
    fn start(&self, node: usize, binary: &Path, listen: &str, origin: &[&str]) -> Running {
        let dir = self.dir.path().join(format!("node{node}"));
        fs::create_dir_all(&dir).unwrap();
        for name in ["cairn", "cairn-wasm"].into_iter().filter(|name| released(name).exists()) {
            fs::copy(binary.with_file_name(name), dir.join("new")).unwrap();
            fs::rename(dir.join("new"), dir.join(name)).unwrap();
        }
        let mut command = Command::new(dir.join("cairn"));
        command.args(["start", "--listen", listen, "--role", ROLES[node], "--feature", ROLES[node]]).args(origin);
        command.args((ROLES[node] == "worker").then_some("--keep-tasks"));
        command.arg("--data-dir").arg(dir.join("data"));
        Running::spawn(command)
    }

    pub fn write(&self, name: &str, content: &str) -> String {
        let path = self.dir.path().join(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env("CAIRN_ENDPOINTS", &self.endpoints).current_dir(&self.dir);
        command
    }

    pub fn call(&self, program: &Path, args: &[&str]) -> Output {
        self.command("timeout".as_ref()).arg("180").arg(program).args(args).output().unwrap()
    }

    pub fn done(&self, program: &Path, args: &[&str]) -> String {
        let output = self.call(program, args);
        assert!(output.status.success(), "{args:?}: {}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    }

    /// Starts a program of the release, with its output in the file `log`.
    pub fn spawn(&self, program: &str, args: &[&str], log: &str) -> Running {
        let log = fs::File::create(self.dir.path().join(log)).unwrap();
        Running {
            child: crate::running::Process::start(self.command(&released(program)).args(args).stdout(log)),
            address: String::new(),
        }
    }

    /// Upgrades one node after the other, and calls `check` after each. All the while, each port must serve the same id.
    pub fn upgrade(&self, nodes: &mut [Running], ports: [u16; 2], mut check: impl FnMut()) {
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
