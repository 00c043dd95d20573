//! The specification of a VM, from a job file or the command line.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::cli::Failure;
use crate::cli::units::{Amount, bytes};
use crate::client::Client;
use crate::error::{Context, Fault};
use crate::limits::{EMULATOR_BYTES, FILE_PIECE_BYTES, POWER_OFF_GRACE};
use crate::os::driver::qemu::{EMULATOR, image_format};
use crate::os::storage::user_files::{digest, pieces};
use crate::proto::v1::{File, Guest, GuestPort, TaskOptions, TaskSpec};
use crate::scheduler::VM;

/// Memory of a VM whose specification sets none.
pub(in crate::cli) const DEFAULT_MEMORY: u64 = 512 << 20;

/// The blobs that a specification names, with their local paths.
pub(in crate::cli) type Sources = Vec<(File, PathBuf)>;

/// The VM in a job file: `vm = { … }`.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table, such as { kernel = \"vmlinuz\" }")]
pub(in crate::cli) struct VmSpec {
    pub(in crate::cli) image: Option<PathBuf>,
    pub(in crate::cli) kernel: Option<PathBuf>,
    pub(in crate::cli) initrd: Option<PathBuf>,
    pub(in crate::cli) append: String,
    pub(in crate::cli) cpu: Option<u32>,
    pub(in crate::cli) disk: Option<Amount>,
    pub(in crate::cli) user: String,
    /// Each is a public key, or the path of a file that contains one.
    pub(in crate::cli) ssh_keys: Vec<String>,
}

impl VmSpec {
    /// Turns a task into this VM, whose memory is the task's reservation. Returns the blobs to upload.
    pub(in crate::cli) fn settle(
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
            sources.push((file.clone(), path));
            Ok::<_, Fault>(Some(file))
        };
        if let Some(image) = &self.image {
            image_format(&beside.join(image)).map_err(|why| Fault::new(format!("vm.image: {why}")))?;
        }
        let (image, kernel, initrd) =
            (file("vm.image", self.image)?, file("vm.kernel", self.kernel)?, file("vm.initrd", self.initrd)?);
        let key = |text: &String| match text.split_once(' ') {
            Some(_) => Ok(text.trim().to_owned()),
            None => {
                let text = crate::os::read_text(&beside.join(text)).context(|| format!("read the key {text}"))?;
                Ok(text.trim().to_owned())
            }
        };
        let resources = task.resources.get_or_insert_default();
        let guest = Guest {
            cpu: self.cpu.unwrap_or(1),
            memory_bytes: resources.memory_bytes,
            image,
            disk_bytes: Amount::read("vm.disk", self.disk.as_ref(), bytes)?.unwrap_or(0),
            kernel,
            initrd,
            append: self.append,
            user: self.user,
            ssh_keys: self.ssh_keys.iter().map(key).collect::<Result<_, Fault>>()?,
            ports,
        };
        resources.memory_bytes += EMULATOR_BYTES;
        if task.command.is_empty() {
            task.command = vec![EMULATOR.into()];
        }
        if task.kill_grace_ms == 0 {
            task.kill_grace_ms = POWER_OFF_GRACE.as_millis() as u64;
        }
        if !task.features.iter().any(|name| name == VM) {
            task.features.push(VM.into());
        }
        options.guest = Some(guest);
        Ok(sources)
    }
}

/// Uploads the blobs that the cluster's servers lack.
pub(in crate::cli) async fn send(client: &Client, sources: &Sources) -> Result<(), Failure> {
    for (file, path) in sources {
        if client.has_file(&file.hash).await? {
            continue;
        }
        tell!("sending {} ({} MiB)", file.name, file.bytes.div_ceil(1 << 20));
        client.send_file(file, || pieces(path, FILE_PIECE_BYTES)).await?;
    }
    Ok(())
}
