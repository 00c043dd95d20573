//! What happens to a repository of backups, with the real restic: it vanishes, rots, and is locked by other clients.
//!
//! The simulator has the same faults. These tests check that restic answers as the simulated one does.
//!
//! The directory `repository` is an empty repository with the password `sesame`. Its key is cheap to derive, which saves half
//! a second in each command, and it has a shared lock from the year 2020.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use age::secrecy::ExposeSecret as _;
use serde_json::Value;

use super::running::{PATIENCE, Running, node, text, until};
use super::volume_backups::Site;

/// Writes 1 MB of random data once, and changes nothing afterwards.
const JOB: &str = r#"
name = "db"
run = "always"
run_as = "nobody"
volumes = ["data"]
update = { min_healthy = "off" }
command = ["sh", "-c", "cd $VOLUME_DATA; [ -e rows ] || { head -c 1M /dev/urandom >new; mv new rows; }; exec sleep 600"]
"#;

/// A site whose service `db` has the given `backup` table. `DIR` in that stands for the site's directory.
fn deploy(backup: &str) -> Site {
    let site = Site::start(tempfile::tempdir().unwrap(), &[]);
    site.cairn(0, "kv put password sesame");
    let backup = backup.replace("DIR", site.dir.path().to_str().unwrap());
    let file = format!("{JOB}[backup]\n{backup}\n[backup.env]\nRESTIC_PASSWORD = '{{key:password}}'\n");
    fs::write(site.dir.path().join("db.toml"), file).unwrap();
    site.cairn(0, "job run db.toml");
    until("the data is written", || !checksum(&site).is_empty());
    site
}

/// Like [`deploy`], with a first backup in the directory that it returns.
fn backed_up(keep: u32) -> (Site, PathBuf) {
    let site = deploy(&format!("to = 'DIR/repositories/db'\nkeep = {{ last = {keep} }}"));
    let repository = site.dir.path().join("repositories/db");
    create_repository(&repository);
    site.cairn(0, "volume backup db/0");
    (site, repository)
}

fn create_repository(path: &Path) {
    // restic would make a missing directory below `data` writable only for its own user.
    let script = "cp -r \"$0\" \"$1\"; cd \"$1\"; mkdir data index snapshots $(printf 'data/%02x ' $(seq 0 255)); \
                  chown -R nobody:nogroup .; chmod -R g+rwXs .";
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/repository");
    succeed(Command::new("sh").args(["-ec", script, source]).arg(path));
}

fn checksum(site: &Site) -> String {
    text(&site.command("task exec db/0 -- sh -c 'cksum <$VOLUME_DATA/rows'").output().unwrap().stdout)
}

fn until_problem(site: &Site, words: &str) {
    until(words, || site.server.status()["problems"].to_string().contains(words));
}

fn until_no_problem(site: &Site) {
    until("no problem of backups", || !site.server.status()["problems"].to_string().contains("backup"));
}

/// Creates a repository with a new id, as the user of tasks.
fn restic_init(repository: &Path) {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=nobody", "--regid=nogroup", "--clear-groups", "restic", "--no-cache", "init"]);
    succeed(command.env("RESTIC_REPOSITORY", repository).env("RESTIC_PASSWORD", "sesame").current_dir("/"));
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
}

/// The files below a directory, the largest first.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else if !path.to_string_lossy().contains("-tmp-") {
            found.push(path);
        }
    }
    found.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).map_or(0, |metadata| metadata.len())));
    found
}

fn snapshot_file(repository: &Path, id: &str) -> PathBuf {
    let has_id = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with(id);
    files(&repository.join("snapshots")).into_iter().find(has_id).unwrap()
}

/// Starts a backup by another client, which holds its lock until its input ends. Also returns that lock.
fn other_client(repository: &Path, user: &str) -> (Child, PathBuf) {
    let locks = repository.join("locks");
    let before = files(&locks);
    let mut command = Command::new("setpriv");
    command.args(["--reuid", user, "--regid=nogroup", "--clear-groups"]);
    command.args(["restic", "--no-cache", "backup", "--stdin", "--quiet", "--repo"]).arg(repository);
    let child = command.env("RESTIC_PASSWORD", "sesame").current_dir("/").stdin(Stdio::piped()).spawn().unwrap();
    // restic makes the file read-only last.
    let is_written = |path: &PathBuf| path.metadata().is_ok_and(|metadata| metadata.permissions().readonly());
    let taken = || files(&locks).into_iter().find(|path| !before.contains(path) && is_written(path));
    until("the lock is taken", || taken().is_some());
    (child, taken().unwrap())
}

fn finish(mut other_client: Child) {
    other_client.stdin.take().unwrap().write_all(b"data").unwrap();
    assert!(other_client.wait().unwrap().success());
}

fn flip_a_byte(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Starts a command, and returns once it has said `words`.
fn spawn_until(mut command: Command, words: &str) -> Child {
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
    let (sender, received) = std::sync::mpsc::channel();
    std::thread::spawn(move || lines.for_each(|line| drop(sender.send(line))));
    let mut said = Vec::<String>::new();
    while !said.last().is_some_and(|line| line.contains(words)) {
        said.push(received.recv_timeout(PATIENCE).unwrap_or_else(|_| panic!("{command:?}: {said:?}")));
    }
    child
}

#[test]
fn a_repository_that_is_gone_or_replaced_is_used_only_once_it_is_accepted() {
    let (site, repository) = backed_up(5);
    let away = repository.with_extension("away");
    fs::rename(&repository, &away).unwrap();
    site.says(1, "volume backup db/0", "the repository is gone");
    assert!(!repository.exists());
    until_problem(&site, "--new-repository");

    restic_init(&repository);
    site.says(1, "volume backup db/0", "the earlier backups went to");
    site.says(1, "volume maintain db/0", "the earlier backups went to");
    site.cairn(0, "volume backup db/0 --new-repository");
    site.cairn(0, "volume backup db/0");
    fs::remove_dir_all(&repository).unwrap();
    site.says(0, "volume backup db/0 --new-repository", "created the repository");
    until_no_problem(&site);
}

#[test]
fn lost_data_is_a_problem_and_the_next_backup_after_a_repair_heals_it() {
    let (site, repository) = backed_up(1);
    let before = checksum(&site);
    site.says(0, "volume maintain db/0 --read-all", "is whole");
    assert!(site.json("volume backups db/0")[0]["verified_ms"].is_u64());

    fs::remove_file(&files(&repository.join("data"))[0]).unwrap();
    site.cairn(0, "volume backup db/0");
    site.says(1, "volume maintain db/0", "--repair");
    until_problem(&site, "is damaged");
    assert_eq!(files(&repository.join("snapshots")).len(), 2, "damage must stop the retention");

    site.says(0, "volume maintain db/0 --repair", "now take a backup");
    site.cairn(0, "volume backup db/0");
    site.says(0, "volume maintain db/0 --delete-damaged", "is whole");
    until_no_problem(&site);
    site.cairn(0, "volume restore db/0");
    assert_eq!(checksum(&site), before);
}

#[test]
fn wrong_data_is_a_problem_once_a_restore_meets_it_and_is_deleted_on_request() {
    // The larger file has the content, and the smaller one the list of files.
    for damaged in [0, 1] {
        let (site, repository) = backed_up(5);
        let before = checksum(&site);
        flip_a_byte(&files(&repository.join("data"))[damaged]);
        site.says(1, "volume restore db/0", "--repair");
        until_problem(&site, "is damaged");
        site.says(1, "volume maintain db/0", "is damaged");
        site.says(0, "volume backup db/0", "warning: the repository is damaged");

        site.says(0, "volume maintain db/0 --delete-damaged", "cannot be restored");
        site.cairn(0, "volume backup db/0");
        until_no_problem(&site);
        site.cairn(0, "volume restore db/0");
        assert_eq!(checksum(&site), before);
    }
}

#[test]
fn a_damaged_index_fails_a_backup_with_its_remedy() {
    let (site, repository) = backed_up(5);
    flip_a_byte(&files(&repository.join("index"))[0]);
    site.says(1, "volume backup db/0", "--repair");
    site.says(0, "volume maintain db/0 --repair", "is whole");
    site.cairn(0, "volume backup db/0");
    until_no_problem(&site);
}

#[test]
fn a_restore_takes_an_older_backup_only_by_its_id() {
    let (site, repository) = backed_up(5);
    let snapshots = repository.join("snapshots");
    let older = files(&snapshots).remove(0);
    site.cairn(0, "volume backup db/0");
    let newer = files(&snapshots).into_iter().find(|path| *path != older).unwrap();
    flip_a_byte(&newer);
    let option = format!("--backup {:.8}", older.file_name().unwrap().to_str().unwrap());
    site.says(1, "volume restore db/0", &option);
    fs::remove_file(&newer).unwrap();
    site.says(1, "volume restore db/0", &option);
    until_problem(&site, "has lost the backup");
    site.says(1, "volume maintain db/0 --forget-missing", "make sure that there is a newer backup");
    site.cairn(0, &format!("volume restore db/0 {option}"));
}

#[test]
fn an_older_backup_that_is_gone_is_a_problem_until_it_is_back_or_given_up() {
    let (site, repository) = backed_up(3);
    let id = site.json("volume backup db/0")["backup"]["id"].as_str().unwrap().to_owned();
    site.cairn(0, "volume backup db/0");
    let (path, away) = (snapshot_file(&repository, &id), repository.with_extension("away"));
    fs::rename(&path, &away).unwrap();
    site.says(1, "volume maintain db/0", "--forget-missing");
    until_problem(&site, &format!("has lost the backup {id} (db/0, "));
    site.says(0, "volume backups db/0", "has lost the backup");

    fs::rename(&away, &path).unwrap();
    site.cairn(0, "volume backup db/0");
    site.says(0, "volume maintain db/0", "deleted 1 backup");
    until_no_problem(&site);
    fs::remove_file(&path).unwrap();
    site.says(1, "volume maintain db/0", &format!("gone from the repository: {id}\n"));
    site.says(0, "volume maintain db/0 --forget-missing", &id);
    site.cairn(0, "volume maintain db/0");
    until_no_problem(&site);
}

#[test]
fn a_dead_lock_is_removed_and_a_live_one_delays_only_the_deletions() {
    let (site, repository) = backed_up(1);
    let dead_lock = files(&repository.join("locks")).remove(0);

    // restic's own `unlock` would take this one for dead: the task's user cannot signal a process of root.
    let (live, live_lock) = other_client(&repository, "root");

    site.cairn(0, "volume backup db/0");
    let mut maintenance = spawn_until(site.command("volume maintain db/0"), "removed the expired locks");
    assert!(live_lock.exists() && !dead_lock.exists());
    site.cairn(0, "volume backup db/0");
    assert!(maintenance.try_wait().unwrap().is_none());

    finish(live);
    assert!(maintenance.wait().unwrap().success());
}

#[test]
fn a_lock_that_the_user_of_tasks_cannot_read_keeps_the_prune_away() {
    let (site, repository) = backed_up(1);
    fs::remove_file(files(&repository.join("locks")).remove(0)).unwrap();
    site.cairn(0, "volume backup db/0");
    let (live, live_lock) = other_client(&repository, "root");
    fs::set_permissions(&live_lock, fs::Permissions::from_mode(0o400)).unwrap();
    let mut maintenance = spawn_until(site.command("volume maintain db/0"), "whose lock this user cannot read");
    assert_eq!(files(&repository.join("snapshots")).len(), 2);
    finish(live);
    assert!(maintenance.wait().unwrap().success());
}

#[test]
fn a_backup_to_which_restic_has_given_another_id_is_not_lost() {
    let (site, repository) = backed_up(1);
    fs::remove_file(files(&repository.join("locks")).remove(0)).unwrap();
    let mut command = Command::new("restic");
    command.args(["--no-cache", "tag", "--add", "audited", "--repo"]).arg(&repository);
    succeed(command.env("RESTIC_PASSWORD", "sesame"));
    site.cairn(0, "volume restore db/0 --as copy/0");
    site.cairn(0, "volume maintain db/0");
    until_no_problem(&site);
}

#[test]
fn a_password_in_an_address_is_shown_only_to_deployers() {
    // Nothing listens on port 1.
    let site = deploy("to = 'rest:http://backups:tangerine@127.0.0.1:1/db'\ntimeout = '1m'");
    let mut backup = spawn_until(site.command("volume backup db/0"), "task");
    let processes = text(&Command::new("ps").args(["-eo", "args"]).output().unwrap().stdout);
    assert!(!processes.contains("tangerine@"), "{processes}");
    backup.kill().unwrap();
    backup.wait().unwrap();
    for line in ["job status db", "job list", "task status db/backup-0", "task list --all", "volume list", "events"] {
        for shown in [site.cairn(0, line), site.json(line).to_string()] {
            assert!(!shown.contains("tangerine"), "{line}: {shown}");
        }
    }
    site.says(0, "job export db", "backups:tangerine@");
}

#[test]
fn ssh_gets_its_key_as_the_user_of_tasks_and_its_words_reach_the_user() {
    let site = deploy("to = 'sftp:backups@127.0.0.1:/db'");
    let dir = site.dir.path();
    // This stands in for ssh. It reads the files that its arguments name.
    let script =
        "#!/bin/sh\necho \"$(id -un) has $(cat ssh-key ssh-known-hosts | xargs) for $*\" >&2; sleep 1; exit 255\n";
    fs::write(dir.join("ssh"), script).unwrap();
    fs::set_permissions(dir.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap());
    let file = fs::read_to_string(dir.join("db.toml")).unwrap();
    let more = format!("PATH = '{path}'\nSSH_PRIVATE_KEY = '{{key:password}}'\nSSH_KNOWN_HOSTS = 'hosts'\n");
    fs::write(dir.join("db.toml"), file + &more).unwrap();
    site.cairn(0, "job run db.toml");
    let said = site.cairn(1, "volume backup db/0");
    for words in ["nobody has *** hosts", "-i ssh-key -o UserKnownHostsFile=ssh-known-hosts -l backups 127.0.0.1"] {
        assert!(said.lines().last().unwrap().contains(words), "{said}");
    }
}

/// A server that backs itself up to the directory `repository`.
struct Server {
    running: Option<Running>,
    /// The arguments of `setpriv`, which starts it.
    privileges: String,
    options: String,
    repository: PathBuf,
    dir: tempfile::TempDir,
}

impl Server {
    fn new(options: &str, privileges: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
        let (variables, identity) =
            (dir.path().join("restic.env"), cairn_drivers::storage::encrypted::generate_identity());
        fs::write(&variables, "RESTIC_PASSWORD=sesame\n").unwrap();
        fs::set_permissions(&variables, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(dir.path().join("backup.key"), identity.to_string().expose_secret()).unwrap();
        let repository = dir.path().join("repository");
        let options = format!(
            "start --data-dir n1 {options} --backup-to {} --backup-env restic.env --backup-encrypt-to {}",
            repository.display(),
            identity.to_public()
        );
        Self { running: None, privileges: privileges.into(), options, repository, dir }
    }

    /// Starts it, or restarts it.
    fn start(&mut self) {
        let mut more = "--bootstrap --listen 127.0.0.1:0".to_owned();
        if let Some(mut running) = self.running.take() {
            running.signal("-TERM");
            assert!(running.child.wait().unwrap().success());
            more = format!("--listen {}", running.address);
        }
        let mut command = Command::new("setpriv");
        command.args(self.privileges.split_whitespace()).arg(node().get_program()).current_dir(&self.dir);
        command.args(self.options.split(' ').chain(more.split(' ')));
        self.running = Some(Running::spawn(command));
    }

    fn command(&self, line: &str) -> Command {
        let mut command = node();
        command.args(line.split(' ')).env("CAIRN_ENDPOINTS", &self.running.as_ref().unwrap().address);
        command.current_dir(&self.dir);
        command
    }

    #[track_caller]
    fn says(&self, status: i32, line: &str, words: &str) {
        let output = self.command(line).output().unwrap();
        let said = text(&output.stdout) + &text(&output.stderr);
        assert!(output.status.code() == Some(status) && said.contains(words), "{line}: {said}");
    }

    fn has_problem(&self, words: &str) -> bool {
        self.running.as_ref().unwrap().status()["problems"].to_string().contains(words)
    }

    fn snapshots(&self) -> Vec<PathBuf> {
        files(&self.repository.join("snapshots"))
    }
}

#[test]
fn a_server_creates_no_repository_and_maintains_the_one_that_it_knows() {
    let mut server = Server::new("--backup-every 3s --backup-keep 1", "");
    server.start();
    server.says(1, "snapshot maintain", "restic init");
    assert!(!server.repository.exists());

    // The server must not see half of a repository.
    create_repository(&server.dir.path().join("new"));
    fs::rename(server.dir.path().join("new"), &server.repository).unwrap();
    until("two backups", || server.snapshots().len() >= 2);
    let before = server.snapshots();
    server.says(0, "snapshot maintain --read-all", "all its data was read");
    assert!(before.iter().any(|path| !path.exists()));
    server.says(0, "snapshot maintain", "was checked");

    // It remembers the repository through a restart.
    restic_init(&server.dir.path().join("new"));
    server.options = server.options.replace("every 3s", "every 1h");
    server.start();
    fs::rename(&server.repository, server.dir.path().join("away")).unwrap();
    fs::rename(server.dir.path().join("new"), &server.repository).unwrap();
    server.start();
    server.says(1, "snapshot maintain", "--new-repository");
    until("the problem", || server.has_problem("--new-repository"));
    assert_eq!(server.snapshots(), [] as [PathBuf; 0]);
    server.says(0, "snapshot maintain --new-repository", "was checked");
    until("a backup", || !server.snapshots().is_empty());
}

#[test]
fn a_servers_lost_backup_is_a_problem_and_a_download_names_it() {
    let mut server = Server::new("--backup-every 2s", "");
    create_repository(&server.repository);
    server.start();
    until("three backups", || server.snapshots().len() >= 3);
    let mut command = Command::new("restic");
    command.args(["--no-cache", "--no-lock", "snapshots", "--json", "--repo"]).arg(&server.repository);
    let listed: Value =
        serde_json::from_slice(&command.env("RESTIC_PASSWORD", "sesame").output().unwrap().stdout).unwrap();
    let [id, time] = ["short_id", "time"].map(|field| listed[1][field].as_str().unwrap());
    fs::remove_file(snapshot_file(&server.repository, id)).unwrap();

    let from = server.repository.display();
    let download =
        format!("snapshot download old --from {from} --env-file restic.env --identity backup.key --at {time}");
    server.says(0, &download, &format!("warning: the backup {id} of "));
    server.start();
    server.says(1, "snapshot maintain", &format!("has lost the backup {id}"));
    assert!(server.has_problem("--forget-missing"));
    server.says(0, "snapshot maintain --forget-missing", id);
    assert!(!server.has_problem("--forget-missing"));
}

#[test]
fn a_node_that_is_not_privileged_removes_a_dead_lock_only_in_a_user_namespace() {
    // From Linux 5.12 on, root needs CAP_SETFCAP for one.
    for privileges in ["--bounding-set=-sys_admin,-kill", "--bounding-set=-sys_admin,-kill,-setfcap"] {
        let probe = Command::new("setpriv").args([privileges, "unshare", "-Ur", "-u", "true"]).output().unwrap();
        let mut server = Server::new("--backup-every 1h", privileges);
        create_repository(&server.repository);
        let dead_lock = files(&server.repository.join("locks")).remove(0);
        let (live, live_lock) = other_client(&server.repository, "nobody");
        // In its namespace, root has only the permissions of others.
        succeed(Command::new("chmod").args(["-R", "o+rwX"]).arg(&server.repository));
        server.start();
        if probe.status.success() {
            let mut maintenance = spawn_until(server.command("snapshot maintain"), "removed the expired locks");
            assert!(live_lock.exists() && !dead_lock.exists());
            finish(live);
            assert!(maintenance.wait().unwrap().success());
        } else {
            server.says(1, "snapshot maintain", "run: restic unlock");
            assert!(live_lock.exists() && dead_lock.exists());
            finish(live);
        }
    }
}
