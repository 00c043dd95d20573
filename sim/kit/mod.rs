//! The first test kit: a simulated cluster of three members with a program's executors, and its actors on further nodes.
//! For new tests, `cairn::testing::Test` has more faults and checks.
//!
//! ```
//! # use {cairn_sdk::actor::*, cairn_sim::kit as testing};
//! # struct Counter(u64);
//! # impl Actor for Counter { type Message = u64; type Reply = u64;
//! #     async fn handle(&mut self, add: u64, _: &mut Context<Self>) -> Result<u64, ActorError> { self.0 += add; Ok(self.0) } }
//! testing::simulate(0..2, |sim| async move {
//!     let boot = |system: System| async move { system.spawn("counter", Counter(0)).map(drop) };
//!     let (a, b) = (sim.node("a", boot).await, sim.node("b", boot).await);
//!     let add = |system: System| async move { system.actor::<Counter>("counter@b")?.ask(1).await };
//!     assert_eq!(a.run(add).await, Ok(1));
//!     sim.partition(&[&b]);
//!     assert!(a.run(add).await.is_err());
//!     b.kill();
//!     sim.heal();
//!     b.restart().await;
//!     assert_eq!(a.run(add).await, Ok(1));
//! });
//! ```
//!
//! It needs the feature `sim` and `--cfg madsim`; `docs/guides/testing.md` has the setup. A run follows from its seed as
//! long as actors take time from their [`Context`](cairn_sdk::actor::Context) or [`System`], and use no thread, socket or
//! tokio timer of their own.

#[cfg(test)]
mod clocks;
mod deploy;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod floods;
#[cfg(test)]
mod freshness;
#[cfg(test)]
mod healing;
mod members;
#[cfg(test)]
mod outages;
#[cfg(test)]
mod renewals;
#[cfg(test)]
mod space;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::io::Io;
use cairn_model::io::RngStream;
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_node::NodeBuilder;
use cairn_sdk::actor::{System, SystemBuilder};
use cairn_sdk::client::Client;
use futures_util::future::{BoxFuture, select};
use madsim::runtime::NodeHandle;
use madsim::time::TimeHandle;

use self::members::{Agreement, Configure};
use crate::host::network::{HostId, Weather};
use crate::host::timer::{sleep, timeout};
use crate::host::world::{self, Down, Host, Seed, World};
use crate::record::trace::Trace;

/// The variable that replaces the seeds by one.
const SEED_VARIABLE: &str = "CAIRN_SEED";
/// Virtual time after which a test counts as hung.
const TIME_MAX: Duration = Duration::from_secs(6 * 3_600);
/// The interval at which a run checks for members that have stopped or diverged.
const CHECK_PERIOD: Duration = Duration::from_millis(500);

/// Runs a test once for each seed, in virtual time. `CAIRN_SEED=N` runs that seed alone.
///
/// # Panics
/// If the test panics, or takes six virtual hours. The message names the seed.
pub fn simulate<F: Future<Output = ()>>(
    seeds: impl IntoIterator<Item = u64>,
    test: impl Fn(Simulation) -> F + Send + Sync + 'static,
) {
    simulate_with(seeds, |member| member, test);
}

/// Like [`simulate`], with the members' settings from `configure`, such as their executors.
///
/// # Panics
/// Also if two members compute different replies or rows from one entry of the log.
pub fn simulate_with<F: Future<Output = ()>>(
    seeds: impl IntoIterator<Item = u64>,
    configure: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static,
    test: impl Fn(Simulation) -> F + Send + Sync + 'static,
) {
    let configure: Configure = Arc::new(configure);
    let only = std::env::var(SEED_VARIABLE).ok().filter(|text| !text.is_empty());
    let only =
        only.map(|text| text.parse().unwrap_or_else(|_| panic!("{SEED_VARIABLE}={text:?} is not a whole number")));
    let test = Arc::new(test);
    for seed in only.map_or_else(|| seeds.into_iter().collect(), |seed| vec![seed]) {
        let test = test.clone();
        let configure = configure.clone();
        let outcome = world::run(Seed(seed), Trace::default(), move |world| async move {
            let simulation = Simulation::new(world, configure);
            let run = async {
                simulation.form().await;
                test(simulation.clone()).await;
                // Followers apply the last commands a little after the leader.
                sleep(CHECK_PERIOD).await;
            };
            let checks = async {
                loop {
                    sleep(CHECK_PERIOD).await;
                    simulation.check();
                }
            };
            timeout(TIME_MAX, select(pin!(run), pin!(checks))).await.expect("the test hangs");
            simulation.check();
            // Tasks and their wakers refer to each other, so only a kill frees them.
            for host in std::mem::take(&mut *simulation.0.hosts.lock().unwrap()) {
                host.resume();
                host.down(Down::Kill);
            }
            sleep(Duration::from_secs(60)).await;
        });
        if let Err(why) = outcome {
            panic!("seed {seed} failed: {why}\nreplay it with {SEED_VARIABLE}={seed}");
        }
    }
}

/// One simulated run. Clones share it.
#[derive(Clone)]
pub struct Simulation(Arc<Shared>);

struct Shared {
    world: Arc<World>,
    members: Vec<Arc<Host>>,
    settings: Mutex<Vec<Configure>>,
    agreement: Arc<Agreement>,
    hosts: Mutex<Vec<Arc<Host>>>,
    /// The inside of each partition.
    partitions: Mutex<Vec<BTreeSet<HostId>>>,
    rng: Mutex<RngStream>,
}

type Boot = dyn Fn(System) -> BoxFuture<'static, Result<(), String>> + Send + Sync;

fn boxed<F, E>(boot: impl Fn(System) -> F + Send + Sync + 'static) -> Arc<Boot>
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: std::fmt::Display,
{
    Arc::new(move |system| {
        let booted = boot(system);
        Box::pin(async move { booted.await.map_err(|error| error.to_string()) })
    })
}

/// An actor node on a simulated machine of its own.
#[derive(Clone)]
pub struct SimNode {
    simulation: Simulation,
    host: Arc<Host>,
    settings: Arc<dyn Fn() -> SystemBuilder + Send + Sync>,
    /// Follows the name in the settings, after a deploy.
    suffix: String,
    boot: Arc<Boot>,
    running: Arc<Mutex<Option<(System, NodeHandle)>>>,
}

impl Simulation {
    fn new(world: Arc<World>, configure: Configure) -> Self {
        let members: Vec<_> = (0..3).map(|_| world.host()).collect();
        let (hosts, rng) = (Mutex::new(members.clone()), world.rng.stream("test").into());
        let settings = Mutex::new(vec![configure; members.len()]);
        let (agreement, partitions) = Default::default();
        Self(Arc::new(Shared { world, members, settings, agreement, hosts, partitions, rng }))
    }

    /// A new machine, outside all partitions.
    fn add_host(&self) -> Arc<Host> {
        let host = self.0.world.host();
        self.0.hosts.lock().unwrap().push(host.clone());
        for inside in self.0.partitions.lock().unwrap().iter().flatten() {
            self.cut_hosts(*inside, host.id);
        }
        host
    }

    fn client(&self, io: Io) -> Client {
        Client::new(io, &self.0.members.iter().map(|host| host.address(0)).collect::<Vec<_>>(), REQUEST_TIMEOUT)
    }

    /// Starts an actor node. `boot` is its program's `main`: it runs now, and at each restart.
    ///
    /// # Panics
    /// If the node does not start, or `boot` fails.
    pub async fn node<F, E>(&self, name: &str, boot: impl Fn(System) -> F + Send + Sync + 'static) -> SimNode
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: std::fmt::Display,
    {
        let name = name.to_owned();
        self.node_with(move || System::builder(&name), boot).await
    }

    /// Starts an actor node with the settings of a builder. The kit sets the address.
    ///
    /// # Panics
    /// See [`Self::node`].
    pub async fn node_with<F, E>(
        &self,
        settings: impl Fn() -> SystemBuilder + Send + Sync + 'static,
        boot: impl Fn(System) -> F + Send + Sync + 'static,
    ) -> SimNode
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: std::fmt::Display,
    {
        let boot = boxed(boot);
        let (simulation, host) = (self.clone(), self.add_host());
        let node = SimNode {
            simulation,
            host,
            settings: Arc::new(settings),
            suffix: String::new(),
            boot,
            running: Arc::default(),
        };
        node.restart().await;
        node
    }

    /// Cuts these nodes off from the cluster and from all other machines, also from later ones. They still reach each other.
    pub fn partition(&self, nodes: &[&SimNode]) {
        let inside: BTreeSet<HostId> = nodes.iter().map(|node| node.host.id).collect();
        for other in self.0.hosts.lock().unwrap().iter().filter(|host| !inside.contains(&host.id)) {
            inside.iter().for_each(|host| self.cut_hosts(*host, other.id));
        }
        self.0.partitions.lock().unwrap().push(inside);
    }

    /// Cuts the link between two nodes. Both still reach the cluster, so neither is lost.
    pub fn cut(&self, one: &SimNode, other: &SimNode) {
        self.cut_hosts(one.host.id, other.host.id);
    }

    fn cut_hosts(&self, one: HostId, other: HostId) {
        self.0.world.network.set_cut(one, other, true);
        self.0.world.network.set_cut(other, one, true);
    }

    /// Delays packets by up to 30 ms, and resets about one connection in 200 packets.
    pub fn disturb(&self) {
        let weather = Weather { delay_max: Duration::from_millis(30), reset_per_100k: 500, ..Weather::CALM };
        self.0.world.network.set_weather(weather);
    }

    /// Ends all partitions, cuts and disturbances.
    pub fn heal(&self) {
        self.0.partitions.lock().unwrap().clear();
        self.0.world.network.mend();
        self.0.world.network.set_weather(Weather::CALM);
    }

    /// Lets virtual time pass.
    pub async fn sleep(&self, span: Duration) {
        sleep(span).await;
    }

    /// The virtual time since the run began.
    pub fn elapsed(&self) -> Duration {
        TimeHandle::current().elapsed()
    }

    /// A number in the range that follows from the seed.
    ///
    /// # Panics
    /// If the range is empty.
    pub fn random(&self, range: std::ops::Range<u64>) -> u64 {
        self.0.rng.lock().unwrap().range(range.start, range.end)
    }

    /// A hash of all calls, boots and kills so far. Two runs of a seed that differ in it are not deterministic.
    pub fn fingerprint(&self) -> u64 {
        self.0.world.trace.digest().0
    }
}

impl SimNode {
    /// Starts `work` on this node at once, and returns its future result. It goes on if that future is dropped.
    ///
    /// # Panics
    /// If the node is down; when awaited, if it was killed first.
    pub fn run<F, W>(&self, work: W) -> impl Future<Output = F::Output> + use<F, W>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
        W: FnOnce(System) -> F,
    {
        let (system, node) = self.running.lock().unwrap().clone().expect("the node is down");
        let task = node.spawn(work(system));
        async { task.await.expect("the node was killed during `run`") }
    }

    /// Whether it was started, and not killed or shut down since.
    pub fn is_up(&self) -> bool {
        self.host.is_up()
    }

    /// Ends the process like `kill -9`.
    pub fn kill(&self) {
        self.host.resume();
        self.host.down(Down::Kill);
        self.running.lock().unwrap().take();
    }

    /// Shuts the node down gracefully.
    ///
    /// # Panics
    /// If it is down.
    pub async fn shutdown(&self) {
        self.run(|system| async move { system.shutdown().await }).await;
        self.kill();
    }

    /// Freezes the process like `SIGSTOP`. Its clock runs on.
    pub fn pause(&self) {
        self.host.pause();
    }

    /// Ends a pause.
    pub fn resume(&self) {
        self.host.resume();
    }

    /// Kills the process if it runs, and starts it again. That waits for the end of its old lease.
    ///
    /// # Panics
    /// If the node does not start, or its `boot` fails.
    pub async fn restart(&self) {
        self.start().await.unwrap_or_else(|why| panic!("a node does not start: {why}"));
    }

    async fn start(&self) -> Result<(), String> {
        self.kill();
        let (io, node) = self.host.boot();
        let (settings, boot) =
            ((self.settings)().name_suffix(&self.suffix).listen(self.host.address(0)), self.boot.clone());
        let client = self.simulation.client(io.clone());
        let started = node.spawn(async move {
            let system = settings.start(io, client).await.map_err(|error| error.to_string())?;
            let booted = boot(system.clone()).await;
            if booted.is_err() {
                system.shutdown().await;
            }
            booted.map(|()| system)
        });
        let system = started.await.expect("the node was killed while it started");
        *self.running.lock().unwrap() = Some((system?, node));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairn_sdk::actor::{Actor, ActorError, Context};

    use super::*;

    struct Echo;

    impl Actor for Echo {
        type Message = ();
        type Reply = ();

        async fn handle(&mut self, (): (), _: &mut Context<Self>) -> Result<(), ActorError> {
            Ok(())
        }
    }

    #[test]
    fn a_partition_also_cuts_off_a_machine_that_starts_later() {
        simulate([0], |sim| async move {
            let boot = |system: System| async move { system.spawn("echo", Echo).map(drop) };
            let far = sim.node("far", boot).await;
            sim.partition(&[&far]);
            let late = sim.node("late", boot).await;
            assert!(late.run(|system| async move { system.actor::<Echo>("echo@far")?.ask(()).await }).await.is_err());
        });
    }
}
