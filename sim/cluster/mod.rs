//! The members of a simulated cluster, and the faults and operator actions that are applied to them.

pub(crate) mod brief;
mod credentials;
pub(crate) mod disturbances;
mod inflict;
mod links;
mod losses;
mod member;
mod operator;
pub mod stage;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use cairn_model::history::History;
use cairn_model::ids::{Address, NodeId};
use cairn_model::limits::{FREE_SPACE_FLOOR, KEYS_QUOTA};
use cairn_model::proto::etcdserverpb::ResponseHeader;
use cairn_node::{NodeBuilder, Offer, Origin};
use cairn_raft::core::Flow;
use cairn_sdk::client::Client;
use cairn_state::machine::StateReader;
use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use madsim::time::TimeHandle;
use tokio::sync::RwLock;

use self::disturbances::{Disturbances, Scope};
pub use self::member::Member;
use crate::bugs::known;
use crate::host::network::HostId;
use crate::host::server_backups;
use crate::host::timer::sleep;
use crate::host::world::{Down, FailStop, Host, World};
use crate::load::executors::Journal;
use crate::load::protocol::Witness;
use crate::oracle::audit::{Audit, Machine, Truth};
use crate::oracle::executors::Versions;
use crate::oracle::membership::Membership;
use crate::oracle::placement::{GPU, GPUS};
use crate::oracle::promise::Promised;
use crate::oracle::sessions::Sessions;
use crate::oracle::timers::ClockSwitches;
use crate::oracle::watch::Watch;
use crate::oracle::{answered, bounds, fail_stops, serving, space};
use crate::plan::Plan;
use crate::plan::draws::{Draws, Extra};
use crate::plan::fault::{Fault, Place};
use crate::record::history::Interval;
use crate::record::{cost, reach};

/// How long a client tries one operation.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client of an exercise does, which a brief fault and an election must not outlast.
pub(crate) const EXERCISE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a fault waits for a step of a membership change, such as the joint configuration.
pub(crate) const JOINT_PATIENCE: Duration = Duration::from_secs(10);
const AUDIT_PERIOD: Duration = Duration::from_secs(1);
/// The state's invariants take longer to check, so only every so many audits do that.
const AUDITS_PER_STATE_CHECK: u64 = 5;

/// A member that is to be removed.
#[derive(Clone, Copy, Debug)]
pub struct Condemned {
    /// Its member id.
    pub id: NodeId,
    /// Its current or former place.
    pub place: Place,
    /// Its disk is lost, and a new host replaces it after the removal. Otherwise its node must report the removal.
    pub lost: bool,
}

/// Starts the processes of a user's test, in place of the simulator's own nodes and their checks.
pub(crate) trait Boots: Send + Sync {
    /// Boots the host at `place`, which is off.
    fn boot(self: Arc<Self>, place: Place);
}

/// The members, and the operator's client.
pub struct Cluster {
    /// The plan of the run.
    pub plan: Plan,
    /// The hosts and their network.
    pub world: Arc<World>,
    /// The members, indexed by place.
    pub members: Vec<Arc<Member>>,
    /// All addresses that the servers can have during the run.
    pub endpoints: Vec<Address>,
    /// The client that changes the membership.
    pub operator: Client,
    /// The oracles.
    pub watch: Arc<Watch>,
    pub(crate) draws: Draws,
    pub(crate) boots: OnceLock<Weak<dyn Boots>>,
    pub(crate) disturbances: Disturbances,
    pub(crate) audit: Mutex<Audit>,
    condemned: Mutex<Vec<Condemned>>,
    /// A host runs on a cloned disk, or did recently.
    pub(crate) misleading: AtomicBool,
    /// The servers that start from now on write scheduled backups.
    pub(crate) backs_up: AtomicBool,
    /// When the last fault had ended, in simulation time.
    pub(crate) healed_at: OnceLock<Duration>,
    full_disks: Mutex<Vec<Interval>>,
    /// The join token in the token file of each worker that has no cluster's token.
    join_tokens: Mutex<BTreeMap<Place, String>>,
    /// The host of the client that believes it holds the lock.
    pub(crate) holding: Mutex<Option<HostId>>,
    /// Upgrades share this lock; a downgrade takes it exclusively.
    pub(crate) upgrading: RwLock<()>,
    /// Held during a brief fault, and by an exercise that brings a fault of its own.
    pub(crate) one_fault: tokio::sync::Mutex<()>,
}

impl Cluster {
    /// Creates the hosts, powered off and with empty disks. The oracles see their outgoing Raft messages until the
    /// network's wiretap is removed.
    pub fn new(world: Arc<World>, plan: Plan, watch: Arc<Watch>) -> Arc<Self> {
        let draws = Draws::of(world.seed, &plan);
        Self::with_draws(world, plan, draws, watch)
    }

    pub(crate) fn with_draws(world: Arc<World>, plan: Plan, draws: Draws, watch: Arc<Watch>) -> Arc<Self> {
        if plan.has_networks {
            world.add_overlays();
        }
        if plan.has_packages || plan.has_networks {
            world.add_blobs();
        }
        let member = |place| Member::new(world.host(), !plan.is_late(place), plan.old >> place & 1 == 1);
        let members: Vec<Arc<Member>> = plan.places().map(member).collect();
        if draws.has(Extra::SyncedClocks) {
            members.iter().for_each(|member| member.host.clock.sync_with(&members[0].host.clock));
            watch.state().oracles.get_mut::<ClockSwitches>().excuses_nothing = true;
        }
        watch.state().oracles.get_mut::<Sessions>().disks_have_room =
            !plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::Full { .. }));
        let hosts: BTreeMap<HostId, Arc<Host>> =
            members.iter().map(|member| (member.host.id, member.host.clone())).collect();
        let tap = watch.clone();
        world.network.set_wiretap(Some(Arc::new(move |from, _, frame| {
            // Some loads have small clusters of their own.
            if let Some(host) = hosts.get(&from) {
                tap.on_frame(host, frame);
            }
        })));
        let moving = plan.faults.iter().filter_map(|(_, fault)| match fault {
            Fault::Move { node, .. } | Fault::LateMove { node, .. } => Some(*node),
            _ => None,
        });
        let moving: BTreeSet<Place> = moving.collect();
        let endpoints = members[..plan.nodes].iter().enumerate();
        let endpoints: Vec<Address> = endpoints
            .flat_map(|(place, member)| member.addresses().take(if moving.contains(&place) { usize::MAX } else { 1 }))
            .collect();
        let operator = Client::new(plan.admit(world.host().boot().0), &endpoints, CLIENT_TIMEOUT);
        Arc::new(Self {
            plan,
            world,
            members,
            endpoints,
            operator,
            watch,
            draws,
            boots: OnceLock::new(),
            disturbances: Disturbances::default(),
            audit: Mutex::default(),
            condemned: Mutex::default(),
            misleading: AtomicBool::new(false),
            backs_up: AtomicBool::new(false),
            healed_at: OnceLock::new(),
            full_disks: Mutex::default(),
            join_tokens: Mutex::default(),
            holding: Mutex::default(),
            upgrading: RwLock::default(),
            one_fault: Default::default(),
        })
    }

    /// Whether the load of services is active.
    pub(crate) fn runs_services(&self) -> bool {
        self.plan.runs_services(&self.draws.loads)
    }

    /// The members that replicate the state.
    pub fn servers(&self) -> &[Arc<Member>] {
        &self.members[..self.plan.nodes]
    }

    /// The ids of the worker-only nodes.
    pub fn workers(&self) -> Vec<NodeId> {
        self.members[self.plan.nodes..].iter().filter_map(|member| member.id()).collect()
    }

    /// The servers that have not been removed, including those yet to join.
    pub fn staying(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.servers().iter().filter(|member| !member.is_removed())
    }

    /// The intervals in which disks were full, extended by the time that a node may need to notice free space.
    pub fn full_disks(&self) -> Vec<Interval> {
        self.full_disks.lock().unwrap().clone()
    }

    /// Members that are to be removed.
    pub fn condemned(&self) -> Vec<Condemned> {
        self.condemned.lock().unwrap().clone()
    }

    /// Records a pending removal. It replaces an earlier record: a member that has since lost its disk cannot report
    /// its removal.
    pub(crate) fn condemn(&self, member: Condemned) {
        let mut condemned = self.condemned.lock().unwrap();
        condemned.retain(|other| other.id != member.id);
        condemned.push(member);
    }

    /// Marks all hosts as present, and boots them.
    pub fn boot_all(self: &Arc<Self>) {
        (0..self.members.len()).for_each(|place| self.bring(place));
    }

    /// Marks a host as present, and boots it.
    pub fn bring(self: &Arc<Self>, place: Place) {
        self.members[place].present.store(true, Ordering::Relaxed);
        self.boot(place);
    }

    /// Boots a member's host and its node, unless it runs, was removed, or may not join yet.
    pub fn boot(self: &Arc<Self>, place: Place) {
        let member = self.members[place].clone();
        let absent = !member.present.load(Ordering::Relaxed) || member.waiting.load(Ordering::Relaxed);
        if member.host.is_up() || member.is_removed() || absent {
            return;
        }
        if let Some(boots) = self.boots.get() {
            if let Some(boots) = boots.upgrade() {
                boots.boot(place);
            }
            return;
        }
        let misled = member.misled.load(Ordering::Relaxed);
        if !member.doubtful.load(Ordering::Relaxed) && !misled {
            self.watch.on_boot(&member.host);
        }
        let rots = self.plan.faults.iter().any(|(_, it)| matches!(it, Fault::Rot { node, .. } if *node == place));
        // With a small cache, reads and commands meet the damage. Otherwise only the scrub does.
        if rots && self.world.rng.stream(&format!("cache {place}")).chance(600) {
            member.host.disk.set_cache_bytes(16 << 10);
        }
        let io = self.admit(place, member.host.boot().0);
        let address = member.address();
        let founder = place == 0 && !member.founded.load(Ordering::Relaxed);
        // An operator who starts a clone may pass the peers' addresses, or rely on those stored on the disk.
        let untold = misled && self.world.rng.stream(&format!("untold {place}")).chance(750);
        let origin = match (founder, untold) {
            (true, _) => Origin::Bootstrap,
            (false, true) => Origin::Existing,
            (false, false) => Origin::Join(self.endpoints.clone()),
        };
        let (stopping, ended) = member.begin_life();
        let (spawn, watch) = (io.spawn.clone(), self.watch.clone());
        let builder = NodeBuilder::new(io.clone(), address).origin(origin).observer(self.watch.clone());
        let builder = builder.log_kept(self.plan.retention).log_flow(self.plan.flow);
        let builder = builder.snapshot_chunk_bytes(self.plan.chunk_bytes);
        let builder = builder.watch_batch_events(self.plan.events_max).history(self.plan.history);
        let builder = builder.keys_quota(self.plan.keys_quota.unwrap_or(KEYS_QUOTA)).password_rounds(NonZeroU32::MIN);
        let builder = builder
            .newest_format(self.newest_format(&member))
            .entry_reads(self.plan.entry_reads)
            .scrub_pause(Duration::from_secs(if rots { 2 } else { 15 }))
            .sealing_keys(member.sealing_keys.clone())
            .role(self.plan.role(place))
            .wants_certificate(self.wants_certificate(place))
            .lease_reads(self.plan.lease_reads)
            .keep_tasks(self.plan.keeps_tasks)
            .election_timeout(self.plan.election_timeout_of(place))
            .voters_max(self.plan.voters_max);
        // With this small budget, a few keys count as a large reply, which is sized, read after other entries were
        // applied, and sent in chunks. One `Loud` write fills the budget, and a concurrent one loses its reply, which
        // `oracle/far` forbids.
        let needs_room = self.plan.loud_permille > 0 && self.plan.is_only_far();
        let builder = if place.is_multiple_of(2) && !needs_room { builder.answer_budget(1 << 20) } else { builder };
        let builder = if self.plan.has_objects && place < self.plan.nodes {
            builder.ingress(member.ingress()).admin(member.admin())
        } else {
            builder
        };
        let counted = self.plan.has_placement.then(|| (GPU.into(), GPUS)).into_iter().collect();
        let mut offer = Offer::default();
        offer.counted = counted;
        let builder = builder.offer(offer);
        // A node that joins during the faults has the executor's new version, too: the cluster may need it by then.
        let joins_later = place > 0 && (self.plan.early || self.plan.is_late(place));
        let is_upgraded = member.has_booted.swap(true, Ordering::Relaxed) || joins_later || place % 2 == 1;
        let builder = match (self.plan.has_executor, is_upgraded) {
            (false, _) => builder,
            (true, false) => builder.executor(Journal::<1>),
            (true, true) => builder.executor(Journal::<1>).executor(Journal::<2>),
        };
        let (cluster, compacts) = (Arc::downgrade(self), self.plan.history != History::All);
        let life = async move {
            match builder.start().await {
                Ok(_) if misled => {
                    let what = format!("host {} runs on what is on another's disk", member.host.id);
                    watch.violations.add("a member runs once", what);
                }
                Ok(node) => {
                    // A node also starts on a damaged state, in order to heal.
                    if !member.doubtful.load(Ordering::Relaxed) {
                        member.host.disk.vouch();
                    }
                    if is_upgraded {
                        watch.state().oracles.get_mut::<Versions>().note_upgraded(node.identity().id);
                    }
                    *member.id.lock().unwrap() = Some(node.identity().id);
                    *member.inside.lock().unwrap() = Some(node.channel());
                    member.founded.store(true, Ordering::Relaxed);
                    if let Some(cluster) = cluster.upgrade().filter(|it| it.backs_up.load(Ordering::Relaxed)) {
                        let tasks = server_backups::start(&node, &io, &member.host, &cluster.world.ledger);
                        *member.backups.lock().unwrap() = tasks;
                    }
                    let checks = node.state().map(|state| {
                        io.spawn.spawn("checks", Box::pin(check_state(member.clone(), state, cluster.clone())))
                    });
                    let probe = node.state().map(|_| {
                        let probe = serving::probe(node.identity().id, node.channel(), io.clock.clone(), watch.clone());
                        let disk = space::measure(node.identity().id, io.clone(), watch.clone());
                        [io.spawn.spawn("probe", Box::pin(probe)), io.spawn.spawn("measure", Box::pin(disk))]
                    });
                    let _revisions = compacts.then(|| {
                        let note = move |revision| {
                            watch.on_revision(revision);
                            std::future::ready(())
                        };
                        io.spawn.spawn("revisions", Box::pin(node.revisions().for_each(note)))
                    });
                    let removed = matches!(
                        select(std::pin::pin!(stopping), std::pin::pin!(node.removed())).await,
                        Either::Right(_)
                    );
                    if let Some(cluster) = cluster.upgrade().filter(|_| !removed) {
                        node.leave_watchdog(|watchdog| {
                            member.host.start_watchdog(cluster.world.host(), |io| cluster.admit(place, io), watchdog);
                            Ok(())
                        });
                    }
                    drop((checks, probe));
                    member.backups.lock().unwrap().clear();
                    // As in `cairn start`, the files are closed when the process exits.
                    node.shut_down().await;
                    // The channel would keep the node's files open.
                    drop(member.inside.lock().unwrap().take());
                    member.removed.fetch_or(removed, Ordering::Relaxed);
                    let _ = ended.send(());
                }
                Err(fault) => io.spawn.fail_stop(fault),
            }
        };
        spawn.spawn("node", Box::pin(life)).detach();
    }

    /// Takes a member down and restarts it at a new address.
    pub(crate) async fn move_away(self: &Arc<Self>, place: Place, how: Down, down: Duration) {
        self.members[place].host.down(how);
        self.members[place].moves.fetch_add(1, Ordering::Relaxed);
        sleep(down).await;
        self.boot(place);
    }

    /// The leader's place, according to the members' last reports.
    pub(crate) fn leader(&self) -> Option<Place> {
        let leader = self.watch.leader()?;
        self.members.iter().position(|member| member.id() == Some(leader))
    }

    pub(crate) fn id(&self, place: Place) -> HostId {
        self.members[place].host.id
    }

    /// Records what faults have left behind: machines that are off or damaged, or whose removal is pending.
    fn note_unsound_machines(&self) {
        let (now, condemned) = (TimeHandle::current().elapsed(), self.condemned());
        for (place, member) in self.members.iter().enumerate() {
            let has_never_joined = !member.founded.load(Ordering::Relaxed) && !member.host.is_up();
            if has_never_joined || member.is_removed() {
                continue;
            }
            let is_leaving = condemned.iter().any(|it| Some(it.id) == member.id());
            let is_sound =
                member.id().is_some_and(|id| !self.catches_up_slowly(id)) && !member.is_rotten() && !is_leaving;
            let until = member.host.up_since().filter(|_| is_sound).unwrap_or(now);
            self.disturbances.note(Scope::Machine(place), until);
        }
    }

    /// Compares the leader's state with the hosts.
    fn run_audit(&self, state: &StateReader) {
        let machine = |member: &Arc<Member>| Machine {
            id: member.id(),
            host: member.host.id,
            is_removed: member.is_removed(),
            off_for: member.host.off_for(),
            network_failed_at: member.host.overlay().and_then(|overlay| overlay.kernel().failed_at),
            resources: cairn_model::io::Launcher::resources(&*member.host.launcher),
            copies: Some(member.host.launcher.copies()),
        };
        let voters = self.watch.voters().map_or(0, |voters| voters.len());
        let machines = self.members.iter().map(machine).collect();
        let oracles = &self.watch.state().oracles;
        let truth = Truth {
            plan: &self.plan,
            machines,
            ledger: &self.world.ledger,
            disturbances: &self.disturbances,
            oracles,
            violations: &self.watch.violations,
            servers: oracles.get::<Membership>().servers(),
            voters,
            last_mishap: self.world.network.last_mishap(),
        };
        self.audit.lock().unwrap().run(&truth, state);
    }

    fn is_short_of_space(&self, id: NodeId) -> bool {
        let host = self.servers().iter().find(|member| member.id() == Some(id)).map(|member| &member.host);
        host.is_some_and(|host| host.is_up() && host.disk.free() < FREE_SPACE_FLOOR)
    }

    /// Whether a member is behind, and the plan's tiny chunks or appends keep it so for seconds.
    fn catches_up_slowly(&self, id: NodeId) -> bool {
        // So many entries take about a second if each needs a round trip.
        const FAR_BEHIND: u64 = 200;
        let leader = self.watch.leader();
        let statuses = &self.watch.state().statuses;
        let (Some(own), Some(leader)) = (statuses.get(&id), leader.and_then(|id| statuses.get(&id))) else {
            return false;
        };
        let awaits_snapshot = !self.plan.catches_up_as_usual() && own.applied.0 + 1 < leader.first.0;
        awaits_snapshot || self.plan.flow != Flow::default() && own.applied.0 + FAR_BEHIND < leader.applied.0
    }

    /// Describes every member's host, for debugging a run that was stopped.
    pub fn describe(&self) -> String {
        let watched = self.watch.state();
        let line = |(place, member): (Place, &Arc<Member>)| {
            let host = &member.host;
            let state = match (host.is_up(), member.is_removed()) {
                (true, _) => "up",
                (false, true) => "off, removed",
                (false, false) => "off",
            };
            let (id, status) = (member.id(), member.id().and_then(|id| watched.statuses.get(&id)));
            let promised = Promised::of(&host.disk).map_or_else(|why| why, |promised| promised.to_string());
            let mut line = format!("place {place}, host {}: {state}, member {:?}", host.id, id.map(|id| id.0));
            if let Some(status) = status {
                line += &format!(
                    "\n    says: {:?} in term {}, leader {:?}, commit {}, applied {}, log {}..={}, voters {:?}, learners {:?}, joint: {}",
                    status.role,
                    status.term,
                    status.leader.map(|id| id.0),
                    status.commit,
                    status.applied,
                    status.first,
                    status.last,
                    ids(&status.voters),
                    ids(&status.learners),
                    status.joint
                );
            }
            line + &format!("\n    disk: {promised}; {:?}", host.disk.counts())
        };
        let lines: Vec<String> = self.members.iter().enumerate().map(line).collect();
        let cuts: Vec<String> = self.world.network.cuts().iter().map(|(from, to)| format!("{from}>{to}")).collect();
        let (running, limits) = (self.world.ledger.live(), &self.draws.limits);
        format!("{}\ncut: {}\nrunning: {running:?}\nsmall limits: {limits:?}", lines.join("\n"), cuts.join(" "))
    }

    /// The first fail-stop that the plan's faults do not explain.
    pub fn unexcused(&self) -> Option<FailStop> {
        let is_excused = |(at, stop): &(Duration, FailStop)| {
            let is_long_after_faults = self.healed_at.get().is_some_and(|healed| *at > *healed + fail_stops::JOIN_MAX);
            if fail_stops::could_not_join(stop) && is_long_after_faults {
                return false;
            }
            fail_stops::is_excused(&self.plan, stop, |place| self.id(place)) || known::excuses("crash", &stop.why)
        };
        self.world.timed_fail_stops().into_iter().find(|stop| !is_excused(stop)).map(|(_, stop)| stop)
    }
}

/// Checks a member's state again and again, while it leads. The others have the same, as `oracle/digest` checks.
async fn check_state(member: Arc<Member>, state: StateReader, cluster: Weak<Cluster>) {
    for number in 1_u64.. {
        sleep(AUDIT_PERIOD).await;
        let Some(cluster) = cluster.upgrade() else { return };
        if cluster.watch.leader() != member.id() || member.is_rotten() {
            continue;
        }
        cluster.note_unsound_machines();
        cost::of("audit", || cluster.run_audit(&state));
        member.id().into_iter().for_each(|id| space::check(id, |id| cluster.is_short_of_space(id), &cluster.watch));
        reach::note_events(&state);
        if number.is_multiple_of(AUDITS_PER_STATE_CHECK) {
            bounds::check_running(&member.host, &state, &cluster.watch.violations);
        }
    }
}

/// Waits until `holds` is true, for at most `patience`. Returns the remaining time.
pub(crate) async fn wait(patience: Duration, holds: impl Fn() -> bool) -> Duration {
    wait_closely(patience, Duration::from_millis(10), holds).await
}

/// Like `wait`, with the polling interval `look`.
pub(crate) async fn wait_closely(patience: Duration, look: Duration, holds: impl Fn() -> bool) -> Duration {
    let mut left = patience;
    while !holds() && !left.is_zero() {
        sleep(look).await;
        left = left.saturating_sub(look);
    }
    left
}

fn ids(ids: &[NodeId]) -> Vec<u64> {
    ids.iter().map(|id| id.0).collect()
}

impl Witness for Cluster {
    fn look(&self, changed: &ResponseHeader, read: &ResponseHeader) {
        answered::check(changed, read, &self.watch.violations);
    }
}
