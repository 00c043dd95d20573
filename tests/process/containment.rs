//! What one team does must not reach the node or another team.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use super::secured::Secured;
use super::*;

#[test]
fn a_template_or_secrets_beyond_their_bounds_fail_their_task_alone() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let _worker = cluster.worker("w", Some(&root.does("token create --worker")));
    root.does(&format!("kv put big {}", "x".repeat(100_000)));
    let repeating = |times: u32, step: &str| {
        format!(
            "[template.conf]\ntext = '{{% set n = namespace(s=\"x\") %}}{{% for i in range({times}) %}}{{% set n.s = {step} %}}{{% endfor %}}{{{{ n.s }}}}'"
        )
    };
    for (name, rest, why) in [
        ("stack", repeating(50_000, "[[n.s]]"), "rendering needs more than"),
        ("time", repeating(60, "[n.s, n.s] if i < 59 else n.s | string"), "rendering needs more than"),
        ("parser", format!("[template.conf]\ntext = '{{{{ {}1 }}}}'", "-".repeat(60_000)), "rendering needs more than"),
        ("secrets", format!("[env]\nV = '{}'", "{key:big}".repeat(200)), "20000000 bytes; at most 2097152"),
        ("variable", "[env]\nV = '{key:big}{key:big}'".into(), "128 KiB"),
    ] {
        fs::write(cluster.path(name), format!("name = '{name}'\ncommand = ['true']\n{rest}")).unwrap();
        root.runs(&format!("job run {}", cluster.path(name)));
        let status = root.json(&format!("task status {name}/1")).to_string();
        assert!(status.contains(why), "{name}: {status}");
    }
    assert_eq!(root.does("run -- echo alive"), "alive\n");
}

#[test]
fn a_shell_ends_with_its_token_and_with_its_permission() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    root.does("task submit --name t -- exec sleep 100");
    until("the task runs", || root.runs("task exec t -- true").status.success());
    // The last client stops reading, because its own output is not read.
    for (role, revocation, program) in [
        ("a", "token revoke 1", "sleep 100"),
        ("b", "namespace revoke default b exec", "sleep 100"),
        ("c", "token revoke 3", "yes"),
    ] {
        let mut command = node();
        command.args(["task", "exec", "t", "--", "sh", "-c", &format!("echo $$; exec {program}")]);
        command
            .env("CAIRN_ENDPOINTS", &cluster.server.address)
            .env("CAIRN_TOKEN", cluster.role(role, "default", "view,exec").token);
        let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let pid = BufReader::new(shell.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        root.does(revocation);
        until("the command has ended", || !fs::exists(format!("/proc/{pid}")).unwrap());
        assert!(!shell.wait_with_output().unwrap().status.success());
    }
    root.does("task stop t");
}

#[test]
fn a_lease_is_renewed_only_with_permission_for_its_keys() {
    let cluster = Secured::start(&["--role", "server"]);
    let (root, team) = (cluster.root(), cluster.role("team", "default", "deploy"));
    let lease = root.does("lease grant 100 -o simple");
    root.does(&format!("kv put --lease {} /leader me", lease.trim()));
    let renew = format!("lease keep-alive --once {}", lease.trim());
    team.is_refused(&renew, "may not");
    root.does("auth role grant team write /leader");
    team.does(&renew);
}
