//! The node's side of attempts: creates their [directories](crate::attempt), starts their shims, and reads what these
//! report.

mod authority;
mod exits;
mod meters;
mod orphans;
mod package;
mod ports;
mod program;
mod resources;
pub(crate) mod users;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, Once, OnceLock};

use cairn_model::error::{Context as _, Fault};
use cairn_model::features::LIMITS;
use cairn_model::ids::Token;
use cairn_model::io::{
    Blobs, Clock, FirstRendering, Found, Launch, LaunchRequest, Launcher, LogPiece, NamedPort, Overlay, Readiness,
    Rendered, SnapshotOrder, Volumes, vm_readiness,
};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{
    BackupReport, ExecInput, ExecOutput, Exit, OrderResult, Resources, Snapshot, VmStatus, VolumeOrder, WorkerReading,
};
use cairn_model::rules::{network, template};
use cairn_model::time::Monotonic;
use cairn_sys::SystemClock;
use cairn_worker::mask::Masks;
use cairn_worker::resolve::{Directories, resolve};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use nix::unistd::Uid;

use self::authority::Authority;
use self::exits::Exits;
use self::ports::Ports;
use self::program::ShimProgram;
use self::users::{Chosen, Users};
use crate::attempt::health::Check;
use crate::attempt::user::Confinement;
use crate::attempt::{
    ALIVE, ALL_MASKED, AUTHORITY_FILE, CONSOLE, DirectoryVolume, LaunchFile, MARK, MASKS, MOUNT_POINT, MOUNTED_VOLUMES,
    SCRATCH, WORK, files, health, output, read_exit, read_launch, snapshots, user, write_exit,
};
use crate::driver::Machine;
use crate::overlay::Bridges;
use crate::shim::cgroup::{self, Bounds};
use crate::storage::blobs::{BlobDir, space};
use crate::storage::prepared::PreparedDir;
use crate::storage::removal::remove_all;
use crate::storage::volumes::{DATA, VolumeDir};
use crate::{FirecrackerConfig, attempt, driver};

/// The extension of a directory that is being removed.
const REMOVED: &str = "removed";
/// The file, beside the attempts, that says how far their output is shipped.
const LOG_CURSORS: &str = "shipped";

/// The launcher of a node whose data directory is `dir`. It starts the current executable as the shim, so that
/// executable must pass such command lines to `cairn::cli::main`.
///
/// # Errors
/// The directory for tasks cannot be created.
pub fn shims(dir: &Path) -> Result<Shims, Fault> {
    let dir = std::path::absolute(dir).context(|| format!("find {}", dir.display()))?.join("tasks");
    Shims::open(dir, cairn_sys::own_binary).context(|| "create the directory for tasks".into())
}

/// The real [`Launcher`]: runs each attempt under a shim process.
pub struct Shims {
    dir: PathBuf,
    binary: fn() -> PathBuf,
    /// Overrides `binary`.
    installed: Option<PathBuf>,
    program: ShimProgram,
    users: Users,
    authority: Option<Authority>,
    blobs: Arc<BlobDir>,
    prepared: Arc<PreparedDir>,
    volumes: Arc<VolumeDir>,
    bridges: Arc<Bridges>,
    firecracker: FirecrackerConfig,
    trials: Once,
    exits: Exits,
    /// The drivers whose trial has failed, once all have ended.
    unusable: Arc<OnceLock<Vec<&'static str>>>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The shims that this process has started and must reap.
    children: Vec<Child>,
    /// Ended attempts, whose files no longer change.
    ended: BTreeMap<Token, Found>,
    /// Bytes of their output.
    outputs: BTreeMap<Token, u64>,
    deadlines: BTreeMap<Token, Monotonic>,
    /// The parts of `launch.json` that every listing of a running attempt needs.
    launched: BTreeMap<Token, Launched>,
    ports: Ports,
}

#[derive(Clone, Default)]
struct Launched {
    ports: Vec<NamedPort>,
    has_check: bool,
}

impl Shims {
    /// Keeps attempts under `dir`, which is created with mode 0700, and runs `binary shim` for each.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(dir: PathBuf, binary: fn() -> PathBuf) -> io::Result<Self> {
        let at = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", dir.display()));
        fs::create_dir_all(&dir).map_err(at)?;
        if let Err(error) = fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)) {
            tracing::warn!(dir = %dir.display(), %error, "other users may be able to read the tasks' files");
        }
        let blobs = Arc::new(BlobDir::new(dir.parent().unwrap_or(&dir)));
        let prepared = blobs.prepared.clone();
        let volumes = Arc::new(VolumeDir::new(dir.parent().unwrap_or(&dir)).with_caches(prepared.clone()));
        let bridges = Arc::new(Bridges::new(&dir));
        let (installed, users, authority, firecracker, exits, unusable, inner) = Default::default();
        let trials = Once::new();
        let shims = Self {
            dir,
            binary,
            installed,
            program: ShimProgram::default(),
            users,
            authority,
            blobs,
            prepared,
            volumes,
            bridges,
            firecracker,
            trials,
            exits,
            unusable,
            inner,
        };
        // Removals that the last stop of the node interrupted.
        let names = fs::read_dir(&shims.dir)?.flatten().map(|entry| entry.path());
        names.filter(|path| path.extension().is_some_and(|end| end == REMOVED)).for_each(remove_in_background);
        Ok(shims)
    }

    /// Sets the range from which tasks get their dynamic ports.
    #[must_use]
    pub fn with_port_range(self, range: RangeInclusive<u16>) -> Self {
        self.lock().ports.range = range;
        self
    }

    /// Sets the binary that runs as the shim.
    #[must_use]
    pub fn with_binary(self, binary: PathBuf) -> Self {
        Self { installed: Some(binary), ..self }
    }

    /// Runs tasks as this Unix user, unless they have a namespace or a `run_as` of their own.
    ///
    /// # Errors
    /// The user does not exist, is root or owns the data directory; or this process is not root.
    pub fn with_task_user(self, name: &str) -> io::Result<Self> {
        let users = Users::with_task_user(name, self.dir.parent().unwrap_or(&self.dir));
        Ok(Self { users: users.map_err(io::Error::other)?, ..self })
    }

    /// Gives attempts with a role a copy of this PEM file, kept up to date, so that they can reach servers that use TLS.
    #[must_use]
    pub fn with_authority(self, file: PathBuf) -> Self {
        Self { authority: Some(Authority::new(file)), ..self }
    }

    /// Sets the files of the Firecracker driver.
    ///
    /// # Errors
    /// A file is missing, or is not of its kind.
    pub fn with_firecracker(self, config: FirecrackerConfig) -> io::Result<Self> {
        Ok(Self { firecracker: config.checked().map_err(io::Error::other)?, ..self })
    }

    fn machine(&self) -> Machine {
        let binary = self.installed.clone().unwrap_or_else(self.binary);
        Machine {
            binary,
            blobs: self.blobs.clone(),
            prepared: self.prepared.clone(),
            firecracker: self.firecracker.clone(),
            directories: self.bridges.directories(),
        }
    }

    fn dir_of(&self, token: Token) -> PathBuf {
        self.dir.join(token.to_string())
    }

    fn staging(&self, LaunchRequest { launch, options, .. }: &LaunchRequest) -> Option<attempt::Staging> {
        let name = match (&options.backup, options.capture) {
            (None, None) => return None,
            (Some(work), _) if !work.new_volume.is_empty() => work.new_volume.clone(),
            // No volume has such a name.
            _ => format!("capture.{}", launch.token),
        };
        let companions = options.backup.iter().flat_map(|work| &work.companions);
        Some(attempt::Staging {
            companions: companions.map(|it| self.volumes.path.join(&it.volume)).collect(),
            dir: self.volumes.path.join(format!("{name}.{}", crate::storage::volumes::NEW)),
            volume: self.volumes.path.join(&launch.volume),
            freeze_limit: cairn_model::rules::backup::freeze_limit(&options.capture.unwrap_or_default()),
        })
    }

    /// The volume that an attempt's program sees, which may be a capture.
    fn volume_dir(&self, request: &LaunchRequest) -> PathBuf {
        self.staging(request).map_or_else(|| self.volumes.path.join(&request.launch.volume), |staging| staging.dir)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().expect("no code panics while it holds the list of shims")
    }

    fn launch_one(&self, request: &LaunchRequest, deadline: Monotonic) -> io::Result<()> {
        if deadline <= SystemClock.now() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the lease has ended"));
        }
        let launch = &request.launch;
        let ports = self.lock().ports.choose(launch.token, &launch.ports, &request.options, SystemClock.now())?;
        self.launch_with(request, ports, deadline).inspect_err(|_| self.lock().ports.take_back(launch.token))
    }

    fn launch_with(&self, request: &LaunchRequest, ports: Vec<NamedPort>, deadline: Monotonic) -> io::Result<()> {
        let launch = &request.launch;
        let dir = self.dir_of(launch.token);
        let options = &request.options;
        let is_unset = || launch.env.iter().chain(&launch.secrets).all(|(name, _)| name != authority::VARIABLE);
        let authority = self.authority.as_ref().filter(|_| options.is_client() && is_unset());
        let authority = authority.map(Authority::read).transpose()?;
        let needs_directories = !options.volumes.is_empty() || !options.templates.is_empty() || authority.is_some();
        let user =
            self.users.choose(request, needs_directories || options.package.is_some() || options.backup.is_some());
        // Before secrets are joined into longer values.
        let masks = Masks::for_shim(request);
        let (volumes, templates) = match user.owner.is_some() || driver::select(options).is_sandboxed() {
            true => (Path::new(MOUNT_POINT).join(MOUNTED_VOLUMES), Path::new(MOUNT_POINT).join(WORK)),
            false => (self.volume_dir(request).join(DATA), dir.join(WORK)),
        };
        let directories =
            Directories { volumes: volumes.display().to_string(), templates: templates.display().to_string() };
        let (mut request, rendered) = resolve(request, ports, &directories, &|job| self.render_isolated(job))?;
        let named = templates.join(AUTHORITY_FILE).display().to_string();
        request.launch.env.extend(authority.as_ref().map(|_| (authority::VARIABLE.into(), named)));
        let at = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", dir.display()));
        fs::create_dir(&dir).map_err(at)?;
        let started = self.fill(&dir, &request, &rendered, &user, deadline).and_then(|file| {
            authority.iter().try_for_each(|text| files::write(&dir, AUTHORITY_FILE, text))?;
            self.start_shim(&dir, &request.launch, &file, masks.as_deref())
        });
        match started {
            Ok(child) => {
                self.lock().children.push(child);
                Ok(())
            }
            Err(error) => {
                let _ = remove_all(&dir);
                Err(at(error))
            }
        }
    }

    /// Writes the files of a new attempt.
    fn fill(
        &self,
        dir: &Path,
        request: &LaunchRequest,
        rendered: &Rendered,
        Chosen { run_as, confinement, owner, is_untrusted }: &Chosen,
        deadline: Monotonic,
    ) -> io::Result<LaunchFile> {
        let LaunchRequest { launch, options, .. } = request;
        let (driver, machine) = (driver::select(options), self.machine());
        let program = driver.recipe(options, &machine, *is_untrusted)?.map(|recipe| self.prepared.content(&recipe));
        let configured = driver.configure(request, &machine, *is_untrusted)?;
        let artifacts = options.package.iter().flat_map(|package| &package.artifacts);
        let artifacts = artifacts.map(|artifact| package::source(artifact, &self.blobs, &self.prepared));
        let more = options.more_volumes.iter().zip(&request.more_volumes);
        let file = LaunchFile {
            command: launch.command.clone(),
            env: launch.env.iter().cloned().chain([(MARK.to_owned(), dir.display().to_string())]).collect(),
            timeout_ms: launch.timeout.map(|timeout| timeout.as_millis() as u64),
            kill_grace_ms: launch.kill_grace.as_millis() as u64,
            dir: launch.dir.clone(),
            run_as: run_as.clone(),
            confinement: *confinement,
            check: Check::of(request),
            ports: launch.ports.clone(),
            lasts: launch.lasts,
            bounds: launch.limits.as_ref().map(Bounds::of).filter(|_| cgroup::top().is_some()),
            driver: Some(driver.name().into()),
            settings: configured.settings,
            kill_signal: options.kill_signal.clone(),
            reload_signal: template::reload_signal(&options.templates).unwrap_or_default().into(),
            fixed_hash: rendered.fixed_hash,
            volume: (!options.volumes.is_empty()).then(|| DirectoryVolume {
                dir: self.volume_dir(request),
                names: options.volumes.clone(),
                placement: request.placement.clone(),
                is_borrowed: !options.volumes_of.is_empty(),
                more: more.map(|(shared, volume)| (shared.name.clone(), self.volumes.path.join(volume))).collect(),
            }),
            has_mounts: owner.is_some(),
            secrets: launch.secrets.iter().map(|(name, _)| name.clone()).collect(),
            artifacts: artifacts.collect::<io::Result<_>>()?,
            program,
            is_sandboxed: driver.is_sandboxed(),
            staging: self.staging(request),
            proxy: crate::shim::proxy::Sockets::of(request),
            local_restart: request.local_restart.into(),
            serves_captures: !launch.volume.is_empty() && options.capture.is_none(),
        };
        if launch.limits.is_some() && file.bounds.is_none() {
            tracing::warn!(task = launch.name, "its limits are not enforced: this needs root and cgroup v2");
        }
        attempt::create(dir, launch, &file, deadline)?;
        if let Some((user, group)) = owner.as_ref().map(|it| (it.uid.as_raw(), it.gid.as_raw())).or(configured.owner) {
            chown(dir.join(WORK), Some(user), Some(group))?;
        }
        if let (Some(owner), Some(Confinement::Namespace(_))) = (owner, confinement) {
            user::write_accounts(dir, owner)?;
        }
        for template in options.templates.iter().filter(|it| it.mode > 0 || !it.owner.is_empty()) {
            let owner = configured.file_owners.iter().find(|(name, _)| *name == template.name).map(|(_, ids)| *ids);
            files::set_access(
                dir,
                &template.name,
                &files::Access { owner, mode: Some(template.mode).filter(|it| *it > 0) },
            )?;
        }
        if !options.templates.is_empty() {
            files::create(dir, rendered)?;
        }
        Ok(file)
    }

    fn start_shim(&self, dir: &Path, launch: &Launch, file: &LaunchFile, masks: Option<&str>) -> io::Result<Child> {
        // An attempt that a power cut erased would start again under the same token.
        File::open(&self.dir)?.sync_all()?;
        let alive = File::create(dir.join(ALIVE))?;
        alive.try_lock().map_err(io::Error::from)?;
        let mut command = Command::new(self.program.choose(self.machine().binary, SystemClock.now()));
        // Its own process group keeps a Ctrl-C on the node's terminal away.
        command.arg("shim").arg(dir).process_group(0);
        // Secrets travel in the environment, so that they never reach the disk.
        for (index, (name, value)) in launch.secrets.iter().enumerate() {
            command.env(if file.hides_variables() { user::secret_variable(index) } else { name.clone() }, value);
        }
        if let Some(masks) = masks {
            command.env(MASKS, masks);
            File::create(dir.join(ALL_MASKED))?;
        }
        command.stdin(alive).stdout(self.exits.for_shim()).stderr(Stdio::null());
        command.spawn()
    }

    /// What an attempt was launched with, possibly before the node restarted.
    fn launched(&self, inner: &mut Inner, token: Token) -> Launched {
        if let Some(launched) = inner.launched.get(&token) {
            return launched.clone();
        }
        // The file is missing while the launch is under way.
        let Ok(file) = read_launch(&self.dir_of(token)) else { return Launched::default() };
        let launched = Launched { ports: file.ports, has_check: file.check.is_some() };
        inner.launched.insert(token, launched.clone());
        launched
    }

    fn observe(&self, inner: &mut Inner, token: Token) -> Found {
        if let Some(found) = inner.ended.get(&token) {
            return found.clone();
        }
        // An unreadable attempt counts as running, so that it is not started again.
        let exit = Self::poll_exit(&self.dir_of(token)).unwrap_or_else(|error| {
            tracing::error!(%token, %error, "cannot read the state of an attempt");
            None
        });
        let Launched { ports, has_check } = self.launched(inner, token);
        inner.ports.note(token, &ports, exit.is_some().then(|| SystemClock.now()));
        let health = if has_check && exit.is_none() { health::read(&self.dir_of(token)) } else { None };
        let found = Found { token, exit, ports, health };
        if found.exit.is_some() {
            inner.launched.remove(&token);
            inner.ended.insert(token, found.clone());
            inner.deadlines.remove(&token);
        }
        found
    }

    /// How an attempt has ended; `None` while it runs. One whose shim is gone without a record is lost.
    fn poll_exit(dir: &Path) -> io::Result<Option<Exit>> {
        if let Some(exit) = read_exit(dir)? {
            return Ok(Some(exit));
        }
        match File::options().write(true).open(dir.join(ALIVE)).map(|alive| alive.try_lock()) {
            Ok(Err(TryLockError::WouldBlock)) => return Ok(None),
            Ok(Err(TryLockError::Error(error))) => return Err(error),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // A shim stops when its lock file is removed.
            Ok(Ok(())) | Err(_) => {}
        }
        // The shim may have ended since the first read.
        if let Some(exit) = read_exit(dir)? {
            return Ok(Some(exit));
        }
        // No other attempt may use a volume while a process, stuck in the kernel perhaps, can still write to it.
        if !orphans::kill_all(dir) && read_launch(dir).is_ok_and(|file| file.volume.is_some()) {
            return Ok(None);
        }
        // Its templates may hold secrets.
        remove_in_background(dir.join(WORK));
        Some(dir.join(SCRATCH)).filter(|scratch| scratch.exists()).into_iter().for_each(remove_in_background);
        let message = "its machine went down, or its shim process was killed".to_string();
        let exit = Exit { reason: Reason::Lost.into(), message, ..Exit::default() };
        // If this fails, the next poll has the same result.
        let _ = write_exit(dir, &exit);
        Ok(Some(exit))
    }
}

impl Launcher for Shims {
    fn resources(&self) -> Resources {
        resources::measure(&self.dir)
    }

    fn is_disk_short(&self) -> bool {
        space(&self.dir).is_ok_and(|(free, least)| free < least)
    }

    fn is_disk_full(&self) -> bool {
        resources::is_full(&self.dir)
    }

    fn task_name(&self, token: Token) -> Option<String> {
        let env = read_launch(&self.dir_of(token)).ok()?.env;
        env.into_iter().rfind(|(name, _)| name == "CAIRN_TASK_NAME").map(|(_, value)| value)
    }

    fn read_meters(&self) -> io::Result<WorkerReading> {
        meters::read(&self.dir)
    }

    fn features(&self) -> Vec<String> {
        driver::features(&self.machine(), self.unusable.get().map_or(&[], |names| names))
            .into_iter()
            .chain(cgroup::top().map(|_| LIMITS))
            .chain(self.users.features())
            .chain(self.bridges.is_claimed().then_some(network::FEATURE))
            .chain((self.bridges.is_claimed() && Uid::effective().is_root()).then_some(network::container::FEATURE))
            .map(str::to_owned)
            .collect()
    }

    fn is_probed(&self) -> bool {
        self.trials.call_once(|| {
            let _ = self.bridges.claim();
            self.prepared.leftovers().into_iter().for_each(remove_in_background);
            if let Err(error) = crate::storage::space::serve(self.dir.parent().unwrap_or(&self.dir), &self.prepared) {
                tracing::warn!(%error, "unused images will not be evicted for volumes");
            }
            let (machine, unusable) = (self.machine(), self.unusable.clone());
            if std::thread::Builder::new().spawn(move || unusable.set(driver::try_all(&machine))).is_err() {
                let _ = self.unusable.set(driver::try_all(&self.machine()));
            }
        });
        self.unusable.get().is_some()
    }

    fn prepare(&self, request: &LaunchRequest) -> Readiness {
        let options = &request.options;
        let Some(package) = &options.package else { return vm_readiness(&*self.blobs, request) };
        // An update finds this out while the old instance still runs.
        for mount in package.mounts.iter().filter(|mount| !mount.host_path.is_empty()) {
            if let Err(error) = driver::container::open_host_path(Path::new(&mount.host_path)) {
                return Readiness::Failed(error.to_string());
            }
        }
        let program = driver::select(options).recipe(options, &self.machine(), self.users.distrusts(&request.launch));
        let prepared = program.and_then(|program| package::prepare(package, program, &self.blobs, &self.prepared));
        prepared.unwrap_or_else(|error| Readiness::Failed(error.to_string()))
    }

    fn files(&self) -> Option<Arc<dyn Blobs>> {
        Some(self.blobs.clone())
    }

    fn volumes(&self) -> Vec<String> {
        self.volumes.remove_unfinished();
        self.volumes.names()
    }

    fn discard(&self, volume: &str) {
        self.volumes.discard(volume);
    }

    fn volume_store(&self) -> Option<Arc<dyn Volumes>> {
        Some(self.volumes.clone())
    }

    fn overlay(&self) -> Option<Arc<dyn Overlay>> {
        Some(self.bridges.clone())
    }

    fn paths(&self) -> Option<Arc<dyn cairn_model::io::paths::Paths>> {
        Some(self.bridges.clone())
    }

    fn give_order(&self, token: Token, order: &VolumeOrder) -> io::Result<Option<OrderResult>> {
        attempt::vm::give_order(&self.dir_of(token), order)
    }

    fn vm_status(&self, token: Token) -> Option<VmStatus> {
        attempt::vm::read_report(&self.dir_of(token)).map(|report| report.status)
    }

    fn backup_report(&self, token: Token) -> Option<BackupReport> {
        attempt::read_backup_report(&self.dir_of(token))
    }

    fn confirm_backup_report(&self, token: Token, number: u64) -> io::Result<()> {
        attempt::confirm_backup_report(&self.dir_of(token), number)
    }

    fn type_keys(&self, token: Token, keys: &[u8]) -> io::Result<()> {
        // Opening a pipe without a reader must not block.
        let fifo =
            File::options().write(true).custom_flags(nix::libc::O_NONBLOCK).open(self.dir_of(token).join(CONSOLE));
        fifo.map_err(|error| match error.raw_os_error() {
            Some(nix::libc::ENXIO) => io::ErrorKind::NotFound.into(),
            _ => error,
        })?
        .write_all(keys)
    }

    fn order(&self, token: Token, order: &SnapshotOrder) -> io::Result<u64> {
        snapshots::submit(&self.dir_of(token), order)
    }

    fn answer(&self, token: Token, number: u64) -> io::Result<Option<Result<Vec<Snapshot>, String>>> {
        snapshots::read_answer(&self.dir_of(token), number)
    }

    fn launch(&self, launch: &Launch, deadline: Monotonic) -> io::Result<()> {
        self.launch_one(&launch.clone().into(), deadline)
    }

    fn launch_all(&self, launches: &[&Launch], deadline: Monotonic) -> Vec<io::Result<()>> {
        let requests: Vec<LaunchRequest> = launches.iter().map(|launch| (*launch).clone().into()).collect();
        self.launch_requests(&requests.iter().collect::<Vec<_>>(), deadline)
    }

    fn launch_requests(&self, requests: &[&LaunchRequest], deadline: Monotonic) -> Vec<io::Result<()>> {
        // Launch in parallel, because a launch mostly waits for the disk.
        std::thread::scope(|scope| {
            let mut started = Vec::new();
            for request in requests {
                let thread =
                    std::thread::Builder::new().spawn_scoped(scope, move || self.launch_one(request, deadline));
                // Tasks may have exhausted the thread limit.
                started.push(thread.map_err(|_| self.launch_one(request, deadline)));
            }
            let ended = started.into_iter().map(|started| match started {
                Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(result) => result,
            });
            ended.collect()
        })
    }

    fn list(&self) -> io::Result<Vec<Found>> {
        let inner = &mut *self.lock();
        inner.children.retain_mut(|child| !matches!(child.try_wait(), Ok(Some(_))));
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let Some(token) = entry?.file_name().to_str().and_then(|name| name.parse().ok()).map(Token) else {
                continue;
            };
            all.push(self.observe(inner, token));
        }
        all.sort_by_key(|found| found.token);
        if let Some(authority) = &self.authority {
            authority.follow(all.iter().filter(|found| found.exit.is_none()).map(|found| self.dir_of(found.token)));
        }
        Ok(all)
    }

    fn confirm_crash(&self, token: Token, reached_at: Monotonic) -> bool {
        let dir = self.dir_of(token);
        let Some(exited_at) = attempt::crash::read(&dir) else { return false };
        if exited_at <= reached_at {
            // If the shim has come first, the program runs again.
            let _ = attempt::crash::settle(&dir);
        }
        true
    }

    fn exited(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.exits.next())
    }

    fn find(&self, token: Token) -> io::Result<Option<Found>> {
        // Without its lock file it may be in the middle of its launch.
        Ok(self.dir_of(token).join(ALIVE).try_exists()?.then(|| self.observe(&mut self.lock(), token)))
    }

    fn first_rendering(&self, token: Token) -> io::Result<FirstRendering> {
        let LaunchFile { mut env, fixed_hash, .. } = read_launch(&self.dir_of(token))?;
        env.retain(|(name, _)| name != MARK);
        Ok(FirstRendering::new(env, fixed_hash))
    }

    fn render_isolated(&self, job: &[u8]) -> io::Result<Vec<u8>> {
        crate::render::in_child(&self.machine().binary, job)
    }

    fn replace_files(&self, token: Token, rendered: &Rendered) -> io::Result<()> {
        files::replace(&self.dir_of(token), rendered)
    }

    fn masks_all_secrets(&self, token: Token) -> bool {
        self.dir_of(token).join(ALL_MASKED).exists()
    }

    fn exec(&self, token: Token, input: BoxStream<'static, ExecInput>) -> BoxStream<'static, io::Result<ExecOutput>> {
        attempt::exec::relay(self.dir_of(token), input)
    }

    fn end_unlisted(&self, token: Token) {
        orphans::kill_all(&self.dir_of(token));
    }

    fn extend(&self, token: Token, deadline: Monotonic) -> io::Result<()> {
        if self.lock().deadlines.get(&token) != Some(&deadline) {
            attempt::write_deadline(&self.dir_of(token), deadline)?;
            self.lock().deadlines.insert(token, deadline);
        }
        Ok(())
    }

    fn stop(&self, token: Token, reason: Reason) -> io::Result<()> {
        attempt::write_stop(&self.dir_of(token), reason)
    }

    fn hasten(&self, token: Token, deadline: Monotonic) -> io::Result<()> {
        if read_launch(&self.dir_of(token)).is_ok_and(|launch| launch.lasts) {
            return Ok(());
        }
        let current = attempt::read_deadline(&self.dir_of(token))?;
        if current.is_some_and(|current| current <= deadline) { Ok(()) } else { self.extend(token, deadline) }
    }

    fn output_bytes(&self, token: Token) -> u64 {
        if let Some(bytes) = self.lock().outputs.get(&token) {
            return *bytes;
        }
        let files = fs::read_dir(self.dir_of(token)).into_iter().flatten().flatten();
        let bytes = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        self.lock().outputs.insert(token, bytes);
        bytes
    }

    fn remove(&self, token: Token) -> io::Result<()> {
        let removed = self.dir_of(token).with_extension(REMOVED);
        fs::rename(self.dir_of(token), &removed)?;
        let inner = &mut *self.lock();
        inner.ended.remove(&token);
        inner.outputs.remove(&token);
        remove_in_background(removed);
        Ok(())
    }

    fn note_reader(&self, token: Token, offset: Option<u64>) -> io::Result<()> {
        output::move_reader(&self.dir_of(token), offset)
    }

    fn read_log(&self, token: Token, offset: u64, bytes: usize) -> io::Result<LogPiece> {
        output::read(&self.dir_of(token), offset, bytes)
    }

    fn log_cursors(&self) -> Vec<u8> {
        fs::read(self.dir.join(LOG_CURSORS)).unwrap_or_default()
    }

    fn store_log_cursors(&self, cursors: &[u8]) -> io::Result<()> {
        cairn_sys::text::replace_private(&self.dir.join(LOG_CURSORS), cursors)
    }

    fn log_times(&self, token: Token, piece: &LogPiece) -> Vec<u32> {
        output::times(&self.dir_of(token), piece).unwrap_or_default()
    }
}

/// Removes a directory on another thread: it may be large, and deadlines must be extended meanwhile.
fn remove_in_background(dir: PathBuf) {
    let removal = std::thread::Builder::new().spawn(move || {
        if let Err(error) = remove_all(&dir) {
            tracing::warn!(dir = %dir.display(), %error, "cannot remove the directory of an attempt");
        }
    });
    if let Err(error) = removal {
        tracing::warn!(%error, "cannot remove the directory of an attempt; retrying at the next start");
    }
}
