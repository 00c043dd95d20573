//! The keys `artifacts`, `image`, `wasm` and `mounts`, and how the command line pins what they name.
//!
//! Everything is read, downloaded and checked here, before the job is put. The cluster gets hashes and blobs, so a worker
//! never calls a URL or a registry, and a tag that moves changes nothing.

mod artifact;
mod image;
mod mount;
mod wasm;

use std::marker::PhantomData;
use std::path::{Component, Path};
use std::str::FromStr;

use cairn_drivers::source::Held;
use cairn_drivers::storage::user_files::{WHOLE, digest};
use cairn_model::error::Fault;
use cairn_model::proto::v1::{File, ImageConfig, JobSpec, Mount, Package, TaskOptions, TaskSpec};
use cairn_model::rules::package::ARTIFACT_DIR;
use cairn_sdk::client::Client;
use serde::de::value::MapAccessDeserializer;
use serde::{Deserialize, Deserializer, de};

pub(crate) use self::artifact::ArtifactFile;
pub(crate) use self::image::ImageFile;
pub(crate) use self::mount::{Targets, mounts, parse_mount};
pub(crate) use self::wasm::WasmFile;
use crate::Failure;
use crate::task::with_absolute_program;
use crate::upload::{Source, Sources};

/// A package as the user wrote it.
#[derive(Debug, Default)]
pub(crate) struct PackageFile {
    pub(crate) artifacts: Vec<ArtifactFile>,
    pub(crate) image: Option<ImageFile>,
    pub(crate) wasm: Option<WasmFile>,
    pub(crate) mounts: Vec<Mount>,
}

impl PackageFile {
    /// Makes the paths relative to the directory of the file that names them.
    pub(crate) fn beside(mut self, dir: &Path) -> Self {
        self.artifacts.iter_mut().for_each(|artifact| artifact.move_to(dir));
        self.image.iter_mut().for_each(|image| image.move_to(dir));
        self.wasm.iter_mut().for_each(|wasm| wasm.path = dir.join(&wasm.path));
        self
    }

    /// Makes a command's program one of the artifacts if it names one, and otherwise a path on the worker or in the image.
    pub(crate) fn locate(&self, mut command: Vec<String>, beside: Option<&Path>) -> Result<Vec<String>, Fault> {
        let program = command.first().filter(|program| program.contains('/') && self.wasm.is_none());
        let shipped = program.and_then(|program| {
            let local = plain(&beside.unwrap_or(Path::new("")).join(program));
            // A program in a read-only mount is started at that path, where it finds the mounts below it.
            let is_mounted = |name: String| self.mounts.iter().any(|it| it.name == name && it.is_read_only());
            self.artifacts
                .iter()
                .filter(|artifact| !is_mounted(artifact.name()))
                .find_map(|artifact| artifact.find(&plain(Path::new(program)), &local))
        });
        match shipped {
            Some(path) => command[0] = format!("${ARTIFACT_DIR}/{path}"),
            None if self.image.is_none() && self.wasm.is_none() => return with_absolute_program(command, beside),
            None => {}
        }
        Ok(command)
    }

    /// Completes a task with its package, and returns the blobs that the cluster may lack.
    pub(crate) async fn pin(
        &self,
        client: &Client,
        task: &mut TaskSpec,
        options: &mut Option<TaskOptions>,
        configs: &mut Vec<ImageConfig>,
    ) -> Result<Sources, Failure> {
        if self.artifacts.is_empty() && self.image.is_none() && self.wasm.is_none() && self.mounts.is_empty() {
            return Ok(Sources::new());
        }
        if self.image.is_some() && self.wasm.is_some() {
            return Err(Failure::usage("image and wasm do not go together"));
        }
        let (options, mut sources) = (options.get_or_insert_default(), Sources::new());
        let mut package = Package { mounts: self.mounts.clone(), ..Package::default() };
        for artifact in &self.artifacts {
            package.artifacts.push(artifact.pin(client, &mut sources).await?);
        }
        if let Some(wasm) = &self.wasm {
            package.wasm = Some(wasm.pin(task, &mut sources)?);
        }
        if let Some(image) = &self.image {
            package.image = Some(image.pin(client, (task, options), &package.mounts, (&mut sources, configs)).await?);
        }
        options.package = Some(package);
        Ok(sources)
    }
}

/// A path without `.`.
fn plain(path: &Path) -> std::path::PathBuf {
    path.components().filter(|part| *part != Component::CurDir).collect()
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

/// Refuses a version from a job's history whose files were evicted.
pub(crate) async fn check_stored(client: &Client, spec: &JobSpec) -> Result<(), Failure> {
    let packages = spec.steps.iter().filter_map(|step| step.options.as_ref()?.package.as_ref());
    for file in packages.flat_map(Package::files) {
        if !client.restore_file(file).await? {
            let (job, name) = (&spec.name, &file.name);
            return Err(Failure::Refused(format!(
                "no majority of the servers has {name}; run job {job} from its file"
            )));
        }
    }
    Ok(())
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

/// The same as JSON; null without a package.
pub(crate) fn json(options: Option<&TaskOptions>) -> serde_json::Value {
    use serde_json::json;
    let file = |name: &str, file: &File| json!({ "name": name, "sha256": file.hash, "bytes": file.bytes });
    json!(options.and_then(|options| options.package.as_ref()).map(|package| {
        let artifacts = package.artifacts.iter().filter_map(|it| Some(file(&it.name, it.file.as_ref()?)));
        json!({
            "artifacts": artifacts.collect::<Vec<_>>(),
            "image": package.image.as_ref().map(|image| json!({ "name": image.name, "digest": image.digest })),
            "wasm": package.wasm.as_ref().and_then(|wasm| wasm.file.as_ref()).map(|it| file(&it.name, it)),
        })
    }))
}

/// A setting that is written as a table, or as the text of its main key.
pub(crate) struct Short<T>(pub(crate) T);

impl<'de, T: Deserialize<'de> + FromStr<Err = String>> Deserialize<'de> for Short<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de> + FromStr<Err = String>> de::Visitor<'de> for Visitor<T> {
            type Value = T;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a string or a table")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_map<M: de::MapAccess<'de>>(self, map: M) -> Result<T, M::Error> {
                T::deserialize(MapAccessDeserializer::new(map))
            }
        }

        deserializer.deserialize_any(Visitor(PhantomData)).map(Self)
    }
}
