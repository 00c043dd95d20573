//! Validates VM specifications, and lists their files.

use super::{network, task, volume};
use crate::error::Reject;
use crate::limits::{
    FILE_BYTES_MAX, FIRECRACKER_APPEND_BYTES_MAX, FIRECRACKER_CPUS_MAX, GUEST_CPUS_MAX, GUEST_MEMORY_MIN, PORTS_MAX,
    SSH_KEY_BYTES_MAX, USER_DATA_BYTES_MAX,
};
use crate::proto::v1::{self, File, Guest, JobSpec, Task, TaskOptions, TaskSpec};
use crate::rules::invalid;

/// The default driver of VMs, and its command.
pub const DRIVER: &str = "qemu";
/// The default command of the `qemu` driver.
pub const EMULATOR: &str = "qemu-system-x86_64";
/// The other driver, its command, and the feature of workers that have it.
pub const FIRECRACKER: &str = "firecracker";
/// The features of workers whose configuration names a kernel and a root file system for Firecracker.
pub const WORKER_KERNEL: &str = "firecracker/kernel";
/// The feature of workers whose configuration names a root file system for Firecracker.
pub const WORKER_ROOTFS: &str = "firecracker/rootfs";

impl Guest {
    #[doc(hidden)]
    pub fn is_firecracker(&self) -> bool {
        self.driver == FIRECRACKER
    }

    #[doc(hidden)]
    pub fn driver_name(&self) -> &'static str {
        if self.is_firecracker() { FIRECRACKER } else { DRIVER }
    }

    /// The default command.
    #[doc(hidden)]
    pub fn hypervisor(&self) -> &'static str {
        if self.is_firecracker() { FIRECRACKER } else { EMULATOR }
    }

    /// The guest's port behind the task's port of this name.
    #[doc(hidden)]
    pub fn port(&self, name: &str) -> Option<u16> {
        self.ports.iter().find(|port| port.name == name).map(|port| port.number as u16)
    }

    /// Whether its disk is a copy of its worker's `rootfs_path`.
    #[doc(hidden)]
    pub fn uses_worker_rootfs(&self) -> bool {
        self.is_firecracker() && self.image.is_none() && self.initrd.is_none() && self.volume.is_empty()
    }
}

/// The guest that a job runs, if it is a virtual machine.
pub fn of(spec: &JobSpec) -> Option<&Guest> {
    spec.steps.first()?.options.as_ref()?.guest.as_ref()
}

/// A task's VM settings; `None` if the task is not a VM.
pub fn of_task(task: &Task) -> Option<&Guest> {
    task.options.as_ref()?.guest.as_ref()
}

/// Whether a VM uses settings that format 7 has added.
pub(super) fn needs_volumes(guest: &Guest) -> bool {
    let is_imported = guest.imported.is_some() || guest.imported_disk.is_some();
    let texts = [&guest.user_data, &guest.volume, &guest.network, &guest.address, &guest.driver];
    guest.uefi || guest.loopback || is_imported || texts.iter().any(|text| !text.is_empty())
}

/// Validates the VM-specific part of a specification.
pub(super) fn check(guest: &Guest, task: &TaskSpec, options: &TaskOptions) -> Result<(), Reject> {
    if !(1..=GUEST_CPUS_MAX).contains(&guest.cpu) {
        return invalid("vm.cpu", format!("{}; from 1 to {GUEST_CPUS_MAX} processors", guest.cpu));
    }
    let reserved = task.resources.unwrap_or_default().memory_bytes;
    if guest.memory_bytes < GUEST_MEMORY_MIN || guest.memory_bytes > reserved {
        let bounds = match guest.memory_bytes > reserved {
            true => format!("at most the {} MiB that are reserved", reserved >> 20),
            false => format!("at least {} MiB", GUEST_MEMORY_MIN >> 20),
        };
        return invalid("memory", format!("{} MiB for the guest; {bounds}", guest.memory_bytes >> 20));
    }
    let files = [("vm.image", &guest.image), ("vm.kernel", &guest.kernel), ("vm.initrd", &guest.initrd)];
    for (field, file) in files.into_iter().filter_map(|(field, file)| Some((field, file.as_ref()?))) {
        check_file(field, file)?;
    }
    check_network(guest)?;
    check_driver(guest, options)?;
    let has_disk = has_disk(guest);
    let has_kernel = guest.kernel.is_some() || guest.is_firecracker();
    if !has_disk && !has_kernel {
        return invalid("vm", "there is nothing to start; give it an image or a kernel".into());
    }
    if !has_kernel && (guest.initrd.is_some() || !guest.append.is_empty()) {
        return invalid("vm.kernel", "missing; initrd and append are for a kernel".into());
    }
    if !has_disk && (guest.disk_bytes > 0 || !guest.user.is_empty() || !guest.ssh_keys.is_empty()) {
        return invalid("vm.image", "missing; disk, user and ssh_keys are for what boots from an image".into());
    }
    if !has_disk && !guest.user_data.is_empty() {
        return invalid("vm.image", "missing; user_data is for what boots from an image".into());
    }
    if guest.user_data.len() > USER_DATA_BYTES_MAX {
        return invalid("vm.user_data", format!("{} bytes; at most {USER_DATA_BYTES_MAX}", guest.user_data.len()));
    }
    if !guest.volume.is_empty() {
        volume::check_name(&guest.volume)?;
    }
    guest.imported_disk.iter().try_for_each(|disk| check_file("vm.imported_disk", disk))?;
    guest.imported.iter().try_for_each(volume::check_manifest)?;
    if guest.disk_bytes > FILE_BYTES_MAX {
        return invalid("vm.disk", format!("{} bytes; at most {FILE_BYTES_MAX}", guest.disk_bytes));
    }
    let line = |text: &str| text.len() <= SSH_KEY_BYTES_MAX && !text.chars().any(char::is_control);
    if !line(&guest.append) {
        return invalid("vm.append", format!("one line of at most {SSH_KEY_BYTES_MAX} bytes"));
    }
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
    if guest.user.len() > 32 || !guest.user.bytes().all(plain) || guest.user.starts_with('-') {
        return invalid("vm.user", format!("{:?}; at most 32 lower-case letters, digits, - or _", guest.user));
    }
    if guest.ssh_keys.len() > PORTS_MAX {
        return invalid("vm.ssh_keys", format!("{}; at most {PORTS_MAX}", guest.ssh_keys.len()));
    }
    if let Some(bad) = guest.ssh_keys.iter().find(|key| !line(key) || key.split(' ').count() < 2) {
        let start: String = bad.chars().take(20).collect();
        return invalid("vm.ssh_keys", format!("{start:?}…; a key is one line, as in ~/.ssh/id_ed25519.pub"));
    }
    for port in &options.ports {
        if !guest.ports.iter().any(|inner| inner.name == port.name && (1..=65_535).contains(&inner.number)) {
            return invalid("ports", format!("{}; write which port of the guest that is: guest = 22", port.name));
        }
    }
    Ok(())
}

fn check_network(guest: &Guest) -> Result<(), Reject> {
    if !guest.address.is_empty() {
        network::pool::parse_address("vm.address", &guest.address)?;
    }
    match &*guest.network {
        "" if guest.address.is_empty() => Ok(()),
        "" => invalid("vm.network", "missing; an address belongs to a private network".into()),
        _ if guest.loopback => invalid("vm.loopback", "a guest in a private network cannot reach its worker".into()),
        name => network::check_name("vm.network", name),
    }
}

fn check_driver(guest: &Guest, options: &TaskOptions) -> Result<(), Reject> {
    let only_qemu = [
        ("vm.uefi", guest.uefi),
        ("vm.loopback", guest.loopback),
        ("vm.imported", guest.imported.is_some() || guest.imported_disk.is_some()),
    ];
    match &*guest.driver {
        "" => Ok(()),
        FIRECRACKER if let Some((field, _)) = only_qemu.iter().find(|(_, is_set)| *is_set) => {
            invalid(field, format!("it needs the driver {DRIVER}"))
        }
        FIRECRACKER if guest.cpu > FIRECRACKER_CPUS_MAX => {
            invalid("vm.cpu", format!("{}; Firecracker has at most {FIRECRACKER_CPUS_MAX}", guest.cpu))
        }
        FIRECRACKER if guest.append.len() > FIRECRACKER_APPEND_BYTES_MAX => {
            let bytes = guest.append.len();
            invalid("vm.append", format!("{bytes} bytes; under Firecracker at most {FIRECRACKER_APPEND_BYTES_MAX}"))
        }
        FIRECRACKER if let Some(initrd) = guest.initrd.as_ref().filter(|it| it.bytes >= guest.memory_bytes) => {
            let [bytes, memory] = [initrd.bytes, guest.memory_bytes].map(|bytes| bytes >> 20);
            invalid("vm.initrd", format!("{bytes} MiB; it must fit into the memory of {memory} MiB"))
        }
        FIRECRACKER if guest.network.is_empty() && !options.ports.is_empty() => {
            invalid("vm.network", "missing; under Firecracker, ports need a private network".into())
        }
        FIRECRACKER => Ok(()),
        other => invalid(
            "vm.driver",
            format!("{:?}; write \"{FIRECRACKER}\", or leave it out for QEMU", task::cut(other, 64)),
        ),
    }
}

/// Checks for a SHA-256 written as 64 lower-case hexadecimal digits.
pub fn check_hash(field: &str, hash: &str) -> Result<(), Reject> {
    if hash.len() != 64 || !hash.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte)) {
        return invalid(field, format!("{hash:?}; a file is named by its SHA-256"));
    }
    Ok(())
}

fn check_file(field: &str, file: &File) -> Result<(), Reject> {
    check_hash(field, &file.hash)?;
    if !(1..=FILE_BYTES_MAX).contains(&file.bytes) {
        return invalid(field, format!("{} has {} bytes; from 1 to {FILE_BYTES_MAX}", file.name, file.bytes));
    }
    Ok(())
}

/// The blobs that a VM is created from.
pub fn files(guest: &Guest) -> impl Iterator<Item = &v1::File> {
    origin(guest).into_iter().chain(&guest.kernel).chain(&guest.initrd)
}

/// The blob that the disk is a copy of.
pub fn origin(guest: &Guest) -> Option<&File> {
    guest.imported_disk.as_ref().or(guest.image.as_ref())
}

/// Whether a VM gets a disk from a file, a volume or the worker's root file system.
pub fn has_disk(guest: &Guest) -> bool {
    origin(guest).is_some() || !guest.volume.is_empty() || guest.uses_worker_rootfs()
}
