//! Reads container images with skopeo, which knows registries, their logins and mirrors, and local archives.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use cairn_model::rules::package::FILE_TRANSPORTS;
use cairn_model::rules::vm::check_hash;
use cairn_sys::process::child::output_within;
use cairn_sys::terminal::stderr::tell;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Held;
use super::docker_login::{self, HUB, Login};
use crate::storage::user_files::digest;

const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
const COPY_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The pauses before a download that has broken off is tried again, in seconds.
const RETRY_PAUSES: [u64; 4] = [1, 2, 4, 8];
const DAEMON_TRANSPORTS: [&str; 2] = ["docker-daemon:", "containers-storage:"];

/// An image, and how to reach it.
pub struct Reference {
    name: String,
    architecture: String,
    /// The login in the format of `--authfile`.
    login: Option<Held>,
}

/// What a name means in its registry.
pub struct Resolved {
    /// The digest of the manifest for the platform.
    pub manifest: String,
    /// The digest of the index that lists it, if there is one.
    pub index: Option<String>,
    /// The manifest, if it has been read.
    content: Option<Manifest>,
}

/// An image's manifest, or an index of manifests (OCI Image Format Specification 1.1).
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
    manifests: Option<Vec<Descriptor>>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Descriptor {
    digest: String,
    platform: Platform,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
    variant: String,
}

/// Whether a name is that of a file, or of a daemon's image on this machine.
pub fn is_local(name: &str) -> bool {
    FILE_TRANSPORTS.iter().chain(&DAEMON_TRANSPORTS).any(|transport| name.starts_with(transport))
}

/// What an image is at one moment.
#[derive(Clone)]
pub struct Description {
    /// The manifest's digest with its algorithm, as in `sha256:<hex>`.
    pub digest: String,
    /// The SHA-256 of each layer.
    pub layers: Vec<String>,
    /// The image's platform and the defaults for its process.
    pub config: Config,
}

/// The parts of an OCI image configuration that Cairn reads.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The operating system, such as `linux`; empty if the image names none.
    pub os: String,
    /// The CPU architecture by its OCI name, such as `amd64`; empty if the image names none.
    pub architecture: String,
    /// The defaults for the container's process, if the image has any.
    pub config: Option<Process>,
}

/// An image's execution defaults: the `config` object of its OCI configuration.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Process {
    /// The program and the arguments that come before `cmd`.
    pub entrypoint: Option<Vec<String>>,
    /// The default arguments of the entrypoint, or the whole command if there is no entrypoint.
    pub cmd: Option<Vec<String>>,
    /// Environment variables, each as `NAME=value`.
    pub env: Option<Vec<String>>,
    /// The user to run as, written `user` or `user:group`, by name or by id.
    pub user: Option<String>,
    /// The directory inside the container in which the process starts.
    pub working_dir: Option<String>,
    /// The signal that asks the process to stop, such as `SIGTERM`.
    pub stop_signal: Option<String>,
    /// Its keys are the directories that the program keeps data in.
    pub volumes: Option<BTreeMap<String, Value>>,
    /// Docker's `HEALTHCHECK`.
    pub healthcheck: Option<Healthcheck>,
    /// What runs a command that is one text.
    pub shell: Option<Vec<String>>,
}

/// An image's own health check. Times are in nanoseconds, and 0 stands for Docker's default.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Healthcheck {
    /// `CMD` and a command, `CMD-SHELL` and a text, or `NONE`.
    pub test: Option<Vec<String>>,
    /// Between two checks.
    pub interval: u64,
    /// For one check.
    pub timeout: u64,
    /// For the program to come up.
    pub start_period: u64,
    /// The failures in a row that make it unhealthy.
    pub retries: u32,
}

impl Reference {
    /// `credentials` are `USER:PASSWORD`. Without them, skopeo uses this user's own login.
    pub fn new(name: &str, architecture: &str, credentials: Option<&[u8]>) -> io::Result<Self> {
        let mut reference = Self { name: name.into(), architecture: architecture.into(), login: None };
        let host = reference.host().unwrap_or(HUB).to_owned();
        let basic = |credentials: &[u8]| json!({ "auth": base64::prelude::BASE64_STANDARD.encode(credentials) });
        let login = match credentials {
            Some(_) if reference.host().is_none() => {
                return Err(io::Error::other("with credentials, begin it with the registry"));
            }
            Some(credentials) => Some(basic(credentials)),
            None if reference.is_local() => None,
            // A public image needs no login.
            None => docker_login::find(&host)
                .unwrap_or_else(|error| {
                    tell(format_args!("warning: cannot read Docker's login for {host} from its credsStore: {error}"));
                    None
                })
                .map(|Login { username, secret }| match &*username {
                    "<token>" => json!({ "auth": basic(b"<token>:")["auth"], "identitytoken": secret }),
                    _ => basic(format!("{username}:{secret}").as_bytes()),
                }),
        };
        if let Some(login) = login {
            reference
                .login
                .insert(Held::in_memory()?)
                .file
                .write_all(json!({ "auths": { host: login } }).to_string().as_bytes())?;
        }
        Ok(reference)
    }

    fn is_local(&self) -> bool {
        is_local(&self.name)
    }

    fn host(&self) -> Option<&str> {
        let (first, _) = self.name.split_once('/').filter(|_| !self.is_local())?;
        (first == "localhost" || first.contains(['.', ':'])).then_some(first)
    }

    /// The argument for skopeo, which refuses a tag beside a digest.
    fn source(&self, digest: Option<&str>) -> String {
        let (tagged, own) = self.name.split_once('@').map_or((&*self.name, None), |(name, own)| (name, Some(own)));
        let repository = tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(tagged, |(name, _)| name);
        match digest.or(own) {
            Some(digest) => format!("docker://{repository}@{digest}"),
            None => format!("docker://{tagged}"),
        }
    }

    fn skopeo(&self, verb: &str, arguments: &[&str], timeout: Duration) -> io::Result<Vec<u8>> {
        let mut command = Command::new("skopeo");
        command.args(["--override-os", "linux", "--override-arch", &self.architecture, verb]);
        let prefix = if verb == "copy" { "--src-" } else { "--" };
        // A registry on this machine needs no TLS, as with Docker.
        let host = self.host().map(|host| host.rsplit_once(':').map_or(host, |(host, _)| host)).unwrap_or_default();
        if host == "localhost"
            || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
        {
            command.arg(format!("{prefix}tls-verify=false"));
        }
        if let Some(login) = &self.login {
            command.arg(format!("{prefix}authfile={}", login.path_for_child().display()));
        }
        output_within(command.args(arguments).stdin(Stdio::null()), timeout).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                let installer = if cfg!(target_os = "macos") { "brew" } else { "apt" };
                io::Error::other(format!("this needs skopeo on this machine: {installer} install skopeo"))
            }
            kind => io::Error::new(kind, message(&error.to_string())),
        })
    }

    fn read_raw(&self, options: &[&str], digest: Option<&str>) -> io::Result<Vec<u8>> {
        let source = self.source(digest);
        self.skopeo("inspect", &[options, &["--raw", "--retry-times=2", &source]].concat(), INSPECT_TIMEOUT)
    }

    /// Asks the registry what the name means, in one request for a manifest.
    pub fn resolve(&self) -> io::Result<Resolved> {
        let raw = self.read_raw(&[], None)?;
        let own = format!("sha256:{}", crate::storage::user_files::digest_of(&raw));
        let content: Manifest = parse(&raw)?;
        let Some(listed) = &content.manifests else {
            return Ok(Resolved { manifest: own, index: None, content: Some(content) });
        };
        let is_wanted = |it: &&Descriptor| it.platform.os == "linux" && it.platform.architecture == self.architecture;
        // Every CPU of an architecture runs its first variant.
        let found = listed.iter().filter(is_wanted).min_by_key(|it| !["", "v1", "v8"].contains(&&*it.platform.variant));
        // An index may have one image without a platform.
        let only = listed.iter().find(|it| it.platform.architecture.is_empty());
        let Some(found) = found.or(only) else {
            let platforms = listed.iter().map(|it| format!("{}/{}", it.platform.os, it.platform.architecture));
            let platforms = Vec::from_iter(platforms.filter(|it| it != "unknown/unknown")).join(", ");
            return Err(io::Error::other(format!(
                "it has no image for linux/{}, but for {platforms:.300}",
                self.architecture
            )));
        };
        hash_of(&found.digest)?;
        Ok(Resolved { manifest: found.digest.clone(), index: Some(own), content: None })
    }

    /// Reads the manifest and the configuration of what [`Self::resolve`] has found, and no layer.
    pub fn inspect(&self, resolved: &Resolved) -> io::Result<Description> {
        let digest = Some(&*resolved.manifest);
        let manifest = match &resolved.content {
            Some(manifest) => manifest.clone(),
            None => parse(&self.read_raw(&[], digest)?)?,
        };
        if manifest.config.digest.is_empty() {
            return Err(io::Error::other("it is no container image: its manifest names no configuration"));
        }
        let layers = manifest.layers.iter().map(|layer| hash_of(&layer.digest)).collect::<io::Result<_>>()?;
        let config = parse(&self.read_raw(&["--config"], digest)?)?;
        Ok(Description { digest: resolved.manifest.clone(), layers, config })
    }

    /// Downloads the layers `wanted` of the image that [`Self::inspect`] has found, and no others.
    pub fn pull(&self, found: &Description, wanted: &[&String]) -> io::Result<Vec<Held>> {
        let layout = tempfile::tempdir()?;
        let blobs = layout.path().join("blobs/sha256");
        fs::create_dir_all(&blobs)?;
        // skopeo skips a layer whose file exists. So a second try also keeps what the first has finished.
        found
            .layers
            .iter()
            .filter(|hash| !wanted.contains(hash))
            .try_for_each(|hash| fs::write(blobs.join(hash), "-"))?;
        let (from, to) = (self.source(Some(&found.digest)), format!("oci:{}:image", layout.path().display()));
        let arguments = ["--quiet", "--remove-signatures", "--dest-oci-accept-uncompressed-layers", &from, &to];
        let mut pauses = RETRY_PAUSES.into_iter();
        while let Err(error) = self.skopeo("copy", &arguments, COPY_TIMEOUT) {
            let Some(seconds) = pauses.next().filter(|_| error.kind() != io::ErrorKind::TimedOut) else {
                return Err(error);
            };
            tell(format_args!("warning: {error}; trying again"));
            std::thread::sleep(Duration::from_secs(seconds));
        }
        wanted.iter().map(|hash| Held::rescue(&blobs.join(hash))).collect()
    }

    /// Reads an image of this machine. Returns it with all its layers.
    pub fn read_local(&self) -> io::Result<(Description, Vec<Held>)> {
        let temporary = tempfile::tempdir()?;
        let dir: &Path = temporary.path();
        self.skopeo("copy", &["--quiet", &self.name, &format!("dir:{}", dir.display())], COPY_TIMEOUT)?;
        let manifest: Manifest = parse(&fs::read(dir.join("manifest.json"))?)?;
        let layers: Vec<String> = manifest.layers.iter().map(|it| hash_of(&it.digest)).collect::<io::Result<_>>()?;
        let files = layers.iter().map(|hash| Held::rescue(&dir.join(hash))).collect::<io::Result<_>>()?;
        let config = parse(&fs::read(dir.join(hash_of(&manifest.config.digest)?))?)?;
        let own = format!("sha256:{}", digest(&dir.join("manifest.json"))?.0);
        Ok((Description { digest: own, layers, config }, files))
    }
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> io::Result<T> {
    serde_json::from_slice(json).map_err(|error| io::Error::other(format!("it is no container image: {error}")))
}

fn hash_of(digest: &str) -> io::Result<String> {
    let hash = digest.strip_prefix("sha256:").filter(|hash| check_hash("", hash).is_ok());
    hash.map(str::to_owned)
        .ok_or_else(|| io::Error::other(format!("it has the digest {digest:?}, which is no SHA-256")))
}

/// The message in a line of skopeo's log.
fn message(line: &str) -> String {
    let text = line.split_once(" msg=\"").map_or(line, |(_, text)| text.trim_end_matches('"')).replace("\\\"", "\"");
    // It says this of any failure to reach an image.
    let cause = text.strip_prefix("Error parsing image name \"").and_then(|rest| rest.split_once("\": "));
    cause.map_or(&*text, |(_, cause)| cause).into()
}
