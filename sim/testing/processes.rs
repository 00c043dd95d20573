//! Starts the processes of a user's test on their hosts: members, workers, the program's machines, and its tasks.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::io::{Io, Launch};
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_node::{NodeBuilder, Origin, Role};
use cairn_sdk::actor::SystemBuilder;
use cairn_sdk::client::Client;
use cairn_sdk::machine::{Machine, Parts};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::run::{Failure, PLACES_MAX, Run, now};
use super::runtime::Tokio;
use super::web::Web;
use super::{Configure, Test};
use crate::cluster::Boots;
use crate::host::launcher::{self, Programs};
use crate::host::network::HostId;
use crate::host::timer::sleep;
use crate::host::world::{Down, Host};
use crate::plan::fault::Place;

/// A machine whose `main` has failed starts again after this, as under a supervisor.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// For this long after the last fault, it explains a failed `main`.
const AFTERMATH: Duration = Duration::from_secs(30);
/// A `main` that cannot start fails within this, even if it waits for a call to time out.
const START_MAX: Duration = Duration::from_secs(15);
/// The exit status of a Rust program that has panicked.
const PANICKED: i32 = 101;

pub(super) type Main<T> = Arc<dyn Fn(Machine) -> BoxFuture<'static, T> + Send + Sync>;

#[derive(Clone)]
pub(super) enum Process {
    Member(Configure),
    Worker,
    Machine(Main<Result<(), String>>),
}

/// What runs at each place.
pub(super) struct Processes {
    places: Vec<Slot>,
    /// All settings that members have started with, in order.
    versions: Vec<Configure>,
}

struct Slot {
    name: String,
    process: Process,
    /// It takes over at the first start after an upgrade.
    next: Option<Process>,
    /// When the machine starts again after its `main` has failed.
    restarts_at: Option<Duration>,
    failed_at: Option<Duration>,
}

impl Slot {
    fn new(name: String, process: Process) -> Self {
        Self { name, process, next: None, restarts_at: None, failed_at: None }
    }
}

impl Processes {
    pub(super) fn new(test: &Test) -> Self {
        let member = |number| Slot::new(format!("member {number}"), Process::Member(test.configure.clone()));
        let worker = |number| Slot::new(format!("worker {number}"), Process::Worker);
        let places = (0..test.members).map(member).chain((0..test.workers).map(worker)).collect();
        Self { places, versions: vec![test.configure.clone()] }
    }

    pub(super) fn add_machine(&mut self, name: &str, main: Main<Result<(), String>>) -> Result<Place, String> {
        if format!("{name}:1").parse::<Address>().is_err() {
            return Err(format!("the machine {name:?} needs a host name: ASCII letters, digits, and - _ ."));
        }
        if self.places.iter().any(|slot| slot.name == name) {
            return Err(format!("the test has a machine {name} already"));
        }
        if self.places.len() == PLACES_MAX {
            return Err(format!("the machine {name} is too many: at most {PLACES_MAX} members, workers and machines"));
        }
        self.places.push(Slot::new(name.into(), Process::Machine(main)));
        Ok(self.places.len() - 1)
    }

    /// The name of each place that is in use.
    pub(super) fn names(&self) -> Vec<String> {
        self.places.iter().map(|slot| slot.name.clone()).collect()
    }

    pub(super) fn is_machine(&self, place: Place) -> bool {
        self.places.get(place).is_some_and(|slot| matches!(slot.process, Process::Machine(_)))
    }

    pub(super) fn versions_of_members(&self) -> Vec<Configure> {
        self.versions.clone()
    }

    pub(super) fn forget_machines(&mut self) {
        for slot in &mut self.places {
            (slot.process, slot.next) = (Process::Worker, None);
        }
    }

    /// What a place runs if it starts now.
    fn take_version(&mut self, place: Place, is_upgraded: bool) -> (String, Process) {
        let slot = &mut self.places[place];
        if let Some(next) = slot.next.take_if(|_| is_upgraded) {
            if let Process::Member(configure) = &next
                && !self.versions.iter().any(|known| Arc::ptr_eq(known, configure))
            {
                self.versions.push(configure.clone());
            }
            slot.process = next;
        }
        slot.restarts_at = None;
        (slot.name.clone(), slot.process.clone())
    }
}

impl Boots for Run {
    fn boot(self: Arc<Self>, place: Place) {
        if self.is_over.load(Ordering::Relaxed) {
            return;
        }
        let is_upgraded = !self.cluster.members[place].old.load(Ordering::Relaxed);
        let (name, process) = self.processes().take_version(place, is_upgraded);
        match process {
            Process::Member(configure) => self.boot_node(place, |node| {
                let mut node = configure(node.role(Role::Server));
                self.log.watch_executors(&name, node.executors_mut());
                node
            }),
            Process::Worker => self.boot_node(place, |node| node.role(Role::Worker)),
            Process::Machine(main) => self.boot_machine(place, name, main),
        }
    }
}

impl Run {
    pub(super) fn set_next_version(&self, place: Place, next: Process) {
        self.processes().places[place].next = Some(next);
        self.cluster.members[place].old.store(true, Ordering::Relaxed);
    }

    fn boot_node(&self, place: Place, configure: impl FnOnce(NodeBuilder) -> NodeBuilder) {
        let member = self.cluster.members[place].clone();
        let (io, _) = member.host.boot();
        let origin = if place == 0 { Origin::Bootstrap } else { Origin::Join(self.cluster.endpoints.clone()) };
        let builder =
            configure(NodeBuilder::new(io.clone(), member.address()).origin(origin)).observer(self.log.clone());
        let (stopping, ended) = member.begin_life();
        let spawn = io.spawn.clone();
        let life = async move {
            match builder.start().await {
                Ok(node) => {
                    *member.id.lock().unwrap() = Some(node.identity().id);
                    stopping.await;
                    node.shut_down().await;
                    let _ = ended.send(());
                }
                Err(fault) => io.spawn.fail_stop(fault),
            }
        };
        spawn.spawn("node", life.boxed()).detach();
    }

    fn boot_machine(self: &Arc<Self>, place: Place, name: String, main: Main<Result<(), String>>) {
        let member = self.cluster.members[place].clone();
        let (stopping, ended) = member.begin_life();
        let machine = self.new_machine(&member.host, &name, None).0.until(stopping);
        let (spawn, run) = (machine.client().io.spawn, Arc::downgrade(self));
        let life = async move {
            let stopping = machine.stopping();
            let result = main(machine).await;
            if let Some(run) = run.upgrade()
                && let Err(why) = result
            {
                run.note_failed_main(&name, &why);
            }
            // An orderly stop takes the host down by itself.
            if stopping.now_or_never().is_none() || ended.send(()).is_err() {
                member.host.down(Down::Exit);
            }
        };
        spawn.spawn("main", life.boxed()).detach();
    }

    fn note_failed_main(&self, name: &str, why: &str) {
        let schedule = self.schedule.lock().unwrap();
        let is_explained = schedule.disturbed_at.is_some_and(|at| now() < at + AFTERMATH);
        if !is_explained {
            self.fail(Failure::new("main", format!("`main` of the machine {name} has failed without a fault: {why}")));
        }
        self.cluster.world.trace.event(format_args!("main of {name} fails: {why}"));
        if let Some(slot) = self.processes().places.iter_mut().find(|slot| slot.name == name) {
            slot.restarts_at = Some(now() + RESTART_PAUSE);
            slot.failed_at = Some(now());
        }
    }

    /// If a `main` has failed lately, lets the run go on until no fault could explain its next failure. Otherwise a release
    /// that never starts would pass, because other machines do its work.
    pub(super) async fn await_failing_machines(&self) {
        if self.processes().places.iter().filter_map(|slot| slot.failed_at).any(|at| now() < at + START_MAX) {
            self.heal();
            sleep(AFTERMATH + START_MAX).await;
        }
    }

    /// Restarts the machines whose `main` has failed, or that an allowed panic has ended.
    pub(super) fn restart_failed_machines(&self) {
        let stops = self.cluster.world.timed_fail_stops();
        let mut due = Vec::new();
        for (place, slot) in self.processes().places.iter_mut().enumerate() {
            let host = &self.cluster.members[place].host;
            let (Process::Machine(_), Some(off_for)) = (&slot.process, host.off_for()) else { continue };
            let has_panicked = stops.iter().any(|(at, stop)| stop.host == host.id && *at + off_for >= now());
            if slot.restarts_at.is_some_and(|at| at <= now()) || has_panicked && off_for >= RESTART_PAUSE {
                due.push(place);
            }
        }
        due.into_iter().for_each(|place| self.cluster.boot(place));
    }

    pub(super) fn start_tester(self: &Arc<Self>) -> Tokio {
        let host = self.new_host();
        let (machine, runtime) = self.new_machine(&host, "tester", None);
        self.tester.get_or_init(|| machine);
        runtime
    }

    /// A host that no fault hits.
    fn new_host(&self) -> Arc<Host> {
        let host = self.cluster.world.host();
        host.clock.sync_with(&self.true_clock);
        host
    }

    /// Boots a host with tokio on it.
    fn new_machine(self: &Arc<Self>, host: &Arc<Host>, name: &str, task: Option<&Launch>) -> (Machine, Tokio) {
        let (io, _) = host.boot();
        let runtime = self.runtimes.start(host, &io, name);
        let io = Io { spawn: Arc::new(runtime.clone()), launcher: None, ..io };
        let address = host.address(0).with_port(0);
        let place_actors = move |mut settings: SystemBuilder| {
            (settings.listen, settings.advertise) = (Some(address.clone()), None);
            std::future::ready(Ok(settings)).boxed()
        };
        let run = Arc::downgrade(self);
        let loses_result = move |step: &str| run.upgrade().is_some_and(|run| run.loses_result(step));
        let parts = Parts {
            client: Client::new(io.clone(), &self.cluster.endpoints, REQUEST_TIMEOUT),
            web: Arc::new(Web { network: io.network.clone(), name: name.into(), runtime: runtime.clone() }),
            io,
            place_actors: Box::new(place_actors),
            dependents: Default::default(),
            arguments: task.map_or_else(Vec::new, |task| task.command[1..].to_vec()),
            variables: task.map_or_else(BTreeMap::new, |task| task.env.iter().cloned().collect()),
            loses_result: Some(Arc::new(loses_result)),
            print: None,
        };
        (Machine::of_parts(name, parts), runtime)
    }
}

/// A task's process. It has a host of its own, because it outlives its worker's process.
struct Task {
    host: Arc<Host>,
    exit_code: Arc<OnceLock<i32>>,
    stop: Option<oneshot::Sender<()>>,
}

/// Starts the test's programs on one worker.
pub(super) struct OnWorker {
    pub(super) run: Weak<Run>,
    pub(super) worker: HostId,
}

impl Programs for OnWorker {
    fn start(&self, launch: &Launch) -> Option<Box<dyn launcher::Process>> {
        let run = self.run.upgrade()?;
        let main = run.programs.lock().unwrap().get(launch.command.first()?)?.clone();
        let host = run.new_host();
        run.cluster.world.network.share_cuts(host.id, self.worker);
        let (stop, stopping) = oneshot::channel();
        let machine = run.new_machine(&host, &format!("task-{}", launch.task), Some(launch)).0.until(stopping);
        let exit_code = Arc::new(OnceLock::new());
        let (spawn, exited) = (machine.client().io.spawn, exit_code.clone());
        let life = async move {
            let code = AssertUnwindSafe(async { main(machine).await }).catch_unwind().await;
            exited.get_or_init(|| code.unwrap_or(PANICKED));
        };
        spawn.spawn("main", life.boxed()).detach();
        Some(Box::new(Task { host, exit_code, stop: Some(stop) }))
    }
}

impl launcher::Process for Task {
    fn exit_code(&self) -> Option<i32> {
        self.exit_code.get().copied().or((!self.host.is_up()).then_some(PANICKED))
    }

    fn terminate(&mut self) {
        self.stop = None;
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // The simulation has ended if its executor is dropping what is left.
        if madsim::time::TimeHandle::try_current().is_some() {
            self.host.down(Down::Kill);
        }
    }
}
