//! Packages: the artifacts, container image or WebAssembly program that a task brings to its worker.
//!
//! The state has their hashes. Their bytes are blobs, which workers fetch from the servers and never from outside.

use std::time::Duration;

use super::{task, vm};
use crate::error::Reject;
use crate::limits::{
    ARTIFACT_BYTES_MAX, ARTIFACTS_MAX, KILL_GRACE, KILL_GRACE_MAX, LAYERS_MAX, PACKAGE_BYTES_MAX, SERVICE_TIME_MAX,
    WASM_BYTES_MAX, WASM_REQUEST_TIMEOUT,
};
use crate::proto::v1::health_check::Way;
use crate::proto::v1::template::OnChange;
use crate::proto::v1::{File, Image, Package, Task, TaskOptions, Wasm};
use crate::rules::invalid;
use crate::wire::Wire as _;

/// The names of two drivers, and of the features of the workers that have them.
pub const CONTAINER: &str = "container";
/// The name of the WebAssembly driver, and the feature of the workers that have it.
pub const WASM: &str = "wasm";
/// skopeo's transports that read a path of this machine.
pub const FILE_TRANSPORTS: [&str; 3] = ["oci:", "oci-archive:", "docker-archive:"];
/// The variable with the directory of the artifacts.
pub const ARTIFACT_DIR: &str = "ARTIFACT_DIR";
/// How every WebAssembly module and component begins, and the error if a file does not.
pub const WASM_MAGIC: &[u8] = b"\0asm";
/// The error text for a file that does not begin with `WASM_MAGIC`.
pub const NOT_WASM: &str = "it is no WebAssembly module or component in the binary format";
/// The capabilities of a container's root, with their numbers: what entrypoints need to set up files and change to
/// another user. `NET_RAW` would let it send as another, and `MKNOD` is absent because no cgroup limits devices.
#[doc(hidden)]
pub const CAPABILITIES: [(&str, u32); 11] = [
    ("CHOWN", 0),
    ("DAC_OVERRIDE", 1),
    ("FOWNER", 3),
    ("FSETID", 4),
    ("KILL", 5),
    ("SETGID", 6),
    ("SETUID", 7),
    ("SETPCAP", 8),
    ("NET_BIND_SERVICE", 10),
    ("SYS_CHROOT", 18),
    ("AUDIT_WRITE", 29),
];
const NAME_BYTES_MAX: usize = 255;
/// The number of Linux's last real-time signal.
#[doc(hidden)]
pub const SIGNAL_MAX: u32 = 64;
/// A WebAssembly instance's memory is at least one page, and has 32-bit addresses.
const WASM_MEMORY_BYTES: std::ops::RangeInclusive<u64> = 1 << 16..=4 << 30;

/// The feature of the workers that run the images of an architecture. Rarer ones are checked when they are prepared.
pub fn platform(architecture: &str) -> Option<&'static str> {
    ["container/amd64", "container/arm64"].into_iter().find(|feature| feature.split('/').nth(1) == Some(architecture))
}

/// The package in a task's options, if it has one.
pub fn of(task: &Task) -> Option<&Package> {
    task.options.as_ref()?.package.as_ref()
}

/// The default `kill_grace` of WebAssembly, which lets a request that has just begun end.
pub fn wasm_kill_grace_ms(request_timeout: Option<Duration>) -> u64 {
    request_timeout.unwrap_or(WASM_REQUEST_TIMEOUT).saturating_add(KILL_GRACE).min(KILL_GRACE_MAX).as_millis() as u64
}

impl Package {
    /// The driver that it needs, unless it runs as a process.
    #[doc(hidden)]
    pub fn driver(&self) -> Option<&'static str> {
        self.image.as_ref().map(|_| CONTAINER).or(self.wasm.as_ref().map(|_| WASM))
    }

    #[doc(hidden)]
    pub fn files(&self) -> impl Iterator<Item = &File> {
        let artifacts = self.artifacts.iter().flat_map(|artifact| &artifact.file);
        let layers = self.image.iter().flat_map(|image| &image.layers);
        artifacts.chain(layers).chain(self.wasm.iter().flat_map(|wasm| &wasm.file))
    }
}

impl TaskOptions {
    #[doc(hidden)]
    pub fn image(&self) -> Option<&Image> {
        self.package.as_ref()?.image.as_ref()
    }

    #[doc(hidden)]
    pub fn wasm(&self) -> Option<&Wasm> {
        self.package.as_ref()?.wasm.as_ref()
    }

    /// All blobs that its worker may need.
    #[doc(hidden)]
    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.package.iter().flat_map(Package::files).chain(self.guest.iter().flat_map(vm::files))
    }

    /// Whether the program is told how to reach the cluster.
    #[doc(hidden)]
    pub fn is_client(&self) -> bool {
        !self.role.is_empty() || self.wasm().is_some_and(|wasm| !wasm.keys.is_empty())
    }
}

pub(super) fn is_of_format_8(package: &Package) -> bool {
    let is_restricted = |it: &Image| it.is_read_only || !it.tmpfs.is_empty() || !it.drop_capabilities.is_empty();
    package.image.as_ref().is_some_and(|it| it.without_init || it.stop_signal > 0 || is_restricted(it))
        || package.mounts.iter().any(|mount| mount.is_read_only.is_some())
}

pub(super) fn is_mount_point(path: &str) -> bool {
    let is_part = |part: &str| !["", ".", ".."].contains(&part) && !part.contains('\0');
    path.strip_prefix('/').is_some_and(|path| path.split('/').all(is_part))
}

/// Checks a task's package against its other options.
pub(super) fn check(options: &TaskOptions) -> Result<(), Reject> {
    let Some(package) = &options.package else { return Ok(()) };
    if package.encoded_len() > PACKAGE_BYTES_MAX {
        return invalid("package", format!("{} bytes; at most {PACKAGE_BYTES_MAX}", package.encoded_len()));
    }
    if options.guest.is_some() {
        return invalid("vm", "it goes with none of artifacts, image and wasm".into());
    }
    check_count("artifacts", package.artifacts.len(), ARTIFACTS_MAX)?;
    for (at, artifact) in package.artifacts.iter().enumerate() {
        let name = &artifact.name;
        check_artifact_name(name)?;
        let templates = options.templates.iter().map(|template| &template.name);
        if package.artifacts[..at].iter().map(|other| &other.name).chain(templates).any(|other| other == name) {
            return invalid("artifacts", format!("{name:?}; another artifact or a template has that name"));
        }
        check_file("artifacts", artifact.file.as_ref(), ARTIFACT_BYTES_MAX)?;
    }
    match (&package.image, &package.wasm) {
        (Some(_), Some(_)) => return invalid("image", "it does not go with wasm".into()),
        (Some(image), None) => check_image(image, options)?,
        (None, Some(wasm)) => check_wasm(wasm, options)?,
        (None, None) if !package.mounts.is_empty() => {
            return invalid("mounts", "they are for an image or wasm; a process sees the worker's files".into());
        }
        (None, None) => {}
    }
    check_mounts(package, options)
}

/// Checks for a file name of 1 to 255 bytes without control characters; the prefix `.cairn-` is reserved.
pub fn check_artifact_name(name: &str) -> Result<(), Reject> {
    let is_special = |it: char| it == '/' || it.is_control();
    if name.len() > NAME_BYTES_MAX || name.contains(is_special) || ["", ".", ".."].contains(&name) {
        let rule = format!("1 to {NAME_BYTES_MAX} bytes, without / or control characters");
        return invalid("artifacts", format!("{:?}; a name has {rule}", task::cut(name, NAME_BYTES_MAX)));
    }
    if name.starts_with(".cairn-") {
        return invalid("artifacts", format!("{name:?}; names that begin with .cairn- are reserved"));
    }
    Ok(())
}

fn check_count(field: &str, count: usize, max: usize) -> Result<(), Reject> {
    if count > max { invalid(field, format!("{count}; at most {max}")) } else { Ok(()) }
}

fn check_file(field: &str, file: Option<&File>, bytes_max: u64) -> Result<(), Reject> {
    let Some(File { hash, bytes, name }) = file else { return invalid(field, "the file is missing".into()) };
    vm::check_hash(field, hash)?;
    if *bytes > bytes_max { invalid(field, format!("{name} has {bytes} bytes; at most {bytes_max}")) } else { Ok(()) }
}

fn check_image(image: &Image, options: &TaskOptions) -> Result<(), Reject> {
    if !(1..=LAYERS_MAX).contains(&image.layers.len()) {
        return invalid("image", format!("{} layers; from 1 to {LAYERS_MAX}", image.layers.len()));
    }
    image.layers.iter().try_for_each(|layer| check_file("image", Some(layer), ARTIFACT_BYTES_MAX))?;
    let is_variable = |text: &str| text.split_once('=').is_some_and(|(name, _)| !name.is_empty());
    if let Some(bad) = image.env.iter().find(|text| !is_variable(text) || text.contains('\0')) {
        return invalid("image", format!("its variable {:?} is not NAME=VALUE", task::cut(bad, NAME_BYTES_MAX)));
    }
    if !image.dir.is_empty() && !image.dir.starts_with('/') || image.dir.contains('\0') {
        return invalid("image", format!("its working directory {:?} is not an absolute path", image.dir));
    }
    check_count("image.tmpfs", image.tmpfs.len(), ARTIFACTS_MAX)?;
    image.tmpfs.iter().try_for_each(|entry| check_tmpfs(entry))?;
    let known = CAPABILITIES.map(|(name, _)| name);
    if let Some(name) = image.drop_capabilities.iter().find(|name| !known.contains(&name.as_str())) {
        return invalid("image.drop_capabilities", format!("{name:?}; a container has {}", known.join(", ")));
    }
    if image.stop_signal > SIGNAL_MAX {
        return invalid("image", format!("its stop signal is {}; at most {SIGNAL_MAX}", image.stop_signal));
    }
    if !options.run_as.is_empty() {
        return invalid("run_as", "it names a user of the worker; for one of the image, write image.user".into());
    }
    Ok(())
}

fn check_tmpfs(entry: &str) -> Result<(), Reject> {
    let (path, options) = entry.split_once(':').unwrap_or((entry, "rw"));
    let is_known = |option: &str| match option.split_once('=') {
        Some(("size", value)) => value.strip_suffix(|it| "kKmMgG".contains(it)).unwrap_or(value).parse::<u64>().is_ok(),
        Some(("uid" | "gid", value)) => value.parse::<u32>().is_ok(),
        Some(("mode", value)) => u16::from_str_radix(value, 8).is_ok(),
        _ => ["rw", "ro", "exec", "noexec", "nosuid", "nodev", "noatime"].contains(&option),
    };
    if is_mount_point(path) && options.split(',').all(is_known) {
        return Ok(());
    }
    invalid(
        "image.tmpfs",
        format!("{entry:?}; write an absolute path, with options as in /run:size=64m,uid=1,gid=1,mode=700,noexec"),
    )
}

fn check_wasm(wasm: &Wasm, options: &TaskOptions) -> Result<(), Reject> {
    check_file("wasm", wasm.file.as_ref(), WASM_BYTES_MAX)?;
    check_count("wasm.allow", wasm.allow.len(), ARTIFACTS_MAX)?;
    let is_address = |(host, port): (&str, &str)| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte);
        (host == "*" || !host.is_empty() && host.bytes().all(is_plain)) && (port == "*" || port.parse::<u16>().is_ok())
    };
    if let Some(bad) = wasm.allow.iter().find(|text| !text.rsplit_once(':').is_some_and(is_address)) {
        return invalid("wasm.allow", format!("{bad:?}; write HOST:PORT, where either may be *"));
    }
    if wasm.memory_bytes > 0 && !WASM_MEMORY_BYTES.contains(&wasm.memory_bytes) {
        return invalid("wasm.memory", format!("{} bytes; from 64Ki to 4Gi", wasm.memory_bytes));
    }
    if u128::from(wasm.request_timeout_ms) > SERVICE_TIME_MAX.as_millis() {
        let why = format!("{} ms; at most {} ms", wasm.request_timeout_ms, SERVICE_TIME_MAX.as_millis());
        return invalid("wasm.request_timeout", why);
    }
    if !options.dir.is_empty() {
        return invalid("dir", "a WebAssembly program sees no directory of the worker; use mounts".into());
    }
    if matches!(options.health.as_ref().and_then(|check| check.way.as_ref()), Some(Way::Exec(_))) {
        return invalid("health", "exec does not go with wasm; write http or tcp".into());
    }
    if options.templates.iter().any(|template| template.on_change() == OnChange::Signal) {
        return invalid("template", "a WebAssembly program gets no signals; write \"restart\" or \"none\"".into());
    }
    Ok(())
}

fn check_mounts(package: &Package, options: &TaskOptions) -> Result<(), Reject> {
    use crate::proto::v1::artifact::Kind;
    check_count("mounts", package.mounts.len(), ARTIFACTS_MAX)?;
    for (at, mount) in package.mounts.iter().enumerate() {
        let name = mount.source();
        let path = &mount.path;
        let refuse = |why: &str| invalid("mounts", format!("{name} = {path:?}; {why}"));
        let is_root_of_wasm = path == "/" && package.wasm.is_some() && mount.is_read_only.is_some();
        if !is_mount_point(path) && !is_root_of_wasm {
            return refuse("write an absolute path below /, without . or ..");
        }
        if package.mounts[..at].iter().any(|other| other.path == *path) {
            return refuse("another mount has that path");
        }
        if !mount.host_path.is_empty() {
            super::host_path::check("mounts", name)?;
            if package.image.is_none() || !mount.name.is_empty() {
                return refuse("only a container mounts a path of its worker");
            }
            continue;
        }
        let artifact = package.artifacts.iter().find(|artifact| artifact.name == *name);
        let template = options.templates.iter().find(|template| template.name == *name);
        let is_directory = match (super::volume::sharing::names(options).any(|other| other == name), artifact, template)
        {
            (false, None, None) => return refuse("the task has no volume, artifact or template of that name"),
            (true, None, None) => true,
            (true, ..) => return refuse("a volume and a file have that name"),
            (false, Some(artifact), _) => artifact.kind() == Kind::Archive,
            // A bind mount keeps showing the file that was replaced.
            (false, None, Some(template)) if template.on_change() != OnChange::Restart => {
                return refuse("a mounted file cannot be replaced; read it from $TEMPLATE_DIR instead");
            }
            (false, None, Some(_)) => false,
        };
        if package.wasm.is_some() && !is_directory {
            return refuse("WebAssembly can only mount directories");
        }
    }
    Ok(())
}
