//! QEMU's command line.

use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};

use cairn_model::limits::NETWORK_MTU;
use cairn_model::proto::v1::Shape;
use cairn_model::rules::network::pool::mac;

use super::{DISK_NODE, FIREWALL_SOCKETS, QMP_SOCKET};
use crate::driver::vm::{Settings, boot};
use crate::storage::volumes::DISK;

/// Where Debian and Ubuntu install UEFI firmware as one file.
const FIRMWARE: [&str; 2] = ["/usr/share/ovmf/OVMF.fd", "/usr/share/qemu/OVMF.fd"];

/// How an attempt runs, besides its settings.
pub(super) struct Run<'a> {
    pub(super) shape: &'a Shape,
    pub(super) accelerator: &'a str,
    /// False if the volume only holds the snapshots of a VM without a disk.
    pub(super) has_disk: bool,
    /// The directories of the volume and the seed, as QEMU reaches them.
    pub(super) volume: &'a Path,
    pub(super) seed: &'a Path,
    /// Of a VM in a private network.
    pub(super) tap: Option<RawFd>,
    /// The user's own arguments, which come last.
    pub(super) extra: &'a [String],
}

pub(super) fn firmware() -> Option<PathBuf> {
    FIRMWARE.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// Whether a user's arguments add a network, which the firewall does not see.
pub(super) fn adds_network(extra: &[String]) -> bool {
    has_option(extra, &["netdev", "nic", "net"])
}

/// Whether the shim filters the guest's frames, which then go to QEMU's user network.
pub(super) fn is_filtered(vm: &Settings) -> bool {
    !vm.loopback && vm.interface.is_none()
}

fn has_option(arguments: &[String], names: &[&str]) -> bool {
    arguments.iter().any(|word| word.starts_with('-') && names.contains(&word.trim_start_matches('-')))
}

pub(super) fn build(vm: &Settings, run: &Run<'_>) -> io::Result<Vec<String>> {
    let socket = |variable| std::env::var(variable).map_err(|_| io::Error::other("a VM is started by its shim"));
    let forwards: String = vm.forwards.iter().map(|(outer, inner)| format!(",hostfwd=tcp::{outer}-:{inner}")).collect();
    // The guest starts paused: the supervisor decides when it may run.
    let mut all: Vec<String> = ["-nodefaults", "-no-user-config", "-S"].map(str::to_owned).into();
    let mut add = |name: &str, value: &str| all.extend([name.to_owned(), value.to_owned()]);
    add("-display", "none");
    add("-name", &format!("guest={}", vm.name));
    add("-machine", &run.shape.machine.replace(',', ",,"));
    add("-accel", run.accelerator);
    add("-cpu", "max");
    add("-m", &format!("{}M", vm.memory_bytes >> 20));
    add("-smp", &vm.cpu.to_string());
    add("-chardev", "stdio,id=console,signal=off");
    add("-serial", "chardev:console");
    add("-chardev", &format!("socket,id=orders,fd={}", socket(QMP_SOCKET)?));
    add("-mon", "chardev=orders,mode=control");
    add("-chardev", &format!("socket,id=captures,fd={}", socket(super::MIRROR_SOCKET)?));
    add("-mon", "chardev=captures,mode=control");
    // The order of PCI devices decides their addresses, which saved memory depends on.
    add("-device", "virtio-rng-pci");
    if let Some((interface, tap)) = vm.interface.as_ref().zip(run.tap) {
        add(
            "-device",
            &format!("virtio-net-pci,netdev=net,romfile=,mac={},host_mtu={NETWORK_MTU}", mac(interface.ip())),
        );
        add("-netdev", &format!("tap,id=net,fd={tap}"));
    } else {
        add("-device", "virtio-net-pci,netdev=net,romfile=");
        add("-netdev", &format!("user,id=net,hostname={}{forwards}", vm.name));
    }
    if is_filtered(vm) {
        for (id, variable) in ["from-guest", "to-network"].into_iter().zip(FIREWALL_SOCKETS) {
            add("-chardev", &format!("socket,id={id},fd={}", socket(variable)?));
        }
        add("-object", "filter-redirector,id=firewall,netdev=net,queue=rx,outdev=from-guest,indev=to-network");
    }
    add("-device", "pvpanic");
    add("-action", "panic=pause");
    match (has_option(run.extra, &["sandbox"]), adds_network(run.extra)) {
        (true, _) => {}
        // A tap device may need a script or a helper.
        (false, true) => add("-sandbox", "on,obsolete=deny"),
        (false, false) => add("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"),
    }
    add("-blockdev", &format!("driver=file,node-name=file,discard=unmap,filename={}", escaped(&run.volume.join(DISK))));
    add("-blockdev", &format!("driver=qcow2,node-name={DISK_NODE},file=file,discard=unmap"));
    if run.has_disk {
        // A kernel has the first boot index itself.
        let boots = if vm.kernel.is_some() { "" } else { ",bootindex=0" };
        add("-device", &format!("virtio-blk-pci,drive={DISK_NODE}{boots}"));
        add("-blockdev", &format!("driver=vvfat,node-name=seed,read-only=on,label=CIDATA,dir={}", escaped(run.seed)));
        add("-device", "virtio-blk-pci,drive=seed");
    }
    if vm.uefi {
        let firmware = firmware().ok_or_else(|| io::Error::other("this worker has no UEFI firmware; install ovmf"))?;
        add("-bios", &firmware.display().to_string());
    }
    if let Some(hash) = &vm.kernel {
        add("-kernel", &run.volume.join(hash).display().to_string());
        // A kernel without a driver for pvpanic reboots by itself.
        add("-append", &boot::command_line(vm, "panic=1"));
    }
    if let Some(hash) = &vm.initrd {
        add("-initrd", &run.volume.join(hash).display().to_string());
    }
    Ok([&all, run.extra].concat())
}

/// Escapes the commas of a path, which would end an option.
fn escaped(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}
