//! The container driver: runs an image under runc, in the foreground.
//!
//! | file | owns |
//! |---|---|
//! | this one | the driver, and its trial run |
//! | `ids` | how a container's users map to the worker's; an image's user |
//! | `layers` | unpacking an image |
//! | `volumes` | the owners and first contents of volumes |
//! | `stages` | the processes between the shim and runc, whose namespaces take everything with them |
//! | `mounts` | the overlay and the other mounts in those namespaces |
//! | `network` | a container's own network |
//! | `ipv6` | published ports on the worker's IPv6 addresses |
//! | `resolver` | the name server in that network |
//! | `config` | runc's `config.json` |

mod config;
mod ids;
mod ipv6;
mod layers;
mod mounts;
pub(crate) mod network;
mod resolver;
pub mod stages;
mod volumes;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;
use std::{fs, io};

use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::{File, TaskOptions};
use cairn_model::rules::package::{CONTAINER, platform};
use cairn_sys::process::architecture;
use cairn_sys::process::child::output_within;
use serde::{Deserialize, Serialize};

use self::ids::{Account, Ids};
pub(crate) use self::mounts::open_host_path;
use self::network::Network;
use super::{Attempt, Configured, Driver, Machine, Mount, Owners, Share, find_program};
use crate::attempt::SCRATCH;
use crate::shim::cgroup::GROUP;
use crate::shim::proxy;
use crate::storage::archive::tree::{Files, copy};
use crate::storage::prepared::Recipe;
use crate::storage::removal::remove_all;

/// The file in [`SCRATCH`] with the process id of the first stage.
const STAGE_PID: &str = "stage.pid";
/// The variable in which a shim gives its child the user, the directory and the variables of a user's command, in JSON.
/// A probe does not have it.
pub(crate) const EXEC_SETTINGS: &str = "CAIRN_SHIM_EXEC_SETTINGS";
/// Where a container has its init.
const INIT: &str = "/dev/init";
/// Beside an unpacked image: a file in it has capabilities.
const HAS_CAPABILITIES: &str = "capabilities";
/// Lower layers are kept in unpacked form once for so many bytes of them, so that other images need not unpack them.
const BASE_BYTES: u64 = 8 << 20;
const START_PATIENCE: Duration = Duration::from_secs(60);
const TRIAL_TIMEOUT: Duration = Duration::from_secs(20);
/// This process's executable, whatever is mounted over its path.
const SELF: &str = "/proc/self/exe";

pub(super) struct Container;

/// The programs of the worker that a container needs.
#[derive(Serialize, Deserialize)]
struct Tools {
    runc: PathBuf,
    /// A statically linked tini, so that it runs in any image.
    init: PathBuf,
}

impl Tools {
    fn find() -> io::Result<Self> {
        let init = find_program("tini-static").or_else(|| find_program("docker-init"));
        let tools = find_program("runc").zip(init).map(|(runc, init)| Self { runc, init });
        tools.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "this worker lacks runc or tini-static"))
    }
}

/// A container in `launch.json`.
#[derive(Serialize, Deserialize)]
struct Settings {
    tools: Tools,
    ids: Ids,
    account: Account,
    /// The image's variables.
    env: Vec<String>,
    dir: String,
    mounts: Vec<Mount>,
    #[serde(default)]
    without_init: bool,
    /// The program gets it in place of TERM.
    #[serde(default)]
    stop_signal: u32,
    /// A file of the image has capabilities, which need new privileges to take effect.
    #[serde(default)]
    has_capabilities: bool,
    #[serde(default)]
    network: Option<Network>,
    #[serde(default)]
    is_read_only: bool,
    #[serde(default)]
    tmpfs: Vec<String>,
    #[serde(default)]
    drop_capabilities: Vec<String>,
    #[serde(default)]
    has_project: bool,
}

/// All that the first stage needs, beside the command and the task's variables.
#[derive(Serialize, Deserialize)]
struct Plan {
    settings: Settings,
    /// The unpacked image.
    lower: PathBuf,
    /// For the upper layer.
    scratch: PathBuf,
    shares: Vec<Share>,
    cgroup: Option<PathBuf>,
}

/// The command that runs one of the [`stages`].
fn stage(binary: &Path, name: &str) -> Command {
    let mut command = Command::new(binary);
    command.arg0("cairn").args(["shim-container", name]);
    command
}

/// How to unpack layers in which these users exist. The result shares the files of its base: all but the last layers.
fn unpacking(name: &str, layers: &[File], ids: Ids, users: Vec<String>) -> io::Result<Recipe> {
    let (mut shared, mut bytes) = (0, 0);
    for (count, layer) in (1..layers.len()).zip(layers) {
        bytes += layer.bytes;
        if bytes >= BASE_BYTES {
            (shared, bytes) = (count, 0);
        }
    }
    let base = (shared > 0).then(|| unpacking(name, &layers[..shared], ids, Vec::new()).map(Box::new)).transpose()?;
    Ok(Recipe {
        variant: format!("layers {}", serde_json::to_string(&(ids, &users))?),
        action: format!("unpacking {name}"),
        blobs: layers[shared..].to_vec(),
        base,
        make: Box::new(move |base, blobs, to| {
            base.map_or(Ok(()), |base| copy(base, to, Files::Shared))?;
            if layers::unpack(blobs, to, ids)? || base.is_some_and(|it| it.with_file_name(HAS_CAPABILITIES).exists()) {
                fs::write(to.with_file_name(HAS_CAPABILITIES), "")?;
            }
            users.iter().try_for_each(|user| Account::find(to, user, ids).map(drop))
        }),
    })
}

impl Driver for Container {
    fn name(&self) -> &'static str {
        CONTAINER
    }

    fn features(&self, _: &Machine) -> Vec<&'static str> {
        // Tools that are installed later have had no trial.
        static IS_INSTALLED: LazyLock<bool> = LazyLock::new(|| Tools::find().is_ok());
        [CONTAINER].into_iter().chain(platform(architecture())).filter(|_| *IS_INSTALLED).collect()
    }

    /// Runs the init in an empty image. Much can be missing: user namespaces, overlays on this file system, seccomp.
    fn trial(&self, machine: &Machine) -> io::Result<()> {
        let (scratch, ids) = (machine.prepared.scratch()?, Ids::choose(false)?);
        let (account, env, mounts, without_init, stop_signal, has_capabilities) = Default::default();
        let (network, is_read_only, tmpfs, drop_capabilities) = Default::default();
        let (tools, dir) = (Tools::find()?, "/".into());
        let settings = Settings {
            tools,
            ids,
            account,
            env,
            dir,
            mounts,
            without_init,
            stop_signal,
            has_capabilities,
            network,
            is_read_only,
            tmpfs,
            drop_capabilities,
            has_project: false,
        };
        let plan = Plan { settings, lower: scratch.join("empty"), scratch, shares: Vec::new(), cgroup: None };
        let mut command = stage(&machine.binary, "run");
        command.arg(serde_json::to_string(&plan)?).args(["--", INIT, "--version"]).stdin(Stdio::null());
        let result = fs::create_dir(&plan.lower).and_then(|()| output_within(&mut command, TRIAL_TIMEOUT));
        let _ = remove_all(&plan.scratch);
        result.map(drop)
    }

    fn accepts(&self, options: &TaskOptions) -> bool {
        options.image().is_some()
    }

    fn is_sandboxed(&self) -> bool {
        true
    }

    fn recipe(&self, options: &TaskOptions, _: &Machine, is_untrusted: bool) -> io::Result<Option<Recipe>> {
        let (image, ids) = (options.image().cloned().unwrap_or_default(), Ids::choose(is_untrusted)?);
        if image.architecture != architecture() {
            let (name, wanted, own) = (&image.name, &image.architecture, architecture());
            return Err(io::Error::other(format!("{name} is for {wanted}, and this worker is {own}")));
        }
        // Users are looked up here as well, so that an unknown one fails before an instance is stopped.
        let owners = options.templates.iter().map(|template| template.owner.clone()).filter(|it| !it.is_empty());
        let users = [image.user].into_iter().chain(owners).collect();
        unpacking(&image.name, &image.layers, ids, users).map(Some)
    }

    fn configure(&self, request: &LaunchRequest, machine: &Machine, is_untrusted: bool) -> io::Result<Configured> {
        let options = &request.options;
        let (image, ids) = (options.image().cloned().unwrap_or_default(), Ids::choose(is_untrusted)?);
        let root = self.recipe(options, machine, is_untrusted)?.map(|recipe| machine.prepared.content(&recipe));
        let root = root.unwrap_or_default();
        let on_worker = |account: &Account| ids.on_worker((account.user.into(), account.group.into()));
        let mut file_owners = Vec::new();
        for template in options.templates.iter().filter(|template| !template.owner.is_empty()) {
            let owner = on_worker(&Account::find(&root, &template.owner, ids)?);
            file_owners.extend(owner.map(|owner| (template.name.clone(), owner)));
        }
        let account = Account::find(&root, &image.user, ids)?;
        let owner = on_worker(&account);
        // The proxy takes its sockets only if it knows its own process id beforehand.
        let is_proxy = options.proxy.is_some();
        let of_sockets =
            proxy::variables(1).into_iter().filter(|_| is_proxy).map(|(name, value)| format!("{name}={value}"));
        let settings = Settings {
            tools: Tools::find()?,
            ids,
            account,
            dir: [&options.dir, &image.dir].into_iter().find(|dir| !dir.is_empty()).map_or("/", |dir| dir).into(),
            env: image.env.into_iter().chain(of_sockets).collect(),
            mounts: super::mounts(options),
            without_init: image.without_init || is_proxy,
            stop_signal: image.stop_signal,
            network: Network::of(request, machine),
            is_read_only: image.is_read_only,
            tmpfs: image.tmpfs,
            drop_capabilities: image.drop_capabilities,
            has_project: !options.project.is_empty(),
            has_capabilities: root.with_file_name(HAS_CAPABILITIES).exists(),
        };
        Ok(Configured { settings: serde_json::to_value(settings)?, owner, file_owners })
    }

    /// A container's users are its image's, on every machine.
    fn adopt_volume(&self, data: &Path, names: &[String], owners: Owners) -> io::Result<()> {
        let mut existing = names.iter().map(|name| data.join(name)).filter(|path| path.exists());
        existing.try_for_each(|path| volumes::hand_over(&path, owners.before.map(|(user, _)| user), owners.next))
    }

    fn attach(&self, attempt: &Attempt, child: &mut Command) -> io::Result<Option<Box<dyn super::Hypervisor>>> {
        attempt.settings::<Settings>()?.network.iter().try_for_each(Network::serve_ipv6)?;
        super::process::attach_input(attempt, child).map(|()| None)
    }

    fn creates_volume(&self, attempt: &Attempt, name: &str) -> bool {
        attempt.settings().is_ok_and(|it: Settings| it.mounts.iter().any(|Mount(mounted, ..)| mounted == name))
    }

    fn prepare(&self, attempt: &Attempt, words: &[String]) -> Result<Command, String> {
        let prepare = || {
            let (settings, scratch): (Settings, _) = (attempt.settings()?, attempt.dir.join(SCRATCH));
            volumes::create_missing(attempt, &settings).map_err(stages::during("fill its volume"))?;
            fs::write(scratch.join(STAGE_PID), std::process::id().to_string())?;
            let (lower, shares) =
                (attempt.launch.program.clone().unwrap_or_default(), attempt.shares(&settings.mounts, true));
            let plan = Plan { settings, lower, scratch, shares, cgroup: std::env::var_os(GROUP).map(PathBuf::from) };
            let mut command = stage(Path::new(SELF), "run");
            command.arg(serde_json::to_string(&plan)?).arg("--").args(words);
            Ok(command)
        };
        prepare().map_err(|error: io::Error| format!("prepare the container: {error}"))
    }

    fn probe(&self, attempt: &Attempt, words: &[String]) -> Result<Command, String> {
        let settings: Settings =
            attempt.settings().map_err(|error| format!("read the container's settings: {error}"))?;
        if std::env::var_os(EXEC_SETTINGS).is_some() {
            await_start(attempt);
        }
        let pid = stage_pid(attempt);
        // Another process may have that id by now.
        if pid.is_empty() || stages::parent_of(&pid) != Some(nix::unistd::getppid().as_raw()) {
            return Err("the container does not run".into());
        }
        let mut command = stage(Path::new(SELF), "enter");
        command.arg(pid).arg(&settings.tools.runc);
        if let Ok(wishes) = std::env::var(EXEC_SETTINGS) {
            let options = exec_options(attempt, &settings, &wishes).map_err(|error| error.to_string())?;
            command.args(options.iter().map(|option| format!("--option={option}")));
        }
        command.arg("--").args(words);
        Ok(command)
    }
}

fn stage_pid(attempt: &Attempt) -> String {
    fs::read_to_string(attempt.dir.join(SCRATCH).join(STAGE_PID)).unwrap_or_default()
}

/// An attempt counts as running before its container does, and a user's command should not fail for that.
fn await_start(attempt: &Attempt) {
    let deadline = std::time::Instant::now() + START_PATIENCE;
    while !stages::has_started(&stage_pid(attempt)) && std::time::Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The options of `runc exec` for the value of [`EXEC_SETTINGS`].
fn exec_options(attempt: &Attempt, settings: &Settings, wishes: &str) -> io::Result<Vec<String>> {
    let (user, dir, env): (String, String, Vec<String>) = serde_json::from_str(wishes)?;
    let mut options = Vec::new();
    if !user.is_empty() {
        let account = Account::find(&attempt.launch.program.clone().unwrap_or_default(), &user, settings.ids)?;
        options.push(format!("--user={}:{}", account.user, account.group));
        options.push(format!("--env=HOME={}", account.home));
        if account.is_root {
            options.extend(config::capabilities(settings).iter().map(|name| format!("--cap={name}")));
        }
        options.extend(account.groups.iter().map(|group| format!("--additional-gids={group}")));
    }
    if !dir.is_empty() {
        options.push(format!("--cwd={dir}"));
    }
    options.extend(env.iter().map(|variable| format!("--env={variable}")));
    Ok(options)
}
