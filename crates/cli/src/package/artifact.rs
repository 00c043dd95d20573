//! Pins an artifact: a file or directory of this machine, or a URL.

use cairn_drivers::source::{self, Local, download};
use cairn_drivers::storage::archive;
use cairn_jobs::file::artifact::ArtifactFile;
use cairn_model::error::{Context, Fault};
use cairn_model::limits::ARTIFACT_BYTES_MAX;
use cairn_model::proto::v1::Artifact;
use cairn_model::proto::v1::artifact::Kind;
use cairn_sdk::client::Client;

use super::{add, stored, unread_file};
use crate::Failure;
use crate::upload::Sources;

pub(super) async fn pin(
    artifact: &ArtifactFile,
    client: Option<&Client>,
    sources: &mut Sources,
) -> Result<Artifact, Failure> {
    if let Some(stored) = artifact.stored()? {
        return Ok(stored);
    }
    let (name, source_name) = (artifact.name(), artifact.source_name());
    let origin =
        artifact.path.as_ref().map(|path| path.display().to_string()).or(artifact.url.as_deref().map(without_secrets));
    let what = || format!("read the artifact {}", origin.clone().unwrap_or_default());
    let expected = artifact.check(&name).context(what)?;
    let kind = |local| match local {
        Local::Directory => Kind::Archive,
        Local::Executable => artifact.kind(true),
        Local::File => artifact.kind(false),
    };
    let (held, local) = match (&artifact.path, &artifact.url) {
        (Some(path), _) => source::open(path).context(what)?,
        (None, url) => {
            let Some(client) = client else {
                return Ok(Artifact { name, file: Some(unread_file()), kind: kind(Local::Executable).into() });
            };
            // HTTP has no execute bit, and a file that is downloaded is most often a program.
            if let Some(hash) = &expected
                && let Some(file) = stored(client, hash, source_name.clone()).await?
            {
                return Ok(Artifact { name, file: Some(file), kind: kind(Local::Executable).into() });
            }
            tell!("downloading {source_name}");
            (download::get(url.as_deref().unwrap_or_default(), ARTIFACT_BYTES_MAX).context(what)?, Local::Executable)
        }
    };
    let path = held.path();
    let file = add(sources, held, source_name, ARTIFACT_BYTES_MAX).context(what)?;
    match expected {
        Some(hash) if hash != file.hash => {
            Err(Fault::new(format!("its SHA-256 is {}, not {hash}", file.hash))).context(what)?
        }
        None if artifact.url.is_some() => tell!("warning: {name} is not verified; add sha256 = \"{}\"", file.hash),
        _ => {}
    }
    if kind(local) == Kind::Archive {
        archive::artifact::check(&path).context(what)?;
    }
    Ok(Artifact { name, file: Some(file), kind: kind(local).into() })
}

/// A URL without its password and its query, which often is a signature.
fn without_secrets(url: &str) -> String {
    let (scheme, rest) = url.split('?').next().unwrap_or(url).split_once("://").unwrap_or(("", url));
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    format!("{scheme}://{}/{path}", authority.rsplit('@').next().unwrap_or(authority))
}
