//! Simulates only the consensus core: [`cairn_raft::core`] and [`cairn_raft::reads`] run against models of the log,
//! the state and the network. It runs the same plans as the full simulation, many times faster, and so finds bugs that
//! need a rare order of events. It cannot find bugs in the parts that it replaces.
//!
//! Events are processed in order of virtual time, on one thread.

mod checks;
mod clients;
mod disk;
mod drive;
mod faults;
mod links;
mod member;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::{Index, NodeId};
use cairn_model::io::{Rng, RngStream};
use cairn_model::limits::TICK;
use cairn_model::proto::v1::{self, MemberChange, MemberRole};
use cairn_model::time::Monotonic;
use cairn_raft::core::{CoreConfig, genesis};
use raft::eraftpb::Message;

use self::checks::Checks;
use self::clients::Client;
use self::disk::Disk;
use self::faults::Act;
pub(crate) use self::faults::is_modelled;
pub use self::faults::plan;
use self::links::Links;
use self::member::{Done, Member, Queue};
use crate::host::clock::Pace;
use crate::host::world::Seed;
use crate::oracle::digest::Digests;
use crate::oracle::election::Elections;
use crate::oracle::promise::Promises;
use crate::oracle::recovery::{self, RECOVERY_MAX};
use crate::plan::Plan;
use crate::plan::fault::Place;
use crate::record::cost::Costs;
use crate::record::mark;
use crate::record::trace::Trace;
use crate::run::{LOAD_AFTER, LOAD_MIN, Mode, Report, Verdict};

/// The source files that the model mostly covers.
pub const RUNS: [&str; 3] = ["crates/raft/src/core.rs", "crates/raft/src/reads.rs", "crates/raft/src/tail.rs"];
/// The parts of the first of those that it covers as well.
pub const CORE_PARTS: [&str; 4] = [
    "crates/raft/src/core/loyalty.rs",
    "crates/raft/src/core/membership.rs",
    "crates/raft/src/core/proposals.rs",
    "crates/raft/src/core/ready.rs",
];

/// The polling interval when waiting for a condition.
const LOOK: Duration = Duration::from_millis(100);
/// The probability that an unsynced write is lost when a process is killed, in thousandths.
const KILLED: u64 = 300;
/// The maximum clock drift without a fault, in ppm, as in the full simulation.
const DRIFT_PPM_MAX: u64 = 500;

/// Runs a plan with the randomness of a seed.
pub fn run(seed: Seed, plan: Plan, mode: Mode) -> Report {
    mark::observe();
    let trace = Trace::new(mode.print, false, mode.stop);
    let mut model = Model::new(&seed.rng(), plan, trace);
    let verdict = model.live().err().unwrap_or(Verdict::Passed);
    let stopped = model.trace.is_over().then(|| format!("{}\n{}", model.trace.last().join("\n"), model.describe()));
    let failed = (verdict != Verdict::Passed).then(|| model.describe());
    let checked = model.checks.state();
    Report {
        seed,
        verdict,
        trace: model.trace.digest(),
        elapsed: model.now,
        operations: (model.answered, model.operations as usize),
        leaders: checked.oracles.get::<Elections>().leaders(),
        promises: checked.oracles.get::<Promises>().checked,
        snapshots: checked.oracles.get::<Digests>().installed,
        attempts: (0, 0),
        marks: mark::take(),
        costs: Costs::new(),
        history: Vec::new(),
        recording: None,
        stopped,
        failed,
        plan: model.plan.clone(),
    }
}

/// A scheduled event.
enum Event {
    /// A message arrives.
    Message(Box<Message>),
    /// Background work completes. Ignored if the host's `life` has changed.
    Done(Place, u64, Done),
    /// A tick may be due on a host.
    Tick(Place, u64),
    /// A sender learns that a member is unreachable.
    Unreachable(Place, u64, NodeId),
    /// A client wakes up. Ignored if its `turn` has changed.
    Client(usize, u64),
    /// A step of a fault or a repair.
    Act(Act),
}

/// A simulated machine.
#[derive(Default)]
struct Host {
    /// The member id, once the host has joined.
    id: Option<NodeId>,
    /// The running member, if the host is up.
    member: Option<Member>,
    /// Incremented on every start and stop, to invalidate pending events.
    life: u64,
    /// The number of active pauses. While there are any, events queue in `waiting`.
    paused: u32,
    waiting: Vec<Event>,
    /// The messages sent to this host, while they are being recorded.
    heard: Option<Vec<Message>>,
    /// The member was removed and never restarts.
    gone: bool,
    /// The number of earlier members at this place.
    before: u64,
    log: Queue,
    state: Queue,
}

struct Model {
    plan: Plan,
    now: Duration,
    events: BTreeMap<(Duration, u64), Event>,
    scheduled: u64,
    hosts: Vec<Host>,
    disks: Vec<Disk>,
    clocks: Vec<Pace>,
    links: Links,
    checks: Arc<Checks>,
    clients: Vec<Client>,
    operations: u64,
    answered: usize,
    not_done: Vec<u64>,
    /// The index of the latest reply to the client that probes recovery.
    served: Option<Index>,
    /// If set, clients contact only these hosts.
    asked: Option<Vec<Place>>,
    rng: Rng,
    /// Randomness for the timing of disks and members; `choices` is for the decisions of clients and operators.
    draws: RngStream,
    choices: RngStream,
    trace: Trace,
}

impl Model {
    fn new(rng: &Rng, plan: Plan, trace: Trace) -> Self {
        let places = plan.nodes;
        let mut clocks = rng.stream("model/clocks");
        let client = |_| Client::new(plan.operations);
        Self {
            now: Duration::ZERO,
            events: BTreeMap::new(),
            scheduled: 0,
            hosts: (0..places).map(|_| Host::default()).collect(),
            disks: (0..places).map(|_| Disk::default()).collect(),
            clocks: (0..places).map(|_| Pace::draw(&mut clocks, DRIFT_PPM_MAX)).collect(),
            links: Links::new(rng.stream("model/links"), plan.weather),
            checks: Arc::default(),
            clients: (0..plan.clients).map(client).collect(),
            operations: 0,
            answered: 0,
            not_done: Vec::new(),
            served: None,
            asked: None,
            rng: rng.child("model/members"),
            draws: rng.stream("model/draws"),
            choices: rng.stream("model/choices"),
            trace,
            plan,
        }
    }

    /// Forms a cluster, injects faults under load, heals it, and checks that it recovers.
    fn live(&mut self) -> Result<(), Verdict> {
        let founder = row((0, 0), 1, MemberRole::Voter);
        self.disks[0] = Disk::of_founder(genesis(&founder));
        self.hosts[0].id = Some(NodeId(1));
        self.boot(0)?;
        let early: Vec<Place> = (1..self.plan.nodes).filter(|place| !self.plan.is_late(*place)).collect();
        early.into_iter().for_each(|place| self.after(Duration::ZERO, Event::Act(Act::Join(place))));
        if !self.plan.early {
            self.within("the cluster forms", Self::has_formed)?;
        }
        let began = self.now;
        for (at, fault) in self.plan.faults.clone() {
            self.after(at, Event::Act(Act::Begin(fault)));
        }
        (0..self.clients.len()).for_each(|client| self.after(Duration::ZERO, Event::Client(client, 0)));
        let is_of_fault = |event: &Event| matches!(event, Event::Act(act) if act.is_of_fault());
        while self.events.values().any(is_of_fault) {
            self.pass(LOOK)?;
        }
        let enough = (began + LOAD_MIN).max(self.now + LOAD_AFTER);
        let is_served = |model: &Self| model.clients.iter().all(|client| client.left == 0);
        while !is_served(self) && (self.now < enough || !self.plan.is_soon_quiet()) {
            self.pass(LOOK)?;
        }
        self.clients.push(Client::new(u64::MAX));
        self.after(Duration::ZERO, Event::Client(self.plan.clients, 0));
        self.serve_in_core()?;
        self.heal()?;
        self.within("the cluster recovers", Self::has_recovered)?;
        self.checks.check_not_done(&self.not_done);
        self.check()
    }

    /// Schedules an event.
    fn after(&mut self, delay: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((self.now + delay, self.scheduled), event);
    }

    /// Advances virtual time by `span`, processing the events that fall due.
    fn pass(&mut self, span: Duration) -> Result<(), Verdict> {
        let until = self.now + span;
        while let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= until) {
            let ((now, _), event) = next.remove_entry();
            self.now = now;
            self.happen(event)?;
            if self.trace.is_over() {
                return Err(self.check().err().unwrap_or(Verdict::Passed));
            }
        }
        self.now = until;
        self.check()
    }

    fn check(&self) -> Result<(), Verdict> {
        let found = self.checks.violations.all();
        if found.is_empty() { Ok(()) } else { Err(Verdict::Safety(found)) }
    }

    fn within(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), Verdict> {
        let deadline = self.now + RECOVERY_MAX;
        while !holds(self) {
            if self.now > deadline {
                return Err(Verdict::Liveness(format!("{what}: not within {RECOVERY_MAX:?}\n{}", self.describe())));
            }
            self.pass(LOOK)?;
        }
        Ok(())
    }

    /// Whether the cluster has a leader and the planned number of voters.
    fn has_formed(&self) -> bool {
        let target = self.plan.first_voters();
        let statuses = self.running().map(|(_, member)| member.core.status());
        statuses.filter(|status| status.voters.len() == target && !status.joint && status.leader.is_some()).count()
            >= target
    }

    /// Whether every member has applied the recovery probe's latest write.
    fn has_recovered(&self) -> bool {
        let Some(served) = self.served else { return false };
        let Some(leader) = self.leader() else { return false };
        let status = self.member(leader).map(|member| member.core.status());
        let Some(status) = status.filter(|status| !status.joint) else { return false };
        let is_inside = |id: NodeId| status.voters.contains(&id) || status.learners.contains(&id);
        let has_it = |member: &Member| is_inside(member.life.0) && member.core.applied() >= served;
        let is_out = |id: NodeId| self.member(leader).is_some_and(|member| member.state.is_removed(id.0));
        let is_well = |host: &Host| host.member.as_ref().is_some_and(has_it);
        self.hosts.iter().all(|host| host.gone || host.id.is_some_and(is_out) || is_well(host))
    }

    fn running(&self) -> impl Iterator<Item = (Place, &Member)> {
        self.hosts.iter().enumerate().filter_map(|(place, host)| Some((place, host.member.as_ref()?)))
    }

    fn member(&self, place: Place) -> Option<&Member> {
        self.hosts[place].member.as_ref()
    }

    /// The leader with the highest term.
    fn leader(&self) -> Option<Place> {
        let leaders = self.running().filter(|(_, member)| member.core.leads());
        leaders.max_by_key(|(_, member)| member.core.term()).map(|(place, _)| place)
    }

    fn place_of(&self, id: NodeId) -> Option<Place> {
        self.hosts.iter().position(|host| host.id == Some(id))
    }

    /// Describes the state of each host, one per line.
    fn describe(&self) -> String {
        let line = |(place, host): (Place, &Host)| {
            let id = host.id.map_or("nobody yet".into(), |id| format!("member {id}"));
            let what = match &host.member {
                Some(member) => format!("{:?}", member.core.status()),
                None if host.gone => "gone".into(),
                None => "off".into(),
            };
            let disk = self.disks[place].promised();
            format!("place {place}: {id}, paused {}, {what}; its disk has {disk}", host.paused)
        };
        self.hosts.iter().enumerate().map(line).collect::<Vec<_>>().join("\n")
    }

    fn clock(&self, place: Place) -> Monotonic {
        Monotonic::default() + self.clocks[place].ran(self.now)
    }

    /// Starts a host's member from its disk.
    fn boot(&mut self, place: Place) -> Result<(), Verdict> {
        let host = &self.hosts[place];
        let Some(id) = host.id.filter(|_| host.member.is_none() && !host.gone) else { return Ok(()) };
        let config = CoreConfig {
            id,
            election_ticks: (self.plan.election_timeout_of(place).as_millis() / TICK.as_millis()) as usize,
            retention: self.plan.retention,
            flow: self.plan.flow,
        };
        let rng = self.rng.child(&format!("{place} {}", host.life));
        let started = Member::start(config, &mut self.disks[place], rng, self.plan.lease_reads, &self.checks);
        let mut member = started.map_err(|why| Verdict::Crash(format!("member {id} does not start: {why}")))?;
        self.trace.event_at(self.now, format_args!("boot {place} {id}"));
        if member.state.is_removed(id.0) && !member.core.left_leading() {
            self.hosts[place].gone = true;
            return Ok(());
        }
        member.next_tick = self.clock(place) + TICK;
        let host = &mut self.hosts[place];
        host.life += 1;
        host.member = Some(member);
        let tick = Event::Tick(place, host.life);
        self.after(self.clocks[place].takes(TICK), tick);
        self.go_on(place)
    }

    /// Crashes a host. A random prefix of its unsynced writes survives.
    fn stop(&mut self, place: Place, drop_permille: u64) {
        let host = &mut self.hosts[place];
        let Some(member) = host.member.take() else { return };
        self.trace.event_at(self.now, format_args!("stop {place}"));
        host.life += 1;
        (host.log, host.state) = Default::default();
        (host.paused, host.waiting) = Default::default();
        let disk = &mut self.disks[place];
        let lasting = (0..disk.unsynced()).take_while(|_| !self.draws.chance(drop_permille)).count();
        let state = (!self.draws.chance(drop_permille)).then_some(member.state);
        disk.crash(lasting, state);
    }

    /// Heals a quorum of voters, breaks all other hosts, and checks that the quorum serves writes.
    fn serve_in_core(&mut self) -> Result<(), Verdict> {
        if self.plan.is_undisturbed() {
            return Ok(());
        }
        let Some(voters) = self.voters(&|_| true) else { return Ok(()) };
        let is_voter = |place: &Place| self.hosts[*place].id.is_some_and(|id| voters.contains(&id));
        let (all, mut rng) = (0..self.hosts.len(), self.rng.stream(&format!("core {}", self.plan.core)));
        let Some(core) = recovery::core(all.clone().filter(is_voter).collect(), voters.len(), &mut rng) else {
            return Ok(());
        };
        self.trace.event_at(self.now, format_args!("core {core:?}"));
        self.links.heal();
        for place in all.filter(|place| !core.contains(place)) {
            match rng.range(0, 3) {
                0 => self.stop(place, KILLED),
                1 => self.hosts[place].paused += 1,
                _ => self.links.set_cut(&links::isolated(place, self.hosts.len()), true),
            }
        }
        for place in &core {
            self.mend(*place)?;
        }
        (self.served, self.asked) = (None, Some(core.clone()));
        let served = self.within("a healed majority serves", |model| model.served.is_some());
        (self.served, self.asked) = (None, None);
        // The healed members may have ceased to be a quorum: a membership change may have been in flight, or known to
        // be committed only by the broken members.
        let is_healthy = |id: &NodeId| core.iter().any(|place| self.hosts[*place].id == Some(*id));
        let is_majority = |voters: Option<Vec<NodeId>>| {
            voters.is_some_and(|voters| 2 * voters.iter().filter(|id| is_healthy(id)).count() > voters.len())
        };
        if is_majority(self.voters(&|_| true)) && is_majority(self.voters(&is_healthy)) { served } else { self.check() }
    }

    /// The voters according to the member with the highest applied index among those that `some` selects. `None` during
    /// joint consensus.
    fn voters(&self, some: &dyn Fn(&NodeId) -> bool) -> Option<Vec<NodeId>> {
        let known = self.running().map(|(_, member)| member).filter(|member| some(&member.life.0));
        let last = known.max_by_key(|member| member.core.applied())?.core.status();
        (!last.joint).then_some(last.voters)
    }

    /// Repairs all links and hosts.
    fn heal(&mut self) -> Result<(), Verdict> {
        self.trace.event_at(self.now, format_args!("heal"));
        self.links.heal();
        (0..self.hosts.len()).try_for_each(|place| self.mend(place))
    }

    /// Restores a host's clock speed, resumes it, and starts it if it is down.
    fn mend(&mut self, place: Place) -> Result<(), Verdict> {
        self.clocks[place].set_speed(self.now, None);
        while self.hosts[place].paused > 0 {
            self.resume(place);
        }
        self.boot(place)
    }

    /// Ends one pause of a host. After the last one, its queued events are delivered.
    fn resume(&mut self, place: Place) {
        let host = &mut self.hosts[place];
        host.paused = host.paused.saturating_sub(1);
        if host.paused == 0 {
            std::mem::take(&mut host.waiting).into_iter().for_each(|event| self.after(Duration::ZERO, event));
        }
    }

    fn happen(&mut self, event: Event) -> Result<(), Verdict> {
        let place = match &event {
            Event::Message(message) => self.place_of(NodeId(message.to)),
            Event::Done(place, life, _) | Event::Tick(place, life) | Event::Unreachable(place, life, _) => {
                Some(*place).filter(|place| self.hosts[*place].life == *life)
            }
            Event::Client(client, turn) => return self.serve(*client, *turn),
            Event::Act(_) => {
                let Event::Act(act) = event else { unreachable!("it is one") };
                return self.act(act);
            }
        };
        let Some(place) = place else { return Ok(()) };
        if self.hosts[place].paused > 0 {
            self.hosts[place].waiting.push(event);
            return Ok(());
        }
        match event {
            Event::Message(message) => self.deliver(place, *message),
            Event::Done(_, _, done) => self.on_done(place, done)?,
            Event::Tick(..) => self.tick(place),
            Event::Unreachable(_, _, other) => self.with(place, |member| {
                member.core.on_unreachable(other);
                // A firewall that rejects packets makes a living member look dead, which must cost no safety.
                member.core.on_refused(other);
            }),
            Event::Client(..) | Event::Act(_) => unreachable!("they have happened"),
        }
        self.go_on(place)
    }

    /// Calls `what` on the member at `place`, if it is running.
    fn with(&mut self, place: Place, what: impl FnOnce(&mut Member)) {
        if let Some(member) = &mut self.hosts[place].member {
            what(member);
        }
    }
}

/// The membership row of the member at `place` that has `before` predecessors there.
fn row((place, before): (Place, u64), id: u64, role: MemberRole) -> v1::Member {
    let uuid = [place as u64, before].map(u64::to_le_bytes).as_flattened().to_vec().into();
    v1::Member { id, uuid, address: format!("place{place}-{before}:1"), role: role.into(), ..Default::default() }
}

/// A change of one member.
fn change(member: v1::Member) -> MemberChange {
    MemberChange { members: vec![member], author: String::new() }
}
