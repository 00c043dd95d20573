//! The specification of a VM, from a job file or the command line.

use std::path::{Path, PathBuf};

use cairn_drivers::driver::firecracker;
use cairn_drivers::driver::qemu::image;
use cairn_drivers::storage::user_files::{WHOLE, digest};
use cairn_model::error::{Context, Fault};
use cairn_model::features::{UEFI, VM};
use cairn_model::limits::{EMULATOR_BYTES, POWER_OFF_GRACE};
use cairn_model::proto::v1::{File, Guest, GuestPort, TaskOptions, TaskSpec};
use cairn_model::rules::vm::{DRIVER, FIRECRACKER};
use serde::Deserialize;

use crate::units::{Amount, bytes};
use crate::upload::{Source, Sources};

/// Memory of a VM whose specification sets none.
pub(crate) const DEFAULT_MEMORY: u64 = 512 << 20;

/// The VM in a job file: `vm = { … }`.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table, such as { kernel = \"vmlinuz\" }")]
pub(crate) struct VmSpec {
    pub(crate) image: Option<PathBuf>,
    pub(crate) kernel: Option<PathBuf>,
    pub(crate) initrd: Option<PathBuf>,
    pub(crate) append: String,
    pub(crate) cpu: Option<u32>,
    pub(crate) disk: Option<Amount>,
    pub(crate) user: String,
    /// Each is a public key, or the path of a file that contains one.
    pub(crate) ssh_keys: Vec<String>,
    pub(crate) user_data: Option<PathBuf>,
    pub(crate) uefi: bool,
    pub(crate) loopback: bool,
    pub(crate) volume: String,
    pub(crate) driver: String,
    pub(crate) network: String,
    pub(crate) address: String,
}

/// Checks that an image can be the disk of a VM.
fn check_image(path: &Path, has_kernel: bool, disk_bytes: u64) -> Result<(), String> {
    let header = image::inspect(path)?;
    if !header.may_boot && !has_kernel {
        return Err(
            "the image is neither qcow2 nor a raw disk with a boot sector; a bare file system needs a kernel".into()
        );
    }
    header.check_size(disk_bytes)
}

/// Reads cloud-init's user data. cloud-init ignores a file whose first line it does not know.
fn read_user_data(path: &Path) -> Result<String, Fault> {
    let text = cairn_sys::read_text(path).context(|| "read vm.user_data".into())?;
    let text = text.trim_start_matches('\u{feff}').trim_start().replace("\r\n", "\n");
    let first = text.lines().next().unwrap_or_default().to_ascii_lowercase();
    let starts = ["#cloud-", "#!", "#include", "#part-handler", "## template:", "content-type:", "mime-version:"];
    match starts.iter().any(|start| first.starts_with(start)) {
        true => Ok(text),
        false => Err(Fault::new(format!("vm.user_data: {} must begin with #cloud-config or #!", path.display()))),
    }
}

impl VmSpec {
    /// Turns a task into this VM, whose memory is the task's reservation. Returns the blobs to upload.
    pub(crate) fn settle(
        self,
        (task, options): (&mut TaskSpec, &mut TaskOptions),
        ports: Vec<GuestPort>,
        beside: &Path,
    ) -> Result<Sources, Fault> {
        let mut sources = Vec::new();
        let mut file = |key: &str, path: Option<PathBuf>| {
            let Some(path) = path else { return Ok(None) };
            let path = beside.join(path);
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let (hash, bytes) = digest(&path).context(|| format!("read {key}"))?;
            let file = File { hash, bytes, name };
            sources.push(Source { file: file.clone(), path, range: WHOLE, _held: None });
            Ok::<_, Fault>(Some(file))
        };
        let disk_bytes = Amount::read("vm.disk", self.disk.as_ref(), bytes)?.unwrap_or(0);
        let user_data = self.user_data.map(|path| read_user_data(&beside.join(path))).transpose()?.unwrap_or_default();
        let is_firecracker = self.driver == FIRECRACKER;
        if let Some(kernel) = self.kernel.as_ref().filter(|_| is_firecracker) {
            let checked = firecracker::files::check_kernel(&beside.join(kernel));
            checked.map_err(|why| Fault::new(format!("vm.kernel: {why}")))?;
        }
        if let Some(image) = &self.image {
            let checked = match is_firecracker {
                true => firecracker::files::check_image(&beside.join(image), disk_bytes),
                false => check_image(&beside.join(image), self.kernel.is_some(), disk_bytes),
            };
            checked.map_err(|why| Fault::new(format!("vm.image: {why}")))?;
        }
        let (image, kernel, initrd) =
            (file("vm.image", self.image)?, file("vm.kernel", self.kernel)?, file("vm.initrd", self.initrd)?);
        let key = |text: &String| match text.split_once(' ') {
            Some(_) => Ok(text.trim().to_owned()),
            None => {
                let text = cairn_sys::read_text(&beside.join(text)).context(|| format!("read the key {text}"))?;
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
        resources.memory_bytes += EMULATOR_BYTES;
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
        Ok(sources)
    }
}
