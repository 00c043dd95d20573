//! Workers that join with a token alone, and get their certificates from the cluster.

use std::fs;
use std::process::Command;

use super::running::{Running, node, text, until};

struct Site(tempfile::TempDir);

impl Site {
    fn command(&self, line: &str) -> Command {
        let mut command = node();
        command.current_dir(self.0.path()).args(line.split(' '));
        command
    }

    #[track_caller]
    fn does(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    /// A server with the certificate from the directory `secrets`.
    fn server(&self, listen: &str, secrets: &str) -> Running {
        let tls = format!("--tls-ca a/ca.pem --tls-cert {secrets}/127.0.0.1.pem --tls-key {secrets}/127.0.0.1.key");
        Running::spawn(self.command(&format!(
            "start --data-dir n1 --role server --bootstrap --listen {listen} --token-file a/token {tls}"
        )))
    }
}

#[test]
fn a_worker_joins_with_a_token_alone_and_follows_a_change_of_the_ca() {
    let site = Site(tempfile::tempdir().unwrap());
    site.does("credentials --dir a 127.0.0.1");
    site.does("credentials --dir b 127.0.0.1");
    let server = site.server("127.0.0.1:0", "a");
    let address = server.address.clone();
    let root = format!("--endpoints {address} --tls-ca a/ca.pem --token-file a/token");
    let token = site.does(&format!("token create --worker --certificate {root}"));
    let start = |token: &str| {
        let mut command = site.command(&format!("start --data-dir w1 --listen 127.0.0.1:0 --join {address}"));
        command.env("CAIRN_JOIN_TOKEN", token);
        command
    };
    let plain = site.does(&format!("token create --worker {root}"));
    let with_pins = format!("{}~{}", plain.trim(), token.split_once('~').unwrap().1);
    for (token, why) in [(&token[..300], "cut off"), (&with_pins, "gives no certificate")] {
        let said = text(&start(token).output().unwrap().stderr);
        assert!(said.contains(why), "{said}");
    }

    let worker = Running::spawn(start(&token));
    let works = || {
        let environment = site.does(&format!("run {root} -- env"));
        assert!(environment.contains("PATH=") && !environment.contains("cairn-join-"), "{environment}");
        until("the worker answers", || !site.does(&format!("cluster status {root}")).contains("does not answer"));
    };
    works();
    let mistaken = format!("cluster status --command-timeout 1 {}", root.replace(&address, &worker.address));
    let refused = site.command(&mistaken).output().unwrap();
    assert!(!refused.status.success() && text(&refused.stderr).contains("certificate"), "{refused:?}");

    let new = site.read("b/ca.pem");
    fs::write(site.0.path().join("a/ca.pem"), site.read("a/ca.pem") + &new).unwrap();
    until("the worker has both CAs", || {
        site.does(&format!("worker ca {root}"));
        site.read("w1/servers-ca.pem").contains(&new)
    });
    site.does(&format!("token delete 1 {root}"));
    drop((worker, server));
    let _server = site.server(&address, "b");
    let worker = Running::spawn(start(&token));
    works();

    let mut stranger = site.command(&format!("start --data-dir w2 --listen 127.0.0.1:0 --join {address}"));
    assert!(text(&stranger.env("CAIRN_JOIN_TOKEN", &token).output().unwrap().stderr).contains("pins another CA"));
    site.does(&format!("token revoke --worker 2 {root}"));
    drop(worker);
    // Its pins are of no use, and a worker that has had certificates needs no token that gives them.
    let _worker = Running::spawn(start(&with_pins));
    works();
}
