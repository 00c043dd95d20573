//! The mounts of the outer namespace: a bundle in memory, the image's overlay, and all that runc binds into it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::ids::Ids;
use super::stages::during;
use super::{INIT, Plan};

/// Where the bundle is mounted. It is in memory, because `config.json` has secrets. Every machine has this directory,
/// and every user can reach it, which is not so for the data directory.
pub(super) const BUNDLE: &str = "/tmp";
/// The container's root in the bundle.
pub(super) const ROOT: &str = "root";
/// The worker's files that go with its network.
const NETWORK_FILES: [&str; 3] = ["/etc/hosts", "/etc/resolv.conf", "/etc/hostname"];
const CGROUPS: &str = "/sys/fs/cgroup";
const NONE: Option<&str> = None;

/// What runc mounts into the container.
pub(super) struct Bind {
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
    pub(super) is_writable: bool,
}

/// Makes all mounts. This process must have a mount namespace of its own.
pub(super) fn create(plan: &Plan) -> io::Result<Vec<Bind>> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).map_err(during("make the mounts private"))?;
    protect_cgroups().map_err(during("make the cgroups read-only"))?;
    let fixed = |from: &Path, to: &str| Bind { from: from.into(), to: to.into(), is_writable: false };
    let mut binds = vec![fixed(&plan.settings.tools.init, INIT)];
    match &plan.settings.network {
        None => binds
            .extend(NETWORK_FILES.into_iter().filter(|it| Path::new(it).is_file()).map(|it| fixed(Path::new(it), it))),
        Some(network) => {
            let root = fs::metadata(&plan.lower)?;
            for (name, text) in network.files() {
                let from = plan.scratch.join(name);
                fs::write(&from, text)?;
                fs::set_permissions(&from, Permissions::from_mode(0o644))?;
                chown(&from, Some(root.uid()), Some(root.gid()))?;
                binds.push(Bind { from, to: Path::new("/etc").join(name), is_writable: true });
            }
        }
    }
    // Runtimes such as the JVM read their limits there.
    binds.extend(plan.cgroup.iter().map(|group| fixed(group, CGROUPS)));

    // The bundle may hide these paths, and an overlay's options cannot contain every path.
    let mut sources =
        binds.iter().map(|bind| Ok((open(&bind.from)?, MsFlags::MS_REC))).collect::<io::Result<Vec<_>>>()?;
    for share in &plan.shares {
        // The others become read-only after runc has made mount points in them.
        let is_writable = share.is_writable || !share.is_host_path;
        binds.push(Bind { from: share.from.clone(), to: share.to.clone(), is_writable });
        sources.push(match (share.is_host_path, share.is_writable) {
            (false, _) => (open(&share.from)?, MsFlags::MS_REC),
            (true, true) => (open_host_path(&share.from)?, MsFlags::MS_REC),
            // File systems that are mounted below it would stay writable.
            (true, false) => (open_host_path(&share.from)?, MsFlags::empty()),
        });
    }
    let layers = create_layers(plan).map_err(during("create the upper layer"))?;
    let (bundle, flags) = (Path::new(BUNDLE), MsFlags::MS_NOSUID | MsFlags::MS_NODEV);
    mount(Some("tmpfs"), bundle, Some("tmpfs"), flags, Some("mode=711")).map_err(during("mount the bundle"))?;
    mount_overlay(&layers, &bundle.join(ROOT), plan.settings.ids).map_err(during("mount the image as an overlay"))?;
    for (number, (bind, (source, depth))) in binds.iter_mut().zip(&sources).enumerate() {
        bind.from = bundle.join(number.to_string());
        if source.metadata()?.is_dir() {
            fs::create_dir(&bind.from)?
        } else {
            fs::write(&bind.from, "")?
        }
        let flags = MsFlags::MS_BIND | *depth;
        mount(Some(&*path_of(source)), &bind.from, NONE, flags, NONE).map_err(during(bind.to.display()))?;
    }
    if plan.settings.network.is_some() && plan.settings.ids == Ids::Shifted {
        let cgroups = open(Path::new(CGROUPS))?;
        // The container gets this /sys, in which programs look for their interfaces.
        mount(Some("sysfs"), "/sys", Some("sysfs"), flags | MsFlags::MS_RDONLY, NONE).map_err(during("mount /sys"))?;
        let recursive = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some(&*path_of(&cgroups)), CGROUPS, NONE, recursive, NONE).map_err(during(CGROUPS))?;
    }
    Ok(binds)
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH).open(path).map_err(during(path.display()))
}

/// Follows no link, because a container may have put one there that leads out of what is allowed.
pub(crate) fn open_host_path(path: &Path) -> io::Result<File> {
    use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
    let opened = match openat2(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        Err(rustix::io::Errno::LOOP) => Err(io::Error::other("it leads through a symbolic link; name the real path")),
        Err(rustix::io::Errno::NOENT) => Err(io::Error::other("it does not exist; create it on the worker")),
        opened => opened.map(File::from).map_err(io::Error::from),
    };
    opened.map_err(during(format!("the worker's path {}", path.display())))
}

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// The lower, upper and work directories.
fn create_layers(plan: &Plan) -> io::Result<[File; 3]> {
    let (upper, work, root) = (plan.scratch.join("upper"), plan.scratch.join("work"), fs::metadata(&plan.lower)?);
    [&upper, &work].into_iter().try_for_each(fs::create_dir)?;
    // The upper directory's attributes are those of the container's root.
    fs::set_permissions(&upper, Permissions::from_mode(root.mode() | 0o755))?;
    chown(&upper, Some(root.uid()), Some(root.gid()))?;
    Ok([open(&plan.lower)?, open(&upper)?, open(&work)?])
}

fn mount_overlay(layers: &[File; 3], root: &Path, ids: Ids) -> io::Result<()> {
    fs::create_dir(root)?;
    let [lower, upper, work] = layers.each_ref().map(path_of);
    let attributes = if ids == Ids::Single { ",userxattr" } else { "" };
    let with = |more: &str| {
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work}{attributes}{more}");
        mount(Some("overlay"), root, Some("overlay"), MsFlags::MS_NODEV, Some(&*options))
    };
    // Without `volatile`, which Linux 5.10 has added, the unmount syncs the whole file system.
    Ok(with(",volatile").or_else(|_| with(""))?)
}

/// Keeps runc from creating cgroups. The container then stays in the attempt's, which has its limits.
fn protect_cgroups() -> io::Result<()> {
    for line in fs::read_to_string("/proc/self/mountinfo")?.lines() {
        let is_cgroup = line.split(" - ").nth(1).is_some_and(|rest| rest.starts_with("cgroup"));
        let point = line.split(' ').nth(4).filter(|_| is_cgroup);
        // It may be hidden by another mount.
        let Some((point, found)) = point.and_then(|point| Some((point, statvfs(point).ok()?))) else { continue };
        // A user namespace may not clear a flag.
        let kept = found.flags() & (FsFlags::ST_NOSUID | FsFlags::ST_NODEV | FsFlags::ST_NOEXEC);
        let flags = MsFlags::from_bits_truncate(kept.bits()) | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
        match mount(NONE, point, NONE, flags | MsFlags::MS_RDONLY, NONE) {
            Ok(()) | Err(nix::Error::EINVAL) => {}
            Err(error) => return Err(during(point)(error)),
        }
    }
    Ok(())
}
