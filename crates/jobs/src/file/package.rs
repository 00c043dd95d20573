//! The keys `artifacts`, `image`, `wasm` and `mounts` together.

use std::marker::PhantomData;
use std::path::{Component, Path};
use std::str::FromStr;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Mount, Package, TaskOptions, TaskSpec};
use cairn_model::rules::package::ARTIFACT_DIR;
use serde::de::value::MapAccessDeserializer;
use serde::{Deserialize, Deserializer, de};

use super::artifact::ArtifactFile;
use super::image::ImageFile;
use super::wasm::WasmFile;
use super::{Origin, blob};

/// A package as the user wrote it.
#[derive(Debug, Default)]
#[allow(missing_docs)] // each is the key of its name
pub struct PackageFile {
    pub artifacts: Vec<ArtifactFile>,
    pub image: Option<ImageFile>,
    pub wasm: Option<WasmFile>,
    pub mounts: Vec<Mount>,
}

impl PackageFile {
    /// Makes the paths relative to the directory of the file that names them.
    pub(super) fn beside(mut self, dir: &Path) -> Self {
        self.artifacts.iter_mut().for_each(|artifact| artifact.move_to(dir));
        self.image.iter_mut().for_each(|image| image.move_to(dir));
        self.wasm
            .iter_mut()
            .filter(|wasm| blob::parse(&wasm.path).is_none())
            .for_each(|wasm| wasm.path = dir.join(&wasm.path));
        self
    }

    /// Makes a command's program one of the artifacts if it names one, and otherwise a path on the worker or in the image.
    pub fn locate(&self, mut command: Vec<String>, origin: &dyn Origin) -> Result<Vec<String>, Fault> {
        let program = command.first().filter(|program| program.contains('/') && self.wasm.is_none());
        let shipped = program.and_then(|program| {
            let local = plain(&origin.dir().join(program));
            // A program in a read-only mount is started at that path, where it finds the mounts below it.
            let is_mounted = |name: String| self.mounts.iter().any(|it| it.name == name && it.is_read_only());
            self.artifacts
                .iter()
                .filter(|artifact| !is_mounted(artifact.name()))
                .find_map(|artifact| artifact.find(&plain(Path::new(program)), &local))
        });
        match shipped {
            Some(path) => command[0] = format!("${ARTIFACT_DIR}/{path}"),
            None if self.image.is_none() && program.is_some_and(|it| !it.starts_with('$')) => {
                command[0] = origin.find_program(&command[0])?
            }
            None => {}
        }
        Ok(command)
    }

    /// Whether none of its keys is set.
    pub fn is_empty(&self) -> bool {
        self.artifacts.is_empty() && self.image.is_none() && self.wasm.is_none() && self.mounts.is_empty()
    }

    /// Completes a task with this package, which must name only blobs.
    pub fn pin_stored(&self, task: &mut TaskSpec, options: &mut Option<TaskOptions>) -> Result<(), Fault> {
        if self.is_empty() {
            return Ok(());
        }
        let unpinned = || {
            Fault::new(
                "image: a server calls no registry; deploy a new image with the command line, and keep image.pinned",
            )
        };
        let artifacts = self.artifacts.iter().map(|it| it.stored()?.ok_or_else(|| blob::needed("artifacts")));
        let wasm = |it: &WasmFile| it.settle(task, blob::parse(&it.path).ok_or_else(|| blob::needed("wasm"))?);
        options.get_or_insert_default().package = Some(Package {
            artifacts: artifacts.collect::<Result<_, _>>()?,
            image: self.image.as_ref().map(|it| it.stored()?.ok_or_else(unpinned)).transpose()?,
            wasm: self.wasm.as_ref().map(wasm).transpose()?,
            mounts: self.mounts.clone(),
        });
        Ok(())
    }
}

/// A path without `.`.
pub(super) fn plain(path: &Path) -> std::path::PathBuf {
    path.components().filter(|part| *part != Component::CurDir).collect()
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
