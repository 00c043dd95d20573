//! Detects whether KVM works on this machine.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::driver::vm::kvm;
use crate::storage::atomic::replace;

/// How long the firmware may take under KVM. Where KVM is itself emulated, it takes minutes, and guests hang.
const PROBE: Duration = Duration::from_secs(2);
/// The firmware's last message.
const PROBE_ENDS: &str = "No bootable device";

/// `kvm` if it works, else `tcg`. The result is cached in `volumes` until the machine reboots.
pub(super) fn choose(volumes: &Path, emulator: &str) -> &'static str {
    const CACHE: &str = ".accelerator";
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let cached = fs::read_to_string(volumes.join(CACHE)).unwrap_or_default();
    let runs = match cached.split_once(' ') {
        Some((word, at)) if at == boot => word == "kvm",
        _ => {
            let cpuinfo = fs::read_to_string("/proc/cpuinfo");
            let runs = kvm::is_accessible() && !cpuinfo.is_ok_and(|it| lacks_virtualization(&it)) && has_kvm(emulator);
            let _ = replace(volumes, CACHE, format!("{} {boot}", if runs { "kvm" } else { "tcg" }).as_bytes(), false);
            runs
        }
    };
    if runs { "kvm" } else { "tcg" }
}

/// Without Intel VT-x or AMD-V, KVM runs in software. The firmware may then finish in time, but a stock kernel does not.
fn lacks_virtualization(cpuinfo: &str) -> bool {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags"));
    flags.is_some_and(|line| !line.split_whitespace().any(|flag| matches!(flag, "vmx" | "svm")))
}

/// Whether the firmware of an empty VM finishes in time under KVM.
fn has_kvm(emulator: &str) -> bool {
    let arguments = "-nodefaults -no-user-config -display none -machine pc -accel kvm -m 16M -chardev stdio,id=log,signal=off \
                   -device isa-debugcon,iobase=0x402,chardev=log";
    let started = Command::new(emulator)
        .args(arguments.split_whitespace())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn();
    let Ok(mut child) = started else { return false };
    let (said, ends) = std::sync::mpsc::channel();
    let output = child.stdout.take();
    std::thread::spawn(move || {
        let lines = output.map(|output| BufReader::new(output).lines()).into_iter().flatten();
        let _ = said.send(lines.map_while(Result::ok).any(|line| line.contains(PROBE_ENDS)));
    });
    let runs = ends.recv_timeout(PROBE).unwrap_or(false);
    let _ = child.kill();
    let _ = child.wait();
    runs
}

#[cfg(test)]
mod tests {
    use super::lacks_virtualization;

    #[test]
    fn kvm_needs_hardware_support() {
        assert!(lacks_virtualization("processor\t: 0\nflags\t\t: fpu svm_lock hypervisor\n"));
        assert!(!lacks_virtualization("processor\t: 0\nflags\t\t: fpu vmx hypervisor\nvmx flags\t: ept\n"));
        assert!(!lacks_virtualization("flags\t\t: fpu svm\n"));
    }
}
