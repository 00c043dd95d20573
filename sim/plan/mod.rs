//! The plan generated from a seed: the cluster, the load, and every fault with its time. It is printed ahead of the
//! run's report.

pub mod aim;
pub mod draw;
pub mod draws;
pub mod fault;
pub mod limits;
mod one_machine;
mod text;

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_model::history::History;
use cairn_model::io::{Io, Rng, RngStream, Tokens};
use cairn_model::limits::{
    CLOCK_DRIFT_PPM_MAX, ELECTION_TIMEOUT, ELECTION_TIMEOUT_MIN, EVENTS_MAX, LOG_BYTES_KEPT, LOG_ENTRIES_KEPT,
    READ_BYTES_MAX, SNAPSHOT_CHUNK_BYTES, TAIL_BYTES_MAX, VOTERS_TARGET_MAX,
};
use cairn_node::Role;
use cairn_raft::core::Flow;
use cairn_raft::tail::Retention;
use cairn_state::format;
use serde::{Deserialize, Serialize};

use crate::host::network::Weather;
use crate::load::keys::KeyLoad;
use crate::plan::draws::Extra;
use crate::plan::fault::{Class, Fault, Place, Places};

/// The election timeout of `patient` members, and the longest that is drawn.
const PATIENCE: Duration = Duration::from_secs(3);

/// The share of the seeds that time callers while one machine fails, in thousandths.
const ONE_MACHINE_PERMILLE: u64 = 30;

/// The configuration, load and faults of one run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The number of members, including those that join late.
    pub nodes: usize,
    /// The number of worker-only nodes. The first is never removed permanently, so that tasks can always run.
    pub workers: usize,
    /// Members that run no tasks. Empty if there are no worker-only nodes.
    pub idle: Places,
    /// How many of the members may vote.
    pub voters_max: usize,
    /// The election timeout: the minimum time that a follower waits for a leader.
    pub election_timeout: Duration,
    /// Members whose election timeout is `PATIENCE` instead.
    #[serde(default)]
    pub patient: Places,
    /// The newest state format that the older version supports.
    #[serde(default = "first_format")]
    pub old_format: u32,
    /// Members that start on the older version.
    #[serde(default)]
    pub old: Places,
    /// Whether calls need a token.
    pub token: bool,
    /// The number of key-value clients. Each has its own host and runs one operation at a time.
    pub clients: usize,
    /// Operations of each client.
    pub operations: u64,
    /// The maximum pause between a client's operations.
    pub pause: Duration,
    /// Whether the clients are clones that share one session.
    pub one_session: bool,
    /// Whether each client knows only one member, which forwards to the leader as needed.
    #[serde(default)]
    pub one_endpoint: bool,
    /// The probability, in thousandths, that a client pauses for longer than the session TTL.
    pub idle_permille: u64,
    /// Clients that use etcd's protocol.
    #[serde(default)]
    pub foreign: u64,
    /// Clients embedded in a member's process.
    #[serde(default)]
    pub inside: usize,
    /// Clients that watch all keys.
    #[serde(default)]
    pub watchers: usize,
    /// Clients that hold leases on keys of their own.
    #[serde(default)]
    pub lease_holders: usize,
    /// Clients that authenticate as users, with permissions set by an administrator. All others use the cluster's
    /// token.
    #[serde(default)]
    pub users: usize,
    /// The number of read-only clients pinned to each member.
    pub readers: usize,
    /// The maximum pause between a reader's reads.
    pub readers_pause: Duration,
    /// Clients that submit tasks.
    pub submitters: usize,
    /// Tasks per submitter.
    pub tasks: u64,
    /// The fraction of tasks that ignore the termination signal, in thousandths. If most do, most are also long.
    pub stubborn_permille: u64,
    /// The fraction of tasks that fail soon after they start, in thousandths.
    #[serde(default)]
    pub brief_permille: u64,
    /// The number of keys that the clients share.
    pub keys: u64,
    /// The size of written values in bytes. A value always has at least the 8 bytes of its number.
    #[serde(default)]
    pub value_bytes: usize,
    /// The probability, in thousandths, of a loud command: one that puts a large value and reads it so many times that
    /// the session cannot cache the reply.
    #[serde(default)]
    pub loud_permille: u64,
    /// The read budget shared by the commands of one entry, in bytes.
    #[serde(default = "entry_reads")]
    pub entry_reads: u64,
    /// The number of large values that are written once, before any fault, and must still exist at the end.
    pub stock: u64,
    /// Whether a stopping member leaves its tasks running, to adopt them after its restart.
    #[serde(default)]
    pub keeps_tasks: bool,
    /// Forces the VM load, which otherwise runs only in some seeds.
    #[serde(default)]
    pub has_vm: bool,
    /// Forces the service load, and runs more rounds of it.
    #[serde(default)]
    pub has_services: bool,
    /// Forces the schedule load. A sparse schedule must then not miss a scheduled time.
    #[serde(default)]
    pub has_schedule: bool,
    /// Forces the workflow load, with a busier operator.
    #[serde(default)]
    pub has_workflows: bool,
    /// Whether a team deploys into a namespace, and workers get credentials of their own.
    #[serde(default)]
    pub has_team: bool,
    /// Whether workers have GPUs, for which tasks with priorities and rules compete.
    #[serde(default)]
    pub has_placement: bool,
    /// Whether actor nodes run beside the cluster.
    #[serde(default)]
    pub has_actors: bool,
    /// Whether clients use a tuple space.
    #[serde(default)]
    pub has_tuples: bool,
    /// Whether the holders' leases outlast the grace of a new term.
    #[serde(default)]
    pub has_long_leases: bool,
    /// Whether members run an executor, which clients call.
    #[serde(default)]
    pub has_executor: bool,
    /// Whether clients call durable objects and a deployment.
    #[serde(default)]
    pub has_objects: bool,
    /// Whether hosts store blobs, and services bring artifacts, images and WebAssembly.
    #[serde(default)]
    pub has_packages: bool,
    /// Whether workers have private networks, in which clients run VMs.
    #[serde(default)]
    pub has_networks: bool,
    /// Whether leaders serve reads under a lease. Clock drift then stays within the bound that leases require.
    #[serde(default)]
    pub lease_reads: bool,
    /// How much log the members keep for lagging followers. Often less than a run writes, so that snapshots are needed.
    pub retention: Retention,
    /// The flow control limits of log replication.
    #[serde(default)]
    pub flow: Flow,
    /// Bytes of a snapshot's chunk.
    pub chunk_bytes: usize,
    /// The maximum number of events read in one batch for watchers.
    #[serde(default = "events_max")]
    pub events_max: usize,
    /// The quota for keys and their history, in bytes. Clients free space when it is exceeded.
    #[serde(default)]
    pub keys_quota: Option<u64>,
    /// The retention of key history. Clients compact only if it is `History::All`.
    #[serde(default)]
    pub history: History,
    /// The network conditions until the cluster is healed.
    pub weather: Weather,
    /// The faults, sorted by time since the cluster formed.
    pub faults: Vec<(Duration, Fault)>,
    /// Whether faults start right away, while the cluster is still forming.
    pub early: bool,
    /// Allows more data loss than a quorum can tolerate. The cluster then need not recover, but must never give a wrong
    /// reply.
    pub beyond_budget: bool,
    /// Seeds the choice of the quorum that must serve while the other members stay broken.
    pub core: u64,
    /// The name of the [stored plan](aim) that this is or comes from. Some of these bring further loads.
    #[serde(default)]
    pub aim: Option<String>,
}

/// The default `old_format`, for saved plans that predate the field.
fn first_format() -> u32 {
    format::FIRST
}

/// Draws flow control limits: mostly the defaults, sometimes low enough for the simulator's small load to reach them.
fn flow(rng: &mut RngStream) -> Flow {
    let all = Flow::default();
    let append_bytes = *rng.pick(&[all.append_bytes, all.append_bytes, 1, 500]);
    Flow {
        append_bytes,
        appends: *rng.pick(&[all.appends, all.appends, 1, 3]),
        uncommitted_bytes: *rng.pick(&[all.uncommitted_bytes, all.uncommitted_bytes, append_bytes.max(1_000)]),
        committed_bytes: *rng.pick(&[all.committed_bytes, all.committed_bytes, 1, 500]),
    }
}

fn entry_reads() -> u64 {
    READ_BYTES_MAX
}

fn events_max() -> usize {
    EVENTS_MAX
}

impl Plan {
    /// Adds the cluster's token to `io` if the plan requires one.
    pub fn admit(&self, io: Io) -> Io {
        if self.token { io.with_tokens(tokens("cluster")) } else { io }
    }

    /// The load of each key-value client.
    pub fn key_load(&self) -> KeyLoad {
        let Self { operations, pause, keys, idle_permille, loud_permille, .. } = *self;
        // Under a quota, only the client that handles alarms compacts.
        let compacts = self.history == History::All && self.keys_quota.is_none();
        KeyLoad { operations, pause, keys, compacts, idle_permille, loud_permille }
    }

    /// Whether the plan has faults, and none has effects long after the last repair, such as messages replayed minutes
    /// later.
    pub fn is_soon_quiet(&self) -> bool {
        let of_links = self.faults.iter().filter_map(|(_, fault)| match fault {
            Fault::Link { weather, .. } => Some(weather),
            _ => None,
        });
        let comes_again = |weather: &Weather| weather.replay_per_100k > 0;
        !self.faults.is_empty() && !of_links.chain([&self.weather]).any(comes_again)
    }

    /// The election timeout of the member at `place`.
    pub fn election_timeout_of(&self, place: Place) -> Duration {
        if self.patient >> place & 1 == 1 { PATIENCE } else { self.election_timeout }
    }

    /// The longest election timeout of any member.
    pub fn election_timeout_max(&self) -> Duration {
        if self.patient == 0 { self.election_timeout } else { PATIENCE }
    }

    /// Whether the plan has no faults and a calm network.
    pub fn is_undisturbed(&self) -> bool {
        self.faults.is_empty() && self.weather == Weather::CALM
    }

    /// Whether latency is the only fault, and flow control neither refuses proposals nor keeps a distant follower from
    /// keeping up, as small appends combined with a small in-flight window would.
    pub fn is_only_far(&self) -> bool {
        let far = |(_, fault): &(Duration, Fault)| matches!(fault, Fault::Far { .. });
        let Flow { append_bytes, appends, uncommitted_bytes, .. } = Flow::default();
        let room = self.flow.uncommitted_bytes == uncommitted_bytes;
        let keeps_up = self.flow.append_bytes == append_bytes || self.flow.appends == appends;
        self.faults.iter().all(far) && self.weather == Weather::CALM && room && keeps_up
    }

    /// Whether the cluster gets over a server's fault as soon as with the default settings. Elections may be slower,
    /// a tiny log may need a snapshot, which takes long in tiny chunks, and a restart may apply its log entry by entry.
    pub(crate) fn recovers_as_usual(&self) -> bool {
        let applies_in_batches = limits::small("ANSWERS_BYTES_MAX").is_none();
        self.election_timeout_max() <= ELECTION_TIMEOUT && self.catches_up_as_usual() && applies_in_batches
    }

    pub(crate) fn catches_up_as_usual(&self) -> bool {
        let keeps_log = self.retention.entries == LOG_ENTRIES_KEPT && self.retention.bytes == LOG_BYTES_KEPT;
        keeps_log || self.chunk_bytes == SNAPSHOT_CHUNK_BYTES
    }

    /// Whether no clock jumps or drifts.
    pub fn has_true_clocks(&self) -> bool {
        self.clocks_hold() && !self.faults.iter().any(|(_, fault)| fault.class() == Class::Clock)
    }

    /// Whether no fault may shorten a durable timer: the clocks are true, or two other voters contradict the wrong one.
    pub(crate) fn timers_hold(&self, has_synced_clocks: bool) -> bool {
        let mut stepped = BTreeSet::new();
        let mut keeps_voters = self.nodes.min(self.voters_max) >= 3;
        for (_, fault) in &self.faults {
            match fault {
                Fault::WallStep { node, .. } => drop(stepped.insert(node)),
                Fault::Speed { .. } => return false,
                Fault::Transfer { .. } => {}
                _ => keeps_voters &= !matches!(fault.class(), Class::Membership | Class::Disk),
            }
        }
        self.has_true_clocks() || has_synced_clocks && keeps_voters && stepped.len() == 1
    }

    /// Whether all clock drift stays within the bound that leases require.
    pub fn clocks_hold(&self) -> bool {
        let even =
            |fault: &Fault| !matches!(fault, Fault::Speed { ppm, .. } if ppm.unsigned_abs() > CLOCK_DRIFT_PPM_MAX);
        self.faults.iter().all(|(_, fault)| even(fault))
    }

    /// All places.
    pub fn places(&self) -> std::ops::Range<Place> {
        0..self.nodes + self.workers
    }

    /// The role of the node at `place`.
    pub fn role(&self, place: Place) -> Role {
        match place {
            worker if worker >= self.nodes => Role::Worker,
            member if self.idle >> member & 1 == 1 => Role::Server,
            _ => Role::Both,
        }
    }

    /// Whether the host at `place` joins late, through a `Join` fault.
    pub fn is_late(&self, place: Place) -> bool {
        self.faults.iter().any(|(_, fault)| matches!(fault, Fault::Join { node, .. } if *node == place))
    }

    /// The number of voters once the cluster has formed: the largest odd number that the initial members and
    /// `voters_max` allow.
    pub fn first_voters(&self) -> usize {
        let early = (0..self.nodes).filter(|place| !self.is_late(*place)).count();
        let most = early.min(self.voters_max);
        most - usize::from(most.is_multiple_of(2))
    }

    /// A plan with `nodes` members on a calm network, with some load and no faults.
    pub fn quiet(nodes: usize) -> Self {
        Self {
            nodes,
            workers: 0,
            idle: 0,
            voters_max: VOTERS_TARGET_MAX,
            election_timeout: ELECTION_TIMEOUT,
            patient: 0,
            old_format: format::FIRST,
            old: 0,
            token: false,
            clients: 2,
            operations: 30,
            pause: Duration::from_millis(500),
            one_session: false,
            one_endpoint: false,
            idle_permille: 0,
            foreign: 0,
            inside: 0,
            watchers: 0,
            lease_holders: 0,
            users: 0,
            readers: 0,
            readers_pause: Duration::from_millis(500),
            submitters: 1,
            tasks: 4,
            stubborn_permille: 200,
            brief_permille: 0,
            keys: 2,
            value_bytes: 0,
            loud_permille: 0,
            entry_reads: READ_BYTES_MAX,
            stock: 5,
            keeps_tasks: false,
            has_vm: false,
            has_services: false,
            has_workflows: false,
            has_schedule: false,
            has_team: false,
            has_placement: false,
            has_actors: false,
            has_tuples: false,
            has_long_leases: false,
            has_executor: false,
            has_objects: false,
            has_packages: false,
            has_networks: false,
            lease_reads: false,
            retention: Retention::default(),
            flow: Flow::default(),
            chunk_bytes: SNAPSHOT_CHUNK_BYTES,
            events_max: EVENTS_MAX,
            keys_quota: None,
            history: History::All,
            weather: Weather::CALM,
            faults: Vec::new(),
            early: false,
            beyond_budget: false,
            core: 0,
            aim: None,
        }
    }

    /// Returns the plan without the faults of `class`.
    pub fn without(mut self, class: Class) -> Self {
        self.faults.retain(|(_, fault)| fault.class() != class);
        if class == Class::Network {
            self.weather = Weather::CALM;
        }
        self
    }

    /// Generates a random plan, or returns the [stored plan](aim) that `wanted` names.
    pub fn draw(rng: &Rng, wanted: Option<&str>) -> Self {
        if let Some(stored) = wanted.and_then(aim::plan) {
            return stored;
        }
        let mut single = rng.stream("plan/one machine");
        if single.chance(ONE_MACHINE_PERMILLE) {
            return one_machine::draw(&mut single);
        }
        let mut cluster = rng.stream("plan/cluster");
        // With an even number of members, the last stays a learner.
        let nodes = *cluster.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7]);
        let voters_max = *cluster.pick(&[3, VOTERS_TARGET_MAX, VOTERS_TARGET_MAX, 7]);
        let timeouts = [ELECTION_TIMEOUT_MIN, ELECTION_TIMEOUT, ELECTION_TIMEOUT, PATIENCE];
        let election_timeout = *cluster.pick(&timeouts);
        let early = cluster.chance(150);
        let mut faults = draw::faults(&mut rng.stream("plan/faults"), nodes);
        // While the cluster forms, no replica yet has the data that a member would lose.
        faults.retain(|(_, fault)| !(early && fault.is_loss()));
        let (workers, idle, more) = draw::workers(&mut rng.stream("plan/workers"), nodes);
        // No other fault may interfere with the detection of a wrong disk.
        if !faults.iter().any(|(_, fault)| matches!(fault, Fault::WrongDisk { .. })) {
            faults.extend(more);
            faults.sort_by_key(|(at, _)| *at);
        }
        let mut patient = rng.stream("plan/patient");
        let (mut load, mut readers) = (rng.stream("plan/load"), rng.stream("plan/readers"));
        let mut plan = Self {
            nodes,
            workers,
            idle,
            voters_max,
            election_timeout,
            patient: if patient.chance(250) { patient.range(0, 1 << nodes) as Places } else { 0 },
            old_format: format::FIRST,
            old: 0,
            token: rng.stream("plan/token").chance(500),
            clients: *load.pick(&[1, 2, 3, 4, 8]),
            operations: load.range(15, 50),
            pause: Duration::from_millis(*load.pick(&[1_200, 1_200, 300, 30, 3_000])),
            keys: load.range(1, 5),
            value_bytes: *rng.stream("plan/values").pick(&[0, 0, 0, 0, 300, 1_500]),
            loud_permille: 0,
            entry_reads: READ_BYTES_MAX,
            stock: *load.pick(&[0, 0, 10, 60]),
            readers: if readers.chance(250) { *readers.pick(&[1, 1, 3]) } else { 0 },
            readers_pause: Duration::from_millis(*readers.pick(&[60, 300, 1_000])),
            submitters: load.range(0, 3) as usize,
            tasks: load.range(2, 12),
            stubborn_permille: *load.pick(&[200, 200, 900]),
            brief_permille: 0,
            one_session: load.chance(300),
            one_endpoint: false,
            idle_permille: if load.chance(200) { 30 } else { 0 },
            foreign: *rng.stream("plan/foreign").pick(&[0, 0, 1, 2]),
            inside: *rng.stream("plan/inside").pick(&[0, 0, 0, 1, 2]),
            watchers: *rng.stream("plan/watchers").pick(&[0, 0, 1, 2]),
            lease_holders: *rng.stream("plan/holders").pick(&[0, 0, 0, 1, 2, 4]),
            users: 0,
            keeps_tasks: rng.stream("plan/kept tasks").chance(250),
            has_vm: false,
            has_services: false,
            has_workflows: false,
            has_schedule: false,
            has_team: false,
            has_placement: false,
            has_actors: false,
            has_tuples: false,
            has_long_leases: false,
            has_executor: false,
            has_objects: false,
            has_packages: false,
            has_networks: false,
            lease_reads: rng.stream("plan/lease reads").chance(400),
            retention: Retention {
                entries: *load.pick(&[1, 8, 40, 200, LOG_ENTRIES_KEPT]),
                bytes: *load.pick(&[2_000, LOG_BYTES_KEPT, LOG_BYTES_KEPT]),
                in_memory: *load.pick(&[0, 2_000, TAIL_BYTES_MAX, TAIL_BYTES_MAX]),
            },
            flow: flow(&mut rng.stream("plan/flow")),
            chunk_bytes: *load.pick(&[1, 100, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNK_BYTES]),
            keys_quota: None,
            history: History::All,
            events_max: *rng.stream("plan/events").pick(&[1, 3, EVENTS_MAX]),
            // Detecting a wrong disk needs a calm network.
            weather: match faults.iter().any(|(_, fault)| matches!(fault, Fault::WrongDisk { .. })) {
                true => Weather::CALM,
                false => draw::weather(&mut rng.stream("plan/weather")),
            },
            beyond_budget: !early && rng.stream("plan/budget").chance(60),
            faults,
            early,
            core: rng.stream("plan/core").range(0, u64::MAX),
            aim: None,
        };
        // Limit the readers: many of them reading for minutes would cost more than a hundred other seeds.
        plan.readers = plan.readers.min(10 / nodes);
        if plan.idle_permille > 0 {
            plan.readers_pause = plan.readers_pause.max(Duration::from_secs(1));
        }
        draw::keeping(&mut rng.stream("plan/keeping"), &mut plan);
        draw::loud(&mut rng.stream("plan/loud"), &mut plan);
        draw::users(&mut rng.stream("plan/guests"), &mut plan);
        draw::upgrades(&mut rng.stream("plan/upgrades"), &mut plan);
        draw::team(&mut rng.stream("plan/team"), &mut plan);
        draw::bulk(&mut rng.stream("plan/bulk"), &mut plan);
        draw::recurrences(&mut rng.stream("plan/recurrences"), &mut plan);
        draw::disk_sizes(&mut rng.stream("plan/disks"), &mut plan);
        draw::features(rng, &mut plan);
        plan.keys_quota = plan.keys_quota.map(|quota| quota + u64::from(plan.has_actors) * ACTOR_KEY_BYTES);
        let loads = Extra::draw(rng, &plan);
        let publishers = u64::from(plan.runs_services(&loads)) + 2 * u64::from(plan.has_networks);
        plan.keys_quota = plan.keys_quota.map(|quota| quota + publishers * ADDRESS_BYTES);
        plan.keys_quota = plan
            .keys_quota
            .map(|quota| quota + u64::from(loads.contains(&Extra::Deploys)) * (ACTOR_KEY_BYTES + SHELF_KEY_BYTES));
        plan.lease_reads &= plan.clocks_hold();
        plan
    }

    /// Whether the load of services is active, beside these further loads.
    pub(crate) fn runs_services(&self, loads: &BTreeSet<Extra>) -> bool {
        self.submitters > 0 && (self.has_services || self.has_packages || loads.contains(&Extra::Services))
    }
}

/// Bytes of the addresses that the load of services, or that of networks, has published at once. No compaction frees them.
const ADDRESS_BYTES: u64 = 1_500;

/// The most bytes of keys that the load of actors has at once: records, claims and saved states.
pub const ACTOR_KEY_BYTES: u64 = 5_000;
/// The claims of the 48 shelves in `load/deploys`, and the history of moving half of them.
const SHELF_KEY_BYTES: u64 = 48 * 90 + 24 * 170;

/// Test tokens with the prefix `word`. If several are given, the first is sent.
pub fn tokens(word: &str) -> Tokens {
    format!("{word}-0123456789abcdef").parse().expect("a word and some digits")
}
