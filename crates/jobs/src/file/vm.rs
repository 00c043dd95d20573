//! The specification of a VM, from a job file or the command line.

use std::path::{Path, PathBuf};

use cairn_model::error::{Context, Fault};
use cairn_model::features::{UEFI, VM};
use cairn_model::limits::{EMULATOR_BYTES, POWER_OFF_GRACE};
use cairn_model::proto::v1::{Guest, GuestPort, TaskOptions, TaskSpec};
use cairn_model::rules::vm::{DRIVER, FIRECRACKER};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{Origin, blob};
use crate::units::{Amount, bytes};

/// Memory of a VM whose specification sets none.
pub const DEFAULT_MEMORY: u64 = 512 << 20;

/// The VM in a job file: `vm = { … }`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default, expecting = "a table, such as { kernel = \"vmlinuz\" }")]
pub struct VmSpec {
    /// Disk image, qcow2 or raw, which is copied. One without a boot sector needs a `kernel`.
    pub image: Option<PathBuf>,
    /// Kernel to boot directly.
    pub kernel: Option<PathBuf>,
    /// The kernel's initial RAM disk.
    pub initrd: Option<PathBuf>,
    /// The kernel's command line.
    pub append: String,
    /// Virtual CPUs; the top-level `cpu` is the reservation. Default: 1.
    pub cpu: Option<u32>,
    /// Size of the disk, which needs an `image`, a `volume` or Firecracker's `rootfs_path`. It can only be raised; a
    /// restored snapshot has its own until the next boot. Default: the image's.
    pub disk: Option<Amount>,
    /// User that cloud-init creates.
    pub user: String,
    /// Public keys, or their files.
    pub ssh_keys: Vec<String>,
    /// A `#cloud-config` document or a script for cloud-init, or its file. Its `users` replace `user`. It is stored in
    /// the job, so keep secrets out.
    pub user_data: Option<PathBuf>,
    /// Boot with UEFI, without Secure Boot or stored variables.
    pub uefi: bool,
    /// The guest may reach its worker's loopback interface.
    pub loopback: bool,
    /// Orphaned volume to use in place of an image.
    pub volume: String,
    /// "qemu" or "firecracker". Default: "qemu".
    pub driver: String,
    /// Private network.
    pub network: String,
    /// Address in its private network. Default: the first free one.
    pub address: String,
}

/// Which of a VM's files a path is.
#[derive(Clone, Copy)]
#[allow(missing_docs)] // each is the key of its name
pub enum Part {
    Image,
    Kernel,
    Initrd,
}

impl Part {
    /// For messages.
    pub fn key(self) -> &'static str {
        match self {
            Self::Image => "vm.image",
            Self::Kernel => "vm.kernel",
            Self::Initrd => "vm.initrd",
        }
    }
}

/// Reads cloud-init's user data. cloud-init ignores a file whose first line it does not know.
fn read_user_data(path: &Path, origin: &dyn Origin) -> Result<String, Fault> {
    let text = match path.to_str() {
        Some(lines) if lines.contains('\n') => lines.into(),
        _ => origin.read_text(&origin.dir().join(path)).context(|| "read vm.user_data".into())?,
    };
    let text = text.trim_start_matches('\u{feff}').trim_start().replace("\r\n", "\n");
    let first = text.lines().next().unwrap_or_default().to_ascii_lowercase();
    let starts = ["#cloud-", "#!", "#include", "#part-handler", "## template:", "content-type:", "mime-version:"];
    match starts.iter().any(|start| first.starts_with(start)) {
        true => Ok(text),
        false => Err(Fault::new(format!("vm.user_data: {} must begin with #cloud-config or #!", path.display()))),
    }
}

impl VmSpec {
    /// 0 for the size of the image.
    pub fn disk_bytes(&self) -> Result<u64, Fault> {
        Ok(Amount::read("vm.disk", self.disk.as_ref(), bytes)?.unwrap_or(0))
    }

    /// Turns a task into this VM, whose memory is the task's reservation.
    pub fn settle(
        self,
        (task, options): (&mut TaskSpec, &mut TaskOptions),
        ports: Vec<GuestPort>,
        origin: &dyn Origin,
    ) -> Result<(), Fault> {
        let disk_bytes = self.disk_bytes()?;
        let user_data =
            self.user_data.as_ref().map(|path| read_user_data(path, origin)).transpose()?.unwrap_or_default();
        let is_firecracker = self.driver == FIRECRACKER;
        let file = |part, path: &Option<PathBuf>| {
            let read =
                |path| blob::parse(path).map_or_else(|| origin.read_vm_file(&self, part, &origin.dir().join(path)), Ok);
            path.as_deref().map(read).transpose()
        };
        let kernel = file(Part::Kernel, &self.kernel)?;
        let image = file(Part::Image, &self.image)?;
        let initrd = file(Part::Initrd, &self.initrd)?;
        let key = |text: &String| match text.split_once(' ') {
            Some(_) => Ok(text.trim().to_owned()),
            None => {
                let text = origin.read_text(&origin.dir().join(text)).context(|| format!("read the key {text}"))?;
                Ok(text.trim().to_owned())
            }
        };
        let resources = task.resources.get_or_insert_default();
        let guest = Guest {
            cpu: self.cpu.unwrap_or(1),
            memory_bytes: resources.memory_bytes,
            image,
            disk_bytes,
            kernel,
            initrd,
            append: self.append,
            user: self.user,
            ssh_keys: self.ssh_keys.iter().map(key).collect::<Result<_, Fault>>()?,
            ports,
            uefi: self.uefi,
            user_data,
            loopback: self.loopback,
            volume: self.volume,
            imported_disk: None,
            imported: None,
            network: self.network,
            address: self.address,
            driver: if self.driver == DRIVER { String::new() } else { self.driver },
        };
        resources.memory_bytes = resources.memory_bytes.saturating_add(EMULATOR_BYTES);
        if task.command.is_empty() {
            task.command = vec![guest.hypervisor().into()];
        }
        if task.kill_grace_ms == 0 {
            task.kill_grace_ms = POWER_OFF_GRACE.as_millis() as u64;
        }
        for feature in (!is_firecracker).then_some(VM).into_iter().chain(self.uefi.then_some(UEFI)) {
            if !task.features.iter().any(|name| name == feature) {
                task.features.push(feature.into());
            }
        }
        options.guest = Some(guest);
        Ok(())
    }
}
