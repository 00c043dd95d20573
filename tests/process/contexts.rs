//! Contexts, connection options before the command, and the names of workers.

use super::secured::Secured;
use super::*;

#[test]
fn a_context_gives_its_token_only_to_its_own_endpoints() {
    let cluster = Secured::start(&[]);
    let (address, token) = (&cluster.server.address, cluster.path("token"));
    for (line, status) in [
        (format!("--endpoints {address} --token-file={token} -ojson kv put a b"), 0),
        (format!("context set prod --endpoints {address} --token-file {token} -n default"), 0),
        ("context set prod --user ann:secret".into(), 2),
        ("--context prod job list".into(), 0),
        ("job list --context typo".into(), 2),
        ("context use prod".into(), 0),
        ("kv get a".into(), 0),
        ("-o json context list".into(), 0),
        (format!("kv get a --endpoints {address}"), 1),
        ("context delete prod".into(), 0),
        ("context status".into(), 1),
    ] {
        let output = node().args(line.split(' ')).env("XDG_CONFIG_HOME", cluster.path("config")).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    }
}

#[test]
fn a_worker_goes_by_its_name() {
    let cluster = Secured::start(&["--name", "oak"]);
    let root = cluster.root();
    assert_eq!(root.does("run --worker oak -- echo $CAIRN_WORKER").trim(), "1");
    root.does("worker drain oak");
    assert_eq!(root.json("worker status oak")["status"], "draining");
    root.is_refused("worker resume elm", "there is no worker elm");
    root.is_refused("worker delete oak", "is a server too");
}
