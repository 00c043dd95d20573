//! Backups that a server writes on a schedule.

use std::collections::BTreeSet;
use std::fs;

use age::secrecy::ExposeSecret as _;

use super::running::{Running, run, text, until};

#[test]
fn a_server_keeps_its_newest_backups_and_reports_a_stale_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let key = cairn_drivers::storage::encrypted::generate_identity();
    fs::write(path("key"), key.to_string().expose_secret()).unwrap();
    let options = format!(
        "--bootstrap --backup-every 1s --backup-keep 2 --backup-with-blobs --backup-dir {} --backup-encrypt-to {}",
        path("out"),
        key.to_public()
    );
    let mut server = Running::member(dir.path(), "n1", "127.0.0.1:0", &Vec::from_iter(options.split(' ')));
    assert!(server.kv(&["put", "greeting", "hello"]).status.success());
    let is_stale = || server.status().to_string().contains("has written no backup yet");
    until("a missing directory is a problem", is_stale);

    fs::create_dir(path("out")).unwrap();
    fs::write(path("out/by-hand.backup.age"), "").unwrap();
    let list = || {
        BTreeSet::from_iter(fs::read_dir(path("out")).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap()))
    };
    let mut seen = BTreeSet::new();
    until("four backups", || {
        seen.extend(list().into_iter().filter(|name| name.ends_with("Z.backup.age")));
        !is_stale() && seen.len() >= 4
    });
    server.signal("-TERM");
    assert!(server.child.wait().unwrap().success());
    let kept = Vec::from_iter(list());
    assert!(kept.len() == 3 && kept[0] == "by-hand.backup.age" && kept.last() >= seen.last(), "{kept:?}");

    let restore = ["snapshot", "restore", &path(&format!("out/{}", kept[2])), "--data-dir", &path("n2")];
    assert!(text(&run(&restore).stderr).contains("it is encrypted"));
    assert!(run(&[&restore[..], &["--identity", &path("key")]].concat()).status.success());
    assert!(
        text(&Running::member(dir.path(), "n2", "127.0.0.1:0", &[]).kv(&["get", "greeting"]).stdout).contains("hello")
    );
}
