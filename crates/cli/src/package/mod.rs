//! Pins the artifacts, image or WebAssembly program that a file names.
//!
//! Everything is read, downloaded and checked here, before the job is put. The cluster gets hashes and blobs, so a worker
//! never calls a URL or a registry, and a tag that moves changes nothing.

mod artifact;
mod beside;
mod image;
pub(crate) mod known;
pub(crate) mod pull;
pub(crate) mod wasm;

use cairn_drivers::source::Held;
use cairn_drivers::storage::user_files::{WHOLE, digest};
use cairn_jobs::file::package::PackageFile;
use cairn_model::proto::v1::{File, ImageConfig, Package, TaskOptions, TaskSpec};
use cairn_sdk::client::Client;
use serde::Serialize;

pub(crate) use self::beside::Beside;
use crate::Failure;
use crate::upload::{Source, Sources};

/// Completes a task with its package, and returns the blobs that the cluster may lack. Without a client nothing is
/// downloaded, and the result is only good for validation.
pub(crate) async fn pin(
    file: &PackageFile,
    client: Option<&Client>,
    task: &mut TaskSpec,
    options: &mut Option<TaskOptions>,
    configs: &mut Vec<ImageConfig>,
) -> Result<Sources, Failure> {
    if file.is_empty() {
        return Ok(Sources::new());
    }
    if file.image.is_some() && file.wasm.is_some() {
        return Err(Failure::usage("image and wasm do not go together"));
    }
    let (options, mut sources) = (options.get_or_insert_default(), Sources::new());
    let mut package = Package { mounts: file.mounts.clone(), ..Package::default() };
    for artifact in &file.artifacts {
        package.artifacts.push(artifact::pin(artifact, client, &mut sources).await?);
    }
    package.wasm = file.wasm.as_ref().map(|it| wasm::pin(it, task, &mut sources)).transpose()?;
    if let Some(it) = &file.image {
        package.image = Some(match (it.stored()?, client) {
            (Some(stored), _) => stored,
            (None, Some(client)) => {
                image::pin(it, client, (task, options), &package.mounts, (&mut sources, configs)).await?
            }
            (None, None) => image::unread(it, task, options),
        });
    }
    options.package = Some(package);
    Ok(sources)
}

/// Stands for a file that a validation does not download.
fn unread_file() -> File {
    File { hash: "0".repeat(64), ..File::default() }
}

/// Hashes a file, and adds it to the uploads.
fn add(sources: &mut Sources, held: Held, name: String, bytes_max: u64) -> std::io::Result<File> {
    if let bytes = held.len()?
        && bytes > bytes_max
    {
        return Err(std::io::Error::other(format!("it has {bytes} bytes; at most {bytes_max}")));
    }
    let (hash, bytes) = digest(&held.path())?;
    let file = File { hash, bytes, name };
    sources.push(Source { file: file.clone(), path: held.path(), range: WHOLE, _held: Some(held) });
    Ok(file)
}

/// A blob that the cluster has already.
async fn stored(client: &Client, hash: &str, name: String) -> Result<Option<File>, Failure> {
    let reply = client.find_file(hash).await?;
    Ok(reply.bytes.filter(|_| reply.found).map(|bytes| File { hash: hash.into(), bytes, name }))
}

/// Prints what a package has pinned.
pub(crate) fn describe(options: Option<&TaskOptions>) {
    let Some(package) = options.and_then(|options| options.package.as_ref()) else { return };
    package.image.iter().for_each(|image| say!("image: {}  {}", image.name, image.digest));
    package.wasm.iter().flat_map(|wasm| &wasm.file).for_each(|file| say!("wasm: {}  sha256:{}", file.name, file.hash));
    if let Some(wasm) = package.wasm.as_ref().filter(|wasm| !wasm.keys.is_empty() || !wasm.allow.is_empty()) {
        say!("keys: {:?}  allow: {:?}", wasm.keys, wasm.allow);
    }
    for artifact in &package.artifacts {
        artifact.file.iter().for_each(|file| say!("artifact: {}  sha256:{}", artifact.name, file.hash));
    }
}

/// What a package has pinned, as JSON.
#[derive(Serialize)]
pub(crate) struct PackageView<'a> {
    artifacts: Vec<FileView<'a>>,
    image: Option<ImageView<'a>>,
    wasm: Option<FileView<'a>>,
}

#[derive(Serialize)]
struct FileView<'a> {
    name: &'a str,
    sha256: &'a str,
    bytes: u64,
}

#[derive(Serialize)]
struct ImageView<'a> {
    name: &'a str,
    digest: &'a str,
}

impl<'a> PackageView<'a> {
    /// `None` without a package.
    pub(crate) fn new(options: Option<&'a TaskOptions>) -> Option<Self> {
        let package = options?.package.as_ref()?;
        let file = |name: &'a str, file: &'a File| FileView { name, sha256: &file.hash, bytes: file.bytes };
        Some(Self {
            artifacts: package.artifacts.iter().filter_map(|it| Some(file(&it.name, it.file.as_ref()?))).collect(),
            image: package.image.as_ref().map(|image| ImageView { name: &image.name, digest: &image.digest }),
            wasm: package.wasm.as_ref().and_then(|wasm| wasm.file.as_ref()).map(|it| file(&it.name, it)),
        })
    }
}
