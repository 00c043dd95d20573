//! The plan of a run against real processes, generated from its seed: the cluster, the load, and every attack with its
//! time.
//!
//! The seed determines only the plan; actual execution varies from run to run. So each attack is undone at the end of
//! its span, independently of the others, and no span outlasts the attack phase. The cluster can therefore recover from
//! any plan.

use std::fmt;
use std::time::Duration;

use cairn::io::{Rng, RngStream};
use cairn_sim::load::keys::KeyLoad;
use cairn_sim::plan::fault::Place;

/// The number of members that keep the state. They have the first places.
pub const MEMBERS: usize = 3;
/// The number of nodes. The last is a worker-only node.
pub const NODES: usize = MEMBERS + 1;
/// Shortest attack phase, in seconds: less leaves no time for what happens during an attack.
pub const SECONDS_MIN: u64 = 5;
/// Longest attack phase, in seconds: the history is kept in memory, and checked as a whole.
pub const SECONDS_MAX: u64 = 3_600;
/// No attack starts this close to the end of the attack phase.
const CALM_AT_END: Duration = Duration::from_secs(1);
/// The number of kinds of attack.
const KINDS: u64 = 8;
/// The kind number of `Attack::KillAll`.
const KILL_ALL: u64 = 3;

/// The display name of the node at `place`.
pub fn name(place: Place) -> String {
    if place < MEMBERS { format!("member {}", place + 1) } else { "the worker".into() }
}

/// The target of an attack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Who {
    /// Target the current leader, if one is known.
    pub leader: bool,
    /// The target otherwise.
    pub place: Place,
}

/// What happens to traffic on a cut link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// Traffic is held back.
    Stall,
    /// Connections are reset and their data is lost. New ones are refused.
    Reset,
}

/// The direction in which a member is isolated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Both directions.
    Both,
    /// Outgoing traffic.
    From,
    /// Incoming traffic.
    To,
}

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attack {
    /// Killed with SIGKILL.
    Kill(Who),
    /// Asked to stop with SIGTERM.
    Terminate(Who),
    /// Stopped with SIGSTOP.
    Pause(Who),
    /// All are killed at once.
    KillAll,
    /// Cut off from the others.
    Isolate(Who, Way, How),
    /// One link is cut.
    Cut(Place, Place, How),
    /// One link gets this much extra latency.
    Delay(Place, Place, Duration),
    /// Two operators transfer leadership repeatedly, one with a named target and one without.
    Transfers,
}

/// An attack with its timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The start, relative to the beginning of the attack phase.
    pub at: Duration,
    /// The attack is undone after this time.
    pub span: Duration,
    /// The attack.
    pub attack: Attack,
}

/// The configuration, load and attacks of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The duration of the attack phase.
    pub length: Duration,
    /// Each member's election timeout.
    pub election_timeouts: [Duration; MEMBERS],
    /// The number of log entries that every member keeps, or `None` for the default.
    pub log_entries: Option<u64>,
    /// Whether leaders answer reads under a lease.
    pub lease_reads: bool,
    /// How many clients use keys.
    pub clients: u64,
    /// Clients `1..=sharing` share a session.
    pub sharing: u64,
    /// The load of each client.
    pub load: KeyLoad,
    /// The size of written values in bytes. A value always has at least the 8 bytes of its number.
    pub value_bytes: usize,
    /// How many clients submit tasks.
    pub submitters: u64,
    /// The attacks, sorted by start time.
    pub attacks: Vec<Planned>,
}

impl Plan {
    /// Generates a plan whose attack phase lasts `length`.
    pub fn draw(rng: &Rng, length: Duration) -> Self {
        let mut cluster = rng.stream("real/cluster");
        let election_timeouts = [*cluster.pick(&[500, 700, 1_000]); MEMBERS];
        let log_entries = *cluster.pick(&[None, Some(16), Some(100), Some(1_000)]);
        // Timeouts differ between members while an operator rolls out a change.
        let election_timeouts = match cluster.chance(300) {
            true => election_timeouts.map(|_| cluster.range(500, 1_500)),
            false => election_timeouts,
        };
        let mut load = rng.stream("real/load");
        let clients = *load.pick(&[3, 5, 8]);
        // Checking a history is quadratic in its length, so longer runs get a lighter load.
        let thinner = (length.as_secs() / 60).max(1);
        Self {
            length,
            election_timeouts: election_timeouts.map(Duration::from_millis),
            log_entries,
            lease_reads: rng.stream("real/lease reads").chance(500),
            clients,
            sharing: if load.chance(400) { load.range(2, clients + 1) } else { 0 },
            load: KeyLoad {
                operations: u64::MAX,
                pause: Duration::from_millis(load.pick(&[10, 40, 100]) * thinner),
                keys: load.range(3, 12),
                compacts: true,
                idle_permille: 0,
                loud_permille: 20,
            },
            value_bytes: *rng.stream("real/values").pick(&[0, 0, 2_000]),
            submitters: load.range(2, 6),
            attacks: attacks(rng, length),
        }
    }
}

/// Draws attacks from a random subset of kinds: a bug that one kind masks shows in the seeds without it.
fn attacks(rng: &Rng, length: Duration) -> Vec<Planned> {
    let mut kinds = rng.stream("real/kinds");
    // `KillAll` is the rarest, since no other attack has an effect while all nodes are down.
    let mut enabled: Vec<u64> =
        (0..KINDS).filter(|kind| kinds.chance(if *kind == KILL_ALL { 250 } else { 600 })).collect();
    if enabled.is_empty() {
        enabled = (0..KINDS).collect();
    }
    let gap_max = *kinds.pick(&[1_500, 4_000, 8_000]);
    // Spans are shorter than an election timeout, longer than one, or longer than a worker lease. Frequent attacks are
    // kept short, or no request would ever complete.
    let spans: &[(u64, u64)] = match gap_max {
        1_500 => &[(50, 500), (50, 500), (500, 3_000)],
        _ => &[(50, 500), (1_500, 5_000), (1_500, 5_000), (11_500, 16_000)],
    };
    let mut rng = rng.stream("real/attacks");
    let mut attacks = Vec::new();
    let mut at = Duration::ZERO;
    loop {
        at += Duration::from_millis(rng.range(100, gap_max));
        let attack = draw_attack(*rng.pick(&enabled), &mut rng);
        let (low, high) = *rng.pick(spans);
        let span = Duration::from_millis(rng.range(low, high));
        if at + CALM_AT_END > length {
            return attacks;
        }
        attacks.push(Planned { at, span: span.min(length - at), attack });
    }
}

fn draw_attack(kind: u64, rng: &mut RngStream) -> Attack {
    let who = Who { leader: rng.chance(400), place: rng.range(0, NODES as u64) as Place };
    let to = (who.place + rng.range(1, NODES as u64) as usize) % NODES;
    let how = if rng.chance(700) { How::Stall } else { How::Reset };
    let way = *rng.pick(&[Way::Both, Way::Both, Way::From, Way::To]);
    let by = Duration::from_millis(*rng.pick(&[5, 50, 300]));
    match kind {
        0 => Attack::Kill(who),
        1 => Attack::Terminate(who),
        2 => Attack::Pause(who),
        KILL_ALL => Attack::KillAll,
        4 => Attack::Isolate(who, way, how),
        5 => Attack::Cut(who.place, to, how),
        6 => Attack::Delay(who.place, to, by),
        _ => Attack::Transfers,
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.leader {
            true => write!(f, "the leader (or {})", name(self.place)),
            false => f.write_str(&name(self.place)),
        }
    }
}

impl fmt::Display for Attack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cut = |how: &How| if *how == How::Stall { "stalls" } else { "is reset" };
        match self {
            Self::Kill(who) => write!(f, "kill {who}"),
            Self::Terminate(who) => write!(f, "terminate {who}"),
            Self::Pause(who) => write!(f, "pause {who}"),
            Self::KillAll => write!(f, "kill all"),
            Self::Isolate(who, way, how) => {
                let what = match way {
                    Way::Both => "to and from",
                    Way::From => "from",
                    Way::To => "to",
                };
                write!(f, "what goes {what} {who} {}", cut(how))
            }
            Self::Cut(from, to, how) => {
                write!(f, "what goes from {} to {} {}", name(*from), name(*to), cut(how))
            }
            Self::Delay(from, to, by) => {
                write!(f, "what goes from {} to {} takes {by:?} longer", name(*from), name(*to))
            }
            Self::Transfers => write!(f, "two operators move leadership"),
        }
    }
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, span, attack } = self;
        write!(f, "{:>7.1} s for {:>4.1} s: {attack}", at.as_secs_f64(), span.as_secs_f64())
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { length, election_timeouts, lease_reads, clients, sharing, load, submitters, .. } = self;
        let kept = self.log_entries.map_or("the default".into(), |entries| entries.to_string());
        writeln!(
            f,
            "{MEMBERS} members and a worker, election timeouts {election_timeouts:?}, log entries kept: {kept}, reads under a lease: {lease_reads}; {clients} clients ({sharing} \
             share a session) on {} keys with values of {} bytes, pauses up to {:?}; {submitters} submit tasks; attacked for {length:?}:",
            load.keys,
            self.value_bytes.max(8),
            load.pause
        )?;
        self.attacks.iter().try_for_each(|planned| writeln!(f, "{planned}"))
    }
}

#[cfg(test)]
mod tests {
    use cairn_sim::host::world::Seed;

    use super::*;

    #[test]
    fn a_seed_is_one_plan_within_its_length() {
        let length = Duration::from_secs(60);
        let mut lengths = Vec::new();
        for seed in 0..300 {
            let [plan, again] = [Seed(seed); 2].map(|seed| Plan::draw(&seed.rng(), length));
            assert_eq!(plan.to_string(), again.to_string());
            assert!(!plan.attacks.is_empty() && plan.attacks.len() < 600, "{plan}");
            assert!(plan.attacks.iter().all(|planned| planned.at + planned.span <= length), "{plan}");
            assert!(plan.attacks.is_sorted_by_key(|planned| planned.at), "{plan}");
            assert!(plan.sharing <= plan.clients, "{plan}");
            lengths.push(plan.attacks.len());
        }
        assert_ne!(lengths.iter().min(), lengths.iter().max(), "all seeds are alike");
        let shortest = Plan::draw(&Seed(1).rng(), Duration::from_secs(SECONDS_MIN));
        assert!(shortest.attacks.iter().all(|planned| planned.at + planned.span <= shortest.length));
    }

    #[test]
    fn every_attack_is_drawn_by_some_seed() {
        let mut seen = [false; 8];
        for seed in 0..50 {
            for planned in Plan::draw(&Seed(seed).rng(), Duration::from_secs(60)).attacks {
                let kind = match planned.attack {
                    Attack::Kill(_) => 0,
                    Attack::Terminate(_) => 1,
                    Attack::Pause(_) => 2,
                    Attack::KillAll => 3,
                    Attack::Isolate(..) => 4,
                    Attack::Cut(from, to, _) => {
                        assert_ne!(from, to);
                        5
                    }
                    Attack::Delay(..) => 6,
                    Attack::Transfers => 7,
                };
                seen[kind] = true;
            }
        }
        assert_eq!(seen, [true; 8]);
    }
}
