//! The simulated launcher: the attempts and volumes of one host, and their entries in the ledger of what really ran.
//!
//! Shims belong to the host, not to the node on it: a killed or frozen node leaves them running, and a power cut ends
//! them all.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::features::VM;
use cairn_model::ids::Token;
use cairn_model::io::{
    Blobs, Clock, FirstRendering, Found, Launch, LaunchRequest, Launcher, LogPiece, Overlay, Readiness, Rendered, Rng,
    RngStream, SnapshotOrder, Volumes,
};
use cairn_model::limits::WORKER_LEASE;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{
    AttemptReading, ExecInput, ExecOutput, Exit, OrderResult, OutputRecord, Resources, VmStatus, VolumeCopy,
    VolumeOrder, WorkerReading,
};
use cairn_model::rules::package::{CONTAINER, WASM};
use cairn_model::rules::task::NAMESPACES;
use cairn_model::time::Monotonic;
use cairn_state::{network, vm};
use cairn_worker::resolve::{Directories, resolve};
use cairn_worker::supervisor::Orders;
use cairn_worker::supervisor::health::Status;
use cairn_worker::supervisor::vm::Answer;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use madsim::runtime::NodeHandle;

use super::blobs::SimBlobs;
use super::overlay::SimOverlay;
use super::shim::{AttemptDir, Shim};
pub(crate) use super::shim::{Process, Programs};
pub use super::shim::{Program, program};
use super::volumes::SimVolumes;
use crate::host::clock::SimClock;
use crate::host::network::HostId;
use crate::oracle::attempts::Ledger;
use crate::oracle::{networks, placement};
use crate::record::trace::Trace;

/// The resources of every simulated host. A host may advertise twice as much, or less, but always enough for any task.
pub const RESOURCES: Resources = Resources { cpu_milli: 1_000, memory_bytes: 1 << 30, disk_bytes: 1 << 30 };

/// The resources that a host advertises.
struct Claim {
    now: Resources,
    /// The most that it has ever advertised: tasks placed at that time may still run.
    most: Resources,
}

fn quarters(of: u64) -> Resources {
    let Resources { cpu_milli, memory_bytes, disk_bytes } = RESOURCES;
    Resources { cpu_milli: cpu_milli * of / 4, memory_bytes: memory_bytes * of / 4, disk_bytes: disk_bytes * of / 4 }
}

/// The processes of one host. They outlive its node's boots.
pub struct SimLauncher {
    host: HostId,
    attempts: Arc<Mutex<BTreeMap<Token, AttemptDir>>>,
    /// The running node has listed the attempts.
    has_listed: AtomicBool,
    clock: SimClock,
    shims: Mutex<NodeHandle>,
    claim: Mutex<Claim>,
    volumes: Arc<SimVolumes>,
    pub(crate) blobs: Option<Arc<SimBlobs>>,
    pub(super) overlay: Option<Arc<SimOverlay>>,
    /// Only the hosts of sites probe their paths.
    pub(crate) paths: std::sync::OnceLock<Arc<super::paths::SimPaths>>,
    /// Only the workers of a user's test have these.
    pub(crate) programs: std::sync::OnceLock<Arc<dyn Programs>>,
    /// While the node is slow, decides which launches stall.
    slow: Mutex<Option<RngStream>>,
    ledger: Arc<Ledger>,
    trace: Arc<Trace>,
}

impl SimLauncher {
    /// The processes of a host, which run on `shims`.
    pub fn new(host: HostId, clock: SimClock, shims: NodeHandle, ledger: Arc<Ledger>, trace: Arc<Trace>) -> Self {
        let claim = Mutex::new(Claim { now: RESOURCES, most: RESOURCES });
        let attempts = Arc::<Mutex<BTreeMap<Token, AttemptDir>>>::default();
        // The host's clock follows from the seed.
        let label = format!("volumes of {host} at {:?}", clock.wall());
        let volumes = Arc::new(SimVolumes::new(&label, attempts.clone(), ledger.clone()));
        let slow = Mutex::default();
        Self {
            host,
            attempts,
            has_listed: AtomicBool::new(false),
            clock,
            shims: Mutex::new(shims),
            claim,
            volumes,
            blobs: None,
            overlay: None,
            paths: Default::default(),
            programs: Default::default(),
            slow,
            ledger,
            trace,
        }
    }

    /// Gives the host a blob store and the drivers of packages, or none.
    pub(super) fn with_blobs(self, has_blobs: bool) -> Self {
        Self { blobs: has_blobs.then(|| self.volumes.cache.clone()), ..self }
    }

    /// Gives the host private networks whose failures `rng` draws, or none.
    pub(super) fn with_overlay(self, rng: Option<RngStream>) -> Self {
        Self { overlay: rng.map(|rng| Arc::new(SimOverlay::new(rng))), ..self }
    }

    /// The text of a running attempt's replaceable file.
    pub(crate) fn live_file(&self, name: &str) -> Option<String> {
        let attempts = self.attempts.lock().unwrap();
        let mut files = attempts.values().filter(|it| it.exit.is_none()).flat_map(|it| &it.files.replaceable);
        files.find(|(other, _)| other == name).map(|(_, text)| text.clone())
    }

    /// Whether the host has the copy of a volume that may be used.
    pub(crate) fn has_active_copy(&self, volume: &str) -> bool {
        self.volumes.lock().get(volume).is_some_and(|it| it.manifest.role() == cairn_model::proto::v1::CopyRole::Active)
    }

    /// What a VM was like when the memory was saved that its next start loads.
    pub(crate) fn saved_shape(&self, volume: &str) -> Option<cairn_model::proto::v1::Shape> {
        self.volumes.lock().get(volume)?.manifest.saved_memory()?.1.cloned()
    }

    /// The copies of volumes on its disk.
    pub(crate) fn copies(&self) -> Vec<VolumeCopy> {
        self.volumes.copies().expect("listing never fails").into_iter().map(|(copy, _)| copy).collect()
    }

    /// Makes the host advertise `of` quarters of its resources.
    pub fn set_claim(&self, of: u64) {
        let claim = &mut *self.claim.lock().unwrap();
        claim.now = quarters(of);
        if claim.now.cpu_milli > claim.most.cpu_milli {
            claim.most = claim.now;
        }
    }

    /// Makes some launches stall for the length of a worker lease; `None` ends that. Only the launch's deadline check
    /// sees the delay, because synchronous code takes no simulated time.
    pub fn set_slow(&self, rng: Option<RngStream>) {
        *self.slow.lock().unwrap() = rng;
    }

    /// Simulates a power cut: all running attempts end without an exit record. Later attempts run on `shims`.
    pub fn power_cut(&self, shims: NodeHandle) {
        *self.shims.lock().unwrap() = shims;
        self.volumes.power_cut();
        self.overlay.iter().for_each(|overlay| overlay.power_cut());
        for (token, attempt) in self.attempts.lock().unwrap().iter_mut().filter(|(_, a)| a.exit.is_none()) {
            self.ledger.end(attempt.launch.task, *token, None);
            attempt.exit = Some(Exit { reason: Reason::Lost.into(), ..Exit::default() });
        }
    }

    /// Deletes all attempt directories without notice. The shims find out at their next check.
    pub fn tidy(&self) {
        let mut attempts = self.attempts.lock().unwrap();
        sometimes!(
            attempts.values().any(|attempt| attempt.orders.is_listed && attempt.exit.is_none()),
            "what an attempt runs in was removed"
        );
        attempts.values_mut().for_each(|attempt| attempt.orders.is_listed = false);
    }

    /// Called when a node starts.
    pub fn boot(&self) {
        self.blobs.iter().for_each(|blobs| blobs.boot(self.clock.now()));
        self.has_listed.store(false, Ordering::Relaxed);
        self.forget_unlisted();
    }

    /// Forgets finished attempts whose directories are gone before a node has seen them. Such an attempt runs again if its
    /// start was never reported; that condition is not checked here.
    fn forget_unlisted(&self) {
        self.attempts.lock().unwrap().retain(|token, attempt| {
            let known = attempt.orders.is_listed || attempt.exit.is_none();
            if !known {
                self.ledger.forget(attempt.launch.task, *token);
            }
            known
        });
    }

    /// Clears all attempts, volumes and blobs, as if the host had been replaced.
    pub fn wipe(&self) {
        self.attempts.lock().unwrap().clear();
        self.volumes.wipe();
        self.blobs.iter().for_each(|blobs| blobs.wipe());
    }

    fn launch_one(&self, request: &LaunchRequest, deadline: Monotonic) -> io::Result<()> {
        let launch = &request.launch;
        let stands_still = self.slow.lock().unwrap().as_mut().is_some_and(|rng| rng.chance(300));
        let takes = if stands_still { WORKER_LEASE } else { Duration::ZERO };
        if deadline <= self.clock.now() + takes {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the deadline has passed"));
        }
        let (token, task) = (launch.token, launch.task);
        let number = |at: usize| port_of(token, at);
        let wanted = launch.ports.iter().enumerate();
        let ports = wanted.map(|(at, (name, fixed))| (name.clone(), if *fixed > 0 { *fixed } else { number(at) }));
        let directories = Directories { volumes: "/volumes".into(), templates: "/work".into() };
        let (request, files) = resolve(request, ports.collect(), &directories, &cairn_worker::template::run_job)?;
        let launch = &request.launch;
        let orders =
            Orders { is_listed: true, deadline: Some(deadline), stop: None, files: Some(files.signalled_hash) };
        let first_borrowed = if request.options.volumes_of.is_empty() { None } else { Some(&launch.volume) };
        let attempt = AttemptDir {
            launch: launch.clone(),
            orders,
            health: Status::starting(),
            files,
            snapshot_orders: Vec::new(),
            answers: Vec::new(),
            order: None,
            result: None,
            status: None,
            freeze: None,
            frozen_at: None,
            has_capture: request.options.capture.is_some(),
            borrowed: first_borrowed.into_iter().chain(&request.more_volumes).cloned().collect(),
            backup_result: None,
            backup_report: None,
            recorded_report: 0,
            crashed_at: None,
            exit: None,
        };
        let before = self.attempts.lock().unwrap().insert(token, attempt);
        let most = self.claim.lock().unwrap().most;
        self.ledger.begin(task, token, (self.host, &most), launch.resources, before.is_some());
        if launch.health.is_some() && !launch.lasts {
            self.ledger.enter(&launch.name, task);
        }
        self.ledger.served().began(self.host, launch);
        self.ledger.processes().launched(self.host, launch);
        placement::began(self.host, &request, &self.ledger);
        if let Some((blobs, package)) = self.blobs.as_ref().zip(request.options.package.as_ref()) {
            self.ledger.served().found_files(launch, &blobs.contents(package, self.clock.now()));
        }
        if !request.options.volumes.is_empty() && request.options.volumes_of.is_empty() {
            self.ledger.enter(&launch.volume, task);
        } else if request.options.backup.is_some() && request.options.capture.is_some() {
            self.ledger.note_backup(task);
        } else if launch.guest.is_none() {
            self.ledger.note_without_volume(task);
        }
        networks::began(&request, self.overlay.as_deref(), &self.ledger);
        if launch.guest.is_some() {
            self.ledger.enter(&launch.volume, task);
            // Formats before 7 assume that the volume of a started attempt exists.
            if request.placement.is_none() {
                self.volumes.lock().entry(launch.volume.clone()).or_default();
            }
        }
        self.trace.event(format_args!("launch {} task {task} attempt {token}", self.host));
        self.spawn_shim(request);
        Ok(())
    }

    fn spawn_shim(&self, request: LaunchRequest) {
        let Launch { token, task, .. } = request.launch;
        let clock = self.clock.clone();
        let attempts = self.attempts.clone();
        let volumes = self.volumes.clone();
        let ledger = self.ledger.clone();
        let trace = self.trace.clone();
        // The host's clock follows from the seed.
        let rng = Rng::from_seed([0; 32]).stream(&format!("shim {token} at {:?}", clock.now()));
        let mut backup = super::backup::BackupChild::of(
            &request,
            (self.host, &self.volumes.cache),
            &ledger,
            &Rng::from_seed([0; 32]).child(&format!("backup {token} at {:?}", clock.now())),
        );
        let mut shim = Shim::new(request, self.programs.get().cloned(), clock.now(), rng);
        let mut step = move |now| {
            let mut attempts = attempts.lock().unwrap();
            // The worker kills an attempt that it cannot list, and a later boot may forget it.
            attempts.get(&token).filter(|dir| dir.exit.is_none())?;
            let child = if shim.has_started() { backup.as_mut() } else { None };
            let result = child.and_then(|child| child.step(now, &mut attempts, &mut volumes.lock()));
            let dir = attempts.get_mut(&token)?;
            dir.backup_result = result;
            dir.backup_report = backup.as_ref().and_then(|child| child.report());
            let Some(exit) = shim.step(now, dir, &mut volumes.lock(), &ledger) else {
                return Some(shim.wake_at(now));
            };
            trace.event(format_args!("exit attempt {token} {:?} {:?} {}", exit.reason(), exit.code, exit.message));
            if let Some(child) = backup.take() {
                child.end(&exit);
            }
            ledger.end(task, token, exit.code);
            ledger.processes().exited(token, &exit);
            dir.exit = Some(exit);
            None
        };
        let shims = self.shims.lock().unwrap().clone();
        shims.spawn(async move {
            while let Some(next) = step(clock.now()) {
                clock.sleep_until(next).await;
            }
        });
    }

    fn with<T>(&self, token: Token, body: impl FnOnce(&mut AttemptDir) -> T) -> io::Result<T> {
        let mut attempts = self.attempts.lock().unwrap();
        let none = || io::Error::new(io::ErrorKind::NotFound, format!("there is no attempt {token}"));
        attempts.get_mut(&token).filter(|attempt| attempt.orders.is_listed).map(body).ok_or_else(none)
    }
}

/// The dynamic port for an attempt's port request number `at`. Each attempt gets different ports.
fn port_of(token: Token, at: usize) -> u16 {
    (20_000 + (token.0 * 4 + at as u64) % 10_000) as u16
}

impl Launcher for SimLauncher {
    fn resources(&self) -> Resources {
        self.claim.lock().unwrap().now
    }

    fn features(&self) -> Vec<String> {
        [VM, NAMESPACES, cairn_model::features::RESTIC]
            .into_iter()
            .chain(self.blobs.iter().flat_map(|_| [CONTAINER, WASM]))
            .chain(
                self.overlay
                    .iter()
                    .flat_map(|_| [network::FEATURE, network::container::FEATURE, vm::FIRECRACKER, vm::WORKER_ROOTFS]),
            )
            .map(String::from)
            .chain(placement::labels(self.host))
            .collect()
    }

    fn prepare(&self, request: &LaunchRequest) -> Readiness {
        let both = self.blobs.as_ref().zip(request.options.package.as_ref());
        both.map_or(Readiness::Ready, |(blobs, package)| blobs.prepare(package, self.clock.now()))
    }

    fn backup_report(&self, token: Token) -> Option<cairn_model::proto::v1::BackupReport> {
        self.with(token, |dir| dir.backup_report.clone()).ok()?
    }

    fn confirm_backup_report(&self, token: Token, number: u64) -> io::Result<()> {
        self.with(token, |dir| dir.recorded_report = number)
    }

    fn files(&self) -> Option<Arc<dyn Blobs>> {
        Some(self.blobs.clone()?)
    }

    fn volumes(&self) -> Vec<String> {
        self.volumes.lock().keys().cloned().collect()
    }

    fn discard(&self, volume: &str) {
        if self.volumes.is_in_use(volume) {
            self.ledger.lose_disk(volume);
        }
        self.volumes.lock().remove(volume);
    }

    fn volume_store(&self) -> Option<Arc<dyn Volumes>> {
        Some(self.volumes.clone())
    }

    fn overlay(&self) -> Option<Arc<dyn Overlay>> {
        Some(self.overlay.clone()?)
    }

    fn paths(&self) -> Option<Arc<dyn cairn_model::io::paths::Paths>> {
        Some(self.paths.get()?.clone())
    }

    fn give_order(&self, token: Token, order: &VolumeOrder) -> io::Result<Option<OrderResult>> {
        self.with(token, |attempt| {
            if attempt.order.as_ref().is_none_or(|given| given.token < order.token) {
                attempt.order = Some(order.clone());
            }
            attempt.result.clone().filter(|result| result.token == order.token)
        })
    }

    fn vm_status(&self, token: Token) -> Option<VmStatus> {
        self.with(token, |attempt| attempt.status.clone()).ok()?
    }

    fn order(&self, token: Token, order: &SnapshotOrder) -> io::Result<u64> {
        self.with(token, |attempt| {
            if attempt.launch.guest.is_none() || attempt.exit.is_some() {
                return Err(io::ErrorKind::NotFound.into());
            }
            attempt.snapshot_orders.push(order.clone());
            Ok(attempt.snapshot_orders.len() as u64 - 1)
        })?
    }

    fn answer(&self, token: Token, number: u64) -> io::Result<Option<Answer>> {
        self.with(token, |attempt| match attempt.answers.get(number as usize) {
            None if attempt.exit.is_some() => Err(io::ErrorKind::NotFound.into()),
            answer => Ok(answer.cloned()),
        })?
    }

    fn launch(&self, launch: &Launch, deadline: Monotonic) -> io::Result<()> {
        self.launch_one(&launch.clone().into(), deadline)
    }

    fn launch_requests(&self, requests: &[&LaunchRequest], deadline: Monotonic) -> Vec<io::Result<()>> {
        requests.iter().map(|request| self.launch_one(request, deadline)).collect()
    }

    fn list(&self) -> io::Result<Vec<Found>> {
        if !self.has_listed.swap(true, Ordering::Relaxed) {
            self.forget_unlisted();
        }
        let attempts = self.attempts.lock().unwrap();
        let found = |(token, attempt): (&Token, &AttemptDir)| {
            let is_probed = attempt.launch.health.is_some() && attempt.exit.is_none();
            let health = is_probed.then(|| (attempt.health.is_healthy, attempt.health.error.clone()));
            Found { token: *token, exit: attempt.exit.clone(), ports: attempt.launch.ports.clone(), health }
        };
        Ok(attempts.iter().filter(|(_, attempt)| attempt.orders.is_listed).map(found).collect())
    }

    /// Each running attempt takes as many bytes as its token, so that an oracle can tell the readings apart.
    fn read_meters(&self) -> io::Result<WorkerReading> {
        let running = self.list()?.into_iter().filter(|found| found.exit.is_none()).map(|found| found.token.0);
        let attempts = running.map(|token| AttemptReading { token, memory_bytes: token, ..AttemptReading::default() });
        Ok(WorkerReading { attempts: attempts.collect(), ..WorkerReading::default() })
    }

    fn first_rendering(&self, token: Token) -> io::Result<FirstRendering> {
        self.with(token, |attempt| FirstRendering::new(attempt.launch.env.clone(), attempt.files.fixed_hash))
    }

    fn replace_files(&self, token: Token, files: &Rendered) -> io::Result<()> {
        self.with(token, |attempt| {
            attempt.files.replaceable.clone_from(&files.replaceable);
            attempt.orders.files = Some(files.signalled_hash);
        })
    }

    /// The command prints the attempt's token, and then copies its input.
    fn exec(&self, token: Token, input: BoxStream<'static, ExecInput>) -> BoxStream<'static, io::Result<ExecOutput>> {
        if !self.with(token, |attempt| attempt.exit.is_none()).unwrap_or(false) {
            return stream::iter([Err(io::ErrorKind::NotFound.into())]).boxed();
        }
        let print = |data| ExecOutput { record: Some(OutputRecord { data, ..OutputRecord::default() }), exit: None };
        let (ledger, mut command) = (self.ledger.clone(), Vec::new());
        let answer = move |(number, message): (usize, ExecInput)| match number {
            0 => {
                command = message.start.unwrap_or_default().command;
                None
            }
            1 => {
                ledger.served().executed(std::mem::take(&mut command));
                Some(print(format!("{token}:").into()))
            }
            _ if message.is_end => Some(ExecOutput { record: None, exit: Some(Exit::default()) }),
            _ => Some(print(message.data)),
        };
        input.enumerate().map(answer).filter_map(|output| std::future::ready(output.map(Ok))).boxed()
    }

    fn confirm_crash(&self, token: Token, reached_at: Monotonic) -> bool {
        let confirm = |attempt: &mut AttemptDir| {
            let has_crashed = attempt.crashed_at.is_some();
            attempt.crashed_at.take_if(|at| *at <= reached_at);
            has_crashed
        };
        self.with(token, confirm).unwrap_or(false)
    }

    fn end_unlisted(&self, token: Token) {
        let mut attempts = self.attempts.lock().unwrap();
        if let Some(attempt) = attempts.get_mut(&token).filter(|attempt| attempt.exit.is_none()) {
            self.ledger.end(attempt.launch.task, token, None);
            attempt.exit = Some(Exit { reason: Reason::Lost.into(), ..Exit::default() });
        }
    }

    fn extend(&self, token: Token, deadline: Monotonic) -> io::Result<()> {
        self.with(token, |attempt| attempt.orders.deadline = Some(deadline))
    }

    fn hasten(&self, token: Token, deadline: Monotonic) -> io::Result<()> {
        self.with(token, |attempt| {
            if !attempt.launch.lasts {
                attempt.orders.deadline = attempt.orders.deadline.min(Some(deadline));
            }
        })
    }

    fn stop(&self, token: Token, reason: Reason) -> io::Result<()> {
        self.with(token, |attempt| {
            attempt.orders.stop.get_or_insert(reason);
            self.ledger.processes().stop_ordered(token);
        })
    }

    fn remove(&self, token: Token) -> io::Result<()> {
        self.attempts.lock().unwrap().remove(&token);
        Ok(())
    }

    fn read_log(&self, token: Token, offset: u64, bytes: usize) -> io::Result<LogPiece> {
        self.with(token, |attempt| {
            let printed = self.ledger.bank().printed(token);
            let text = Bytes::from(format!("attempt {token} of task {}\n{printed}", attempt.launch.task));
            let start = (offset as usize).min(text.len());
            let piece = text.slice(start..text.len().min(start + bytes));
            let next = (start + piece.len()) as u64;
            let ended = attempt.exit.is_some() && next == text.len() as u64;
            let records = if piece.is_empty() { Vec::new() } else { vec![(false, piece)] };
            LogPiece { begin: start as u64, next, records, ended }
        })
    }
}
