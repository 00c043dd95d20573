//! Tests VMs through the CLI, with real QEMU. Needs Debian's qemu-system-x86, qemu-utils, busybox-static and cpio.
//! The tests of private networks also need root, iproute2 and nftables.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests are the outside world

mod compose;
mod containers;
mod docker_compose;
mod lab;
mod networks;
mod ports;
#[path = "../process/running.rs"]
#[allow(dead_code)] // shared with the other tests of processes
mod running;
mod small;
mod volumes;

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use running::{Running, free_port, node, run, text, until};
use small::{boot, small_guest};

/// For a guest that boots, starts a node and runs tasks on it, without KVM.
const EMULATED_NODE_PATIENCE: Duration = Duration::from_secs(300);

/// A node whose VMs are killed when it is dropped.
struct Host {
    node: Running,
    data: PathBuf,
}

impl Host {
    fn start(dir: &Path) -> Self {
        let data = dir.join("data");
        let args = ["start", "--bootstrap", "--data-dir", data.to_str().unwrap(), "--listen", "127.0.0.1:0"];
        Self { node: Running::start(&args), data }
    }

    fn vm(&self, args: &[&str]) -> Output {
        run(&[&["vm", "--endpoints", &self.node.address], args].concat())
    }

    fn done(&self, args: &[&str]) -> String {
        let output = self.vm(args);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Starts a command, and does not wait for it.
    fn begin(&self, args: &[&str]) -> Child {
        let mut command = node();
        command.args(["vm", "--endpoints", &self.node.address]).args(args);
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Follows a console up to a line with this text. Polling would take the CPU time that an emulated guest needs.
    fn console_until(&self, vm: &str, end: &str) -> String {
        let args = ["vm", "--endpoints", &self.node.address, "logs", "--follow", vm];
        let mut follower = node().args(args).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(follower.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || output.split(b'\n').map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let deadline = Instant::now() + EMULATED_NODE_PATIENCE;
        let mut said = String::new();
        while !said.contains(end)
            && let Ok(line) = lines.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            said += &(text(&line) + "\n");
        }
        follower.kill().unwrap();
        follower.wait().unwrap();
        assert!(said.contains(end), "{end:?} is missing: {said}");
        said
    }

    /// Runs a command that must fail, and returns its stderr.
    fn refused(&self, args: &[&str]) -> String {
        let output = self.vm(args);
        assert_eq!(output.status.code(), Some(1), "{args:?}: {}", text(&output.stdout));
        text(&output.stderr)
    }
}

/// The QEMU processes of the nodes under a directory.
fn emulators(dir: &Path) -> Vec<String> {
    let mark = format!("CAIRN_TASK_DIR={}", dir.display());
    let pids = fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let is_one = |pid: &String| {
        let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        text(&read("environ")).contains(&mark) && text(&read("cmdline")).contains("-nodefaults")
    };
    pids.filter(is_one).collect()
}

fn signal_emulators(dir: &Path, signal: &str) {
    for pid in emulators(dir) {
        let _ = Command::new("kill").args([signal, &pid]).status();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The QEMU processes would outlive the node.
        signal_emulators(&self.data, "-KILL");
    }
}

#[test]
fn a_guest_lives_as_long_as_its_user_wants() {
    let (dir, guest) = (tempfile::tempdir().unwrap(), small_guest());
    let mut host = Host::start(dir.path());
    let port = free_port();
    let file = dir.path().join("tiny.toml");
    let spec = format!(
        "name = 'tiny'\nmemory = '128Mi'\nports = [{{ http = {port}, guest = 80 }}]\nhealth = {{ http = '/boot' }}\n\
         vm = {{ kernel = '{0}/vmlinuz', initrd = '{0}/initrd.img', append = 'console=ttyS0 quiet' }}\n",
        guest.display()
    );
    fs::write(&file, spec).unwrap();
    let put = run(&["job", "--endpoints", &host.node.address, "run", file.to_str().unwrap()]);
    assert!(put.status.success(), "{}", text(&put.stderr));
    let first = boot(port).unwrap();
    assert!(host.done(&["logs", "tiny"]).contains("the guest is up"));

    // The guest survives the death of its node, and the restarted node adopts it.
    let address = host.node.address.clone();
    let data = host.data.to_str().unwrap().to_owned();
    host.node.child.kill().unwrap();
    host.node.child.wait().unwrap();
    assert_eq!(boot(port).as_ref(), Some(&first));
    host.node = Running::start(&["start", "--data-dir", &data, "--listen", &address]);
    until("it is running", || host.done(&["list"]).contains("running"));
    assert_eq!(boot(port).as_ref(), Some(&first));

    // The guest's memory survives snapshot, restore and suspend.
    host.done(&["snapshot", "tiny", "early"]);
    assert!(host.done(&["snapshots", "tiny"]).contains("early"));
    assert!(host.refused(&["restore", "tiny", "late"]).contains("there is no snapshot late"));
    host.done(&["restore", "tiny", "early"]);
    host.done(&["suspend", "tiny"]);
    assert_eq!((boot(port), emulators(&host.data).len()), (None, 0));
    assert!(host.done(&["list"]).contains("suspended"));
    assert!(host.refused(&["stop", "tiny"]).contains("tiny is suspended"));
    host.done(&["start", "tiny"]);
    assert_eq!(boot(port).as_ref(), Some(&first), "it was started anew");

    // A start during a suspend takes effect after it.
    signal_emulators(&host.data, "-STOP");
    let mut suspend = host.begin(&["suspend", "tiny"]);
    until("the order is given", || host.done(&["status", "tiny"]).contains("has yet to suspend"));
    let mut start = host.begin(&["start", "tiny"]);
    let mut lines = BufReader::new(start.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("is being suspended")));
    signal_emulators(&host.data, "-CONT");
    assert!(suspend.wait().unwrap().success() && start.wait().unwrap().success());
    assert_eq!(boot(port).as_ref(), Some(&first));

    // A stop powers the guest off cleanly, and the next start boots it afresh.
    host.done(&["stop", "tiny"]);
    assert!(host.done(&["logs", "tiny"]).contains("Power down"), "{}", host.done(&["logs", "tiny"]));
    host.done(&["start", "tiny"]);
    assert_ne!(boot(port).unwrap(), first);

    // A stop that is superseded by a start reports it.
    signal_emulators(&host.data, "-STOP");
    let mut stop = host.begin(&["stop", "tiny"]);
    until("it powers off", || host.done(&["list"]).contains("powering off"));
    let mut start = host.begin(&["start", "tiny"]);
    until("the stop returns", || stop.try_wait().unwrap().is_some());
    assert!(text(&stop.wait_with_output().unwrap().stderr).contains("has started tiny again"));
    signal_emulators(&host.data, "-CONT");
    assert!(start.wait().unwrap().success());
    let second = boot(port).unwrap();

    // The VM is restarted if QEMU is killed.
    let killed = emulators(&host.data);
    assert!(Command::new("kill").args(["-KILL", &killed[0]]).status().unwrap().success());
    until("it runs again", || boot(port).is_some_and(|third| third != second));
    let volumes = || {
        let entries = fs::read_dir(host.data.join("volumes")).unwrap().flatten();
        entries.filter(|entry| entry.path().is_dir()).count()
    };
    assert_eq!(volumes(), 1);
    host.done(&["delete", "tiny"]);
    until("its disk is removed", || volumes() == 0);
    assert_eq!(emulators(&host.data).len(), 0);
}

#[test]
fn an_update_and_a_shutdown_power_a_guest_off() {
    let (dir, guest) = (tempfile::tempdir().unwrap(), small_guest());
    let mut host = Host::start(dir.path());
    let (port, file, address) = (free_port(), dir.path().join("tiny.toml"), host.node.address.clone());
    let put = |memory: &str| {
        let spec = format!(
            "name = 'tiny'\nmemory = '{memory}'\nports = [{{ http = {port}, guest = 80 }}]\n\
             health = {{ http = '/boot' }}\nupdate = {{ min_healthy = '1s' }}\n\
             vm = {{ kernel = '{0}/vmlinuz', initrd = '{0}/initrd.img', append = 'console=ttyS0 quiet' }}\n",
            guest.display()
        );
        fs::write(&file, spec).unwrap();
        run(&["job", "--endpoints", &address, "run", file.to_str().unwrap()])
    };
    let data = host.data.clone();
    let power_offs = || {
        let logs = fs::read_dir(data.join("tasks")).unwrap().flatten().map(|attempt| attempt.path());
        let files = logs.flat_map(|attempt| fs::read_dir(attempt).into_iter().flatten().flatten());
        let logs = files.filter(|file| file.file_name().to_string_lossy().starts_with("log-"));
        logs.filter(|log| console(&fs::read(log.path()).unwrap()).contains("Power down")).count()
    };
    assert!(put("128Mi").status.success());
    let first = boot(port).unwrap();

    // A version that fits nowhere leaves the guest running.
    assert_eq!(put("900Gi").status.code(), Some(1));
    assert_eq!((boot(port), power_offs()), (Some(first.clone()), 0));
    let updated = put("160Mi");
    assert!(updated.status.success(), "{}", text(&updated.stderr));
    let second = boot(port).unwrap();
    assert_ne!(second, first);
    assert_eq!(power_offs(), 1);

    // An init system without the package's units sends SIGTERM to every process.
    let pattern = format!("shim {}", data.display());
    assert!(Command::new("pkill").args(["-TERM", "-f", &pattern]).status().unwrap().success());
    signal_emulators(&data, "-TERM");
    until("it runs again", || boot(port).is_some_and(|third| third != second));
    assert_eq!(power_offs(), 2);

    host.node.signal("-TERM");
    assert!(host.node.child.wait().unwrap().success());
    assert!(run(&["stop-tasks", "--data-dir", data.to_str().unwrap()]).status.success());
    assert_eq!((power_offs(), emulators(&data).len()), (3, 0));
}

/// The text in a segment of an attempt's output: records of a stream, a length and bytes.
fn console(mut segment: &[u8]) -> String {
    let mut bytes = Vec::new();
    while let Some((head, rest)) = segment.split_first_chunk::<5>() {
        let length = u32::from_le_bytes(head[1..].try_into().unwrap()) as usize;
        let (record, rest) = rest.split_at(length.min(rest.len()));
        bytes.extend(record);
        segment = rest;
    }
    text(&bytes)
}

/// Runs inside a guest, because most test machines cannot delegate a cgroup v2.
#[test]
fn limits_are_enforced_where_there_is_cgroup_v2() {
    let (dir, guest) = (tempfile::tempdir().unwrap(), small_guest());
    let host = Host::start(dir.path());
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guests");
    let initrd = dir.path().join("initrd.img");
    let added = Command::new(scripts.join("add-program"))
        .args([
            guest.join("initrd.img"),
            env!("CARGO_BIN_EXE_cairn").into(),
            scripts.join("try-limits"),
            initrd.clone(),
        ])
        .status();
    assert!(added.unwrap().success());
    let (kernel, initrd) = (guest.join("vmlinuz"), initrd.to_str().unwrap());
    let kernel = ["--kernel", kernel.to_str().unwrap(), "--initrd", initrd, "--append", "console=ttyS0 quiet"];
    host.done(&[&["create", "inner", "--memory", "1Gi", "--cpu", "2"], &kernel[..]].concat());
    let said = host.console_until("inner", "limits were tried");
    for wanted in ["out of memory: it may use 32 MiB (memory_max)", "can't fork", "small enough"] {
        assert!(said.contains(wanted), "{wanted:?} is missing: {said}");
    }
    assert!(!said.contains("left over"), "{said}");
}

#[test]
fn what_cannot_run_says_why() {
    let (dir, guest) = (tempfile::tempdir().unwrap(), small_guest());
    let host = Host::start(dir.path());
    let (kernel, image) = (guest.join("vmlinuz"), dir.path().join("no-disk.img"));
    let kernel = kernel.to_str().unwrap();
    fs::write(&image, "x".repeat(4096)).unwrap();
    let image = image.to_str().unwrap();
    for (args, why) in [
        (&["create", "a"][..], "give it an image or a kernel"),
        (&["create", "a", "--kernel", "/nowhere"], "/nowhere"),
        (&["create", "a", "--kernel", kernel, "--memory", "4Mi"], "4 MiB for the guest; at least 32 MiB"),
        (&["create", "a", "--image", image], "neither qcow2 nor a raw disk with a boot sector"),
        (&["start", "b"], "there is no virtual machine b"),
    ] {
        let said = host.refused(args);
        assert!(said.contains(why), "{args:?}: {said}");
    }
    let taken = TcpListener::bind("0.0.0.0:0").unwrap();
    let ports = format!("{}:80", taken.local_addr().unwrap().port());
    let said = host.refused(&["create", "c", "--kernel", kernel, "--port", &ports]);
    assert!(said.contains("is taken by another program on this worker"), "{said}");

    // Without QEMU the task stays pending, and `task why` says what to install.
    let mut bare = node();
    let data = dir.path().join("bare");
    bare.args(["start", "--bootstrap", "--listen", "127.0.0.1:0", "--data-dir"]).arg(data).env("PATH", "/nowhere");
    let bare = Running::spawn(bare);
    let endpoint = ["--endpoints", &bare.address];
    let create = [&["vm"], &endpoint[..], &["create", "d", "--kernel", kernel]].concat();
    let mut waiting = node().args(create).stderr(std::process::Stdio::null()).spawn().unwrap();
    let why = || text(&run(&[&["task"], &endpoint[..], &["why", "d/0"]].concat()).stdout);
    until("it waits", || why().contains("install qemu-system-x86_64"));
    waiting.kill().unwrap();
    waiting.wait().unwrap();
}
