//! The key `image`.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use cairn_model::error::Fault;
use cairn_model::proto::v1::Image;
use cairn_model::rules::package::FILE_TRANSPORTS;
use schemars::JsonSchema;
use serde::Deserialize;

use super::blob;

/// A container image.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageFile {
    /// Reference with a tag or `@sha256:…`, or skopeo's `oci:DIR:TAG`, `oci-archive:FILE`, `docker-archive:FILE`,
    /// `docker-daemon:NAME` or `containers-storage:NAME`. A digest that a job of the namespace has needs no registry. A
    /// registry on loopback needs no TLS; for others see skopeo's `registries.conf`.
    pub name: String,
    /// Key with the value `USER:PASSWORD`, which is read with your permissions. Default: your `skopeo login` or `docker
    /// login`, also from a credential store.
    pub credentials: Option<String>,
    /// Replaces the image's entrypoint, and drops its command; `[]` for none.
    pub entrypoint: Option<Vec<String>>,
    /// USER or USER:GROUP. Default: the image's.
    pub user: Option<String>,
    /// "linux/amd64" or "linux/arm64"; only such workers run it. Default: that of your machine, or the workers' if none has
    /// that.
    pub platform: Option<String>,
    /// With false, the program is process 1: it gets only the signals that it handles, and must reap orphans. Default:
    /// true.
    init: Option<bool>,
    /// Only mounts can be written.
    #[serde(default)]
    read_only: bool,
    /// Paths that get an empty file system in memory, such as "/run:size=64m,uid=101".
    #[serde(default)]
    pub tmpfs: Vec<String>,
    /// Capabilities that its root lacks, such as "CHOWN".
    #[serde(default)]
    drop_capabilities: Vec<String>,
    /// What `job export` has recorded of the image. Remove it to pull again.
    pinned: Option<PinnedImage>,
    /// The name with its path resolved, if it has one.
    #[serde(skip)]
    pub local: Option<String>,
    /// What the tag is to mean, whatever its registry says.
    #[serde(skip)]
    pub kept: Option<cairn_model::proto::v1::PulledImage>,
    /// The job gets the image's configuration even if that is read from a file.
    #[serde(skip)]
    pub is_remembered: bool,
    /// The task has a `kill_signal`, which may be the default.
    #[serde(skip)]
    pub has_kill_signal: bool,
    /// The task is an instance of a service.
    #[serde(skip)]
    pub is_service: bool,
    /// The task has no health check if the image has none.
    #[serde(skip)]
    pub may_lack_check: bool,
}

impl FromStr for ImageFile {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Ok(Self { name: name.into(), ..Self::default() })
    }
}

/// What was read from the registry. With it, the command includes the entrypoint, and no registry is called.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct PinnedImage {
    name: String,
    digest: String,
    architecture: String,
    layers: Vec<PathBuf>,
    env: Vec<String>,
    dir: String,
    stop_signal: u32,
}

impl ImageFile {
    pub(super) fn move_to(&mut self, dir: &Path) {
        let moved =
            |transport: &&str| Some(format!("{transport}{}", dir.join(self.name.strip_prefix(transport)?).display()));
        self.local = FILE_TRANSPORTS.iter().find_map(moved);
    }

    /// What the file says of the image, without its content.
    pub fn settings(&self) -> Image {
        Image {
            name: self.name.clone(),
            user: self.user.clone().unwrap_or_default(),
            without_init: self.init == Some(false),
            is_read_only: self.read_only,
            tmpfs: self.tmpfs.clone(),
            drop_capabilities: self.drop_capabilities.clone(),
            ..Image::default()
        }
    }

    /// The whole image, if the file has it pinned.
    pub fn stored(&self) -> Result<Option<Image>, Fault> {
        let Some(PinnedImage { name, digest, architecture, layers, env, dir, stop_signal }) = self.pinned.clone()
        else {
            return Ok(None);
        };
        if name != self.name {
            return Err(Fault::new(format!("image.pinned is that of {name:?}; to pull {:?}, remove it", self.name)));
        }
        if self.platform.is_some() || self.entrypoint.as_ref().is_some_and(|words| !words.is_empty()) {
            return Err(Fault::new("image.pinned goes with neither a platform nor an entrypoint"));
        }
        let layers = layers
            .iter()
            .map(|it| blob::parse(it).ok_or_else(|| blob::needed("image.pinned.layers")))
            .collect::<Result<_, _>>()?;
        Ok(Some(Image { digest, architecture, layers, env, dir, stop_signal, ..self.settings() }))
    }
}
