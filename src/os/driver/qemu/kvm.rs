//! Detects whether KVM works on this machine.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::unistd::Gid;

use crate::os::storage::atomic::replace;

const DEVICE: &str = "/dev/kvm";
/// How long the firmware may take under KVM. Where KVM is itself emulated, it takes minutes, and guests hang.
const PROBE: Duration = Duration::from_secs(2);
/// The firmware's last message.
const PROBE_ENDS: &str = "No bootable device";

/// `kvm` if it works, else `tcg`. The result is cached in `volumes` until the machine reboots.
pub(super) fn accelerator(volumes: &Path, emulator: &str) -> &'static str {
    const CACHE: &str = ".accelerator";
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let cached = fs::read_to_string(volumes.join(CACHE)).unwrap_or_default();
    let runs = match cached.split_once(' ') {
        Some((word, at)) if at == boot => word == "kvm",
        _ => {
            let runs = File::options().read(true).write(true).open(DEVICE).is_ok() && has_kvm(emulator);
            let _ = replace(volumes, CACHE, format!("{} {boot}", if runs { "kvm" } else { "tcg" }).as_bytes(), false);
            runs
        }
    };
    if runs { "kvm" } else { "tcg" }
}

/// The group that may open the device, unless that is root's.
pub(super) fn group() -> Option<Gid> {
    let device = fs::metadata(DEVICE).ok()?;
    (device.gid() != 0 && device.mode() & 0o060 == 0o060).then(|| device.gid().into())
}

/// Whether another user can open the device, as a member of its [`group`].
pub(super) fn is_open_to_others() -> bool {
    group().is_some() || fs::metadata(DEVICE).is_ok_and(|device| device.mode() & 0o006 == 0o006)
}

/// The CPU that a guest sees with `-cpu max`. Its saved memory depends on that CPU's features.
pub(super) fn processor(accelerator: &str) -> String {
    if accelerator != "kvm" {
        return "emulated".into();
    }
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    model.map_or("unknown", |(_, model)| model).into()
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
