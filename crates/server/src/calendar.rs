//! Holds back commands whose deadlines would be computed from a calendar time that is about to jump forward.

use std::time::Duration;

use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::time::ClusterTime;
use cairn_state::calendar;
use tonic::{Code, Status};

use crate::forward::not_done;
use crate::{Server, internal, records};

/// How far the calendar may be behind for a command, and for how long into a term commands wait for that.
const CALENDAR_LAG_MAX: Duration = Duration::from_secs(1);
const CALENDAR_PATIENCE: Duration = Duration::from_secs(5);

impl Server {
    /// As leader, makes the caller retry until the calendar has caught up with an election or a stall, if the command
    /// computes a deadline from it.
    pub(crate) fn check_calendar(&self, kind: &Kind) -> Result<(), Status> {
        if !sets_deadline(kind) {
            return Ok(());
        }
        let head = &self.reader.shared_view().map_err(internal)?.0;
        let is_right = |(_, now): (_, ClusterTime)| {
            // If the members' clocks disagree, the controllers leave the calendar as it is.
            self.raft.time_runs_for() > CALENDAR_PATIENCE
                || calendar::at(head, now + CALENDAR_LAG_MAX) >= Some(self.raft.wall())
        };
        match self.raft.leader_time().is_some_and(is_right) {
            true => Ok(()),
            false => Err(not_done(Code::Unavailable, "not done: the leader has not set the time yet".into())),
        }
    }
}

fn sets_deadline(kind: &Kind) -> bool {
    match kind {
        Kind::RunExecutor(_) => true,
        Kind::ChangeAccess(it) => matches!(&it.change, Some(Change::CreateToken(token)) if token.ttl_ms > 0),
        Kind::SubmitWith(it) => !it.once.is_empty(),
        Kind::PutJob(it) => it.spec.iter().any(|spec| !spec.schedule.is_empty()),
        kind => records::starts_timer(kind),
    }
}
