//! Which blobs and prepared entries an attempt's package needs, and where its shim finds them.

use std::io;
use std::sync::Arc;

use cairn_model::io::Readiness;
use cairn_model::proto::v1::artifact::Kind;
use cairn_model::proto::v1::{Artifact, Package};

use crate::attempt::ArtifactSource;
use crate::storage::archive;
use crate::storage::blobs::BlobDir;
use crate::storage::prepared::{PreparedDir, Recipe, both, readiness_of};

/// Prepares a package. `program` is its driver's part.
pub(super) fn prepare(
    package: &Package,
    program: Option<Recipe>,
    blobs: &BlobDir,
    prepared: &Arc<PreparedDir>,
) -> io::Result<Readiness> {
    let plain = package.artifacts.iter().filter(|artifact| artifact.kind() != Kind::Archive);
    let mut all = readiness_of(&plain.filter_map(|artifact| artifact.file.clone()).collect::<Vec<_>>(), blobs)?;
    for recipe in package.artifacts.iter().filter_map(recipe).chain(program) {
        all = both(all, prepared.ensure(recipe, blobs)?);
    }
    Ok(all)
}

fn recipe(artifact: &Artifact) -> Option<Recipe> {
    let file = artifact.file.clone().filter(|_| artifact.kind() == Kind::Archive)?;
    Some(Recipe {
        variant: "artifact".into(),
        action: format!("unpacking {}", file.name),
        blobs: vec![file],
        base: None,
        make: Box::new(|_, blobs, to| archive::artifact::unpack(&blobs[0], to)),
    })
}

pub(super) fn source(artifact: &Artifact, blobs: &BlobDir, prepared: &PreparedDir) -> io::Result<ArtifactSource> {
    let from = match recipe(artifact) {
        Some(recipe) => prepared.content(&recipe),
        None => blobs.path(&artifact.file.clone().unwrap_or_default())?,
    };
    let (is_directory, is_executable) = (artifact.kind() == Kind::Archive, artifact.kind() == Kind::Executable);
    Ok(ArtifactSource { name: artifact.name.clone(), from, is_directory, is_executable })
}
