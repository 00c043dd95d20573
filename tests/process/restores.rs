//! A held restore, from a backup that a server has written to a restic repository.

use std::fs;
use std::process::Command;

use age::secrecy::ExposeSecret as _;

use super::running::{Running, text, until};
use super::volume_backups::Site;

#[test]
fn a_held_restore_keeps_a_newer_database_running_until_its_file_is_deployed() {
    let mut site = Site::start(tempfile::tempdir().unwrap(), &[]);
    let dir = site.dir.path().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    fs::write(path("tool"), "an artifact").unwrap();
    site.write_ledger(
        "artifacts = ['tool']\nbackup = { to = 'DIR/repositories/db', env = { RESTIC_PASSWORD = '{key:password}' } }",
    );
    site.cairn(0, "kv put password sesame");
    site.cairn(0, "job run db.toml --var release=16");

    let key = cairn_drivers::storage::encrypted::generate_identity();
    fs::write(path("key"), key.to_string().expose_secret()).unwrap();
    fs::write(path("restic.env"), "RESTIC_PASSWORD=sesame\n").unwrap();
    let repository = path("repositories/cluster");
    let restic = |arguments: &[&str]| {
        let mut command = Command::new("restic");
        command
            .args(["--no-cache", "--no-lock", "--repo", &repository])
            .args(arguments)
            .env("RESTIC_PASSWORD", "sesame");
        text(&command.output().unwrap().stdout)
    };
    restic(&["init"]);
    let options = format!(
        "--role server --backup-to {repository} --backup-env {} --backup-encrypt-to {}",
        path("restic.env"),
        key.to_public()
    );
    site.server.signal("-KILL");
    site.server.child.wait().unwrap();
    site.server = Running::member(&dir, "n1", &site.server.address, &Vec::from_iter(options.split(' ')));
    until("a backup is stored", || fs::read_dir(path("repositories/cluster/snapshots")).unwrap().count() > 0);
    site.cairn(0, "job run db.toml --var release=17");
    assert!(restic(&["dump", "latest", "0-state.age"]).starts_with("age-encryption.org"));

    site.server.signal("-KILL");
    site.says(
        0,
        &format!("snapshot download last.backup --from {repository} --env-file restic.env --identity key"),
        "1 blobs",
    );
    site.says(0, "snapshot restore last.backup --data-dir unheld", "--hold");
    site.says(0, "snapshot restore last.backup --data-dir copy", "job db: it stores backups in the original");
    site.cairn(0, "snapshot restore last.backup --data-dir n4 --hold");
    site.server = Running::member(&dir, "n4", "127.0.0.1:0", &["--role", "server"]);
    site.says(1, "restore release", "worker missing");
    site.says(1, "restore release", "warning: db (repository shared)");
    site.says(0, "audit", "cluster restore");

    site.workers.clear();
    site.add_worker("w2");
    until("the worker has returned", || site.json("restore status")["returned_workers"] == 1);
    site.says(1, "restore release", "another release has used the volume of db/0");
    let volume = site.json("volume list")[0]["name"].as_str().unwrap().to_owned();
    let debit = || fs::read_to_string(path(&format!("w2/volumes/{volume}/data/data/debit"))).unwrap();
    let before = debit();
    until("the database runs on", || debit() != before);

    site.says(0, "job run db.toml --var release=17", "held");
    site.cairn(0, "restore release");
    until("the database has restarted", || site.read("releases").lines().count() > 2);
    assert_eq!(site.read("releases"), "16\n17\n17\n");
}
