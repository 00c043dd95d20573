//! Load: an operator deploys good and bad versions of an application of actors while customers call it. Actor nodes only
//! stop gracefully. `oracle/deploys` has the ledger.

mod shop;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::RngStream;
use cairn_sdk::actor::System;
use cairn_sdk::client::Client;
use madsim::runtime::NodeHandle;

pub(crate) use self::shop::POOL;
use self::shop::{CARTS, Defect, Hop, LEADER, SHELF, Sender};
use super::Load;
use super::compaction::Compaction;
use crate::cluster::{CLIENT_TIMEOUT, Cluster};
use crate::host::network::HostId;
use crate::host::timer::{sleep, timeout};
use crate::host::world::{Down, Host};
use crate::oracle::deploys::{GRACEFUL, Ledger, TRIAL};
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::plan::draws::Extra;
use crate::run::{GoesOn, Run, Verdict};

const DEFECTS: [Defect; 5] =
    [Defect::Unready, Defect::FactoryFails, Defect::FactoryHangs, Defect::HookPanics, Defect::SingletonFails];
/// A run without faults lasts for at least this many replacements.
const STEPS_MIN: usize = 6;
const HEALED_DEPLOYS: Duration = Duration::from_secs(20);
/// The time for the actors to handle what was accepted.
const WORKED_OFF: Duration = Duration::from_secs(8);
/// A call may fail this long after its cause, and a message may be lost this long after it was sent.
const CALL_MAX: Duration = Duration::from_secs(10);
const SHELVES: usize = 48;
/// Three times the pause before actors move, which docs/reference/actors.md gives as 20 s.
const SPREAD_MAX: Duration = Duration::from_secs(60);

/// The nodes, and what they have noted.
#[derive(Default)]
pub struct Deploys {
    /// For the oracle.
    pub ledger: Arc<Ledger>,
    /// The customers' node, and those of the application.
    nodes: Mutex<Vec<Node>>,
    /// Of all nodes that were ever started.
    hosts: Mutex<BTreeSet<HostId>>,
    is_over: AtomicBool,
    itself: OnceLock<Weak<Self>>,
}

#[derive(Clone)]
struct Node {
    host: Arc<Host>,
    handle: NodeHandle,
    system: System,
}

impl Node {
    /// Tries the node's actors, as the leader does in a service's update, and compares the result with its defect.
    async fn try_out(&self, defect: Defect, ledger: &Ledger) {
        let system = self.system.clone();
        let outcome = self.handle.spawn(async move { system.trial().await }).await.expect("the node is up");
        let wrong = |promise| ledger.fault(promise, format!("the trial of a version with {defect:?}: {outcome:?}"));
        let Ok(result) = &outcome else { return wrong(GRACEFUL) };
        let names = |list: &[String], word: &str| list.iter().any(|it| it.contains(word));
        let subject = if matches!(defect, Defect::None | Defect::SingletonFails) { LEADER } else { "cart" };
        if defect != Defect::None && result.failures.is_empty() && !names(&result.unproven, subject) {
            wrong(TRIAL);
        }
        let is_refused = defect == Defect::None && !(result.failures.is_empty() && names(&result.proven, LEADER));
        if is_refused || result.unproven.iter().any(|why| !why.ends_with("has no actors")) {
            wrong(GRACEFUL);
        }
    }

    async fn shut_down(self, ledger: &Ledger) {
        ledger.set_stopping(true);
        drop(self.handle.spawn(async move { self.system.shutdown().await }).await);
        self.host.down(Down::Kill);
        ledger.set_stopping(false);
    }
}

/// A random part of the way through the application.
fn hops(rng: &mut RngStream) -> Vec<Hop> {
    let [one, other] = [(); 2].map(|()| format!("cart/{}", rng.range(0, CARTS)));
    let all = [LEADER.into(), POOL.into(), one, other, format!("stock/{}", rng.range(0, 2)), "audit".into()];
    let first = rng.range(0, 4) as usize;
    // Carts that ask each other would wait for each other.
    let hops = all.into_iter().enumerate().skip(first).take(rng.range(1, 7) as usize);
    hops.map(|(at, to)| Hop { to, asks: at != 3 && rng.chance(300) }).collect()
}

impl Deploys {
    /// Starts a node; without a version, that of the customers. `None` if the load has ended first.
    async fn boot(&self, cluster: &Cluster, version: Option<(Defect, Duration)>, goes_on: &GoesOn) -> Option<Node> {
        let host = cluster.world.host();
        self.hosts.lock().unwrap().insert(host.id);
        while goes_on() || cluster.plan.is_undisturbed() {
            let ((io, handle), ledger) = (host.boot(), self.ledger.clone());
            let client = Client::new(cluster.plan.admit(io.clone()), &cluster.endpoints, CLIENT_TIMEOUT);
            let name = format!("shop{}", ledger.number());
            cluster.world.trace.event(format_args!("actor node {name} starts: {version:?}"));
            let settings = System::builder(&name).listen(host.address(0));
            let started = handle.spawn(async move {
                let system = settings.start(io, client).await?;
                if let Some((defect, idle)) = version {
                    system.add_application(shop::application(&ledger, defect, idle))?;
                    system.start_application(shop::NAME).await?;
                }
                system.on_dead_letter(move |letter| ledger.fault(GRACEFUL, format!("{name}: {letter:?}")));
                Ok::<_, cairn_sdk::actor::Error>(system)
            });
            if let Ok(Ok(system)) = started.await {
                return Some(Node { host, handle, system });
            }
            host.down(Down::Kill);
            sleep(Duration::from_secs(1)).await;
        }
        None
    }

    /// Adds a node, and waits until half of its share of the shelves has moved there, although nothing calls them.
    async fn add_and_await_spread(&self, cluster: &Cluster, share: usize) -> Result<Node, String> {
        let always: GoesOn = Arc::new(|| true);
        let node =
            self.boot(cluster, Some((Defect::None, Duration::from_secs(2))), &always).await.expect("it keeps trying");
        // A node whose connection has broken is passed over, and the pause doubles after each such move.
        let patience =
            Patience::begin(if cluster.plan.weather.reset_per_100k > 0 { 6 * SPREAD_MAX } else { SPREAD_MAX });
        while node.system.statistics().activations < share as u64 / 2 {
            patience.pause("actors do not spread to a new node").await?;
        }
        Ok(node)
    }

    async fn shop(self: Arc<Self>, system: System, mut rng: RngStream) {
        let sender = Sender::new(&self.ledger);
        while !self.is_over.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(rng.range(50, 600))).await;
            let hops = hops(&mut rng);
            for _ in 0..*rng.pick(&[1, 1, 1, 12]) {
                sender.send(&system, &hops).await;
            }
        }
    }

    /// Waits until the singleton, the group and the virtual actors answer.
    async fn call_all(&self) -> Result<(), String> {
        let patience = Patience::begin(RECOVERY_MAX * 2);
        let nodes = self.nodes.lock().unwrap().clone();
        if nodes.len() < 2 {
            return Ok(());
        }
        let shelves = (0..SHELVES).map(|at| format!("{SHELF}/{at}"));
        for to in [LEADER, POOL, "cart/0"].map(String::from).into_iter().chain(shelves) {
            let ask = || {
                let (sender, system) = (Sender::new(&self.ledger), nodes[0].system.clone());
                let hop = Hop { to: to.clone(), asks: true };
                nodes[0].handle.spawn(async move { sender.send(&system, &[hop]).await })
            };
            while !ask().await.expect("the node is up") {
                patience.pause(&format!("{to} does not answer")).await?;
            }
        }
        Ok(())
    }

    /// Whether a connection between two actor nodes broke around `at`, or the keys exceeded their quota. No actor starts
    /// then, and the simulated operator is slow to make room.
    fn may_lose_messages(&self, run: &Run, at: Duration) -> bool {
        let (span, hosts) = (at.saturating_sub(CALL_MAX)..=at + CALL_MAX, self.hosts.lock().unwrap());
        let is_own = |pair: &[HostId; 2]| pair.iter().all(|host| hosts.contains(host));
        run.loads.get::<Compaction>().has_seen_alarm(&span)
            || run.cluster.world.network.mishaps(span).iter().any(is_own)
    }

    /// Deploys for a while on the healed cluster.
    async fn deploy_again(&self, run: &Run) {
        let load: Arc<Self> = self.itself.get().and_then(Weak::upgrade).expect("the load has started");
        let (cluster, rng, time) = (run.cluster.clone(), run.rng("healed deploys of actors"), run.time.clone());
        let until = time.elapsed() + HEALED_DEPLOYS;
        self.is_over.store(false, Ordering::Relaxed);
        let deploys = async move {
            load.deploy(&cluster, rng, Duration::from_secs(2), Arc::new(move || time.elapsed() < until)).await;
        };
        drop(run.caller().1.spawn(deploys).await);
        self.is_over.store(true, Ordering::Relaxed);
    }

    async fn operate(self: &Arc<Self>, cluster: &Cluster, mut rng: RngStream, goes_on: GoesOn) -> Option<()> {
        let (count, idle) = (rng.range(1, 4) as usize, Duration::from_secs(*rng.pick(&[2, 300])));
        let customers = self.boot(cluster, None, &goes_on).await?;
        let add = |node| self.nodes.lock().unwrap().push(node);
        add(customers);
        for _ in 0..count {
            add(self.boot(cluster, Some((Defect::None, idle)), &goes_on).await?);
        }
        self.deploy(cluster, rng, idle, goes_on).await
    }

    /// Replaces nodes with good and bad versions, while customers call.
    async fn deploy(
        self: &Arc<Self>,
        cluster: &Cluster,
        mut rng: RngStream,
        idle: Duration,
        goes_on: GoesOn,
    ) -> Option<()> {
        let always: GoesOn = Arc::new(|| true);
        let keeps_trying = if cluster.healed_at.get().is_some() { &always } else { &goes_on };
        let boot = async |defect| self.boot(cluster, Some((defect, idle)), keeps_trying).await;
        let add = |node| self.nodes.lock().unwrap().push(node);
        let customers = self.nodes.lock().unwrap()[0].clone();
        let count = self.nodes.lock().unwrap().len() - 1;
        for name in ["customer 1", "customer 2"] {
            let rng = cluster.draws.stream(&format!("{name} {}", rng.bits()));
            customers.handle.spawn(self.clone().shop(customers.system.clone(), rng));
        }
        let mut steps = 0;
        while goes_on() || steps < STEPS_MIN && cluster.plan.is_undisturbed() {
            steps += 1;
            sleep(Duration::from_millis(rng.range(0, 3_000))).await;
            let overlap = Duration::from_millis(*rng.pick(&[0, 300, 4_000]));
            let oldest = || self.nodes.lock().unwrap().remove(1);
            match rng.range(0, 5) {
                0 | 1 => {
                    let defect = *rng.pick(&DEFECTS);
                    let bad = boot(defect).await?;
                    if defect != Defect::Unready && rng.chance(700) {
                        bad.try_out(defect, &self.ledger).await;
                    }
                    // Outside a service, a defect may show only after the predecessor has gone.
                    let is_unnoticed = count > 1 && rng.chance(500);
                    if is_unnoticed {
                        oldest().shut_down(&self.ledger).await;
                    }
                    sleep(overlap).await;
                    bad.shut_down(&self.ledger).await;
                    if is_unnoticed {
                        add(boot(Defect::None).await?);
                    }
                }
                2 => {
                    // The node stops while these are on their way through it.
                    let (sender, system) = (Sender::new(&self.ledger), customers.system.clone());
                    let burst: Vec<_> = (0..16).map(|_| hops(&mut rng)).collect();
                    let sent = customers.handle.spawn(async move {
                        for mut hops in burst {
                            hops[0].asks = false;
                            if !sender.send(&system, &hops).await {
                                break;
                            }
                        }
                    });
                    drop(timeout(Duration::from_secs(1), sent).await);
                    oldest().shut_down(&self.ledger).await;
                    sleep(overlap / 8).await;
                    add(boot(Defect::None).await?);
                }
                _ => {
                    let good = boot(Defect::None).await?;
                    add(good.clone());
                    sleep(overlap).await;
                    if rng.chance(700) {
                        good.try_out(Defect::None, &self.ledger).await;
                    }
                    oldest().shut_down(&self.ledger).await;
                }
            }
        }
        Some(())
    }
}

#[async_trait(?Send)]
impl Load for Deploys {
    fn start(self: Arc<Self>, run: &Run) {
        if run.has(Extra::Deploys) {
            self.itself.get_or_init(|| Arc::downgrade(&self));
            let (cluster, rng) = (run.cluster.clone(), run.rng("deploys of actors"));
            run.background.start(&run.caller().1, |goes_on| async move {
                self.operate(&cluster, rng, goes_on).await;
                self.is_over.store(true, Ordering::Relaxed);
            });
        }
    }

    /// The singleton, the group and the virtual actors are back, and have worked off what was accepted.
    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.has(Extra::Deploys) {
            return Ok(());
        }
        let patience = Patience::begin(RECOVERY_MAX * 2);
        while !self.is_over.load(Ordering::Relaxed) {
            patience.pause("a deploy does not end").await.map_err(Verdict::Liveness)?;
        }
        self.call_all().await.map_err(Verdict::Liveness)?;
        // A move for balance would cause new messages, and comes later than this.
        sleep(WORKED_OFF).await;
        if !run.cluster.plan.is_undisturbed() {
            self.ledger.excuse_losses();
        }
        if !run.cluster.plan.is_undisturbed() && self.nodes.lock().unwrap().len() > 1 {
            self.deploy_again(run).await;
            self.call_all().await.map_err(Verdict::Liveness)?;
            sleep(WORKED_OFF).await;
        }
        self.ledger.demand_all();
        let mut nodes = std::mem::take(&mut *self.nodes.lock().unwrap());
        if nodes.len() > 1 {
            nodes
                .push(self.add_and_await_spread(&run.cluster, SHELVES / nodes.len()).await.map_err(Verdict::Liveness)?);
        }
        for node in nodes {
            node.system.on_dead_letter(drop);
            node.host.down(Down::Kill);
        }
        self.ledger.excuse_moments(|at| self.may_lose_messages(run, at));
        Ok(())
    }
}
