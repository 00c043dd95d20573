//! The key `image`.

use std::path::Path;
use std::str::FromStr;

use cairn_drivers::driver::container::architecture;
use cairn_drivers::source::registry::{Description, FILE_TRANSPORTS, Reference};
use cairn_model::error::{AuthReject, Context, Fault, Reject};
use cairn_model::limits::ARTIFACT_BYTES_MAX;
use cairn_model::proto::v1::{File, Image, TaskOptions, TaskSpec};
use cairn_sdk::client::{Client, ClientError};
use nix::sys::signal::Signal;
use serde::Deserialize;

use super::{add, stored};
use crate::Failure;
use crate::units::signal;
use crate::upload::Sources;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImageFile {
    name: String,
    /// The key whose value is `USER:PASSWORD`.
    credentials: Option<String>,
    entrypoint: Option<Vec<String>>,
    user: Option<String>,
    platform: Option<String>,
    /// The name with its path resolved, if it has one.
    #[serde(skip)]
    local: Option<String>,
    /// The task has a `kill_signal`, which may be the default.
    #[serde(skip)]
    pub(crate) has_kill_signal: bool,
}

impl FromStr for ImageFile {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Ok(Self { name: name.into(), ..Self::default() })
    }
}

fn layer_name(hash: &str) -> String {
    format!("layer {hash:.12}")
}

impl ImageFile {
    pub(super) fn move_to(&mut self, dir: &Path) {
        let moved =
            |transport: &&str| Some(format!("{transport}{}", dir.join(self.name.strip_prefix(transport)?).display()));
        self.local = FILE_TRANSPORTS.iter().find_map(moved);
    }

    /// The task gets the image's entrypoint, and its command and stop signal by default.
    pub(super) async fn pin(
        &self,
        client: &Client,
        (task, options): (&mut TaskSpec, &mut TaskOptions),
        sources: &mut Sources,
    ) -> Result<Image, Failure> {
        let what = || format!("read the image {}", self.name);
        let (Description { digest, config, .. }, layers) = self.read(client, sources).await?;
        if config.os != "linux" {
            Err(Fault::new(format!("it is for {:?}, not for linux", config.os))).context(what)?;
        }
        // skopeo chooses only among the images of an index.
        let own = format!("linux/{}", config.architecture);
        if let Some(platform) = self.platform.as_ref().filter(|platform| **platform != own) {
            Err(Fault::new(format!("it is for {own}, and platform is {platform}"))).context(what)?;
        }
        let process = config.config.unwrap_or_default();
        // As with Docker, another entrypoint also drops the image's command.
        let default = process.cmd.filter(|_| self.entrypoint.is_none()).unwrap_or_default();
        let arguments = if task.command.is_empty() { default } else { std::mem::take(&mut task.command) };
        task.command = [self.entrypoint.clone().or(process.entrypoint).unwrap_or_default(), arguments].concat();
        if task.command.is_empty() {
            Err(Fault::new("it has no entrypoint and no command; give the task a command")).context(what)?;
        }
        if let Some(text) = process.stop_signal.filter(|text| !text.is_empty() && !self.has_kill_signal) {
            let numbered = text.parse::<i32>().ok().and_then(|number| Signal::try_from(number).ok());
            let name = signal(numbered.map_or(&text, |signal| signal.as_str()));
            let name = name.map_err(|why| Fault::new(format!("its stop signal {why} as kill_signal"))).context(what)?;
            options.kill_signal = if name == "TERM" { String::new() } else { name };
        }
        Ok(Image {
            name: self.name.clone(),
            digest,
            layers,
            architecture: config.architecture,
            env: process.env.unwrap_or_default(),
            user: self.user.clone().or(process.user).unwrap_or_default(),
            dir: Path::new("/").join(process.working_dir.unwrap_or_default()).display().to_string(),
        })
    }

    /// Describes the image, and pulls it unless the cluster has all its layers.
    async fn read(&self, client: &Client, sources: &mut Sources) -> Result<(Description, Vec<File>), Failure> {
        let what = || format!("read the image {}", self.name);
        let reference = self.reference(client).await?;
        let mut pinned = None;
        if let Some(found) = reference.inspect().context(what)? {
            let mut layers = Vec::new();
            for hash in &found.layers {
                layers.extend(stored(client, hash, layer_name(hash)).await?);
            }
            if layers.len() == found.layers.len() {
                return Ok((found, layers));
            }
            tell!("pulling {} ({} layers)", self.name, found.layers.len());
            pinned = Some(found.digest);
        }
        let (found, files) = reference.pull(pinned.as_deref()).context(what)?;
        let mut layers = Vec::new();
        for (hash, held) in found.layers.iter().zip(files) {
            let file = add(sources, held, layer_name(hash), ARTIFACT_BYTES_MAX).context(what)?;
            if file.hash != *hash {
                Err(Fault::new(format!("its layer {hash} has the SHA-256 {}", file.hash))).context(what)?;
            }
            layers.push(file);
        }
        Ok((found, layers))
    }

    async fn reference(&self, client: &Client) -> Result<Reference, Failure> {
        let architecture = match &self.platform {
            Some(platform) => platform.strip_prefix("linux/").filter(|rest| !rest.is_empty() && !rest.contains('/')),
            None => Some(architecture()),
        };
        let wrong = || {
            Failure::usage(format!(
                "image.platform = {:?}: write linux/amd64 or linux/arm64",
                self.platform.clone().unwrap_or_default()
            ))
        };
        let architecture = architecture.ok_or_else(wrong)?;
        let mut login = None;
        if let Some(text) = &self.credentials {
            // What is written here instead of a key may be the password, so no error repeats it.
            let key = text.strip_prefix("{key:").and_then(|rest| rest.strip_suffix('}'));
            let key =
                key.ok_or_else(|| Failure::usage("image.credentials: write a key, as in \"{key:/secrets/registry}\""))?;
            let refused = |why: &str| Failure::Refused(format!("image.credentials: the key {key} {why}"));
            login = Some(match client.get(key.to_owned()).await {
                Err(ClientError::Rejected(Reject::Auth(AuthReject::Denied))) => {
                    return Err(refused("is not yours to read"));
                }
                Ok(None) => return Err(refused("does not exist")),
                row => {
                    row?.filter(|row| row.value.contains(&b':')).ok_or_else(|| refused("is not USER:PASSWORD"))?.value
                }
            });
        }
        let name = self.local.as_deref().unwrap_or(self.name.trim_start_matches("docker://"));
        let reference = Reference::new(name, architecture, login.as_deref().map(<[u8]>::trim_ascii_end));
        Ok(reference.context(|| format!("read the image {}", self.name))?)
    }
}
