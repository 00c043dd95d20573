//! The simulated world: hosts on one network, and their boots, crashes and other faults.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::Address;
use cairn_model::io::{Io, Rng};
use cairn_node::watchdog::Watchdog;
use cairn_simdisk::{Contents, Damage, Files, PowerCut, SimDisk, Suffered};
use madsim::runtime::{Handle, NodeHandle, Runtime};
use madsim::time::TimeHandle;
use tokio::sync::oneshot;

use crate::host::clock::SimClock;
use crate::host::launcher::SimLauncher;
use crate::host::network::{HostId, SimNetwork};
use crate::host::spawn::{Crowd, SimSpawn, Stall};
use crate::host::work::Work;
use crate::oracle::attempts::Ledger;
use crate::record::mark::{self, Marks, Trap};
use crate::record::trace::{Note, Trace};

/// The seed of a run: everything about it follows from this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(pub u64);

impl Seed {
    /// The source of all randomness of the run.
    pub fn rng(self) -> Rng {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.0.to_le_bytes());
        bytes[8..].copy_from_slice(b"cairn simulation seed ab");
        Rng::from_seed(bytes)
    }
}

/// Runs `body` in a world of its own, in virtual time, on a fresh thread: the standard library's hash keys belong to
/// a thread and are set from the seed.
pub fn run<T, F, Fut>(seed: Seed, trace: Trace, body: F) -> Result<T, String>
where
    T: Send + 'static,
    F: FnOnce(Arc<World>) -> Fut + Send + 'static,
    Fut: Future<Output = T>,
{
    on_a_thread(seed, move || run_here(seed, trace, body))
}

/// Like [`run`], on a thread that is fresh already.
pub(crate) fn run_here<T, Fut: Future<Output = T>>(
    seed: Seed,
    trace: Trace,
    body: impl FnOnce(Arc<World>) -> Fut,
) -> T {
    mark::observe();
    let runtime = Runtime::with_seed_and_config(seed.0, madsim::Config::default());
    runtime.block_on(async move { body(World::new(seed, trace)).await })
}

/// In an unoptimised build, a seed needs more than the default of 2 MiB.
const STACK_BYTES: usize = 16 << 20;

/// Runs a seed on a fresh thread.
///
/// # Errors
/// The panic message, if `body` panics.
pub(crate) fn on_a_thread<T: Send + 'static>(
    seed: Seed,
    body: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    #[allow(clippy::disallowed_methods)]
    let thread = std::thread::Builder::new().name(format!("seed-{}", seed.0)).stack_size(STACK_BYTES).spawn(body);
    thread.map_err(|error| error.to_string())?.join().map_err(|panic| message_of(&*panic))
}

/// The message of a panic.
pub(crate) fn message_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").into()
}

/// How a host goes down.
#[derive(Clone, Copy, Debug)]
pub enum Down {
    /// The process is killed; what it wrote stays written.
    Kill,
    /// The process exits cleanly: its open files are closed while the disk still works.
    Exit,
    /// A power cut: unsynced writes may be dropped or torn.
    Power(PowerCut),
}

/// A power cut that keeps all unsynced writes.
pub const CLEAN_CUT: PowerCut = PowerCut { drop_permille: 0, tear_permille: 0 };

/// A node's fail-stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailStop {
    /// The node's host.
    pub host: HostId,
    /// The node's error message.
    pub why: String,
    /// The faults that had hit its disk.
    pub suffered: Suffered,
}

/// The hosts, their network, and the record of what happened.
pub struct World {
    /// Its source of randomness.
    pub rng: Rng,
    /// The network.
    pub network: Arc<SimNetwork>,
    /// The running hash of all events.
    pub trace: Arc<Trace>,
    /// What really ran on the hosts.
    pub ledger: Arc<Ledger>,
    pub(crate) seed: Seed,
    executor: Handle,
    hosts: Mutex<Vec<Arc<Host>>>,
    has_blobs: OnceLock<()>,
    has_overlays: OnceLock<()>,
    fail_stops: Arc<Mutex<Vec<(Duration, FailStop)>>>,
}

impl World {
    fn new(seed: Seed, trace: Trace) -> Arc<Self> {
        let rng = seed.rng();
        let trace = Arc::new(trace);
        let network = SimNetwork::new(rng.child("network"), trace.clone());
        Arc::new(Self {
            rng,
            network,
            trace,
            ledger: Arc::default(),
            seed,
            executor: Handle::current(),
            hosts: Mutex::default(),
            has_blobs: OnceLock::new(),
            has_overlays: OnceLock::new(),
            fail_stops: Arc::default(),
        })
    }

    /// Gives a blob store to the hosts that are created from now on.
    pub(crate) fn add_blobs(&self) {
        self.has_blobs.get_or_init(|| ());
    }

    /// Gives private networks to the hosts that are created from now on.
    pub(crate) fn add_overlays(&self) {
        self.has_overlays.get_or_init(|| ());
    }

    /// A new host with an empty disk, off.
    pub fn host(&self) -> Arc<Host> {
        self.host_with(self.ledger.clone())
    }

    /// A host of another cluster, whose tasks and tokens have a ledger of their own.
    pub(crate) fn host_with(&self, ledger: Arc<Ledger>) -> Arc<Host> {
        let mut hosts = self.hosts.lock().unwrap();
        let id = hosts.len() as HostId + 1;
        let node = self.executor.create_node().name(format!("host-{id}")).build();
        // Do not rename "machine" here or in addresses: a seed's run depends on the labels of its random streams and on
        // the bytes of addresses.
        let rng = self.rng.child(&format!("machine {id}"));
        let clock = SimClock::draw(&mut rng.stream("clock"), 500);
        let shims = self.executor.create_node().name(format!("shims-{id}")).build();
        let trace = self.trace.clone();
        let disk = SimDisk::new(format!("disk of host {id}"));
        let host = Arc::new(Host {
            id,
            node: node.id(),
            work: Work::new(disk.clone()),
            disk,
            stall: Stall::default(),
            crowd: Crowd::default(),
            shims: shims.id(),
            launcher: Arc::new(
                SimLauncher::new(id, clock.clone(), shims, ledger, trace)
                    .with_blobs(self.has_blobs.get().is_some())
                    .with_overlay(self.has_overlays.get().map(|()| rng.stream("overlay"))),
            ),
            clock,
            rng,
            network: self.network.clone(),
            trace: self.trace.clone(),
            executor: self.executor.clone(),
            fail_stops: self.fail_stops.clone(),
            boot: Mutex::default(),
            is_paused: AtomicBool::new(false),
            watchdogs: Mutex::default(),
        });
        hosts.push(host.clone());
        host
    }

    /// All hosts so far.
    pub(crate) fn hosts(&self) -> Vec<Arc<Host>> {
        self.hosts.lock().unwrap().clone()
    }

    /// The fail-stops so far.
    pub fn fail_stops(&self) -> Vec<FailStop> {
        self.timed_fail_stops().into_iter().map(|(_, stop)| stop).collect()
    }

    /// The fail-stops so far, each with its simulation time.
    pub(crate) fn timed_fail_stops(&self) -> Vec<(Duration, FailStop)> {
        self.fail_stops.lock().unwrap().clone()
    }
}

/// One host: its disk and its clock outlive its boots.
pub struct Host {
    /// Its number, from 1.
    pub id: HostId,
    /// Its disk.
    pub disk: SimDisk,
    /// Whether its disk is stalled.
    pub stall: Stall,
    /// Whether it is starved of CPU.
    pub crowd: Crowd,
    /// Its clock.
    pub clock: SimClock,
    pub(crate) work: Work,
    rng: Rng,
    node: madsim::task::NodeId,
    shims: madsim::task::NodeId,
    pub(crate) launcher: Arc<SimLauncher>,
    network: Arc<SimNetwork>,
    trace: Arc<Trace>,
    executor: Handle,
    fail_stops: Arc<Mutex<Vec<(Duration, FailStop)>>>,
    boot: Mutex<Boot>,
    is_paused: AtomicBool,
    /// The hosts that stand for the processes of its watchdogs. They lose their power with it.
    watchdogs: Mutex<Vec<Arc<Host>>>,
}

#[derive(Default)]
struct Boot {
    count: u64,
    /// The running boot's tasks; `None` while the host is off.
    spawn: Option<Arc<SimSpawn>>,
    /// When it last went down, in simulation time.
    off_since: Duration,
    on_since: Duration,
}

impl Host {
    /// The address on which its node listens after `moves` address changes.
    pub fn address(&self, moves: u16) -> Address {
        format!("machine-{}:{}", self.id, 7400 + moves).parse().expect("a plain host name and port")
    }

    /// Whether it is on.
    pub fn is_up(&self) -> bool {
        self.boot.lock().unwrap().spawn.is_some()
    }

    /// For how long it has been off; `None` while it is on.
    pub fn off_for(&self) -> Option<Duration> {
        let boot = self.boot.lock().unwrap();
        boot.spawn.is_none().then(|| TimeHandle::current().elapsed().saturating_sub(boot.off_since))
    }

    /// When it booted, in simulation time; `None` while it is off.
    pub(crate) fn up_since(&self) -> Option<Duration> {
        let boot = self.boot.lock().unwrap();
        boot.spawn.is_some().then_some(boot.on_since)
    }

    /// Boots the host. Returns this boot's `Io`, and a handle to spawn tasks on it.
    ///
    /// # Panics
    /// If it is on.
    pub fn boot(self: &Arc<Self>) -> (Io, NodeHandle) {
        let mut boot = self.boot.lock().unwrap();
        assert!(boot.spawn.is_none(), "host {} is on", self.id);
        boot.count += 1;
        boot.on_since = TimeHandle::current().elapsed();
        self.trace.event(format_args!("boot {} #{}", self.id, boot.count));
        self.trace.note(|| Note::Host(self.id, "boot"));
        // A killed madsim node takes new tasks only after a restart.
        self.executor.restart(self.node);
        let node = self.executor.get_node(self.node).expect("the node was created with the host");
        let rng = self.rng.child(&format!("boot {}", boot.count));
        // The host may come back with different hardware, or with misconfigured resources.
        if boot.count > 1 {
            self.launcher.set_claim(*rng.stream("claim").pick(&[4, 4, 4, 3, 8]));
        }
        self.launcher.boot();
        let weak = Arc::downgrade(self);
        let count = boot.count;
        let fail_stop = Arc::new(move |fault: Fault| {
            if let Some(host) = weak.upgrade() {
                host.fail_stop(count, &fault);
            }
        });
        let faults = (self.stall.clone(), self.crowd.clone());
        let spawn =
            Arc::new(SimSpawn::new(node.clone(), rng.child("spawn"), faults, fail_stop).with_work(self.work.clone()));
        boot.spawn = Some(spawn.clone());
        let io = Io {
            clock: Arc::new(self.clock.clone()),
            network: self.network.attach(self.id, node.clone()),
            disk: self.disk.boot(),
            launcher: Some(self.launcher.clone()),
            spawn,
            rng: rng.child("node"),
        };
        (io, node)
    }

    /// Takes the host down in the middle of its work. A power cut has an effect even if the node is already down: it
    /// hits unsynced writes and running attempts.
    pub fn down(&self, how: Down) {
        let (spawn, count) = {
            let mut boot = self.boot.lock().unwrap();
            if boot.spawn.is_some() {
                boot.off_since = TimeHandle::current().elapsed();
            }
            (boot.spawn.take(), boot.count)
        };
        let mut rng = self.rng.stream(&format!("down {count}"));
        if let Some(spawn) = spawn {
            self.trace.event(format_args!("down {} {how:?}", self.id));
            self.trace.note(|| Note::Host(self.id, "down"));
            // First the disk: destructors that run below must not be able to write.
            // A checkpoint of the state writes much more than a batch of the log.
            let writable = match rng.range(0, 80) {
                few @ 0..40 => few % 3,
                many => many - 40,
            };
            if !matches!(how, Down::Exit) {
                self.disk.cut_after(writable);
            }
            spawn.run_pending();
            if !matches!(how, Down::Exit) {
                self.disk.cut_after(0);
            }
            if matches!(how, Down::Power(_)) {
                self.network.silence(self.id);
            }
            self.network.detach(self.id);
            self.executor.kill(self.node);
        }
        if let Down::Power(fate) = how {
            std::mem::take(&mut *self.watchdogs.lock().unwrap()).iter().for_each(|watchdog| watchdog.down(how));
            self.disk.power_cut(fate, &mut rng);
            self.executor.kill(self.shims);
            self.executor.restart(self.shims);
            self.launcher.power_cut(self.executor.get_node(self.shims).expect("created with the host"));
        }
    }

    /// Runs a watchdog for this host on `process`, a new host, so that it outlives the node.
    pub(crate) fn start_watchdog(&self, process: Arc<Self>, admit: impl FnOnce(Io) -> Io, watchdog: Watchdog) {
        let ((io, node), launcher) = (process.boot(), self.launcher.clone());
        let io = admit(io);
        node.spawn(async move { watchdog.run(io, &*launcher).await });
        self.watchdogs.lock().unwrap().push(process);
    }

    /// Fails the disk when the node next reaches one of `marks`, and sends that mark's name. The caller then cuts the
    /// power.
    pub fn crash_at(&self, marks: Marks) -> oneshot::Receiver<&'static str> {
        let (sender, receiver) = oneshot::channel();
        let (disk, mut rng) = (self.disk.clone(), self.rng.stream(&format!("crash {marks:?}")));
        let hit = Box::new(move |place| {
            disk.try_cut_after(*rng.pick(&[0, 0, 1, 2]));
            let _ = sender.send(place);
        });
        mark::set(Trap { node: self.node, marks, hit });
        receiver
    }

    /// Cancels `crash_at`.
    pub fn crash_nowhere(&self) {
        mark::unset(self.node);
    }

    /// Corrupts the disk. The host must be off.
    pub fn rot(&self, damage: Damage, files: Files, permille: u64) {
        let rng = &mut self.rng.stream(&format!("rot {}", self.disk.counts().boots));
        self.disk.rot(damage, files, permille, rng);
        self.trace.event(format_args!("rot {}: {} pages", self.id, self.disk.counts().rotten));
    }

    /// Powers the host off and installs a clone of another host's disk. Returns the previous contents.
    pub fn take_copy(&self, copy: Contents) -> Contents {
        self.down(Down::Power(CLEAN_CUT));
        self.trace.event(format_args!("host {} has a copy of another's disk", self.id));
        self.disk.swap(copy)
    }

    /// Powers the host off and restores its own disk contents.
    pub fn take_own(&self, own: Contents) {
        self.down(Down::Power(CLEAN_CUT));
        self.trace.event(format_args!("host {} has its own disk", self.id));
        self.disk.swap(own);
    }

    /// Simulates a replacement host: an empty disk, and no running attempts.
    pub fn replace(&self) {
        self.down(Down::Power(CLEAN_CUT));
        self.trace.event(format_args!("replace {}", self.id));
        self.disk.wipe();
        self.launcher.wipe();
    }

    /// Its part of the private networks.
    pub(crate) fn overlay(&self) -> Option<Arc<super::overlay::SimOverlay>> {
        self.launcher.overlay.clone()
    }

    /// Deletes its attempt directories.
    pub fn tidy(&self) {
        self.trace.event(format_args!("tidy {}", self.id));
        self.launcher.tidy();
    }

    /// Sets whether a launch may stall until its deadline has passed.
    pub fn set_slow(&self, slow: bool) {
        let boots = self.disk.counts().boots;
        self.launcher.set_slow(slow.then(|| self.rng.stream(&format!("slow {boots}"))));
    }

    /// Freezes its tasks; its clock keeps running.
    pub fn pause(&self) {
        self.trace.event(format_args!("pause {}", self.id));
        self.trace.note(|| Note::Host(self.id, "pause"));
        self.is_paused.store(true, Ordering::Relaxed);
        self.executor.pause(self.node);
    }

    /// Ends a pause.
    pub fn resume(&self) {
        self.trace.event(format_args!("resume {}", self.id));
        self.trace.note(|| Note::Host(self.id, "resume"));
        self.is_paused.store(false, Ordering::Relaxed);
        self.executor.resume(self.node);
    }

    /// Whether its tasks are frozen.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }

    fn fail_stop(&self, boot: u64, fault: &Fault) {
        {
            let now = self.boot.lock().unwrap();
            if now.count != boot || now.spawn.is_none() {
                return; // it is going down anyway: what fails now fails because its disk is gone
            }
        }
        self.trace.event(format_args!("fail-stop {}: {fault}", self.id));
        self.trace.note(|| Note::Host(self.id, "fail-stop"));
        let (why, mut suffered) = (fault.to_string(), self.disk.suffered());
        // A disk is not full while the node keeps space in reserve.
        suffered.full &= !self.disk.has("ballast");
        self.fail_stops
            .lock()
            .unwrap()
            .push((TimeHandle::current().elapsed(), FailStop { host: self.id, why, suffered }));
        self.down(Down::Kill);
    }
}
