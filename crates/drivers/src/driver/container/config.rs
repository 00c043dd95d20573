//! A container's `config.json`, by the OCI runtime specification.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use cairn_model::rules::package::CAPABILITIES;
use nix::libc;
use serde_json::{Value, json};

use super::ids::{Ids, SHIFT, SHIFTED_IDS};
use super::mounts::{BUNDLE, Bind, ROOT};
use super::{INIT, Plan, Settings};

/// System calls that change the machine, leave a namespace, or expose much of the kernel to an unprivileged caller.
const DENIED_CALLS: &str = "acct add_key bpf clock_settime delete_module fanotify_init finit_module fsconfig fsmount \
    fsopen fspick init_module io_uring_enter io_uring_register io_uring_setup ioperm iopl kcmp kexec_file_load \
    kexec_load keyctl lookup_dcookie mount mount_setattr move_mount open_by_handle_at open_tree perf_event_open \
    pivot_root quotactl reboot request_key setns settimeofday swapoff swapon syslog umount umount2 unshare uselib \
    userfaultfd";
/// Parts of /proc and /sys that show the worker's memory, keys or hardware.
const HIDDEN: &str = "/proc/acpi /proc/asound /proc/kcore /proc/keys /proc/latency_stats /proc/sched_debug /proc/scsi \
    /proc/timer_list /sys/devices/virtual/powercap /sys/firmware";
/// Parts of /proc that root can write without any capability.
const READ_ONLY: &str = "/proc/bus /proc/fs /proc/irq /proc/sys /proc/sysrq-trigger";
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Writes it into the bundle. `variables` are the task's, as `NAME=VALUE`.
pub(super) fn write(plan: &Plan, command: &[String], variables: Vec<String>, binds: &[Bind]) -> io::Result<()> {
    let (settings, account) = (&plan.settings, &plan.settings.account);
    let given = settings.env.iter().chain(&variables).filter_map(|variable| variable.split_once('='));
    let hostname = settings.network.as_ref().map(|network| ("HOSTNAME", &*network.hostname));
    let env: BTreeMap<&str, &str> =
        [("PATH", DEFAULT_PATH), ("HOME", &*account.home)].into_iter().chain(hostname).chain(given).collect();
    let bounding = capabilities(settings);
    let held = if account.is_root { &bounding[..] } else { &[] };
    let namespaces =
        ["pid", "mount", "ipc", "cgroup"].into_iter().chain((settings.ids == Ids::Shifted).then_some("user"));
    let namespaces = namespaces.chain(settings.network.as_ref().map(|_| "uts"));
    // runc protects these after all mounts, so that it can create mount points in them.
    let protected = plan.shares.iter().filter(|share| !share.is_writable).map(|share| &*share.to);
    let protected: Vec<&Path> = words(READ_ONLY).into_iter().map(Path::new).chain(protected).collect();
    let init = [INIT, "--"].into_iter().filter(|_| !settings.without_init);
    let arguments: Vec<&str> = init.chain(command.iter().map(String::as_str)).collect();
    let mut config = json!({
        "ociVersion": "1.0.2",
        "root": { "path": ROOT, "readonly": settings.is_read_only },
        "process": {
            "args": arguments,
            "env": env.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>(),
            "cwd": settings.dir,
            "user": { "uid": account.user, "gid": account.group, "additionalGids": account.groups },
            "capabilities": { "bounding": bounding, "effective": held, "permitted": held },
            "noNewPrivileges": !settings.has_capabilities,
        },
        "mounts": mounts(settings, binds),
        "linux": {
            "namespaces": namespaces.map(|kind| json!({ "type": kind })).collect::<Vec<_>>(),
            "maskedPaths": words(HIDDEN),
            "readonlyPaths": protected,
            "seccomp": seccomp(),
        },
    });
    if let Some(network) = &settings.network {
        config["hostname"] = json!(network.hostname);
    }
    if settings.ids == Ids::Shifted {
        for key in ["uidMappings", "gidMappings"] {
            config["linux"][key] = json!([{ "containerID": 0, "hostID": SHIFT, "size": SHIFTED_IDS }]);
        }
    }
    let mut file =
        File::options().write(true).create_new(true).mode(0o600).open(Path::new(BUNDLE).join("config.json"))?;
    file.write_all(config.to_string().as_bytes())
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

/// Those of the container's root.
pub(super) fn capabilities(settings: &Settings) -> Vec<String> {
    let kept = CAPABILITIES.iter().filter(|(name, _)| settings.drop_capabilities.iter().all(|it| it != name));
    kept.map(|(name, _)| format!("CAP_{name}")).collect()
}

fn mounts(settings: &Settings, binds: &[Bind]) -> Vec<Value> {
    let mount = |kind: &str, from: &Path, to: &Path, options: &str| json!({ "type": kind, "source": from, "destination": to, "options": words(options) });
    let new = |kind: &str, to: &str, options: &str| mount(kind, Path::new(kind), Path::new(to), options);
    let mut all = vec![
        new("proc", "/proc", "nosuid noexec nodev"),
        new("tmpfs", "/dev", "nosuid mode=755 size=1m"),
        new("devpts", "/dev/pts", "nosuid noexec newinstance ptmxmode=0666 mode=0620"),
        new("tmpfs", "/dev/shm", "nosuid noexec nodev mode=1777"),
        new("mqueue", "/dev/mqueue", "nosuid noexec nodev"),
        match settings.ids {
            Ids::Same => new("sysfs", "/sys", "nosuid noexec nodev ro"),
            // Only the owner of the network may mount a new one.
            Ids::Shifted | Ids::Single => {
                mount("bind", Path::new("/sys"), Path::new("/sys"), "rbind nosuid noexec nodev ro")
            }
        },
    ];
    all.extend(
        binds.iter().map(|it| mount("bind", &it.from, &it.to, if it.is_writable { "rbind" } else { "rbind ro" })),
    );
    for (path, options) in settings.tmpfs.iter().map(|entry| entry.split_once(':').unwrap_or((entry, ""))) {
        all.push(new("tmpfs", path, &format!("nosuid nodev {}", options.replace(',', " "))));
    }
    // A mount would hide the earlier ones below it.
    all.sort_by_key(|it| it["destination"].as_str().map(|path| Path::new(path).components().count()));
    all
}

fn seccomp() -> Value {
    let deny = |names: &str, error: i32, args: Value| json!({ "names": words(names), "action": "SCMP_ACT_ERRNO", "errnoRet": error, "args": args });
    let first_is = |value: i32, mask: i32| json!([{ "index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": mask.cast_unsigned(), "valueTwo": value }]);
    let architectures = match std::env::consts::ARCH {
        "x86_64" => "SCMP_ARCH_X86_64 SCMP_ARCH_X86",
        "aarch64" => "SCMP_ARCH_AARCH64 SCMP_ARCH_ARM",
        _ => "",
    };
    json!({
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": words(architectures),
        "syscalls": [
            deny(DENIED_CALLS, libc::EPERM, json!([])),
            deny("clone", libc::EPERM, first_is(libc::CLONE_NEWUSER, libc::CLONE_NEWUSER)),
            // A filter cannot read its flags. This error makes C libraries fall back to `clone`.
            deny("clone3", libc::ENOSYS, json!([])),
            deny("socket", libc::EPERM, first_is(libc::AF_VSOCK, -1)),
        ],
    })
}
