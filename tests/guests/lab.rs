//! Three machines. Each is a network namespace of the test's own, without a route out.

use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::running::{Running, text};
use crate::small::small_guest;

/// Machine N has the address 192.168.77.N, and node N. The first has the switch, the server and the clients.
pub const HUB: u8 = 1;
pub const WORKERS: [u8; 2] = [2, 3];
pub const CAIRN: &str = env!("CARGO_BIN_EXE_cairn");

pub struct Lab(pub TempDir);

#[track_caller]
pub fn stdout(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout).trim().into()
}

impl Lab {
    pub fn new() -> Self {
        let lab = Self(tempfile::tempdir().unwrap());
        for machine in [HUB].into_iter().chain(WORKERS) {
            let name = lab.namespace(machine);
            stdout(Command::new("ip").args(["netns", "add", &name]).output().unwrap());
            let cable = format!("ip link add port{machine} master eth0 up type veth peer name eth0 netns {name}");
            lab.sh(HUB, if machine == HUB { "ip link add eth0 address 02:00:00:00:00:01 type bridge" } else { &cable });
            lab.sh(
                machine,
                &format!("ip address add 192.168.77.{machine}/24 dev eth0; ip link set eth0 up; ip link set lo up"),
            );
        }
        lab
    }

    pub fn namespace(&self, machine: u8) -> String {
        format!("cairn{}-{machine}", self.0.path().file_name().unwrap().display())
    }

    pub fn on(&self, machine: u8) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(machine)]).current_dir(self.0.path());
        command
    }

    #[track_caller]
    pub fn sh(&self, machine: u8, script: &str) -> String {
        stdout(self.on(machine).args(["sh", "-ec", script]).output().unwrap())
    }

    pub fn start(&self, machine: u8) -> Running {
        self.start_as(machine, &format!("192.168.77.{machine}"))
    }

    pub fn start_as(&self, machine: u8, host: &str) -> Running {
        Self::start_with(self.on(machine), CAIRN.as_ref(), machine, host, &[])
    }

    /// `command` runs its arguments on the machine.
    pub fn start_with(mut command: Command, program: &Path, machine: u8, host: &str, more: &[&str]) -> Running {
        let role = if machine == HUB { "server --bootstrap" } else { "worker --join 192.168.77.1:7400" };
        let options = format!(
            "start --insecure --data-dir n{machine} --listen 0.0.0.0:7400 --advertise {host}:7400 --role {role}"
        );
        command.arg(program).args(options.split(' ')).args(more);
        Running::spawn(command)
    }

    pub fn cairn(&self, line: &str) -> Output {
        let mut command = self.on(HUB);
        command.args(["timeout", "120", CAIRN]).args(shlex::split(line).unwrap());
        command.env("CAIRN_ENDPOINTS", "192.168.77.1:7400").output().unwrap()
    }

    #[track_caller]
    pub fn done(&self, line: &str) -> String {
        stdout(self.cairn(line))
    }

    #[track_caller]
    pub fn refused(&self, line: &str, why: &str) {
        let output = self.cairn(line);
        assert!(output.status.code() == Some(1) && text(&output.stderr).contains(why), "{line}: {output:?}");
    }

    /// Runs a script in the guest behind a published port. Empty if that does not answer.
    pub fn guest(&self, from: u8, address: &str, script: &str) -> String {
        let url = format!("http://{address}/cgi-bin/run");
        let wget = ["timeout", "20", "busybox", "wget", "-Y", "off", "-qO-", "--post-data", script, &url];
        text(&self.on(from).args(wget).output().unwrap().stdout).trim().into()
    }

    pub fn is_clean(&self, machine: u8) -> bool {
        !self.sh(machine, "ip -brief link; nft list tables").contains("cairn")
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for name in [HUB].into_iter().chain(WORKERS).map(|machine| self.namespace(machine)) {
            let script = r#"ip netns pids "$0" | xargs -r kill -KILL; ip netns delete "$0""#;
            let _ = Command::new("sh").args(["-c", script, &name]).status();
        }
    }
}

/// The command line that creates a small VM.
pub fn create(options: &str) -> String {
    let guest = small_guest().display().to_string();
    format!(
        "vm create {options} --memory 128Mi --kernel '{guest}/vmlinuz' --initrd '{guest}/initrd.img' --append 'console=ttyS0 quiet'"
    )
}
