//! Keeps calendar time right for every entry, and tells this member's services the time.
//!
//! The calendar stands still during an election or a stall. So Raft asks here before it appends any entry, and puts a
//! correction in front of it, under the same stamp. No command waits for that, and none can overtake it.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use cairn_control::controller::clocks::{Readings, Timekeeper};
use cairn_model::consensus::Status;
use cairn_model::limits::CLOCK_SKEW_MAX;
use cairn_model::proto::v1::{ClockSkew, Command};
use cairn_model::time::{ClusterTime, WallTime};
use cairn_model::wire::Wire as _;
use cairn_state::calendar;

use crate::Server;

/// Two clocks that are this close confirm each other.
const AGREEMENT: Duration = Duration::from_secs(1);

impl Server {
    pub(crate) fn keep_calendar(self: &Arc<Self>) {
        let server = Arc::downgrade(self);
        self.raft.set_prologue(Box::new(move |status, stamp| {
            Some(server.upgrade()?.calendar_correction(status, stamp)?.encode_to_vec().into())
        }));
    }

    /// As leader: the correction that an entry with this stamp needs.
    pub fn calendar_correction(&self, status: &Status, stamp: ClusterTime) -> Option<Command> {
        let view = self.reader.shared_view().ok()?;
        self.timekeeper().correction(&view.0, self.readings(status, stamp))
    }

    /// The time for other programs, such as that of a signature. It is this member's own clock unless the cluster
    /// contradicts that.
    pub fn agreed_wall(&self) -> WallTime {
        let own = self.io.clock.wall();
        let confirms = |other: &WallTime| u128::from(own.0.abs_diff(other.0)) <= AGREEMENT.as_millis();
        let status = self.raft.status();
        // The leader's clock is asked first, because a follower's calendar lags with its state.
        let of_leader = status.leader.and_then(|leader| self.raft.wall_of(leader));
        if status.voters == [status.id] || of_leader.as_ref().is_some_and(confirms) {
            return own;
        }
        let Ok(view) = self.reader.shared_view() else { return own };
        calendar::target_at(&view.0, self.raft.cluster_time()).filter(|time| !confirms(time)).unwrap_or(own)
    }

    /// As leader: the servers that answer, and whose clocks are wrong.
    pub fn clock_skews(&self) -> Vec<ClockSkew> {
        let status = self.raft.status();
        let (Some((_, stamp)), Ok(view)) = (self.raft.leader_time(), self.reader.shared_view()) else {
            return Vec::new();
        };
        let Some((right, _)) = self.timekeeper().time(&view.0, self.readings(&status, stamp)) else {
            return Vec::new();
        };
        let others = status.active.iter().filter_map(|id| Some((*id, self.raft.wall_of(*id)?)));
        let clocks = others.chain([(status.id, self.io.clock.wall())]);
        let wrong = clocks.filter(|(_, wall)| u128::from(wall.0.abs_diff(right.0)) > CLOCK_SKEW_MAX.as_millis());
        wrong
            .map(|(id, wall)| ClockSkew { member: id.0, ahead_ms: wall.0.cast_signed() - right.0.cast_signed() })
            .collect()
    }

    fn readings(&self, status: &Status, stamp: ClusterTime) -> Readings {
        let walls = self.raft.wall_clocks_of(status);
        Readings { term: status.term, now: self.io.clock.now(), stamp, walls, voters: status.voters.len() }
    }

    fn timekeeper(&self) -> MutexGuard<'_, Timekeeper> {
        self.timekeeper.lock().expect("no code panics while it holds the timekeeper")
    }
}
