//! Oracle: a durable sleep or delay lasts as long as its handler has asked, on the simulator's own clock.
//!
//! There is one excuse. Timers run on calendar time, which is the time that a majority of the voters' wall clocks have
//! reached, and the hosts' wall clocks are up to two minutes apart. When the voters change, or the leader hears from
//! one again, that time can jump forward, and timers rightly end earlier by the jump. [`ClockSwitches`] computes these
//! jumps from the simulator's clocks. It never reads the calendar or the commands that set it, so a leader that sets a
//! wrong time cannot excuse itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::consensus::{Role, Status};
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::io::Clock;
use madsim::time::TimeHandle;

use super::{Disks, Oracle, Violations};
use crate::host::clock::{self, SimClock};
use crate::record::mark;

/// Holds only in runs whose plan has no faults of clocks, or steps one clock of three that agree.
pub const NOT_EARLY: &str = "no durable timer ends early";
/// What docs/reference/limits.md allows for the difference between clocks.
const SKEW: Duration = Duration::from_secs(2);
/// Loads also ask for waits of this length, in milliseconds, so that one of half its length ends early by more than [`SKEW`].
pub(crate) const LONG_MS: u64 = 12_000;
/// How long a leader may take to follow a jump. A wait that begins in that time may still be shortened by it.
const FOLLOW_DELAY: Duration = Duration::from_secs(2);
/// A leader that reports no status for this long may have stalled, and the calendar with it.
const STALL: Duration = Duration::from_millis(500);

thread_local! {
    /// What [`ClockSwitches`] has found. Each run has a thread of its own.
    static JUMPS: RefCell<Vec<Jump>> = const { RefCell::new(Vec::new()) };
}

/// When each wait was first asked for, and for how many milliseconds.
#[derive(Default)]
pub struct Timers(BTreeMap<String, (Duration, u64)>);

impl Timers {
    /// A handler is about to ask for a wait, perhaps in a replay.
    pub fn begin(&mut self, name: String, span_ms: u64) {
        self.0.entry(name).or_insert((TimeHandle::current().elapsed(), span_ms));
    }

    /// What is wrong if this wait ends now.
    pub fn end(&self, name: &str) -> Option<String> {
        let &(began, span_ms) = self.0.get(name)?;
        let took = TimeHandle::current().elapsed() - began;
        let excused = jumped_since(began.saturating_sub(FOLLOW_DELAY));
        // Clocks drift by less than a thousandth.
        if took + took / 1_000 + excused + SKEW >= Duration::from_millis(span_ms) {
            return None;
        }
        Some(format!("{name} took {took:?} of {span_ms} ms, and the voters' clocks excuse {excused:?}"))
    }
}

/// How often the calendar has jumped back, as far as wrong dates explain that. Otherwise the product would excuse itself.
/// The calendar may follow a wrong clock back, or come back from it.
pub(crate) fn explained_jumps_back() -> u64 {
    mark::count("calendar time went back").min(2 * clock::wrong_dates())
}

/// A forward jump of the time that a majority of the voters' clocks have reached.
struct Jump {
    /// When it happened, in simulation time.
    at: Duration,
    size: Duration,
}

fn jumped_since(since: Duration) -> Duration {
    JUMPS.with_borrow(|jumps| jumps.iter().filter(|jump| jump.at >= since).map(|jump| jump.size).sum())
}

/// Tracks which host's wall clock the calendar should follow, and records a jump when the next one is ahead.
///
/// Raft's status says only which members vote and answer. An outage after which the same voters answer excuses nothing.
#[derive(Default)]
pub struct ClockSwitches {
    /// The clocks agree except for a wrong one, which the calendar must never follow.
    pub(crate) excuses_nothing: bool,
    clocks: BTreeMap<NodeId, SimClock>,
    /// The latest term that had a leader.
    term: Term,
    /// The index of that leader's first entry.
    term_start: Index,
    voters: Vec<NodeId>,
    last_status_at: Duration,
    /// When the calendar last had a reason to differ from the followed clock: an election, a stall, other voters, a jump.
    disturbed_at: Duration,
    followed: Option<SimClock>,
}

impl ClockSwitches {
    /// Records the clock of a member's host. The first host counts, because a later one runs on a cloned disk.
    pub(super) fn note_clock(&mut self, member: NodeId, clock: &SimClock) {
        self.clocks.entry(member).or_insert_with(|| clock.clone());
    }

    /// The latest clock that a majority of the voters have reached, counting only those that answer this leader.
    fn majority_clock(&self, leader: &Status) -> Option<SimClock> {
        let mut clocks = vec![self.clocks.get(&leader.id)?];
        for member in &leader.active {
            if leader.voters.contains(member) {
                clocks.push(self.clocks.get(member)?);
            }
        }
        clocks.sort_by_key(|clock| clock.wall());
        // A leader that is being removed still counts its own clock.
        let count = leader.voters.len().max(clocks.len());
        clocks.into_iter().nth_back(count / 2).cloned()
    }

    fn follow(&mut self, clock: SimClock, now: Duration) {
        let after = clock.wall();
        let before = self.followed.as_ref().map_or(after, SimClock::wall);
        // An undisturbed calendar keeps its time when a voter falls silent, so that voter's return is no jump.
        if after < before && now > self.disturbed_at + FOLLOW_DELAY {
            return;
        }
        if after > before {
            let size = Duration::from_millis(after.0 - before.0);
            tracing::debug!(?now, ?size, voters = ?self.voters, "the voters' time jumps forward");
            JUMPS.with_borrow_mut(|jumps| jumps.push(Jump { at: now, size }));
            self.disturbed_at = now;
        }
        self.followed = Some(clock);
    }
}

impl Oracle for ClockSwitches {
    fn on_status(&mut self, _: (NodeId, Incarnation), status: &Status, _: &mut dyn Disks, _: &Violations) {
        // Runs of real processes have no simulated clocks.
        if self.clocks.is_empty() || self.excuses_nothing || status.role != Role::Leader || status.term < self.term {
            return;
        }
        let now = TimeHandle::current().elapsed();
        if status.term > self.term {
            self.disturbed_at = now;
            self.term = status.term;
            self.term_start = status.last;
        }
        // The voters answer a new leader one by one. That is no jump, as long as the leader cannot yet start a timer.
        if status.applied < self.term_start {
            return;
        }
        let Some(clock) = self.majority_clock(status) else { return };
        if status.voters != self.voters || now > self.last_status_at + STALL {
            self.disturbed_at = now;
        }
        self.voters.clone_from(&status.voters);
        self.last_status_at = now;
        self.follow(clock, now);
    }
}
