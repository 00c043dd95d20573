//! A service's volumes, bind mounts, secrets and configs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_model::limits::{SECRET_BYTES_MAX, TEMPLATES_BYTES_MAX};
use serde_json::{Value, json};

use crate::Checkout;
use crate::fields::Fields;
use crate::load::{Project, absolute, label};
use crate::volumes::Stored;

/// Files that images mount to get the host's time zone.
const TIME_ZONE: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// What a project declares at its top.
pub(crate) struct Declared {
    /// By their keys in the file: the name of each directory, and its name under Docker.
    volumes: BTreeMap<String, (String, String)>,
    secrets: BTreeMap<String, Content>,
    configs: BTreeMap<String, Content>,
    /// Whether its secrets become sealed secrets, and not keys.
    seals: bool,
}

enum Content {
    File(PathBuf),
    Text(String),
    /// An external one is this key of the store.
    Key(String),
    /// Or this sealed secret.
    Sealed(String),
    Missing(String),
}

/// What a container has at a path.
#[derive(Clone)]
#[allow(missing_docs)] // the variants are Compose's terms
pub enum Mounted {
    Volume {
        name: String,
        is_read_only: bool,
        origin: Origin,
    },
    /// A path in the project, until `binds` has decided what becomes of it.
    Local {
        path: PathBuf,
        is_read_only: bool,
    },
    Host {
        path: String,
        is_read_only: bool,
    },
    /// A path in the project whose files are sent with the job.
    Shipped {
        path: PathBuf,
        is_file: bool,
    },
    /// With its options.
    Tmpfs(String),
    File {
        text: Text,
        owner: Option<String>,
        mode: u32,
    },
}

/// Where a volume's data is under Docker.
#[derive(Clone)]
#[allow(missing_docs)] // the variants are Compose's terms
pub enum Origin {
    Anonymous,
    Named { key: String, docker_name: String },
    Directory(PathBuf),
}

/// The contents of a template.
#[derive(Clone)]
#[allow(missing_docs)] // the variants are Compose's terms
pub enum Text {
    Plain(String),
    Key(String),
    Sealed(String),
    /// It is stored in a key or a sealed secret, and never in a job.
    Secret {
        name: String,
        value: Bytes,
        is_sealed: bool,
    },
}

impl Declared {
    pub(crate) fn take(top: &mut Fields<'_>, project: &Project, stored: &mut Stored) -> Self {
        let mut volumes = BTreeMap::<String, (String, String)>::new();
        for (key, mut volume) in top.tables("volumes") {
            volume.parsed("driver", "local", |it| (it == "local").then_some(()));
            volume.refuse("driver_opts", "mount that file system on a worker, and name its path in the service");
            volume.ignore("labels", "volumes have no labels");
            let mut name = volume.text("name");
            let is_external = if volume.is_table("external") {
                name = volume.table("external").text("name").or(name);
                true
            } else {
                volume.flag("external") == Some(true)
            };
            if !is_external && name.is_some() {
                let name = format!("{}_{key}", project.docker_name);
                volume.warn(
                    "name",
                    format_args!("it serves only for an import; other projects find the volume as {name}"),
                );
            }
            let name = name.unwrap_or(if is_external { key.clone() } else { format!("{}_{key}", project.docker_name) });
            let directory = if is_external { stored.link_external(&label(&name)) } else { label(&key) };
            if let Some((other, _)) = volumes.iter().find(|(_, (other, _))| *other == directory) {
                top.error(
                    "volumes",
                    format_args!(
                        "{other} and {key} would both be the directory {directory}; give your own another name"
                    ),
                );
            }
            volumes.insert(key, (directory, name));
        }
        let seals = top.flag("x-cairn-seal-secrets").unwrap_or(false);
        let [secrets, configs] = ["secrets", "configs"].map(|kind| {
            top.tables(kind)
                .into_iter()
                .map(|(name, it)| (name.clone(), Content::take(kind, name, it, project, seals)))
                .collect()
        });
        Self { volumes, secrets, configs, seals }
    }

    /// Takes a service's mounts, by path. Of two at one path the later counts, as when files are merged.
    pub(crate) fn take_mounts(
        &self,
        name: &str,
        service: &mut Fields<'_>,
        project: &Project,
    ) -> BTreeMap<String, Mounted> {
        let mut all = BTreeMap::new();
        let mut add = |path: &Path, what| all.insert(absolute(&Path::new("/").join(path)).display().to_string(), what);
        for entry in service.texts("tmpfs") {
            let (path, options) = entry.split_once(':').unwrap_or((&entry, ""));
            add(Path::new(path), Mounted::Tmpfs(options.into()));
        }
        let mut volumes = BTreeMap::new();
        for mut entry in service.entries("volumes", expand_volume) {
            let target = entry.text("target").unwrap_or_default();
            volumes.insert(target, entry).iter_mut().for_each(|replaced| drop(replaced.take_all()));
        }
        for (target, entry) in volumes {
            self.take_volume(name, &target, entry, project).map(|what| add(Path::new(&target), what));
        }
        for (kind, declared, dir) in [("secrets", &self.secrets, "/run/secrets"), ("configs", &self.configs, "/")] {
            for mut entry in service.entries(kind, |source| json!({ "source": source })) {
                let source = entry.text("source").unwrap_or_default();
                let target = Path::new(dir).join(entry.text("target").unwrap_or(source.clone()));
                let missing = Content::Missing(format!("it is not declared under {kind} at the top"));
                match declared.get(&source).unwrap_or(&missing).mount(
                    &*project.checkout,
                    &mut entry,
                    (kind == "secrets").then_some(&source),
                    self.seals,
                ) {
                    Ok(what) => drop(add(&target, what)),
                    Err(why) => entry.error("source", format_args!("{source}: {why}")),
                }
            }
        }
        all
    }

    fn take_volume(&self, service: &str, target: &str, mut entry: Fields<'_>, project: &Project) -> Option<Mounted> {
        let (kind, source) = (entry.text("type").unwrap_or_default(), entry.text("source"));
        let is_read_only = entry.flag("read_only").unwrap_or(false);
        entry.take("consistency");
        let mut tmpfs = entry.table("tmpfs");
        let size = tmpfs.text("size").map(|size| format!("size={}", size.trim_end_matches(['b', 'B'])));
        let options =
            Vec::from_iter(size.into_iter().chain(take_mode(&mut tmpfs).map(|mode| format!("mode={mode:o}"))));
        entry.table("bind").take_set("create_host_path selinux propagation recursive");
        let mut volume = entry.table("volume");
        volume.ignore("nocopy labels", "a new volume gets what the image has at its path");
        volume.refuse("subpath", "declare a volume for each directory");
        if !target.starts_with('/') {
            entry.error("target", format_args!("{target:?}; write an absolute path"));
        }
        let why = match (&*kind, source) {
            ("tmpfs", _) => return Some(Mounted::Tmpfs(options.join(","))),
            ("volume", None) => {
                return Some(Mounted::Volume {
                    name: label(&format!("{service}-{target}")),
                    is_read_only,
                    origin: Origin::Anonymous,
                });
            }
            ("volume", Some(key)) if let Some((name, docker_name)) = self.volumes.get(&key).cloned() => {
                return Some(Mounted::Volume { name, is_read_only, origin: Origin::Named { key, docker_name } });
            }
            ("volume", Some(name)) => format!("{name} is not declared under volumes at the top; a path begins with ./"),
            ("bind", Some(path)) => match absolute(&project.dir.join(&path)) {
                _ if TIME_ZONE.contains(&&*path) => {
                    entry.warn("source", "ignored; for a time zone, set the variable TZ");
                    return None;
                }
                _ if path.ends_with("/docker.sock") => {
                    format!(
                        "{path}: Docker does not know Cairn's containers; for Traefik's labels see: cairn proxy enable --help"
                    )
                }
                _ if let Some(rest) = path.strip_prefix('~') => {
                    let home = home(project);
                    let path = absolute(Path::new(&format!("{home}/{rest}"))).display().to_string();
                    return Some(Mounted::Host { path, is_read_only });
                }
                local if path.starts_with('/') && !local.starts_with(&project.dir) => {
                    return Some(Mounted::Host { path: local.display().to_string(), is_read_only });
                }
                path => return Some(Mounted::Local { path, is_read_only }),
            },
            _ => format!("the type {kind:?} is not supported, or lacks its source; write volume, bind or tmpfs"),
        };
        entry.error("source", why);
        None
    }
}

/// What `~` means. It is the same with and without sudo, which only the first `up` may need.
fn home(project: &Project) -> String {
    let variables = &project.variables.values;
    match variables.get("SUDO_USER").and_then(|name| project.checkout.home_of(name)) {
        Some(home) => home.display().to_string(),
        None => variables.get("HOME").cloned().unwrap_or("/root".into()),
    }
}

/// Expands `[SOURCE:]TARGET[:OPTIONS]`.
fn expand_volume(text: &str) -> Value {
    let Some((source, rest)) = text.split_once(':') else { return json!({ "type": "volume", "target": text }) };
    let (target, options) = rest.split_once(':').unwrap_or((rest, ""));
    let has = |option| options.split(',').any(|it| it == option);
    let kind = if source.is_empty() || source.starts_with(['.', '/', '~']) { "bind" } else { "volume" };
    json!({ "type": kind, "source": source, "target": target, "read_only": has("ro"), "volume": { "nocopy": has("nocopy") } })
}

impl Content {
    fn take(kind: &str, name: String, mut fields: Fields<'_>, project: &Project, seals: bool) -> Self {
        fields.ignore("labels", "jobs have no labels");
        fields.refuse("driver driver_opts template_driver", "use file, environment or external");
        let name = fields.text("name").unwrap_or(name);
        match (fields.text("file"), fields.text("environment"), fields.text("content"), fields.flag("external")) {
            (Some(path), None, None, None | Some(false)) => Self::File(absolute(&project.dir.join(path))),
            (None, Some(variable), None, None | Some(false)) => match project.variables.values.get(&variable) {
                Some(value) => Self::Text(value.clone()),
                None => Self::Missing(format!("the variable {variable} is not set")),
            },
            (None, None, Some(text), None | Some(false)) => Self::Text(text),
            (None, None, None, Some(true)) if seals && kind == "secrets" => Self::Sealed(name),
            (None, None, None, Some(true)) => Self::Key(Path::new("/").join(kind).join(name).display().to_string()),
            _ => Self::Missing("give it one of file, environment, content and external".into()),
        }
    }

    fn mount(
        &self,
        checkout: &dyn Checkout,
        entry: &mut Fields<'_>,
        secret: Option<&String>,
        is_sealed: bool,
    ) -> Result<Mounted, String> {
        let ids = [entry.number("uid"), entry.number("gid")];
        let owner = (ids != [None; 2]).then(|| format!("{}:{}", ids[0].unwrap_or(0), ids[1].unwrap_or(0)));
        let mode = take_mode(entry);
        let of = |value: String| {
            secret.map_or(Text::Plain(value.clone()), |name| Text::Secret {
                name: name.clone(),
                value: value.into(),
                is_sealed,
            })
        };
        let text = match self {
            Self::File(path) if secret.is_none() && owner.is_none() && mode.is_none() && checkout.exists(path) => {
                return Ok(Mounted::Shipped { path: path.clone(), is_file: checkout.is_file(path) });
            }
            Self::File(path) if is_sealed && let Some(name) = secret => Text::Secret {
                name: name.clone(),
                value: read_bytes(checkout, path, SECRET_BYTES_MAX)?.into(),
                is_sealed,
            },
            Self::File(path) => of(read_exactly(checkout, path)?),
            Self::Sealed(name) => Text::Sealed(name.clone()),
            Self::Text(text) => of(text.clone()),
            Self::Key(key) => Text::Key(key.clone()),
            Self::Missing(why) => return Err(why.clone()),
        };
        Ok(Mounted::File { text, owner, mode: mode.unwrap_or(0o444) })
    }
}

fn take_mode(fields: &mut Fields<'_>) -> Option<u32> {
    // YAML has read a number such as 0440 as an octal one.
    let radix = if fields.is_text("mode") { 8 } else { 10 };
    fields.parsed("mode", "a mode such as 0440", |it| u32::from_str_radix(it.trim_start_matches("0o"), radix).ok())
}

/// A file's text with its own line ends and byte-order mark.
fn read_exactly(checkout: &dyn Checkout, path: &Path) -> Result<String, String> {
    String::from_utf8(read_bytes(checkout, path, TEMPLATES_BYTES_MAX)?)
        .map_err(|_| format!("{} is not UTF-8 text", path.display()))
}

fn read_bytes(checkout: &dyn Checkout, path: &Path, bytes_max: usize) -> Result<Vec<u8>, String> {
    let bytes = checkout.read_bytes(path, bytes_max + 1).map_err(|error| error.to_string())?;
    if bytes.len() > bytes_max {
        return Err(format!("{} has more than {bytes_max} bytes", path.display()));
    }
    Ok(bytes)
}
