//! `cairn vm export` and `import`. An exported VM is a tar archive:
//!
//! | member | content |
//! |---|---|
//! | `vm.json` | [`Description`]: the job's specification, and the volume's manifest |
//! | `disk.qcow2` | the disk with its snapshots; its holes are holes in the archive |
//! | `<sha-256>` | the kernel and the initial ramdisk, if the VM has them |
//! | `SHA256SUMS` | the checksums of all members before it, as `sha256sum` writes them |

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use cairn_drivers::storage::image;
use cairn_drivers::storage::user_files::{NewFile, digest_part, open_part, tar_members};
use cairn_drivers::storage::volumes::DISK;
use cairn_model::error::{Context, Fault};
use cairn_model::limits::JOB_SPEC_BYTES_MAX;
use cairn_model::proto::descriptors;
use cairn_model::proto::v1::{DescribeVolume, File, JobSpec, Manifest, ReadVolume, VolumeFile};
use cairn_model::rules::vm;
use cairn_model::transfer::hex;
use cairn_model::wire::Wire as _;
use cairn_sdk::client::{Client, ClientError};
use cairn_sys::terminal::progress::Bar;
use prost_reflect::{DynamicMessage, SerializeOptions};
use ring::digest::{Context as Sha256, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::status::find;
use crate::Failure;
use crate::upload::{Source, Sources};

const DESCRIPTION: &str = "vm.json";
const CHECKSUMS: &str = "SHA256SUMS";
/// The version of the archive's layout.
const FORMAT: u32 = 1;
const BLOCK_BYTES: u64 = 512;
/// The longest member that is read into memory.
const TEXT_BYTES_MAX: u64 = 8 * JOB_SPEC_BYTES_MAX as u64;
/// How often the stream of a file may break without any progress.
const RETRIES_MAX: u32 = 5;
/// How an export waits for pending orders, such as the activation that ends a move.
const ORDER_POLL_PERIOD: Duration = Duration::from_millis(100);
const ORDER_POLLS_MAX: u32 = 100;

#[derive(Serialize, Deserialize)]
struct Description {
    format: u32,
    /// A `JobSpec` in protobuf's JSON.
    job: Value,
    manifest: Manifest,
}

/// Writes the members of an archive, and keeps their checksums.
struct Writer {
    file: NewFile,
    checksums: String,
    /// The current member: its hash so far, and how much of it is written.
    digest: Sha256,
    written: u64,
}

impl Writer {
    fn begin(&mut self, name: &str, bytes: u64) -> std::io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_path(name)?;
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_cksum();
        self.digest = Sha256::new(&SHA256);
        self.written = 0;
        self.file.write(header.as_bytes())
    }

    /// Writes data at an offset of the member, after a hole.
    fn write(&mut self, offset: u64, data: &[u8]) -> std::io::Result<()> {
        static ZEROS: [u8; 64 * 1024] = [0; _];
        let mut hole =
            offset.checked_sub(self.written).ok_or_else(|| std::io::Error::other("pieces are out of order"))?;
        self.file.skip(hole)?;
        while hole > 0 {
            let zeros = &ZEROS[..hole.min(ZEROS.len() as u64) as usize];
            self.digest.update(zeros);
            hole -= zeros.len() as u64;
        }
        self.digest.update(data);
        self.written = offset + data.len() as u64;
        self.file.write(data)
    }

    fn end(&mut self, name: &str, bytes: u64) -> std::io::Result<()> {
        self.write(bytes, &[])?;
        self.checksums += &format!("{}  {name}\n", hex(self.digest.clone().finish().as_ref()));
        self.file.skip(bytes.next_multiple_of(BLOCK_BYTES) - bytes)
    }

    fn add(&mut self, name: &str, content: &[u8]) -> std::io::Result<()> {
        self.begin(name, content.len() as u64)?;
        self.write(0, content)?;
        self.end(name, content.len() as u64)
    }

    fn finish(mut self) -> std::io::Result<()> {
        self.add(CHECKSUMS, self.checksums.clone().as_bytes())?;
        self.file.write(&[0; 2 * BLOCK_BYTES as usize])?;
        drop(self.file.sync()?);
        self.file.finish()
    }
}

fn job_descriptor() -> prost_reflect::MessageDescriptor {
    descriptors().get_message_by_name("cairn.v1.JobSpec").expect("it was compiled")
}

/// Writes a VM that is off or suspended to a new file. Returns the bytes of its disk.
pub(super) async fn export(client: &Client, vm: &str, path: &Path) -> Result<u64, Failure> {
    let refuse = |why: &str| Failure::Refused(format!("{vm} cannot be exported: {why}"));
    let mut polls = 0;
    let seen = loop {
        let seen = find(client, vm).await?;
        match seen.reply.volume.as_ref().and_then(|volume| volume.orders.first()) {
            None => break seen,
            Some(_) if polls < ORDER_POLLS_MAX => polls += 1,
            Some(order) => return Err(refuse(&format!("its worker has yet to {}", order.describe()))),
        }
        client.pause(ORDER_POLL_PERIOD).await;
    };
    if vm::of(&seen.spec).is_some_and(|guest| guest.is_firecracker()) {
        return Err(refuse("the archive holds only disks of the driver qemu"));
    }
    if seen.task().is_some() {
        return Err(refuse("stop or suspend it first"));
    }
    let volume = seen.reply.volume.as_ref().filter(|_| seen.manifest().is_some());
    let volume = volume.ok_or_else(|| refuse("it has no disk yet, or its worker must be upgraded"))?;
    let what = || format!("write {}", path.display());
    let file = NewFile::create(path).context(what)?;
    let (worker, name) = (volume.home, volume.name.clone());
    let contents = client.describe_volume(DescribeVolume { worker, name: name.clone() }).await?;
    let manifest = contents.manifest.filter(|manifest| manifest.generation >= volume.generation);
    let manifest = manifest.ok_or_else(|| refuse("its worker has a stale copy; see: cairn volume list"))?;
    let generation = manifest.generation;
    let guest = vm::of(&seen.spec).cloned().unwrap_or_default();
    let is_missing = |wanted: &&File| contents.files.iter().all(|file| file.name != wanted.hash);
    if let Some(file) = guest.kernel.iter().chain(&guest.initrd).find(is_missing) {
        return Err(refuse(&format!("it has never started with {}", file.name)));
    }

    let job = DynamicMessage::decode(job_descriptor(), &*seen.spec.encode_to_vec()).expect("it was just encoded");
    let job =
        job.serialize_with_options(serde_json::value::Serializer, &SerializeOptions::new().use_proto_field_name(true));
    let description = Description { format: FORMAT, job: job.expect("a message becomes JSON"), manifest };
    let mut writer = Writer { file, checksums: String::new(), digest: Sha256::new(&SHA256), written: 0 };
    writer.add(DESCRIPTION, &serde_json::to_vec_pretty(&description).expect("it becomes JSON")).context(what)?;
    let (mut bar, mut done) = (Bar::start(), 0);
    let total = contents.files.iter().map(|file| file.bytes).sum();
    for file in &contents.files {
        writer.begin(&file.name, file.bytes).context(what)?;
        let request = ReadVolume { worker, name: name.clone(), generation, file: file.name.clone(), offset: 0 };
        let mut write = |offset, data: &[u8]| {
            bar.show(done + offset, total);
            writer.write(offset, data).context(what)
        };
        download(client, request, file, &mut write).await?;
        writer.end(&file.name, file.bytes).context(what)?;
        done += file.bytes;
    }
    writer.finish().context(what)?;
    Ok(total)
}

/// Reads a file of a volume. A broken stream goes on where it was.
pub(crate) async fn download(
    client: &Client,
    mut request: ReadVolume,
    file: &VolumeFile,
    write: &mut impl FnMut(u64, &[u8]) -> Result<(), Fault>,
) -> Result<(), Failure> {
    let mut retries = 0;
    let mut pieces = client.read_volume(request.clone()).await?;
    loop {
        match client.volume_piece(&mut pieces, file).await {
            Ok(None) => return Ok(()),
            Ok(Some(piece)) => {
                write(piece.offset, &piece.data)?;
                request.offset = piece.offset + piece.data.len() as u64;
                retries = 0;
            }
            Err(ClientError::Unavailable(_)) if retries < RETRIES_MAX => {
                retries += 1;
                pieces = client.read_volume(request.clone()).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Verifies an exported VM. Returns its specification, and the blobs that this names.
pub(super) fn read(path: &Path) -> Result<(JobSpec, Sources), Fault> {
    let invalid = |why: String| Fault::new(format!("{} is not a whole exported VM: {why}", path.display()));
    let members = tar_members(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => invalid(error.to_string()),
        _ => Fault::because("read the exported VM", error),
    })?;
    let member = |name: &str| members.get(name).cloned().ok_or_else(|| invalid(format!("it has no {name}")));
    let text = |name: &str| {
        let mut text = String::new();
        let read = open_part(path, member(name)?).and_then(|part| part.take(TEXT_BYTES_MAX).read_to_string(&mut text));
        read.map(|_| text).map_err(|error| invalid(format!("{name}: {error}")))
    };
    let checksums = text(CHECKSUMS)?;
    let checksums: BTreeMap<&str, &str> =
        checksums.lines().filter_map(|line| line.split_once("  ")).map(|(hash, name)| (name, hash)).collect();
    let verified = |name: &str| {
        let range = member(name)?;
        let (hash, bytes) = digest_part(path, range.clone()).context(|| format!("read {name}"))?;
        match checksums.get(name) == Some(&&*hash) {
            true => Ok(Source { file: File { hash, bytes, name: name.into() }, path: path.into(), range, _held: None }),
            false => Err(invalid(format!("{name} does not match its checksum"))),
        }
    };
    verified(DESCRIPTION)?;
    let description: Description =
        serde_json::from_str(&text(DESCRIPTION)?).map_err(|error| invalid(format!("{DESCRIPTION}: {error}")))?;
    if description.format != FORMAT {
        return Err(invalid(format!("it has format {}, and this version reads {FORMAT}", description.format)));
    }
    let job = DynamicMessage::deserialize(job_descriptor(), description.job);
    let job = job.map_err(|error| invalid(format!("{DESCRIPTION}: {error}")))?;
    let mut spec: JobSpec = job.transcode_to().expect("the descriptor is that of the message");
    let guest = spec.steps.first_mut().and_then(|step| step.options.as_mut()?.guest.as_mut());
    let guest = guest.ok_or_else(|| invalid("its job is not a VM".into()))?;

    let disk = verified(DISK)?;
    let header = open_part(path, disk.range.clone()).map_err(|error| error.to_string());
    let header = header.and_then(|part| image::inspect_reader(part, disk.file.bytes)).map_err(&invalid)?;
    if header.format != "qcow2" {
        return Err(invalid(format!("{DISK} is not qcow2")));
    }
    guest.volume.clear();
    guest.imported_disk = Some(disk.file.clone());
    guest.imported = Some(Manifest::first(Some(&description.manifest)));
    let boot_files = guest
        .kernel
        .iter()
        .chain(&guest.initrd)
        .map(|file| Ok::<_, Fault>(Source { file: file.clone(), ..verified(&file.hash)? }));
    let sources = boot_files.chain([Ok(disk)]).collect::<Result<_, _>>()?;
    Ok((spec, sources))
}
