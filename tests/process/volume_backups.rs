//! Backups of a service's volume with the real restic. They need root and cgroup v2.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::SystemTime;

use serde_json::Value;

use super::running::{Running, node, run, text, until};

/// Writes each number to `debit` before `credit`, and notes at its start what it has found.
const LEDGER: &str = r#"
name = "db"
run = "always"
run_as = "nobody"
volumes = ["data"]
update = { min_healthy = "off" }
command = ["sh", "-c", """cd $VOLUME_DATA; echo $(cat debit credit) >found; echo {var:release} >>releases
for n in $(seq 30000); do for file in debit credit; do echo $n >new; mv new $file; done; sleep 0.01; done"""]
var = { release = 1 }
"#;

/// A server that runs nothing, and its worker-only nodes.
pub(super) struct Site {
    pub(super) server: Running,
    pub(super) workers: Vec<Running>,
    pub(super) dir: tempfile::TempDir,
}

impl Drop for Site {
    fn drop(&mut self) {
        self.workers.clear();
        ["w2", "w3"].into_iter().for_each(|name| self.stop_tasks(name));
    }
}

impl Site {
    /// Any user can write to the directory `repositories`.
    pub(super) fn start(dir: tempfile::TempDir, options: &[&str]) -> Self {
        fs::create_dir_all(dir.path().join("repositories")).unwrap();
        for path in [dir.path(), &dir.path().join("repositories")] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
        }
        let options = [&["--bootstrap", "--role", "server"], options].concat();
        let mut site =
            Self { server: Running::member(dir.path(), "n1", "127.0.0.1:0", &options), workers: Vec::new(), dir };
        site.add_worker("w2");
        until("the worker is online", || site.cairn(0, "worker list").contains("online"));
        site
    }

    pub(super) fn add_worker(&mut self, name: &str) {
        let options = ["--role", "worker", "--join", &self.server.address];
        self.workers.push(Running::member(self.dir.path(), name, "127.0.0.1:0", &options));
    }

    fn stop_tasks(&self, name: &str) {
        run(&["stop-tasks", "--data-dir", self.dir.path().join(name).to_str().unwrap()]);
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = node();
        command.args(shlex::split(line).unwrap()).env("CAIRN_ENDPOINTS", &self.server.address).current_dir(&self.dir);
        command
    }

    #[track_caller]
    pub(super) fn cairn(&self, status: i32, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let said = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{line}: {said}");
        said
    }

    #[track_caller]
    pub(super) fn says(&self, status: i32, line: &str, words: &str) {
        let said = self.cairn(status, line);
        assert!(said.contains(words), "{line}: {said}");
    }

    pub(super) fn json(&self, line: &str) -> Value {
        let output = self.command(line).args(["-o", "json"]).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{line}: {}", text(&output.stderr)))
    }

    /// Writes `db.toml`, with more keys.
    pub(super) fn write_ledger(&self, keys: &str) {
        let keys = keys.replace("DIR", self.dir.path().to_str().unwrap());
        fs::write(self.dir.path().join("db.toml"), format!("{LEDGER}{keys}")).unwrap();
    }

    /// A file in the ledger's volume; empty while that does not run.
    pub(super) fn read(&self, file: &str) -> String {
        text(&self.command(&format!("task exec db/0 -- sh -c 'cat $VOLUME_DATA/{file}'")).output().unwrap().stdout)
    }
}

#[track_caller]
fn assert_one_moment(found: &str) {
    let numbers: Vec<u64> = found.split_whitespace().map(|word| word.parse().unwrap()).collect();
    assert!(matches!(numbers[..], [debit, credit] if debit == credit || debit == credit + 1), "{found:?}");
}

#[test]
fn a_volume_is_backed_up_while_it_changes_and_restored_after_its_worker_has_died() {
    let mut site = Site::start(tempfile::tempdir().unwrap(), &[]);
    site.cairn(0, "kv put password right");
    site.write_ledger(
        "backup = { to = 'DIR/repositories/db', before = 'update', keep = { last = 1 }, env = { RESTIC_PASSWORD = '{key:password}' } }",
    );
    site.says(0, "job run db.toml", "backup.to is a path");
    site.says(0, "volume list", "none");
    site.says(0, "volume backup db/0", "was frozen for");
    let second = site.json("volume backup db/0")["backup"]["id"].clone();

    // A wrong password fails the backup and the update behind it, and nothing else.
    site.cairn(0, "kv put password mistyped");
    site.says(1, "job run db.toml --var release=2", "wrong password");
    until("the failure is a problem", || site.server.status().to_string().contains("has a failed backup of db/0"));
    assert_eq!(site.read("releases"), "1\n");
    site.cairn(0, "kv put password right");
    site.cairn(0, "job run db.toml --var release=3");
    site.says(0, "volume maintain db/0", "deleted 1 backup");
    let listed = site.json("volume backups db/0");
    assert_eq!((&listed[0]["id"], &listed[1]["cause"], &listed[2]), (&second, &"update".into(), &Value::Null));

    site.cairn(0, "task exec db/0 -- sh -c 'echo later >$VOLUME_DATA/note'");
    site.says(1, "volume restore db/0 --at 1d", "no backup that is old enough");
    site.workers.clear();
    site.stop_tasks("w2");
    site.add_worker("w3");
    until("the home is offline", || site.cairn(0, "worker list").contains("offline"));
    until("the remedy is the restore", || {
        let problems = site.server.status()["problems"].to_string();
        problems.contains("That loses what was written since") && problems.contains("cairn volume restore db/0")
    });
    let restored = site.json("volume restore db/0");
    assert_eq!((&restored["home"], &restored["backup"]["id"]), (&3.into(), &listed[1]["id"]));
    assert_one_moment(&site.read("found"));
    assert_eq!((&*site.read("releases"), &*site.read("note")), ("1\n3\n", ""));

    // The old volume has survived, and can be taken back.
    site.add_worker("w2");
    site.says(0, "volume list", "replaced");
    site.cairn(0, &format!("volume adopt {} --worker 2", restored["replaced"]));
    until("the old volume is in use", || site.read("note") == "later\n");

    // With backups of two volumes, the newest may be of the wrong one.
    let [first, second] = [0, 1].map(|at| listed[at]["id"].as_str().unwrap());
    site.cairn(0, &format!("volume restore db/0 --backup {first}"));
    site.cairn(0, "volume backup db/0");
    site.cairn(0, &format!("volume restore db/0 --backup {second}"));
    site.says(1, "volume restore db/0", "choose one with --backup");
}

#[test]
fn a_job_reads_a_private_copy_of_one_moment() {
    let site = Site::start(tempfile::tempdir().unwrap(), &[]);
    site.write_ledger("");
    site.cairn(0, "job run db.toml");
    let write = |command: &str, keys: &str| {
        let file = format!(
            "name = 'copy'\nvolumes_of = 'db/0'\nvolumes = ['data']\ncommand = ['sh', '-ec', '{command}']\n{keys}"
        );
        fs::write(site.dir.path().join("copy.toml"), file).unwrap();
    };
    write("true", "");
    site.says(0, "job run copy.toml", "capture = true");

    let out = site.dir.path().join("out");
    write(
        &format!("cd $VOLUME_DATA; (cat debit; sleep 1; cat credit) >{}; rm releases", out.display()),
        "capture = true",
    );
    site.cairn(0, "job run copy.toml");
    assert_one_moment(&fs::read_to_string(out).unwrap());
    assert_eq!(site.read("releases"), "1\n");
    let volumes =
        || fs::read_dir(site.dir.path().join("w2/volumes")).unwrap().flatten().filter(|it| it.path().is_dir());
    until("the capture is deleted", || volumes().count() == 1);
}

/// A disk of its own for a worker.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: PathBuf, mebibytes: u32) -> Self {
        let options = format!("size={mebibytes}m,mode=700");
        let mut command = Command::new("mount");
        assert!(
            command.args(["--mkdir", "-t", "tmpfs", "-o", &options, "none"]).arg(&path).status().unwrap().success()
        );
        Self(path)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn unused_artifacts_make_way_for_a_capture_and_a_command_frees_them() {
    let dir = tempfile::tempdir().unwrap();
    // A worker keeps 1 GiB free, so it has room for three of the four parts of 40 MiB below.
    let disk = SmallDisk::mount(dir.path().join("w2"), 1024 + 140);
    let site = Site::start(dir, &[]);
    site.cairn(0, "kv put password right");
    site.write_ledger("backup = { to = 'DIR/repositories/db', env = { RESTIC_PASSWORD = '{key:password}' } }");
    site.cairn(0, "job run db.toml");
    for byte in [1, 2] {
        fs::write(site.dir.path().join("part"), vec![byte; 40 << 20]).unwrap();
        fs::write(site.dir.path().join("use.toml"), "name = 'use'\ncommand = ['true']\nartifacts = ['part']").unwrap();
        site.cairn(0, "job run use.toml");
    }
    site.cairn(0, "task exec db/0 -- sh -c 'head -c 40M /dev/urandom >$VOLUME_DATA/rows'");
    site.says(0, "worker prune 2", "were used in the last five minutes");

    let blobs = || Vec::from_iter(fs::read_dir(disk.0.join("files")).unwrap().map(|entry| entry.unwrap().path()));
    for blob in blobs() {
        fs::File::open(blob).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    site.cairn(0, "volume backup db/0");
    assert_eq!(blobs().len(), 1);
    assert_eq!(site.json("worker prune 2")["freed_bytes"], 40 << 20);
    assert_eq!(blobs().len(), 0);
}

/// Stores each number in its volume, and passes it to the other job, which must pass it back before the next one.
const PARTNER: &str = r#"
name = "shop-NAME"
project = "shop"
run = "always"
volumes = ["data"]
update = { min_healthy = "off" }
command = ["sh", "-c", """cd $VOLUME_DATA; cp count found; n=0
while sleep 0.01; do [ "$(cat DIR/OTHER)" -ge $n ] && n=$((n + 1)); echo $n >new; mv new count; echo $n >DIR/NAME.new; mv DIR/NAME.new DIR/NAME; done"""]
backup = { to = "DIR/shop", group = "shop", env = { RESTIC_PASSWORD = "sesame" } }
"#;

#[test]
fn a_group_of_volumes_is_backed_up_and_restored_as_one_moment() {
    let mut site = Site::start(tempfile::tempdir().unwrap(), &[]);
    let dir = site.dir.path().join("repositories");
    for (name, other) in [("db", "web"), ("web", "db")] {
        let file = PARTNER.replace("NAME", name).replace("OTHER", other).replace("DIR", dir.to_str().unwrap());
        fs::write(site.dir.path().join(format!("{name}.toml")), file).unwrap();
        site.cairn(0, &format!("job run {name}.toml"));
    }
    let read = |site: &Site, name: &str, file: &str| {
        let output = site.command(&format!("task exec shop-{name}/0 -- sh -c 'cat $VOLUME_DATA/{file}'")).output();
        text(&output.unwrap().stdout).trim().parse::<u64>().unwrap_or(0)
    };
    until("both count", || read(&site, "web", "count") > 5);
    site.says(0, "volume backup shop-web/0", "shop-web/0, shop-db/0 were frozen");
    let stored = site.json("compose -p shop backup");
    assert_eq!(stored[0]["backup"]["at_ms"], stored[1]["backup"]["at_ms"]);
    assert_eq!(site.json("volume backups shop-db/0").as_array().unwrap().len(), 2);

    assert_eq!(site.json("compose -p shop restore --dry-run"), stored);
    site.says(0, "compose -p shop restore", "is restored, and stopped");
    site.cairn(0, "compose -p shop start");
    let found = ["db", "web"].map(|name| read(&site, name, "found"));
    assert!(found[0] > 5 && found[0].abs_diff(found[1]) <= 2, "{found:?}");

    // On two workers they have two moments, which is a problem, and which a restore does not mix by itself.
    site.add_worker("w3");
    until("both are online", || site.cairn(0, "worker list").matches("online").count() == 2);
    site.cairn(0, "volume move shop-web/0 --to 3");
    site.says(0, "compose -p shop backup", "were captured at different moments");
    until("that is a problem", || site.server.status().to_string().contains("cairn volume move shop-web/0 --to 2"));
    site.says(1, "compose -p shop restore", &format!("--backup {}", stored[1]["backup"]["id"].as_str().unwrap()));

    // A restore that is killed in the middle leaves a project that does not start by accident.
    let mut restore = site.command("compose -p shop restore --mixed").stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(restore.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("restoring ")));
    restore.kill().unwrap();
    restore.wait().unwrap();
    site.says(1, "compose -p shop start", "has not finished");
    site.cairn(0, "compose -p shop restore --abandon");
    site.cairn(0, "compose -p shop start");
}
