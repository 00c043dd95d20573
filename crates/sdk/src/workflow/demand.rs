//! Decides how many runs a workflow host asks for, once it has given some back for lack of room.
//!
//! The host asks when a step could start. Each request costs a commit, so it doubles while the host works the runs off
//! quickly. Runs that it has got in excess go back to the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::limits::TURN_RUNS_MAX;
use cairn_model::proto::v1::HostRoom;
use cairn_model::time::Monotonic;

/// How often a host with a backlog looks at its room.
pub(super) const POLL: Duration = Duration::from_millis(20);
/// Runs that are worked off within this time were too few.
const QUICK: Duration = Duration::from_millis(250);
/// A request is repeated after this time, because a run may have used it up and never arrived.
const REPEAT: Duration = Duration::from_secs(1);
/// After so many requests in a row that the cluster did not fill, the host takes any number of runs again.
const UNFILLED_MAX: u32 = 10;

/// What a host's limits allow for one workflow.
#[derive(Clone, Copy)]
pub(super) struct Room {
    /// The steps that could start now.
    pub(super) free: usize,
    /// Counts the steps that have started.
    pub(super) started: u64,
}

#[derive(Default)]
pub(super) struct Demand {
    limited: BTreeMap<String, Request>,
    /// What the cluster has not confirmed yet.
    unsent: BTreeMap<String, Option<u32>>,
}

/// The last request for a workflow.
struct Request {
    at: Monotonic,
    asked: usize,
    arrived: usize,
    unfilled: u32,
    /// [`Room::started`] at that time.
    started: Option<u64>,
    /// The host had no room, because its own runs followed each other without a gap.
    is_for_fairness: bool,
}

impl Demand {
    pub(super) fn is_limited(&self) -> bool {
        !self.limited.is_empty()
    }

    /// The cluster will assign no further run of this workflow until the host asks.
    pub(super) fn on_given_back(&mut self, workflow: &str, now: Monotonic) {
        self.unsent.remove(workflow);
        let (at, started) = self.limited.get(workflow).map_or((now, None), |last| (last.at, last.started));
        self.limited.insert(
            workflow.into(),
            Request { at, asked: 0, arrived: 0, unfilled: 0, started, is_for_fairness: false },
        );
    }

    /// Returns whether the run is to wait on this host for its turn, however long that takes.
    pub(super) fn on_arrived(&mut self, workflow: &str) -> bool {
        let Some(last) = self.limited.get_mut(workflow) else { return false };
        last.arrived += 1;
        last.is_for_fairness && last.arrived == 1
    }

    /// Makes the requests that are due. Returns whether there is any to send.
    pub(super) fn update(&mut self, now: Monotonic, room_for: impl Fn(&str) -> Room) -> bool {
        self.limited.retain(|workflow, last| {
            let Room { free, started } = room_for(workflow);
            let (waited, is_filled) = (now.since(last.at), last.arrived >= last.asked);
            // The host's own runs may follow each other without a gap. The queue must move all the same.
            let is_passed_over = started - *last.started.get_or_insert(started) > last.arrived as u64;
            if !(is_filled && free > 0 || waited >= REPEAT && (free > 0 || is_passed_over)) {
                return true;
            }
            let unfilled = if is_filled { 0 } else { last.unfilled + 1 };
            if unfilled >= UNFILLED_MAX {
                self.unsent.insert(workflow.clone(), None);
                return false;
            }
            let batch = if is_filled && waited < QUICK { 2 * last.asked } else { last.asked / 2 };
            let asked = batch.max(free).clamp(1, TURN_RUNS_MAX);
            *last =
                Request { at: now, asked, arrived: 0, unfilled, started: Some(started), is_for_fairness: free == 0 };
            self.unsent.insert(workflow.clone(), Some(asked as u32));
            true
        });
        self.has_unsent()
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(super) fn unsent(&self) -> Vec<HostRoom> {
        let room = |(workflow, runs): (&String, &Option<u32>)| HostRoom {
            workflow: workflow.clone(),
            deployment: 0,
            runs: *runs,
        };
        self.unsent.iter().map(room).collect()
    }

    pub(super) fn on_sent(&mut self, rooms: &[HostRoom]) {
        self.unsent.retain(|workflow, runs| !rooms.iter().any(|it| it.workflow == *workflow && it.runs == *runs));
    }
}
