//! QEMU's command line, and the cloud-init seed that it names.

use std::path::Path;
use std::{fs, io};

use super::{DISK_NODE, QMP_SOCKET, RESUMES, Settings};
use crate::os::storage::blobs::DISK;

/// The arguments for the attempt in `dir`. The user's own follow them.
pub(super) fn build(vm: &Settings, dir: &Path, accelerator: &str) -> io::Result<Vec<String>> {
    let socket = std::env::var(QMP_SOCKET).map_err(|_| io::Error::other("a VM is started by its shim"))?;
    let forwards: String = vm.forwards.iter().map(|(outer, inner)| format!(",hostfwd=tcp::{outer}-:{inner}")).collect();
    let mut all: Vec<String> = [
        "-nodefaults",
        "-no-user-config",
        "-display",
        "none",
        "-machine",
        "pc",
        "-accel",
        accelerator,
        "-cpu",
        "max",
        "-chardev",
        "stdio,id=console,signal=off",
        "-serial",
        "chardev:console",
        "-device",
        "virtio-rng-pci",
        "-mon",
        "chardev=orders,mode=control",
        "-device",
        "virtio-net-pci,netdev=net,romfile=",
    ]
    .map(str::to_owned)
    .into();
    let mut add = |name: &str, value: String| all.extend([name.to_owned(), value]);
    add("-name", format!("guest={}", vm.name));
    add("-m", format!("{}M", vm.memory_bytes >> 20));
    add("-smp", vm.cpu.to_string());
    add("-chardev", format!("socket,id=orders,fd={socket}"));
    add("-netdev", format!("user,id=net,hostname={}{forwards}", vm.name));
    add("-blockdev", format!("driver=file,node-name=file,filename={}", escaped(&vm.volume_dir().join(DISK))));
    add("-blockdev", format!("driver=qcow2,node-name={DISK_NODE},file=file,discard=unmap"));
    if vm.image.is_some() {
        add("-device", format!("virtio-blk-pci,drive={DISK_NODE},bootindex=0"));
        let seed = dir.join("seed");
        write_seed(vm, &seed)?;
        add("-blockdev", format!("driver=vvfat,node-name=seed,read-only=on,label=CIDATA,dir={}", escaped(&seed)));
        add("-device", "virtio-blk-pci,drive=seed".into());
    }
    for (name, hash) in [("-kernel", &vm.kernel), ("-initrd", &vm.initrd)] {
        if let Some(hash) = hash {
            add(name, vm.volume_dir().join(hash).display().to_string());
        }
    }
    if !vm.append.is_empty() {
        add("-append", vm.append.clone());
    }
    if std::env::var_os(RESUMES).is_some() {
        all.push("-S".into());
    }
    Ok(all)
}

/// Writes cloud-init's `NoCloud` files. JSON is valid YAML, and quotes the user's text.
fn write_seed(vm: &Settings, seed: &Path) -> io::Result<()> {
    fs::create_dir_all(seed)?;
    // cloud-init runs once for each instance id, so the id belongs to the disk.
    let meta_data = serde_json::json!({ "instance-id": vm.volume, "local-hostname": vm.name });
    fs::write(seed.join("meta-data"), meta_data.to_string())?;
    let mut user_data = serde_json::json!({
        "ssh_authorized_keys": vm.ssh_keys,
        "manage_etc_hosts": "localhost",
    });
    if !vm.user.is_empty() {
        user_data["users"] = serde_json::json!([{
            "name": vm.user,
            "shell": "/bin/bash",
            "sudo": "ALL=(ALL) NOPASSWD:ALL",
            "ssh_authorized_keys": vm.ssh_keys,
        }]);
    }
    fs::write(seed.join("user-data"), format!("#cloud-config\n{user_data}\n"))
}

/// Escapes the commas of a path, which would end an option.
fn escaped(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}
