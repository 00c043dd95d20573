//! A guest that writes to its disk and reads it back, while its volume is snapshotted, moved, exported and stranded.

use std::fs;
use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;

use super::running::{Running, node, run, text, until};
use super::signal_emulators;
use super::small::small_guest;

/// A server that runs nothing, two worker-only nodes (2 and 3), and the files of the VM `a`.
struct Site {
    dir: tempfile::TempDir,
    server: Running,
    workers: Vec<Running>,
}

impl Drop for Site {
    fn drop(&mut self) {
        self.workers.clear();
        signal_emulators(self.dir.path(), "-KILL");
    }
}

impl Site {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Running::member(dir.path(), "n1", "127.0.0.1:0", &["--bootstrap", "--role", "server"]);
        // A raw image without a boot sector.
        fs::File::create(dir.path().join("disk.raw")).unwrap().set_len(16 << 20).unwrap();
        let mut site = Self { dir, server, workers: Vec::new() };
        site.workers = vec![site.worker("w2"), site.worker("w3")];
        until("the workers are online", || site.done(&["worker", "list"]).matches("online").count() == 2);
        site
    }

    fn worker(&self, name: &str) -> Running {
        Running::member(self.dir.path(), name, "127.0.0.1:0", &["--role", "worker", "--join", &self.server.address])
    }

    /// Kills all nodes, and starts a server from a backup.
    fn restore(&mut self, backup: &str) {
        self.workers.clear();
        self.server.signal("-KILL");
        self.server.child.wait().unwrap();
        for args in [vec!["reset"], vec!["snapshot", "restore", &self.path(backup)]] {
            let output = run(&[&args[..], &["--data-dir", &self.path("n1")]].concat());
            assert!(output.status.success(), "{}", text(&output.stderr));
        }
        self.server = Running::member(self.dir.path(), "n1", "127.0.0.1:0", &["--role", "server"]);
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn cairn(&self, args: &[&str]) -> Output {
        run(&[&[args[0], "--endpoints", &self.server.address], &args[1..]].concat())
    }

    fn done(&self, args: &[&str]) -> String {
        let output = self.cairn(args);
        assert!(output.status.success(), "{args:?}: {}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    }

    fn refused(&self, args: &[&str], why: &str) {
        let output = self.cairn(args);
        assert_eq!(output.status.code(), Some(1), "{args:?}: {}", text(&output.stdout));
        assert!(text(&output.stderr).contains(why), "{args:?}: {}", text(&output.stderr));
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.done(&[args, &["-o", "json"]].concat())).unwrap()
    }

    /// Writes the file of the VM `a`, with more keys at the top and in `vm`.
    fn file(&self, top: &str, vm: &str) -> String {
        let spec = format!(
            "name = 'a'\n{top}\n[vm]\nimage = 'disk.raw'\nkernel = '{0}/vmlinuz'\ninitrd = '{0}/initrd.img'\n\
             append = 'console=ttyS0 quiet no_timer_check cryptomgr.notests'\n{vm}\n",
            small_guest().display()
        );
        fs::write(self.path("a.toml"), spec).unwrap();
        self.path("a.toml")
    }

    /// Puts the job of the VM `a`, without waiting for it to run.
    fn submit(&self, file: &str) {
        let mut client = node();
        client.args(["job", "--endpoints", &self.server.address, "run", file]);
        let mut client = client.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        until("the job exists", || self.cairn(&["vm", "status", "a"]).status.success());
        client.kill().unwrap();
        client.wait().unwrap();
    }

    /// Types a command at a guest's console until it answers, and returns its output.
    fn ask(&self, vm: &str, command: &str) -> String {
        static QUESTIONS: AtomicU32 = AtomicU32::new(0);
        let logs = || text(&self.cairn(&["vm", "logs", vm]).stdout);
        let type_line = |line: String| {
            let mut console = node();
            console.args(["vm", "--endpoints", &self.server.address, "console", vm]).stdin(Stdio::piped());
            let mut console = console.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
            let _ = writeln!(console.stdin.take().unwrap(), "{line}");
            console.wait().unwrap();
        };
        let number = QUESTIONS.fetch_add(1, Ordering::Relaxed);
        // The console echoes the input, so look for text that only the shell's expansion produces.
        until("the guest has a shell", || {
            type_line(format!("echo up$(({number}))."));
            logs().contains(&format!("up{number}."))
        });
        type_line(format!("echo \"<$(({number}))>$({command} 2>&1)</$(({number}))>\""));
        until("the guest answers", || logs().contains(&format!("</{number}>")));
        let logs = logs();
        logs.split_once(&format!("<{number}>")).unwrap().1.split_once("</").unwrap().0.to_owned()
    }

    fn write(&self, word: &str) {
        self.ask("a", &format!("echo {word} > /memory; echo {word} | dd of=/dev/vda conv=sync,fsync"));
    }

    /// What the guest finds on its disk, and in its memory.
    fn read(&self, vm: &str) -> String {
        let disk = "dd if=/dev/vda count=1 iflag=direct 2>/dev/null | tr -d '\\0'";
        self.ask(vm, &format!("echo $({disk}) $(cat /memory 2>/dev/null)"))
    }

    fn home(&self) -> u64 {
        self.json(&["vm", "status", "a"])["home"].as_u64().unwrap()
    }

    /// The worker and the state of each copy.
    fn copies(&self) -> Vec<String> {
        let all = self.json(&["volume", "list"]);
        all.as_array()
            .unwrap()
            .iter()
            .map(|copy| format!("{} {}", copy["worker"], copy["state"].as_str().unwrap()))
            .collect()
    }

    fn volume_on(&self, worker: u64) -> PathBuf {
        let name = self.json(&["vm", "status", "a"])["volume"].as_str().unwrap().to_owned();
        Path::new(&self.path(&format!("w{worker}/volumes"))).join(name)
    }
}

#[test]
fn a_disk_survives_snapshots_failed_commands_moves_and_an_export() {
    let site = Site::start();
    site.done(&["job", "run", &site.file("memory = '128Mi'", "")]);
    site.write("base");
    site.done(&["vm", "snapshot", "a", "base"]);
    site.write("one");
    site.done(&["vm", "snapshot", "a", "1"]);
    site.write("later");
    site.done(&["vm", "restore", "a", "1"]);
    assert_eq!(site.read("a"), "one one", "the snapshot with that name, not the one with that id");

    // A move keeps disk, memory and snapshots, and leaves no copy behind.
    site.write("moved");
    let (from, to) = (site.home(), 5 - site.home());
    site.refused(&["vm", "move", "a", "--to", "9"], "there is no worker 9");
    site.done(&["vm", "move", "a", "--to", &to.to_string(), "--suspend"]);
    assert_eq!(site.read("a"), "moved moved");
    until("the old copy is gone", || site.copies() == [format!("{to} current")] && !site.volume_on(from).exists());

    // Neither saved memory nor a snapshot is loaded into another shape.
    site.done(&["vm", "suspend", "a"]);
    let larger = site.file("memory = '160Mi'", "disk = '32Mi'");
    site.refused(&["job", "run", &larger], "was saved with memory 128 MiB, and the VM has 160 MiB");
    site.done(&["vm", "export", "a", &site.path("a.tar")]);
    site.done(&["vm", "stop", "a", "--force"]);
    site.done(&["job", "run", &larger]);
    site.refused(&["vm", "restore", "a", "base"], "was saved with memory 128 MiB");
    assert_eq!(site.read("a"), "moved");
    assert_eq!(site.ask("a", "cat /sys/block/vda/size"), "65536");
    site.refused(&["job", "run", &site.file("memory = '160Mi'", "disk = '20Mi'")], "cannot shrink");
    site.done(&["vm", "stop", "a", "--force"]);
    site.done(&["vm", "restore", "a", "base", "--disk-only"]);
    site.done(&["vm", "start", "a"]);
    assert_eq!(site.read("a"), "base");
    site.done(&["vm", "delete", "a"]);

    // An import goes on where the export stopped, and a stopped VM can be restored.
    let mut damaged = fs::read(site.path("a.tar")).unwrap();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(site.path("damaged.tar"), damaged).unwrap();
    site.refused(&["vm", "import", "b", &site.path("damaged.tar")], "does not match its checksum");
    site.done(&["vm", "import", "b", &site.path("a.tar")]);
    assert_eq!(site.read("b"), "moved moved");
    site.done(&["vm", "stop", "b", "--force"]);
    site.done(&["vm", "restore", "b", "1"]);
    site.done(&["vm", "start", "b"]);
    assert_eq!(site.read("b"), "one one");

    // Forgotten snapshots return their space, also the one that was loaded.
    site.done(&["vm", "stop", "b"]);
    for snapshot in ["1", "base"] {
        site.done(&["vm", "forget", "b", snapshot]);
    }
    let status = site.json(&["vm", "status", "b"]);
    let disk = format!("w{}/volumes/{}/disk.qcow2", status["home"], status["volume"].as_str().unwrap());
    let used = fs::metadata(site.path(&disk)).unwrap().blocks() * 512;
    assert!(used < 4 << 20, "{used} bytes");
    site.done(&["vm", "move", "b"]);
    site.done(&["vm", "export", "b", &site.path("b.tar")]);
    site.done(&["vm", "start", "b"]);
    assert_eq!(site.read("b"), "one");
    site.done(&["vm", "delete", "b"]);
    until("all copies are gone", || site.copies().is_empty());
}

#[test]
fn a_restored_cluster_finds_the_newest_copy_and_boots_no_other() {
    let mut site = Site::start();
    site.done(&["job", "run", &site.file("memory = '128Mi'", "")]);
    site.write("old");
    let (from, to) = (site.home(), 5 - site.home());
    site.done(&["snapshot", "save", &site.path("backup")]);
    let (kept, left) = (site.path("kept"), site.volume_on(from));
    assert!(Command::new("cp").arg("-a").arg(&left).arg(&kept).status().unwrap().success());
    site.done(&["worker", "drain", &from.to_string(), "--move-volumes"]);
    site.write("new");
    until("the old copy is gone", || !left.exists());

    // The backup says that the volume is on the first worker, which gets an old copy by hand and comes back first.
    site.restore("backup");
    fs::remove_file(left.with_file_name(".directory")).unwrap();
    fs::rename(&kept, &left).unwrap();
    site.workers.push(site.worker(&format!("w{from}")));
    until("it waits", || site.done(&["vm", "status", "a"]).contains("is on no worker of this cluster"));
    site.workers.push(site.worker(&format!("w{to}")));
    assert_eq!(site.read("a"), "new");
    assert_eq!(site.copies(), ["5 stale", "6 current"]);

    let name = left.file_name().unwrap().to_str().unwrap();
    site.refused(&["volume", "discard", name, "--worker", "6"], "a uses this copy");
    site.done(&["volume", "discard", name, "--worker", "5"]);
    until("the stale copy is gone", || !left.exists());
    let removed = site.cairn(&["cluster", "remove", "6"]);
    assert!(text(&removed.stderr).contains(&format!("the volume {name} is on worker 6")), "{}", text(&removed.stderr));
}

#[test]
fn volumes_that_were_created_after_a_backup_are_kept() {
    let mut site = Site::start();
    let (kernel, initrd) = (small_guest().join("vmlinuz"), small_guest().join("initrd.img"));
    let mut guest = vec!["--kernel", kernel.to_str().unwrap(), "--initrd", initrd.to_str().unwrap()];
    guest.extend(["--memory", "128Mi", "--append", "console=ttyS0 quiet no_timer_check cryptomgr.notests"]);
    site.done(&["snapshot", "save", &site.path("without")]);
    for worker in ["2", "3"] {
        site.done(&["worker", "drain", worker]);
    }
    site.submit(&site.file("memory = '128Mi'", ""));
    site.done(&["snapshot", "save", &site.path("waiting")]);
    site.done(&["worker", "resume", "2"]);
    site.write("data");
    let volume = site.json(&["vm", "status", "a"])["volume"].as_str().unwrap().to_owned();

    // The backup has the VM, but no home. The worker that comes back first must not create the volume again.
    site.restore("waiting");
    site.workers.push(site.worker("w3"));
    until("it waits", || site.done(&["vm", "status", "a"]).contains("is on no worker of this cluster"));
    site.workers.push(site.worker("w2"));
    assert_eq!(site.read("a"), "data");

    // The backup lacks the VM. A new one needs no image to use the volume.
    site.restore("without");
    assert!(run(&["reset", "--data-dir", &site.path("w2")]).status.success());
    site.workers.push(site.worker("w2"));
    until("the volume is orphaned", || site.copies().iter().any(|copy| copy.ends_with("orphaned")));
    site.done(&[&["vm", "create", "b", "--volume", &volume], &guest[..]].concat());
    assert_eq!(site.read("b"), "data");
}

#[test]
fn blobs_are_on_a_majority_of_servers_and_leave_no_parts() {
    let mut site = Site::start();
    site.workers.clear();
    let join = ["--role", "server", "--join", &site.server.address];
    let _others = ["n4", "n5"].map(|name| Running::member(site.dir.path(), name, "127.0.0.1:0", &join));
    until("three servers vote", || site.done(&["cluster", "status"]).matches("voter").count() == 3);
    site.submit(&site.file("memory = '128Mi'", ""));
    let files = || -> Vec<String> {
        let dirs = ["n1", "n4", "n5"].into_iter().flat_map(|node| fs::read_dir(site.path(&format!("{node}/files"))));
        dirs.flatten().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    };
    until("the slowest server has no partial blob", || files().iter().all(|name| !name.ends_with(".part")));
    let copies = files();
    let is_on_two = |blob: &String| copies.iter().filter(|name| *name == blob).count() >= 2;
    assert!(copies.len() >= 6 && copies.iter().all(is_on_two), "{copies:?}");
}

#[test]
fn a_truncated_image_does_not_boot() {
    let site = Site::start();
    let file = site.file("memory = '128Mi'", "");
    fs::write(site.path("full.raw"), vec![1; 2 << 20]).unwrap();
    let convert = ["convert", "-O", "qcow2", &site.path("full.raw"), &site.path("disk.raw")];
    assert!(Command::new("qemu-img").args(convert).status().unwrap().success());
    fs::File::options().write(true).open(site.path("disk.raw")).unwrap().set_len(1 << 20).unwrap();
    site.submit(&file);
    until("the cause shows", || site.done(&["vm", "status", "a"]).contains("the image is truncated or damaged"));
}

#[test]
fn a_guest_is_confined_and_its_panic_restarts_it() {
    let site = Site::start();
    // Only a node that is root can change the user.
    let is_root = text(&Command::new("id").arg("-u").output().unwrap().stdout).trim() == "0";
    let top = format!("memory = '128Mi'\n{}", if is_root { "run_as = 'nobody'" } else { "" });
    site.done(&["job", "run", &site.file(&top, "")]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let connect = format!("echo hello | timeout 2 nc 10.0.2.2 {}", listener.local_addr().unwrap().port());
    site.ask("a", &connect);
    assert!(listener.accept().is_err(), "the guest has reached loopback");
    assert_eq!(site.json(&["vm", "status", "a"])["isolated"], true);

    site.write("kept");
    site.ask("a", "insmod /modules/pvpanic.ko; insmod /modules/pvpanic-mmio.ko; (sleep 1; echo c > /proc/sysrq-trigger) >&- 2>&- & true");
    until("the panic shows", || site.done(&["vm", "status", "a"]).contains("the guest's kernel panicked"));
    assert_eq!(site.read("a"), "kept");

    // A hung QEMU takes no orders, and a forced stop does not wait for it.
    signal_emulators(site.dir.path(), "-STOP");
    site.done(&["vm", "stop", "a", "--force"]);
    site.done(&["job", "run", &site.file(&top, "loopback = true")]);
    site.ask("a", &connect);
    assert!(listener.accept().is_ok(), "its job allows it");
}

#[test]
fn a_teams_guest_runs_as_its_user_and_moves_between_workers_with_credentials() {
    let mut site = Site::start();
    fs::write(site.path("join-token"), site.done(&["token", "create", "--worker"])).unwrap();
    site.workers.clear();
    let options = ["--role", "worker", "--token-file", &site.path("join-token"), "--feature", "namespaces"];
    site.workers = ["w2", "w3"].map(|name| Running::member(site.dir.path(), name, "127.0.0.1:0", &options)).into();
    site.done(&["namespace", "create", "team", "--vms", "1", "--disk", "24Mi", "--drivers", "qemu"]);
    let file = |top: &str, vm: &str| site.file(&format!("memory = '128Mi'\n{top}"), vm);
    site.refused(&["job", "run", "-n", "team", &file("", "")], "so give a size");
    site.refused(&["job", "run", "-n", "team", &file("", "disk = '32Mi'")], "has a quota of 24Mi for disk");
    site.refused(&["job", "run", "-n", "team", &file("", "loopback = true")], "the namespace team allows qemu");
    site.done(&["job", "run", "-n", "team", &file("env = { LD_PRELOAD = '/none' }", "disk = '16Mi'")]);
    site.ask("team:a", "echo moved | dd of=/dev/vda conv=sync,fsync");
    let qemu = Path::new("/proc").join(&super::emulators(site.dir.path())[0]);
    if site.dir.path().metadata().unwrap().uid() == 0 {
        assert_eq!(site.json(&["namespace", "list"])[1]["uid"], qemu.metadata().unwrap().uid());
        assert!(!text(&fs::read(qemu.join("environ")).unwrap()).contains("LD_PRELOAD"));
    }

    site.done(&["vm", "move", "a", "-n", "team", "--suspend"]);
    assert_eq!(site.read("team:a"), "moved");
    site.done(&["vm", "stop", "team:a", "--force"]);
    site.done(&["vm", "export", "team:a", &site.path("a.tar")]);
    site.refused(&["vm", "import", "team:b", &site.path("a.tar")], "uses 16Mi, and this needs 16Mi more");
    let audit = site.done(&["audit", "--after", "0"]);
    assert!(["vm put", "console", "vm move", "vm export"].iter().all(|action| audit.contains(action)), "{audit}");
}

#[test]
fn a_move_against_an_affinity_is_refused() {
    let site = Site::start();
    let service = "name = 'cache'\nrun = 'always'\ncommand = ['sleep', '999']\nworker = 2";
    fs::write(site.path("cache.toml"), service).unwrap();
    site.done(&["job", "run", &site.path("cache.toml")]);
    site.done(&["job", "run", &site.file("memory = '128Mi'\nanti_affinity = ['cache']", "")]);
    site.write("started");
    site.refused(&["vm", "move", "a"], "worker 2 is excluded by the anti_affinity to the job cache");
    site.done(&["job", "stop", "cache"]);
}

#[test]
fn a_guest_that_writes_is_backed_up_and_restored_on_another_worker() {
    let site = Site::start();
    let backup = format!("backup = {{ to = '{}', env = {{ RESTIC_PASSWORD = 'sesame' }} }}", site.path("repository"));
    site.done(&["job", "run", &site.file(&backup, "")]);
    site.write("first");
    // Each number goes to the end of the disk before it goes to its start, which a copy reads first.
    let put = "for at in 30000 8; do echo $n | dd of=/dev/vda seek=$at conv=sync,fsync; done";
    site.ask("a", &format!("sh -c 'n=0; while n=$((n+1)); do {put}; done' >/dev/null 2>&1 & sleep 1"));
    site.done(&["volume", "backup", "a"]);
    site.write("second");
    site.done(&["vm", "snapshot", "a", "after"]);

    let other = 5 - site.home();
    site.done(&["volume", "restore", "a", "--worker", &other.to_string()]);
    until("the guest has the backup's disk", || site.read("a") == "first");
    assert_eq!(site.home(), other);
    let number = |at: u32| site.ask("a", &format!("dd if=/dev/vda skip={at} count=1 2>/dev/null | tr -d '\\0'"));
    let [end, start] = [30_000, 8].map(|at| number(at).parse::<u64>().unwrap());
    assert!(end == start || end == start + 1, "{end} and {start} are not of one moment");

    site.write("third");
    site.done(&["vm", "stop", "a"]);
    site.done(&["volume", "backup", "a"]);
    site.done(&["volume", "restore", "a"]);
    site.done(&["vm", "start", "a"]);
    assert_eq!(site.read("a"), "third");
}
