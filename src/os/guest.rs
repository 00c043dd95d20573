//! Virtual machines: what QEMU is started with.
//!
//! The console is QEMU's standard input and output, so that its output is the attempt's log, as any program's. Orders go over a socket that
//! it inherits. What takes long, such as making the disk, is done by the process that becomes QEMU: it can be ended at any time.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::launcher::replace;
use super::monitor::{DISK_NODE, ORDERS, RESUMES};
use super::storage::blobs::DISK;
use crate::io::Launch;
use crate::proto::v1;

/// Where what is typed at the console is read from.
pub(super) const KEYS: &str = "keys";
/// What runs guests, unless a job says otherwise.
pub(crate) const EMULATOR: &str = "qemu-system-x86_64";
/// What turns images into disks.
pub(super) const IMAGE_TOOL: &str = "qemu-img";
/// How long the machine's firmware may take under KVM: where that is emulated itself, it takes minutes, and a guest hangs.
const PROBE: Duration = Duration::from_secs(2);
/// What the firmware says when it has come to its end.
const PROBE_ENDS: &str = "No bootable device";

/// A virtual machine, as its shim is told.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct GuestFile {
    name: String,
    files: PathBuf,
    volumes: PathBuf,
    volume: String,
    cpu: u32,
    memory_bytes: u64,
    disk_bytes: u64,
    image: Option<String>,
    kernel: Option<String>,
    initrd: Option<String>,
    append: String,
    user: String,
    ssh_keys: Vec<String>,
    /// Ports of this machine, and those of the guest that they lead to.
    forwards: Vec<(u16, u16)>,
}

impl GuestFile {
    /// That of an attempt which has its ports, on a machine whose files and disks lie there.
    pub(super) fn of(launch: &Launch, files: &Path, volumes: &Path) -> Option<Self> {
        let guest = launch.guest.clone()?;
        let hash = |file: Option<v1::File>| file.map(|file| file.hash);
        let inner = |name: &str| guest.ports.iter().find(|port| port.name == name).map(|port| port.number as u16);
        let forwards = launch.ports.iter().filter_map(|(name, number)| Some((*number, inner(name)?))).collect();
        Some(Self {
            name: launch.name.split('/').next().unwrap_or_default().to_owned(),
            files: files.to_owned(),
            volumes: volumes.to_owned(),
            volume: launch.volume.clone(),
            cpu: guest.cpu,
            memory_bytes: guest.memory_bytes,
            disk_bytes: guest.disk_bytes,
            image: hash(guest.image),
            kernel: hash(guest.kernel),
            initrd: hash(guest.initrd),
            append: guest.append,
            user: guest.user,
            ssh_keys: guest.ssh_keys,
            forwards,
        })
    }

    /// Where its disk is.
    pub(super) fn dir(&self) -> PathBuf {
        self.volumes.join(&self.volume)
    }

    /// Makes what is not there yet. Says what the emulator is to be started with, after which the user's own arguments come.
    pub(super) fn prepare(&self, dir: &Path, emulator: &str) -> Result<Vec<String>, String> {
        let at = |what: &'static str| move |error: io::Error| format!("{what}: {error}");
        fs::create_dir_all(&self.volumes).map_err(at("make the directory for disks"))?;
        if !self.dir().exists() {
            self.make_volume()?;
        }
        let linked = [&self.kernel, &self.initrd].into_iter().flatten().map(String::as_str).collect::<Vec<_>>();
        for hash in &linked {
            let (from, to) = (self.files.join(hash), self.dir().join(hash));
            if !to.exists() {
                fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop)).map_err(at("find the kernel"))?;
            }
        }
        // Those of an earlier version.
        for entry in fs::read_dir(self.dir()).map_err(at("look at the disk"))?.flatten() {
            let is_old = |name: &str| name.len() == 64 && !linked.contains(&name);
            if entry.file_name().to_str().is_some_and(is_old) {
                let _ = fs::remove_file(entry.path());
            }
        }
        let accelerator = self.accelerator(emulator);
        self.arguments(dir, accelerator).map_err(at("prepare the guest"))
    }

    /// Makes the disk from its image. It is there as a whole, or not at all.
    fn make_volume(&self) -> Result<(), String> {
        let new = self.volumes.join(format!("{}.new", self.volume));
        let at = |error: io::Error| format!("make the disk {}: {error}", self.dir().display());
        let _ = fs::remove_dir_all(&new);
        fs::create_dir(&new).map_err(at)?;
        let disk = new.join(DISK).display().to_string();
        if let Some(hash) = &self.image {
            let image = self.files.join(hash);
            let format = format_of(&image)?;
            run_tool(&["convert", "-f", format, "-O", "qcow2", &image.display().to_string(), &disk])?;
            if self.disk_bytes > 0 {
                run_tool(&["resize", "-f", "qcow2", &disk, &self.disk_bytes.to_string()])?;
            }
        } else {
            // For its state, when it is suspended.
            run_tool(&["create", "-q", "-f", "qcow2", &disk, "1M"])?;
        }
        File::open(&disk).and_then(|disk| disk.sync_all()).map_err(at)?;
        fs::rename(&new, self.dir()).map_err(at)
    }

    /// KVM where a machine really runs under it; that is found out once each time this one starts.
    fn accelerator(&self, emulator: &str) -> &'static str {
        const KNOWN: &str = ".accelerator";
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let known = fs::read_to_string(self.volumes.join(KNOWN)).unwrap_or_default();
        let runs = match known.split_once(' ') {
            Some((word, at)) if at == boot => word == "kvm",
            _ => {
                let runs = File::options().read(true).write(true).open("/dev/kvm").is_ok() && has_kvm(emulator);
                let _ = replace(
                    &self.volumes,
                    KNOWN,
                    format!("{} {boot}", if runs { "kvm" } else { "tcg" }).as_bytes(),
                    false,
                );
                runs
            }
        };
        if runs { "kvm" } else { "tcg" }
    }

    fn arguments(&self, dir: &Path, accelerator: &str) -> io::Result<Vec<String>> {
        let orders = std::env::var(ORDERS).map_err(|_| io::Error::other("a guest is started by its shim"))?;
        let forwards: String =
            self.forwards.iter().map(|(outer, inner)| format!(",hostfwd=tcp::{outer}-:{inner}")).collect();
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
        add("-name", format!("guest={}", self.name));
        add("-m", format!("{}M", self.memory_bytes >> 20));
        add("-smp", self.cpu.to_string());
        add("-chardev", format!("socket,id=orders,fd={orders}"));
        add("-netdev", format!("user,id=net,hostname={}{forwards}", self.name));
        add("-blockdev", format!("driver=file,node-name=file,filename={}", escaped(&self.dir().join(DISK))));
        add("-blockdev", format!("driver=qcow2,node-name={DISK_NODE},file=file,discard=unmap"));
        if self.image.is_some() {
            add("-device", format!("virtio-blk-pci,drive={DISK_NODE},bootindex=0"));
            let seed = dir.join("seed");
            self.write_seed(&seed)?;
            add("-blockdev", format!("driver=vvfat,node-name=seed,read-only=on,label=CIDATA,dir={}", escaped(&seed)));
            add("-device", "virtio-blk-pci,drive=seed".into());
        }
        for (name, hash) in [("-kernel", &self.kernel), ("-initrd", &self.initrd)] {
            if let Some(hash) = hash {
                add(name, self.dir().join(hash).display().to_string());
            }
        }
        if !self.append.is_empty() {
            add("-append", self.append.clone());
        }
        if std::env::var_os(RESUMES).is_some() {
            all.push("-S".into());
        }
        Ok(all)
    }

    /// What cloud-init in the guest reads: `NoCloud`. JSON is YAML, and quotes whatever a user has written.
    fn write_seed(&self, seed: &Path) -> io::Result<()> {
        fs::create_dir_all(seed)?;
        // Another disk is another machine to it.
        let about = serde_json::json!({ "instance-id": self.volume, "local-hostname": self.name });
        fs::write(seed.join("meta-data"), about.to_string())?;
        let mut told = serde_json::json!({
            "ssh_authorized_keys": self.ssh_keys,
            "manage_etc_hosts": "localhost",
        });
        if !self.user.is_empty() {
            told["users"] = serde_json::json!([{
                "name": self.user,
                "shell": "/bin/bash",
                "sudo": "ALL=(ALL) NOPASSWD:ALL",
                "ssh_authorized_keys": self.ssh_keys,
            }]);
        }
        fs::write(seed.join("user-data"), format!("#cloud-config\n{told}\n"))
    }
}

/// A path within an option, where a comma ends it.
fn escaped(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}

/// What an image is. One that names another file is refused: the guest's owner could read this machine's files by it.
pub(crate) fn format_of(path: &Path) -> Result<&'static str, String> {
    let mut start = [0; 512];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.map_err(|error| format!("the image is no disk: {error}"))?;
    let number = |at: usize| u64::from_be_bytes(start[at..at + 8].try_into().expect("eight bytes"));
    /// That the data lies in a file of its own, among the features that must be understood.
    const DATA_ELSEWHERE: u64 = 4;
    let is_new = start[7] >= 3;
    match &start[..4] {
        b"QFI\xfb" if number(8) != 0 => {
            Err("the image is based on another, which it names; make it stand alone: qemu-img convert -O qcow2 OLD NEW"
                .into())
        }
        b"QFI\xfb" if is_new && number(72) & DATA_ELSEWHERE != 0 => {
            Err("the image's data is in another file; make it stand alone: qemu-img convert -O qcow2 OLD NEW".into())
        }
        b"QFI\xfb" => Ok("qcow2"),
        _ if start[510..] == [0x55, 0xAA] => Ok("raw"),
        _ => Err("the image is neither qcow2 nor a disk that can be started".into()),
    }
}

fn run_tool(arguments: &[&str]) -> Result<(), String> {
    let ended = Command::new(IMAGE_TOOL).args(arguments).stdin(Stdio::null()).output();
    let ended =
        ended.map_err(|error| format!("{IMAGE_TOOL}, which makes disks: {error}; install it on this worker"))?;
    match ended.status.success() {
        true => Ok(()),
        false => Err(format!("{IMAGE_TOOL} {}: {}", arguments[0], String::from_utf8_lossy(&ended.stderr).trim())),
    }
}

/// Whether a machine without anything to start comes to that end under KVM.
fn has_kvm(emulator: &str) -> bool {
    let machine = "-nodefaults -no-user-config -display none -machine pc -accel kvm -m 16M -chardev stdio,id=log,signal=off \
                   -device isa-debugcon,iobase=0x402,chardev=log";
    let started = Command::new(emulator)
        .args(machine.split_whitespace())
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
    use super::*;

    #[test]
    fn an_image_stands_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        let mut image = [0; 512];
        let mut found = |change: &dyn Fn(&mut [u8; 512])| {
            change(&mut image);
            fs::write(&path, image).unwrap();
            format_of(&path)
        };
        assert!(found(&|_| {}).unwrap_err().contains("neither"));
        assert_eq!(found(&|image| image[510..].copy_from_slice(&[0x55, 0xAA])), Ok("raw"));
        assert_eq!(found(&|image| image[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03")), Ok("qcow2"));
        assert!(found(&|image| image[79] = 4).unwrap_err().contains("data is in another file"));
        assert!(found(&|image| image[15] = 200).unwrap_err().contains("based on another"));
        fs::write(&path, b"short").unwrap();
        assert!(format_of(&path).unwrap_err().contains("no disk"));
    }
}
