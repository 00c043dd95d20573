//! The volume of a service, with Debian's PostgreSQL on it: moves that lose either side, a drain, an export and an import,
//! and a job that backs it up.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

const PSQL: &str = "/usr/lib/postgresql/15/bin/psql";
const PASSWORD: &str = "open sesame";

struct Site {
    dir: tempfile::TempDir,
    server: Running,
    /// The ids of the rows whose commits were acknowledged.
    committed: Mutex<BTreeSet<u64>>,
}

impl Site {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = node();
        command.args([args[0], "--endpoints", &self.server.address]).args(&args[1..]).current_dir(&self.dir);
        command
    }

    fn cairn(&self, status: i32, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        let said = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{args:?}: {said}");
        said
    }

    fn worker(&self, id: u64) -> Running {
        let origin = ["--role", "worker", "--join", &self.server.address];
        Running::member(self.dir.path(), &format!("w{id}"), "127.0.0.1:0", &origin)
    }

    fn start_database(&self) {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/shop/db.toml");
        self.cairn(0, &["job", "run", file, "--var", &format!("user={}", user())]);
    }

    fn copies(&self) -> Vec<Value> {
        serde_json::from_str(&self.cairn(0, &["volume", "list", "-o", "json"])).unwrap()
    }

    /// The worker of the volume, once it has one copy.
    fn home(&self) -> u64 {
        until("one copy is left", || matches!(&self.copies()[..], [copy] if copy["state"] == "current"));
        self.copies()[0]["worker"].as_u64().unwrap()
    }

    /// The directory of the volume on a worker.
    fn volume(&self, worker: u64) -> PathBuf {
        self.dir.path().join(format!("w{worker}/volumes")).join(self.copies()[0]["name"].as_str().unwrap())
    }

    fn sql(&self, statement: &str) -> Option<String> {
        let published: Value = serde_json::from_slice(&self.server.kv(&["get", "/services/db/0"]).stdout).ok()?;
        let port = published["port"].to_string();
        let mut psql = Command::new(PSQL);
        psql.args(["-XAtq", "-h", "localhost", "-p", &port, "-U", "shop", "-c", statement, "postgres"]);
        let output = psql.env("PGPASSWORD", PASSWORD).output().unwrap();
        output.status.success().then(|| text(&output.stdout))
    }

    /// Inserts rows from before `during` until after it, and then checks that every committed one is there.
    fn under_writes(&self, during: impl FnOnce()) {
        let (is_done, count) = (AtomicBool::new(false), || self.committed.lock().unwrap().len());
        let goes_on = || {
            let before = count();
            until("rows are committed", || self.sql("SELECT 1").is_some() && count() > before + 1);
        };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    let id = self.sql("INSERT INTO rows DEFAULT VALUES RETURNING id");
                    self.committed.lock().unwrap().extend(id.map(|id| id.trim().parse::<u64>().unwrap()));
                }
            });
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                goes_on();
                during();
                goes_on();
            }));
            is_done.store(true, Ordering::Relaxed);
            result.unwrap();
        });
        self.check_rows();
    }

    fn check_rows(&self) {
        let stored = self.sql("SELECT id FROM rows").unwrap().lines().map(|id| id.parse().unwrap()).collect();
        let lost: Vec<u64> = self.committed.lock().unwrap().difference(&stored).copied().collect();
        assert!(lost.is_empty(), "committed rows are lost: {lost:?}");
    }
}

fn user() -> &'static str {
    if nix::unistd::Uid::effective().is_root() { "postgres" } else { "" }
}

/// What `find` says about the files that are kept beside the database.
fn listing(volume: &Path) -> String {
    let mut find = Command::new("sh");
    find.args(["-c", r"find kept -printf '%p %y %m %U:%G %n %l\n' -type f -printf '%p %s\n' | sort"]);
    text(&find.current_dir(volume.join("data/data")).output().unwrap().stdout)
}

#[test]
fn postgresql_moves_and_loses_no_committed_row() {
    let dir = tempfile::tempdir().unwrap();
    let server = Running::member(dir.path(), "s", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
    let site = Site { dir, server, committed: Mutex::default() };
    let mut workers = [2, 3].map(|id| Some(site.worker(id)));
    site.cairn(0, &["kv", "put", "/secrets/shop/db", PASSWORD]);
    site.start_database();
    site.sql("CREATE TABLE rows (id bigserial PRIMARY KEY)").unwrap();
    // The ballast makes a copy last long enough for a kill.
    let fill = r#"cd "$VOLUME_DATA"; head -c 150M /dev/urandom > ballast; mkdir -m 2750 kept; cd kept
        truncate -s 1G sparse; echo end >> sparse; chmod 604 sparse; ln sparse hard; ln -s /nowhere soft; mkfifo pipe"#;
    site.cairn(0, &["task", "exec", "db/0", "--", "sh", "-ec", fill]);
    let kept = listing(&site.volume(site.home()));
    assert!(kept.contains("kept/hard f 604") && kept.contains("/nowhere"), "{kept}");
    let used = || site.copies()[0]["used_bytes"].as_u64().unwrap_or(0);
    until("the size counts the ballast, and no hole", || (150 << 20..1 << 29).contains(&used()));

    for kills_source in [true, false] {
        let (source, target) = (site.home(), 5 - site.home());
        let partial = site.volume(target).with_extension("partial");
        site.under_writes(|| {
            let mut order = site.command(&["volume", "move", "db/0", "--to", &target.to_string()]);
            let order = order.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
            until("the copy has begun", || partial.join("data/data/ballast").exists());
            let victim = if kills_source { source } else { target };
            workers[victim as usize - 2].take().unwrap().kill();
            assert!(partial.exists(), "the copy was over before the kill");
            workers[victim as usize - 2] = Some(site.worker(victim));
            let output = order.wait_with_output().unwrap();
            assert!(output.status.success(), "{}", text(&output.stderr));
        });
        assert_eq!((site.home(), listing(&site.volume(target))), (target, kept.clone()));
    }
    site.cairn(0, &["task", "exec", "db/0", "--", "sh", "-c", r#"rm "$VOLUME_DATA/ballast""#]);

    let drained = site.home();
    site.under_writes(|| drop(site.cairn(0, &["worker", "drain", &drained.to_string(), "--move-volumes", "--wait"])));
    site.cairn(0, &["worker", "resume", &drained.to_string()]);
    assert_eq!(site.home(), 5 - drained);

    let backup = format!(
        "name = 'backup'\nrun = '0 3 1 1 *'\nrun_as = '{}'\nvolumes_of = 'db/0'\nvolumes = ['data']\n\
         command = ['sh', '-c', 'echo version $(cat \"$VOLUME_DATA/pg/PG_VERSION\")']\n",
        user()
    );
    fs::write(site.dir.path().join("backup.toml"), backup).unwrap();
    site.cairn(0, &["job", "run", "backup.toml"]);
    site.cairn(0, &["job", "trigger", "backup"]);
    assert!(site.cairn(0, &["job", "logs", "backup"]).contains("version 15"));

    assert!(site.cairn(1, &["volume", "export", "db/0", "db.tar"]).contains("has not ended"));
    site.cairn(0, &["job", "stop", "db"]);
    site.cairn(0, &["volume", "export", "db/0", "db.tar"]);
    assert!(fs::metadata(site.dir.path().join("db.tar")).unwrap().len() < 1 << 28, "the holes were written");
    assert!(site.cairn(1, &["volume", "import", "db/0", "db.tar"]).contains("--replace"));
    site.cairn(0, &["volume", "import", "db/0", "db.tar", "--replace", "--worker", &drained.to_string()]);
    site.cairn(0, &["job", "start", "db"]);
    site.check_rows();
    assert_eq!((site.home(), listing(&site.volume(drained))), (drained, kept));
    let sparse = fs::metadata(site.volume(drained).join("data/data/kept/sparse")).unwrap();
    assert!(std::os::unix::fs::MetadataExt::blocks(&sparse) < 1_000, "the holes were filled");
    site.cairn(0, &["namespace", "create", "team"]);
    site.cairn(0, &["volume", "import", "team:db/0", "db.tar", "--worker", "2"]);
    assert!(site.cairn(0, &["volume", "list", "-n", "team"]).contains("team:db/0"));
    site.cairn(0, &["job", "stop", "db", "--remove"]);
    until("the database has ended", || !site.cairn(0, &["job", "list", "-o", "simple"]).contains("db"));
}
