//! Generates a seed's faults. Most seeds enable a subset of the fault kinds, some a single kind, and a few none.

use std::time::Duration;

use cairn_model::history::History;
use cairn_model::io::{Rng, RngStream};
use cairn_model::limits::{CLOCK_DRIFT_PPM_MAX, FREE_SPACE_FLOOR, SNAPSHOT_CHUNK_BYTES};
use cairn_raft::core::Flow;
use cairn_simdisk::{Damage, DiskOp, Files, PowerCut};
use cairn_state::format;

use crate::host::clock::FROZEN_PPM;
use crate::host::network::Weather;
use crate::plan::Plan;
use crate::plan::fault::{Fault, Links, Place, Places};
use crate::record::mark::Marks;

/// The maximum number of address changes per member.
pub const MOVES_MAX: u16 = 3;
/// The maximum number of faults that lose a member's data.
const LOSSES_MAX: usize = 4;
/// Of the plans that draw a wrong disk, these keep it in place of their other faults, in thousandths.
const WRONG_DISK_PERMILLE: u64 = 200;
/// The longest that a fault lasts, unless it says otherwise.
pub(crate) const SPAN_MAX: Duration = Duration::from_secs(25);
/// How long a crash fault waits for its host to hit a mark.
pub const CRASH_PATIENCE: Duration = Duration::from_secs(10);

/// The files that a stall affects: all, or only the log or the state, so that one runs ahead of the other.
const STALLED: [Files; 4] = [Files::All, Files::All, Files::State, Files::Log];

/// Draws the network conditions.
pub(crate) fn weather(rng: &mut RngStream) -> Weather {
    if rng.chance(200) { Weather::CALM } else { rough(rng) }
}

fn rough(rng: &mut RngStream) -> Weather {
    let maybe = |rng: &mut RngStream, permille: u64, most: u64| match rng.chance(permille) {
        true => rng.range(0, most),
        false => 0,
    };
    let delay_min = Duration::from_millis(1);
    Weather {
        delay_min,
        delay_max: delay_min + Duration::from_millis(rng.range(1, 40)),
        slow_permille: maybe(rng, 500, 50),
        stall_permille: maybe(rng, 300, 800),
        lose_permille: maybe(rng, 500, 200),
        repeat_permille: maybe(rng, 500, 200),
        replay_per_100k: maybe(rng, 500, 1000),
        corrupt_per_100k: maybe(rng, 300, 500),
        reset_per_100k: maybe(rng, 500, 500),
        bytes_per_ms: if rng.chance(200) { rng.range(10, 200) } else { 0 },
    }
}

/// Generates a random fault of one kind.
type Kind = fn(&mut Draw<'_>) -> Fault;

/// Kinds of faults; each seed has its own subset.
const KINDS: &[Kind] = &[
    |d| Fault::Kill { node: d.place(), down: d.span() },
    |d| Fault::Power { node: d.place(), cut: d.cut(), down: d.span() },
    |d| Fault::Recovery { node: d.place(), cut: d.cut(), operations: d.rng.range(0, 120), down: d.span() },
    |d| Fault::Stop { node: d.place(), exits: d.rng.chance(500), down: d.span() },
    |d| Fault::Storm { node: d.place(), times: d.rng.range(2, 8), down: Duration::from_millis(d.rng.range(1, 1_500)) },
    |d| Fault::Pause { node: d.place(), span: d.span() },
    |d| Fault::Slow { node: d.place(), span: d.span() },
    |d| {
        let gone = if d.rng.chance(300) { Some(d.place()) } else { None };
        let after_joint = if d.rng.chance(300) { Some(Duration::from_millis(d.rng.range(1, 60))) } else { None };
        Fault::Blackout { cut: d.cut(), down: d.span(), gone, after_joint }
    },
    |d| Fault::Strand { node: d.place(), span: Duration::from_millis(d.rng.range(12_000, 25_000)) },
    |d| {
        let (from, to) = d.link();
        Fault::Cut { links: Links::OneWay { from, to }, span: d.span() }
    },
    |d| Fault::Cut { links: Links::Isolate { node: d.place() }, span: d.span() },
    |d| Fault::Cut { links: Links::Leader, span: d.span() },
    |d| Fault::Cut { links: Links::LeaderDeaf, span: d.span() },
    |d| Fault::Cut { links: Links::Candidate, span: d.span() },
    |d| Fault::Cut { links: Links::Halves { these: d.places() }, span: d.span() },
    |d| Fault::Cut { links: Links::Bridge { these: d.places(), middle: d.place() }, span: d.span() },
    |d| {
        let ((one, other), period) = (d.link(), Duration::from_millis(d.rng.range(50, 3_000)));
        Fault::Cut { links: Links::Flap { one, other, period }, span: d.span() }
    },
    |d| Fault::Cut { links: Links::Swizzle { these: d.places() }, span: d.span() },
    |d| {
        let left = *d.rng.pick(&[0, 1 << 20, FREE_SPACE_FLOOR / 3, FREE_SPACE_FLOOR - 1, 2 * FREE_SPACE_FLOOR]);
        Fault::Full { node: d.place(), left, span: d.span() }
    },
    |d| {
        let (from, to) = d.link();
        Fault::Link { from, to, weather: rough(d.rng), span: d.span() }
    },
    |d| Fault::Stall { node: d.place(), files: *d.rng.pick(&STALLED), span: d.span() },
    |d| {
        let op = *d.rng.pick(&[DiskOp::Read, DiskOp::Write, DiskOp::Sync]);
        Fault::DiskError { node: d.place(), op, down: d.span() }
    },
    |d| {
        let permille = *d.rng.pick(&[5, 50, 500]);
        let damage = *d.rng.pick(&[Damage::Flipped, Damage::Flipped, Damage::Lost, Damage::Misdirected, Damage::Row]);
        // Corruption is mostly detected in the log, so sometimes the log is spared.
        let files = *d.rng.pick(&[Files::All, Files::State, Files::Log]);
        Fault::Rot { node: d.place(), damage, files, permille, stopped: d.rng.chance(500), down: d.span() }
    },
    |d| Fault::Replace { node: d.place(), down: d.span() },
    |d| {
        let cut = if d.rng.chance(500) { Some((Duration::from_millis(d.rng.range(0, 400)), d.cut())) } else { None };
        let span = Duration::from_millis(if d.rng.chance(200) { d.rng.range(500, 5_000) } else { 0 });
        Fault::Defragment { node: d.place(), cut, span }
    },
    |d| {
        let millis = *d.rng.pick(&[-3_600_000, -20_000, 20_000, 3_600_000]);
        Fault::WallStep { node: d.place(), millis }
    },
    |d| {
        let bound = CLOCK_DRIFT_PPM_MAX as i64;
        let ppm = *d.rng.pick(&[-bound, -bound, bound, bound, -200_000, 200_000, FROZEN_PPM]);
        Fault::Speed { node: d.place(), ppm, span: d.span() }
    },
    |d| {
        let (node, marks) = (d.place(), Marks::Drawn(d.rng.range(0, u64::MAX)));
        Fault::Crash { node, marks, cut: d.cut(), down: d.span() }
    },
    |d| {
        let (node, other) = d.link();
        Fault::WrongDisk { node, other, age: Duration::from_millis(*d.rng.pick(&[0, 0, 3_000])) }
    },
    |d| Fault::Transfer { to: d.place() },
    |d| Fault::Drain { node: d.place(), span: d.span() },
    |d| Fault::TransferRace { to: d.place(), other: d.place() },
    |d| {
        let cut = if d.rng.chance(300) { Some((Duration::from_millis(d.rng.range(0, 10)), d.cut())) } else { None };
        Fault::Remove { node: d.place(), returns: d.rng.chance(500), cut }
    },
    |_| Fault::RemoveLeader,
    |d| Fault::Move { node: d.place(), down: d.span() },
    |d| {
        let birth = if d.rng.chance(500) { Some((d.rng.range(0, 16), d.cut())) } else { None };
        let removed = if d.rng.chance(400) { Some(Duration::from_millis(d.rng.range(0, 1_500))) } else { None };
        // The founder cannot join late.
        let node = d.rng.range(1, d.nodes.max(2)) as usize % d.nodes as usize;
        let expected = d.rng.chance(700).then(|| d.rng.chance(600));
        Fault::Join { node, birth, removed, expected }
    },
    |d| Fault::TransferInJoint { to: d.place() },
    |d| Fault::Tidy { node: d.place() },
    |d| Fault::Far { delay: Duration::from_millis(d.rng.range(2, 160)), span: d.span() },
    |d| Fault::Crowded { these: d.places(), span: d.span() },
    |d| Fault::PauseLeader { span: d.span() },
    |d| Fault::Echo { node: d.place(), span: d.span(), down: Duration::from_millis(d.rng.range(300, 1_500)) },
];

/// Kinds of faults for worker-only nodes. `Draw::place` picks a worker, and [`Draw::other`] a member.
const WORKER_KINDS: &[Kind] = &[
    // The worker returns at about the time its lease expires.
    |d| Fault::Kill { node: d.place(), down: Duration::from_millis(d.rng.range(8_000, 12_000)) },
    |d| Fault::Kill { node: d.place(), down: d.span() },
    |d| Fault::Power { node: d.place(), cut: d.cut(), down: d.span() },
    |d| Fault::Recovery { node: d.place(), cut: d.cut(), operations: d.rng.range(0, 12), down: d.span() },
    |d| Fault::Stop { node: d.place(), exits: d.rng.chance(500), down: d.span() },
    |d| Fault::Storm { node: d.place(), times: d.rng.range(2, 8), down: Duration::from_millis(d.rng.range(1, 1_500)) },
    |d| Fault::Pause { node: d.place(), span: d.span() },
    |d| Fault::Slow { node: d.place(), span: d.span() },
    |d| Fault::Strand { node: d.place(), span: Duration::from_millis(d.rng.range(12_000, 25_000)) },
    |d| Fault::Cut { links: Links::Isolate { node: d.place() }, span: d.span() },
    |d| Fault::Cut { links: Links::OneWay { from: d.place(), to: d.other() }, span: d.span() },
    |d| Fault::Cut { links: Links::OneWay { from: d.other(), to: d.place() }, span: d.span() },
    |d| {
        let period = Duration::from_millis(d.rng.range(50, 3_000));
        Fault::Cut { links: Links::Flap { one: d.place(), other: d.other(), period }, span: d.span() }
    },
    // The member that sends the worker its updates falls behind.
    |d| Fault::Cut { links: Links::Isolate { node: d.other() }, span: d.span() },
    |d| Fault::Pause { node: d.other(), span: d.span() },
    |d| Fault::Stall { node: d.place(), files: *d.rng.pick(&STALLED), span: d.span() },
    |d| {
        let bound = CLOCK_DRIFT_PPM_MAX as i64;
        Fault::Speed { node: d.place(), ppm: *d.rng.pick(&[-bound, bound, -bound, bound, FROZEN_PPM]), span: d.span() }
    },
    |d| Fault::WallStep { node: d.place(), millis: *d.rng.pick(&[-3_600_000, 3_600_000]) },
    |d| {
        let (node, marks) = (d.place(), Marks::Drawn(d.rng.range(0, u64::MAX)));
        Fault::Crash { node, marks, cut: d.cut(), down: d.span() }
    },
    |d| Fault::Move { node: d.place(), down: d.span() },
    |d| Fault::Drain { node: d.place(), span: d.span() },
    |d| Fault::Remove { node: d.place(), returns: d.rng.chance(500), cut: None },
    |d| Fault::Replace { node: d.place(), down: d.span() },
    |d| Fault::Tidy { node: d.place() },
    |d| Fault::Join {
        node: d.place(),
        birth: d.rng.chance(500).then(|| (d.rng.range(0, 8), d.cut())),
        removed: None,
        expected: None,
    },
];

struct Draw<'a> {
    rng: &'a mut RngStream,
    /// Places are drawn from `first..first + nodes`.
    first: u64,
    nodes: u64,
}

impl Draw<'_> {
    fn place(&mut self) -> Place {
        (self.first + self.rng.range(0, self.nodes)) as usize
    }

    /// A random place below `first`.
    fn other(&mut self) -> Place {
        self.rng.range(0, self.first) as usize
    }

    /// Two random places, distinct unless there is only one.
    fn link(&mut self) -> (Place, Place) {
        let one = self.rng.range(0, self.nodes);
        let other = (one + self.rng.range(1, self.nodes.max(2))) % self.nodes;
        ((self.first + one) as usize, (self.first + other) as usize)
    }

    /// A random non-empty set of places.
    fn places(&mut self) -> Places {
        self.rng.range(1, 1 << self.nodes) as Places
    }

    /// A random fault duration. Long ones outlast a worker's lease.
    fn span(&mut self) -> Duration {
        let (from, to) = if self.rng.chance(350) { (6_000, SPAN_MAX.as_millis() as u64) } else { (1, 6_000) };
        Duration::from_millis(self.rng.range(from, to))
    }

    fn cut(&mut self) -> PowerCut {
        PowerCut {
            drop_permille: *self.rng.pick(&[0, 300, 700, 1000]),
            tear_permille: *self.rng.pick(&[0, 0, 300, 1000]),
        }
    }
}

/// Draws the members' faults, sorted by time.
pub(crate) fn faults(rng: &mut RngStream, nodes: usize) -> Vec<(Duration, Fault)> {
    let enabled: Vec<Kind> = match rng.range(0, 100) {
        0..8 => Vec::new(),
        8..20 => vec![*rng.pick(KINDS)],
        _ => KINDS.iter().copied().filter(|_| rng.chance(250)).collect(),
    };
    let (count, until) = match rng.range(0, 100) {
        0..3 => (rng.range(100, 300), 120_000),
        3..8 => (rng.range(20, 100), 90_000),
        8..25 => (rng.range(2, 10), 2_000),
        _ => (rng.range(0, 14), 25_000),
    };
    // Some faults coincide.
    let together = *rng.pick(&[0, 0, 300, 600]);
    let mut last = 0;
    let count = if enabled.is_empty() { 0 } else { count };
    let mut faults: Vec<(Duration, Fault)> = (0..count)
        .map(|_| {
            if !rng.chance(together) {
                last = rng.range(0, until);
            }
            let at = Duration::from_millis(last + rng.range(0, 300));
            let kind = *rng.pick(&enabled);
            (at, kind(&mut Draw { rng, first: 0, nodes: nodes as u64 }))
        })
        .collect();
    faults.sort_by_key(|(at, _)| *at);
    // A wrong disk is detected through what peers hear from its owner, so no other fault may interfere.
    let is_wrong_disk = |(_, fault): &(Duration, Fault)| matches!(fault, Fault::WrongDisk { .. });
    if nodes >= 3 && faults.iter().any(is_wrong_disk) && rng.chance(WRONG_DISK_PERMILLE) {
        faults.retain(is_wrong_disk);
    } else {
        faults.retain(|fault| !is_wrong_disk(fault));
    }
    bound(&mut faults, nodes, |fault, late| match fault {
        // The founder cannot join late, and at most half of the members may.
        Fault::Join { node, .. } => *node > 0 && (late | 1 << node).count_ones() as usize <= nodes / 2,
        fault => !fault.is_loss() || nodes >= 3,
    });
    faults
}

/// Draws the number of worker-only nodes, the members that leave all tasks to them, and the workers' faults.
pub(super) fn workers(rng: &mut RngStream, nodes: usize) -> (usize, Places, Vec<(Duration, Fault)>) {
    let workers = *rng.pick(&[0, 0, 1, 1, 2, 3]);
    let all: Places = (1 << nodes) - 1;
    let some = rng.range(0, 1 << nodes) as Places;
    let idle = *rng.pick(&[0, 0, some, all]);
    let enabled: Vec<Kind> = WORKER_KINDS.iter().copied().filter(|_| rng.chance(350)).collect();
    if workers == 0 {
        return (0, 0, Vec::new());
    }
    let (count, until) = match rng.range(0, 100) {
        0..25 => (0, 1),
        25..40 => (rng.range(2, 10), 3_000),
        _ => (rng.range(1, 10), 25_000),
    };
    let count = if enabled.is_empty() { 0 } else { count };
    let mut draw = Draw { rng, first: nodes as u64, nodes: workers as u64 };
    let one = |_| (Duration::from_millis(draw.rng.range(0, until)), (draw.rng.pick(&enabled))(&mut draw));
    let mut faults: Vec<(Duration, Fault)> = (0..count).map(one).collect();
    faults.sort_by_key(|(at, _)| *at);
    bound(&mut faults, nodes + workers, |fault, _| !matches!(fault, Fault::Remove { node, .. } if *node == nodes));
    (workers, idle, faults)
}

/// Drops excess faults: a host joins at most once and moves at most `MOVES_MAX` times, and there are at most
/// `LOSSES_MAX` losses. `admits` is a further filter, which is given the late joiners so far.
fn bound(faults: &mut Vec<(Duration, Fault)>, places: usize, admits: impl Fn(&Fault, Places) -> bool) {
    let (mut losses, mut late, mut moves) = (0, 0 as Places, vec![0; places]);
    faults.retain(|(_, fault)| {
        admits(fault, late)
            && match fault {
                Fault::Join { node, .. } => {
                    let before = late;
                    late |= 1 << node;
                    before != late
                }
                Fault::Move { node, .. } => {
                    moves[*node] += 1;
                    moves[*node] <= MOVES_MAX
                }
                fault if fault.is_loss() => {
                    losses += 1;
                    losses <= LOSSES_MAX
                }
                _ => true,
            }
    });
}

/// Draws the key quota or the history retention.
pub(super) fn keeping(rng: &mut RngStream, plan: &mut Plan) {
    // The row of the one key that workflows set under a quota.
    const SHARED_KEY_BYTES: u64 = 64;
    // Live data must fit the quota: about 2,000 bytes per stock row, about 50 per other key, and a few hundred per
    // lease holder.
    let lives = |plan: &Plan| plan.stock * 2_100 + 600 + SHARED_KEY_BYTES + 300 * plan.lease_holders as u64;
    let most = *rng.pick(&[300, 1_000, 4_000]);
    match rng.range(0, 100) {
        // No quota with loud commands, whose values are large.
        0..15 if plan.loud_permille == 0 => {
            if rng.chance(400) {
                // Several clients hit the quota at once, and together would write far more than it allows.
                (plan.clients, plan.pause) = (8, Duration::from_millis(30));
                (plan.operations, plan.lease_holders) = (plan.operations.max(80), 0);
            }
            (plan.value_bytes, plan.keys_quota) = (0, Some(lives(plan) + rng.range(0, most)));
        }
        15..20 => plan.history = History::Revisions(*rng.pick(&[0, 5, 30, 100])),
        20..32 => plan.history = History::Age(Duration::from_millis(rng.range(1_000, 15_000))),
        _ => {}
    }
}

/// In some plans, makes clients request replies too large for a session to cache.
pub fn loud(rng: &mut RngStream, plan: &mut Plan) {
    if plan.keys_quota.is_none() && plan.loud_permille == 0 && rng.chance(80) {
        plan.loud_permille = *rng.pick(&[30, 100]);
    }
}

/// Draws members that start on an older version and are upgraded, one by one or at once. Some are rolled back before
/// the upgrade is complete.
pub(super) fn upgrades(rng: &mut RngStream, plan: &mut Plan) {
    // Upgrades must not interfere with the detection of a wrong disk.
    let is_delicate = |(_, fault): &(Duration, Fault)| matches!(fault, Fault::WrongDisk { .. });
    if plan.early || plan.faults.iter().any(is_delicate) || !rng.chance(300) {
        return;
    }
    let all: Places = (1 << plan.nodes) - 1;
    let some = rng.range(1, 1 << plan.nodes) as Places;
    // An old founder keeps the cluster in an old format, so every member can join.
    plan.old = 1 | *rng.pick(&[all, all, some]);
    plan.old_format = rng.range(format::FIRST.into(), format::NEWEST.into()) as u32;
    if plan.is_undisturbed() {
        return; // they are upgraded at the end
    }
    let millis = Duration::from_millis;
    let (mut at, pause) = (millis(rng.range(0, 10_000)), millis(*rng.pick(&[0, 300, 3_000])));
    let mut last = at;
    let old: Vec<Place> = (0..plan.nodes).filter(|node| plan.old >> node & 1 == 1).collect();
    for node in old {
        let goes_back = rng.chance(300);
        // The rollback happens in isolation, so the others learn of it too late to ask. Earlier members have seen this
        // one upgraded, and later ones are upgraded next.
        let alone = goes_back && rng.chance(500);
        let again: &[(u64, bool)] = match (goes_back, alone) {
            (false, _) => &[(0, false)],
            (true, false) => &[(0, false), (2_500, true), (9_000, false)],
            (true, true) => &[(0, false), (4_500, true)],
        };
        if alone {
            let cut = Fault::Cut { links: Links::Isolate { node }, span: millis(30_000) };
            plan.faults.push((at + millis(4_500), cut));
        }
        for (after, back) in again {
            last = last.max(at + millis(*after));
            let (exits, down) = (rng.chance(500), millis(rng.range(1, 2_000)));
            plan.faults.push((at + millis(*after), Fault::Upgrade { node, back: *back, exits, down }));
        }
        // Otherwise all members would be upgraded before the rollback.
        at += if goes_back { pause.max(millis(6_000)) } else { pause };
    }
    if plan.nodes >= 3 && rng.chance(400) {
        // Remove members just as the last upgrade completes, while high latency delays the news of it.
        let far = Fault::Far { delay: millis(rng.range(50, 400)), span: millis(8_000) };
        plan.faults.push((last, far));
        for _ in 0..rng.range(1, 3) {
            let node = rng.range(0, plan.nodes as u64) as Place;
            plan.faults.push((last + millis(rng.range(500, 5_000)), Fault::Remove { node, returns: true, cut: None }));
        }
    }
    if plan.nodes >= 3 && rng.chance(200) {
        // An old member tries to join after all others are upgraded.
        let late = rng.range(1, plan.nodes as u64) as Place;
        plan.old |= 1 << late;
        plan.faults.retain(|(_, fault)| match fault {
            Fault::Upgrade { node, .. } => *node != late,
            fault => !matches!(fault, Fault::Join { .. }),
        });
        let join = Fault::Join { node: late, birth: None, removed: None, expected: None };
        plan.faults.push((last + millis(rng.range(3_000, 8_000)), join));
    }
    plan.faults.sort_by_key(|(at, _)| *at);
}

/// Draws users for some plans. All other clients then authenticate with the cluster's token.
pub(super) fn users(rng: &mut RngStream, plan: &mut Plan) {
    if !plan.early && rng.chance(250) {
        plan.users = *rng.pick(&[1, 2, 3]);
        (plan.token, plan.keys) = (true, plan.keys.max(2));
    }
}

/// Switches each feature's load on in a few plans. Leaving most of them out finds more than having all in each plan.
pub(super) fn features(rng: &Rng, plan: &mut Plan) {
    let has = |name: &str, permille| rng.stream(&format!("plan/{name}")).chance(permille);
    plan.one_endpoint = has("one endpoint", 150);
    plan.has_long_leases = plan.lease_holders > 0 && has("long leases", 200);
    plan.has_tuples = has("tuples", 120);
    plan.has_executor = has("executor", 150);
    plan.has_objects = has("objects", 120);
    plan.has_actors = has("actors", 120);
    if plan.submitters == 0 {
        return;
    }
    plan.brief_permille = if has("brief tasks", 150) { 700 } else { 0 };
    plan.has_vm = has("vm", 50);
    plan.has_services = has("services", 80);
    plan.has_packages = has("packages", if plan.has_services { 600 } else { 80 });
    plan.has_workflows = has("workflows", 80);
    plan.has_schedule = has("schedule", 50);
    plan.has_placement = has("placement", 150);
    plan.has_networks = has("networks", 120);
}

/// A team, and the revocation of workers' credentials.
pub(super) fn team(rng: &mut RngStream, plan: &mut Plan) {
    if !rng.chance(300) {
        return;
    }
    (plan.has_team, plan.submitters) = (true, plan.submitters.max(1));
    for node in plan.nodes..plan.nodes + plan.workers {
        // A revoked worker cannot be told of its removal.
        let keeps_quiet = |(_, fault): &(Duration, Fault)| match fault {
            Fault::Remove { node: other, .. } => *other == node,
            fault => matches!(fault, Fault::WrongDisk { .. }),
        };
        if !plan.is_undisturbed() && !plan.faults.iter().any(keeps_quiet) && rng.chance(400) {
            let span = Duration::from_millis(*rng.pick(&[100, 3_000, 20_000, 20_000]));
            plan.faults.push((Duration::from_millis(rng.range(0, 20_000)), Fault::Revoke { node, span }));
        }
    }
    plan.faults.sort_by_key(|(at, _)| *at);
}

/// In some plans, makes faults recur just after their end, while the cluster recovers from them.
pub(super) fn recurrences(rng: &mut RngStream, plan: &mut Plan) {
    if plan.faults.len() > 20 || !rng.chance(200) {
        return;
    }
    for (mut at, fault) in plan.faults.clone() {
        let is_bounded =
            fault.is_loss() || matches!(fault, Fault::Move { .. } | Fault::LateMove { .. } | Fault::Upgrade { .. });
        if is_bounded || fault.span().is_zero() || !rng.chance(500) {
            continue;
        }
        let mut span = fault.span();
        for _ in 0..rng.range(1, 3) {
            let pause_max = *rng.pick(&[50, 500, 3_000]);
            at += span + Duration::from_millis(rng.range(1, pause_max));
            span = span.min(Duration::from_millis(rng.range(1, 6_000)));
            plan.faults.push((at, fault.with_span(span)));
        }
    }
    plan.faults.sort_by_key(|(at, _)| *at);
}

/// In some plans, gives each server's disk another amount of free space for as long as the faults last.
pub(super) fn disk_sizes(rng: &mut RngStream, plan: &mut Plan) {
    let Some((last, _)) = plan.faults.last().copied() else { return };
    let is_misled = plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::WrongDisk { .. }));
    if is_misled || plan.early || !rng.chance(40) {
        return;
    }
    for node in 0..plan.nodes {
        let left = FREE_SPACE_FLOOR + *rng.pick(&[64 << 10, 1 << 20, 4 << 20, 1 << 30]);
        plan.faults.insert(0, (Duration::ZERO, Fault::Full { node, left, span: last + Duration::from_secs(5) }));
    }
}

/// In some plans, makes a few clients write values of up to a megabyte over links of 10 to 50 Mbit/s.
pub(super) fn bulk(rng: &mut RngStream, plan: &mut Plan) {
    let is_misled = plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::WrongDisk { .. }));
    if is_misled || plan.keys_quota.is_some() || plan.loud_permille > 0 || !rng.chance(40) {
        return;
    }
    let delay_max = Duration::from_millis(rng.range(2, 20));
    plan.weather = Weather { delay_max, bytes_per_ms: rng.range(1_250, 6_250), ..Weather::CALM };
    plan.value_bytes = *rng.pick(&[200_000, 1_000_000, 1_400_000]);
    (plan.clients, plan.operations, plan.keys) = (plan.clients.min(3), rng.range(4, 12), plan.keys.min(2));
    (plan.readers, plan.watchers, plan.users) = (0, plan.watchers.min(1), 0);
    plan.flow = Flow::default();
    plan.chunk_bytes = SNAPSHOT_CHUNK_BYTES;
}

/// Whether a fault may be added to any plan, or taken out of it. The others lose data, change the members or their
/// versions, break the promise of clocks, or stage a situation.
pub(crate) fn is_optional(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Kill { .. }
            | Fault::Power { .. }
            | Fault::Recovery { .. }
            | Fault::Stop { .. }
            | Fault::Storm { .. }
            | Fault::Pause { .. }
            | Fault::PauseLeader { .. }
            | Fault::Crowded { .. }
            | Fault::Slow { .. }
            | Fault::Blackout { gone: None, .. }
            | Fault::Cut { .. }
            | Fault::Link { .. }
            | Fault::Stall { .. }
            | Fault::DiskError { .. }
            | Fault::Defragment { .. }
            | Fault::Crash { .. }
            | Fault::Transfer { .. }
            | Fault::TransferRace { .. }
            | Fault::Drain { .. }
    )
}

/// Draws one [optional](is_optional) fault, of a server or of a worker.
pub(crate) fn optional(rng: &mut RngStream, plan: &Plan) -> Fault {
    suitable(rng, plan, 350, is_optional)
}

/// Draws a fault that `suits`. So many of a thousand tries are of a worker.
pub(crate) fn suitable(
    rng: &mut RngStream,
    plan: &Plan,
    workers_permille: u64,
    suits: impl Fn(&Fault) -> bool,
) -> Fault {
    loop {
        let is_of_worker = plan.workers > 0 && rng.chance(workers_permille);
        let (kinds, first, nodes) =
            if is_of_worker { (WORKER_KINDS, plan.nodes, plan.workers) } else { (KINDS, 0, plan.nodes) };
        let fault = rng.pick(kinds)(&mut Draw { rng, first: first as u64, nodes: nodes as u64 });
        if suits(&fault) {
            return fault;
        }
    }
}

/// One fault of each kind, for a cluster of `nodes` members.
pub fn one_of_each_kind(rng: &mut RngStream, nodes: usize) -> Vec<Fault> {
    KINDS.iter().map(|kind| kind(&mut Draw { rng, first: 0, nodes: nodes as u64 })).collect()
}
