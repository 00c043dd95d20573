//! Load: three actor nodes that message and watch each other, and are killed, frozen, cut off and shut down. If the plan
//! has users, one node is a user with the permissions of docs/reference/actors.md, less one. `oracle/actors` has the ledger.

mod caller;
mod program;
mod trees;
mod watcher;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::RngStream;
use cairn_model::proto::authpb::permission::Type;
use cairn_model::rules::actor::{ACTIVATIONS, STATES};
use cairn_sdk::actor::System;
use cairn_sdk::client::Client;
use futures_util::future::try_join_all;
use madsim::runtime::NodeHandle;

use self::caller::{ACCOUNTS, Caller};
use self::program::{APPLICATION, Act, CRITICAL, Probe};
use self::watcher::{Step, Tie};
use super::Load;
use super::users::{Users, add_limited};
use crate::cluster::{CLIENT_TIMEOUT, Cluster};
use crate::host::network::Weather;
use crate::host::timer::{sleep, timeout};
use crate::host::world::{Down, Host};
use crate::oracle::actors::Ledger;
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::{GoesOn, Run, Verdict};

const NODES: [&str; 3] = ["n0", "n1", "n2"];
const GROUP: &str = "team";
const LEADER: &str = "leader";
/// The node that is a user, if one is.
const LIMITED: &str = "n2";
/// What the user may do below `/cairn/actors/`, by prefix.
const PERMISSIONS: [(&str, Type); 7] = [
    ("directory/nodes/n2", Type::Write),
    ("directory/", Type::Read),
    ("inbox/n1", Type::Write),
    ("directory/names/leader", Type::Write),
    ("directory/groups/team/", Type::Write),
    ("state/account/", Type::Readwrite),
    ("state/own/", Type::Readwrite),
];
/// Tasks of each process that make calls.
const CALLERS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Fault {
    CutFromNodes,
    CutFromMembers,
    CutFromAll,
    /// Of its connections to other nodes.
    Resets,
    Kill,
    Shutdown,
    CriticalFailure,
    Freeze,
}

const FAULTS: [Fault; 10] = {
    use self::Fault::*;
    [CutFromNodes, CutFromMembers, CutFromAll, Resets, Resets, Kill, Shutdown, CriticalFailure, Freeze, Freeze]
};

/// The nodes, and what they have noted.
#[derive(Default)]
pub struct Actors {
    /// For the oracle.
    pub ledger: Arc<Ledger>,
    has_user: OnceLock<()>,
    nodes: OnceLock<Vec<Arc<Machine>>>,
}

/// The host of one actor node.
struct Machine {
    name: &'static str,
    host: Arc<Host>,
    cluster: Arc<Cluster>,
    ledger: Arc<Ledger>,
    is_limited: bool,
    /// The ledger's number of the process, once its node has registered.
    process: Mutex<Option<(u64, System, NodeHandle)>>,
}

impl Machine {
    /// Kills the process, and starts another, whose callers act while `goes_on`.
    fn boot(self: &Arc<Self>, goes_on: GoesOn) {
        self.kill();
        let ((io, node), machine) = (self.host.boot(), self.clone());
        let (process, handle) = (self.ledger.number(), node.clone());
        let mut rng = self.cluster.draws.stream(&format!("actor process {process}"));
        let client = match self.is_limited {
            true => Client::new(io.clone(), &self.cluster.endpoints, CLIENT_TIMEOUT).as_user(LIMITED, LIMITED),
            false => Client::new(self.cluster.plan.admit(io.clone()), &self.cluster.endpoints, CLIENT_TIMEOUT),
        };
        node.spawn(async move {
            let system = loop {
                let settings = System::builder(machine.name).listen(machine.host.address(0));
                let settings = settings.heartbeat_interval_ms(*rng.pick(&[400, 1_000, 1_000]));
                let settings = settings.timeout(Duration::from_secs(*rng.pick(&[2, 10])));
                match settings.start(io.clone(), client.clone()).await {
                    Ok(system) => break system,
                    Err(error) => machine.cluster.world.trace.event(format_args!("{}: {error}", machine.name)),
                }
                sleep(Duration::from_secs(1)).await;
            };
            system.add_application(program::application(&machine.ledger, &mut rng)).expect("it is the first");
            *machine.process.lock().unwrap() = Some((process, system, handle.clone()));
            for (mut caller, _) in (0..CALLERS).filter_map(|_| machine.caller()) {
                let goes_on = goes_on.clone();
                handle.spawn(async move {
                    drop(caller.join().await);
                    while goes_on() {
                        caller.act().await;
                        sleep(Duration::from_millis(caller.rng.range(0, 700))).await;
                    }
                });
            }
        });
    }

    fn caller(&self) -> Option<(Caller, NodeHandle)> {
        let (process, system, node) = self.process.lock().unwrap().clone()?;
        let (ledger, sender) = (self.ledger.clone(), self.ledger.number());
        let rng = self.cluster.draws.stream(&format!("actor caller {sender}"));
        Some((Caller { system, ledger, rng, process, is_limited: self.is_limited, id: (sender, 0) }, node))
    }

    fn kill(&self) {
        self.host.down(Down::Kill);
        self.process.lock().unwrap().take();
    }

    async fn shut_down(&self) {
        if let Some((caller, node)) = self.caller() {
            drop(node.spawn(async move { caller.system.shutdown().await }).await);
        }
        self.kill();
    }

    /// Fails a critical application, which must shut the node down.
    async fn fail_critically(&self) {
        if let Some((Caller { system, ledger, .. }, node)) = self.caller() {
            let fail = async move {
                let start = async {
                    system.add_application(program::critical(&ledger))?;
                    system.start_application(CRITICAL).await?;
                    system.local_actor::<Probe>(CRITICAL)?.kill()
                };
                // Applications start in turn, so an outage can delay this one. That is no part of the shutdown.
                match timeout(RECOVERY_MAX, start).await {
                    Ok(Ok(())) => timeout(RECOVERY_MAX, system.wait_for_shutdown()).await,
                    other => other,
                }
            };
            match node.spawn(fail).await.expect("only the load kills the node") {
                Ok(Err(error)) if error.to_string().starts_with("application vital failed") => {}
                other => self.ledger.fault("a critical failure ends its node", format!("{}: {other:?}", self.name)),
            }
        }
        self.kill();
    }

    /// Starts the node, and disturbs it again and again. It is left running and reachable.
    async fn disturb(self: Arc<Self>, all: Vec<Arc<Self>>, mut rng: RngStream, goes_on: GoesOn) {
        self.boot(goes_on.clone());
        let world = &self.cluster.world;
        loop {
            sleep(Duration::from_millis(rng.range(2_000, 20_000))).await;
            if !goes_on() {
                return;
            }
            let (fault, span) = (*rng.pick(&FAULTS), Duration::from_millis(rng.range(100, 10_000)));
            world.trace.event(format_args!("actor node {}: {fault:?} for {span:?}", self.name));
            if rng.chance(600) {
                self.contend(rng.pick::<Arc<Self>>(&all), span).await;
            }
            let (nodes, members) = (all.iter().map(|it| it.host.id), self.cluster.members.iter().map(|it| it.host.id));
            let others: Vec<_> = match fault {
                Fault::CutFromNodes | Fault::Resets => nodes.collect(),
                Fault::CutFromMembers => members.collect(),
                Fault::CutFromAll => nodes.chain(members).collect(),
                Fault::Kill | Fault::Shutdown | Fault::CriticalFailure | Fault::Freeze => Vec::new(),
            };
            let set_links = |is_on: bool| {
                let (own, resets) = (self.host.id, Weather { reset_per_100k: 15_000, ..Weather::CALM });
                for (from, to) in others.iter().filter(|it| **it != own).flat_map(|it| [(own, *it), (*it, own)]) {
                    match fault {
                        Fault::Resets => world.network.set_link(from, to, is_on.then_some(resets)),
                        _ => world.network.set_cut(from, to, is_on),
                    }
                }
            };
            set_links(true);
            match fault {
                Fault::Kill => self.kill(),
                Fault::Shutdown => self.shut_down().await,
                Fault::CriticalFailure => self.fail_critically().await,
                Fault::Freeze => {
                    self.ledger.pause(self.name);
                    self.host.pause();
                }
                Fault::CutFromNodes | Fault::CutFromMembers | Fault::CutFromAll | Fault::Resets => {}
            }
            sleep(if self.host.is_up() { span } else { span / 4 }).await;
            set_links(false);
            self.host.resume();
            if !self.host.is_up() {
                self.boot(goes_on.clone());
            }
        }
    }

    /// Has a virtual actor of this node be about to save when a fault begins. Another node takes it over, and loads it
    /// once more after the fault.
    async fn contend(&self, other: &Self, span: Duration) {
        let address = format!("own/{}", self.ledger.number());
        let saves = vec![(Duration::ZERO, Act::Save(400, false))];
        let takes_over = vec![(span * 3 / 4, Act::Nothing), (span / 2, Act::Stop), (Duration::ZERO, Act::Nothing)];
        for (machine, asks) in [(self, saves), (other, takes_over)] {
            let (Some((mut caller, node)), address) = (machine.caller(), address.clone()) else { continue };
            node.spawn(async move {
                for (pause, act) in asks {
                    sleep(pause).await;
                    caller.ask_own(&address, act).await;
                }
            });
        }
        sleep(Duration::from_millis(300)).await;
    }

    /// Deletes the claim of an activation that is about to save, as the end of its lease would. A node that has lost its
    /// lease notices that too soon for faults alone to get such a save refused.
    async fn check_fence(&self, run: &Run) {
        const ADDRESS: &str = "own/fenced";
        let Some((mut caller, node)) = self.caller() else { return };
        let saves = node.spawn(async move { caller.ask_own(ADDRESS, Act::Save(2_000, false)).await });
        let (client, operator) = run.client(CLIENT_TIMEOUT);
        let late_save = operator.spawn(async move {
            sleep(Duration::from_secs(1)).await;
            let (claim, state) = (format!("{ACTIVATIONS}{ADDRESS}"), format!("{STATES}{ADDRESS}"));
            let is_fenced = client.delete(&claim, None).await.ok()? && client.get(&state).await.ok()?.is_none();
            saves.await.ok()?;
            let saved = client.get(&state).await.ok()?;
            // On a slow network, the claim may have gone before the actor started, which then claims again.
            let is_claimed = client.get(&claim).await.ok()?.is_some();
            saved.filter(|_| is_fenced && !is_claimed)
        });
        if let Ok(Some(saved)) = late_save.await {
            self.ledger.fault("an activation without its claim saves nothing", format!("{saved:?}"));
        }
    }

    /// Repeats a check on this node until it passes.
    async fn eventually<F>(&self, what: &str, check: impl Fn(Caller) -> F) -> Result<(), Verdict>
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let patience = Patience::begin(RECOVERY_MAX);
        loop {
            let why = match self.caller() {
                Some((caller, node)) => match node.spawn(check(caller)).await.expect("only the load kills the node") {
                    Ok(()) => return Ok(()),
                    Err(why) => why,
                },
                None => "it has not registered".into(),
            };
            patience.pause(&format!("{}: {what}: {why}; not", self.name)).await.map_err(Verdict::Liveness)?;
        }
    }
}

/// Asks every actor that this node may ask.
async fn reach_all(mut caller: Caller) -> Result<(), String> {
    caller.join().await.map_err(|error| error.to_string())?;
    let plain = NODES.into_iter().filter(|node| caller.may_call(node)).map(|node| format!("p@{node}"));
    // A virtual actor may be on the node that the user may not message.
    let accounts = ACCOUNTS.into_iter().filter(|_| !caller.is_limited).map(String::from);
    for address in plain.chain(accounts).collect::<Vec<_>>() {
        let asked = caller.ask(&address, Act::Save(0, false), CLIENT_TIMEOUT).await;
        asked.map_err(|error| format!("{address}: {error}"))?;
    }
    match (caller.members(), caller.system.readiness()) {
        (members, readiness) if members == NODES.map(|node| format!("p@{node}")) && readiness.is_ready() => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// Checks that the group is empty, and that all watchers of this process have fired.
async fn hear_exits(caller: Caller) -> Result<(), String> {
    caller.system.stop_application(APPLICATION).await.map_err(|error| error.to_string())?;
    match (caller.ledger.silent(caller.process), caller.members()) {
        (silent, members) if silent.is_empty() && members.is_empty() => Ok(()),
        (silent, members) => Err(format!("the watchers {silent:?} are silent, and the group has {members:?}")),
    }
}

async fn watch_all(caller: Caller) -> Result<(), String> {
    for tie in
        NODES.map(|node| format!("p@{node}")).into_iter().flat_map(|it| [Tie::Monitor(it.clone()), Tie::Link(it)])
    {
        let watcher = caller.watch(tie).map_err(|error| error.to_string())?;
        watcher.ask(Step::Ready).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

#[async_trait(?Send)]
impl Load for Actors {
    async fn prepare(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.has_actors && run.cluster.plan.users > 0 {
            let (client, node) = run.client(RECOVERY_MAX);
            let permissions = PERMISSIONS.map(|(prefix, kind)| (format!("/cairn/actors/{prefix}"), kind));
            if let Ok(Ok(())) = node.spawn(async move { add_limited(&client, LIMITED, permissions).await }).await {
                self.has_user.get_or_init(|| ());
            }
        }
    }

    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_actors {
            return;
        }
        let has_user = self.has_user.get().is_some() && Users::is_enabled(run);
        let machine = |name| {
            let (cluster, is_limited) = (run.cluster.clone(), name == LIMITED && has_user);
            let (host, ledger) = (cluster.world.host(), self.ledger.clone());
            Arc::new(Machine { name, host, cluster, ledger, is_limited, process: Mutex::default() })
        };
        let (all, (_, operator)) = (self.nodes.get_or_init(|| NODES.map(machine).into()), run.caller());
        for machine in all {
            let rng = run.rng(&format!("faults of actor node {}", machine.name));
            run.background.start(&operator, |goes_on| machine.clone().disturb(all.clone(), rng, goes_on));
        }
    }

    /// The processes that have lived through the faults serve again, and hear of exits: first of actors, then of nodes.
    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        let Some(all) = self.nodes.get() else { return Ok(()) };
        try_join_all(all.iter().map(|it| it.eventually("all actors answer", reach_all))).await?;
        try_join_all(all.iter().map(|it| it.eventually("monitors fire when actors stop", hear_exits))).await?;
        try_join_all(all.iter().map(|it| it.eventually("all actors answer again", reach_all))).await?;
        all[0].check_fence(run).await;
        let first = run.rng("last actor node").range(0, 3) as usize;
        let [last, killed, stopped] = [0, 1, 2].map(|step| &all[(first + step) % 3]);
        last.eventually("monitors are set", watch_all).await?;
        killed.kill();
        stopped.shut_down().await;
        last.eventually("monitors fire when nodes end", hear_exits).await?;
        last.shut_down().await;
        Ok(())
    }
}
