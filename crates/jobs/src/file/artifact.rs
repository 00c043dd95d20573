//! An entry of `artifacts`.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use cairn_model::error::Fault;
use cairn_model::proto::v1::Artifact;
use cairn_model::proto::v1::artifact::Kind;
use cairn_model::rules::package::check_artifact_name;
use cairn_model::rules::vm::check_hash;
use schemars::JsonSchema;
use serde::Deserialize;

use super::blob;
use super::package::plain;

/// The endings of the archives that are unpacked by default.
const ARCHIVES: [&str; 6] = [".tar.gz", ".tgz", ".tar.zst", ".tzst", ".tar", ".zip"];
const UNSUPPORTED: [&str; 4] = [".tar.xz", ".txz", ".tar.bz2", ".7z"];

/// A file or directory that is shipped to the worker.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ArtifactFile {
    /// File, directory or blob.
    pub path: Option<PathBuf>,
    /// HTTP or HTTPS, with the system's CAs and the usual proxy variables.
    pub url: Option<String>,
    /// Hash that it must have. A URL is not downloaded if the cluster has that hash, so change both together.
    sha256: Option<String>,
    /// Name on the worker. Default: its own, without an archive's ending.
    name: Option<String>,
    /// Whether it is an archive. Default: by the endings `.tar`, `.tar.gz`, `.tgz`, `.tar.zst`, `.tzst` and `.zip`.
    unpack: Option<bool>,
    /// Whether a file may be executed. Default: as on this machine, and true for a URL or a blob.
    executable: Option<bool>,
}

impl FromStr for ArtifactFile {
    type Err = String;

    /// Reads `PATH`, `URL` or `URL#sha256=HASH`.
    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains("://") {
            return Ok(Self { path: Some(text.into()), ..Self::default() });
        }
        let (url, sha256) = text.split_once("#sha256=").map_or((text, None), |(url, hash)| (url, Some(hash.into())));
        Ok(Self { url: Some(url.into()), sha256, ..Self::default() })
    }
}

impl ArtifactFile {
    pub(super) fn move_to(&mut self, dir: &Path) {
        // An empty path would become the whole directory.
        self.path
            .iter_mut()
            .filter(|path| !path.as_os_str().is_empty() && blob::parse(path).is_none())
            .for_each(|path| *path = dir.join(&*path));
    }

    /// What it is called where it comes from.
    pub fn source_name(&self) -> String {
        match (&self.path, &self.url) {
            (Some(path), _) => path.file_name().unwrap_or_default().to_string_lossy().into(),
            (None, url) => {
                let path = url.iter().flat_map(|url| url.parse::<http::Uri>()).map(|url| url.path().to_owned());
                let last = path.collect::<String>().rsplit('/').next().unwrap_or_default().to_owned();
                percent_encoding::percent_decode_str(&last).decode_utf8_lossy().into()
            }
        }
    }

    /// Its name without the ending of an archive, if it has one.
    fn stem(&self) -> Option<String> {
        let name = self.source_name();
        let ending = ARCHIVES.into_iter().find(|ending| name.to_ascii_lowercase().ends_with(ending))?;
        Some(name[..name.len() - ending.len()].into())
    }

    /// What it is called on the worker.
    pub fn name(&self) -> String {
        let stem = self.stem().filter(|_| self.unpack != Some(false));
        self.name.clone().or(stem).unwrap_or_else(|| self.source_name())
    }

    /// The place of a program among the artifacts, if it is in this one: by the name on the worker, or by its `local` path.
    pub(super) fn find(&self, written: &Path, local: &Path) -> Option<String> {
        let name = self.name();
        let by_name = written.strip_prefix(&name).ok().filter(|_| !name.is_empty() && written.is_relative());
        let rest =
            by_name.or_else(|| local.strip_prefix(plain(self.path.as_ref()?)).ok().filter(|it| it.is_relative()))?;
        Some(plain(&Path::new(&name).join(rest)).to_string_lossy().into())
    }

    /// What a file becomes on the worker, given the default of `executable`.
    pub fn kind(&self, is_executable: bool) -> Kind {
        match (self.unpack.unwrap_or(self.stem().is_some()), self.executable.unwrap_or(is_executable)) {
            (true, _) => Kind::Archive,
            (false, true) => Kind::Executable,
            (false, false) => Kind::File,
        }
    }

    /// The pinned artifact, if its path is a blob.
    pub fn stored(&self) -> Result<Option<Artifact>, Fault> {
        let Some(file) = self.path.as_deref().and_then(blob::parse) else { return Ok(None) };
        let name = self.name();
        match self.check(&name)? {
            Some(hash) if hash != file.hash => {
                Err(Fault::new(format!("the SHA-256 of {name} is {}, not {hash}", file.hash)))
            }
            _ => Ok(Some(Artifact { name, file: Some(file), kind: self.kind(true).into() })),
        }
    }

    /// Checks what needs no file. Returns the hash that it must have.
    pub fn check(&self, name: &str) -> Result<Option<String>, Fault> {
        let is_web = |url: &str| ["http://", "https://"].iter().any(|scheme| url.starts_with(scheme));
        if self.path.is_some() == self.url.is_some() || self.url.as_deref().is_some_and(|url| !is_web(url)) {
            return Err(Fault::new("write either a path, or a url that begins with http:// or https://"));
        }
        if let Some((_, fragment)) = self.url.as_ref().and_then(|url| url.split_once('#')) {
            return Err(Fault::new(format!("#{fragment} is not understood; write #sha256=HASH, or sha256 beside url")));
        }
        if name.is_empty() {
            return Err(Fault::new("it has no name; write it as a table with name = \"...\""));
        }
        check_artifact_name(name).map_err(|reject| Fault::new(format!("{reject}; set one with name = \"...\"")))?;
        let source_name = self.source_name();
        if let Some(ending) =
            UNSUPPORTED.iter().find(|ending| source_name.ends_with(*ending) && self.unpack != Some(false))
        {
            let known = ARCHIVES.join(" ");
            return Err(Fault::new(format!(
                "{ending} cannot be unpacked; use one of {known}, or write unpack = false"
            )));
        }
        let hash = self.sha256.as_ref().map(|hash| hash.trim_start_matches("sha256:").to_ascii_lowercase());
        match hash {
            Some(hash) if check_hash("", &hash).is_err() => {
                Err(Fault::new(format!("sha256 = {hash:?}: write 64 hexadecimal digits")))
            }
            hash => Ok(hash),
        }
    }
}
