//! The leader's controllers: pure functions from a view of the state to the commands to propose. Apply checks each
//! command again, so a stale view does no harm.

mod backups;
pub mod clocks;
mod history;
mod renewals;
mod schedules;
mod services;
mod workers;

use std::time::Duration;

use cairn_model::consensus::{Role, Status};
use cairn_model::error::Fault;
pub use cairn_model::history::History;
use cairn_model::ids::NodeId;
use cairn_model::limits::{CAUGHT_UP_WITHIN, EXPIRE_WORKERS_MAX, OUTAGE_MIN, SUSPICIONS_MAX};
use cairn_model::proto::etcdserverpb::alarm_request::AlarmAction;
use cairn_model::proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::suspicion::Peer;
use cairn_model::proto::v1::{self, Member, MemberRole, WorkerStatus};
use cairn_model::rules::auth::ROOT;
use cairn_model::table::Read;
use cairn_model::time::{ClusterTime, WallTime};
use cairn_state::table::View;
use cairn_state::{calendar, command, format, kv, lease, member, service, session, tuple, worker, workflow};

pub use self::history::{Historian, own_history};
pub use self::renewals::Renewals;
pub use self::schedules::Schedules;
pub use self::services::{Discovery, Services, Trial, plan};
pub(crate) use self::workers::Workers;
use crate::scheduler::Scheduler;

/// Returns the commands that expire idle sessions, unrenewed worker leases, and leases on keys that end by `soon`, a
/// lower bound on the next entry's timestamp. With `keep_time`, an empty command is returned too while anything can
/// expire, because its timestamp advances cluster time.
///
/// # Errors
/// The database failed.
pub fn expire(
    head: &v1::Head,
    rows: &impl Read,
    soon: ClusterTime,
    keep_time: bool,
) -> Result<Vec<v1::Command>, Fault> {
    let leases = lease::ended(head, rows, soon)?.into_iter().map(|lease| lease.0).collect();
    expire_among(head, rows, &worker::all(rows)?, v1::ExpireLeases { leases, ..Default::default() }, soon, keep_time)
}

/// Like [`expire`], for a caller that has the workers' rows, and has chosen the leases.
pub fn expire_among<'a>(
    head: &v1::Head,
    rows: &impl Read,
    workers: impl IntoIterator<Item = &'a v1::Worker>,
    leases: v1::ExpireLeases,
    soon: ClusterTime,
    keep_time: bool,
) -> Result<Vec<v1::Command>, Fault> {
    let now = ClusterTime(head.cluster_time_ms);
    let sessions: Vec<u64> = session::idle(rows, now)?.into_iter().map(|session| session.0).collect();
    let expired = workers.into_iter().filter(|worker| worker::is_due(worker, now));
    let workers: Vec<u64> = expired.map(|worker| worker.id).take(limit!(EXPIRE_WORKERS_MAX)).collect();
    let mut kinds = Vec::new();
    if !sessions.is_empty() {
        kinds.push(Kind::ExpireSessions(v1::ExpireSessions { sessions }));
    }
    if !leases.leases.is_empty() {
        kinds.push(Kind::ExpireLeases(leases));
    }
    if tuple::is_due(head, rows, soon)? {
        kinds.push(Kind::ExpireTuples(v1::ExpireTuples {}));
    }
    let may_expire = head.tasks_live.saturating_sub(head.tasks_pending)
        + head.sessions_live
        + head.workers_live
        + head.leases_live
        + tuple::counters(head).deadlines
        > 0;
    if !workers.is_empty() || kinds.is_empty() && keep_time && may_expire {
        kinds.push(Kind::ExpireWorkers(v1::ExpireWorkers { workers }));
    }
    Ok(kinds.into_iter().map(|kind| command::plain(ROOT, kind)).collect())
}

/// Returns the command that makes suspects of the worker-only nodes whose renewals are overdue at `soon`.
///
/// The server that has a worker's stream usually reports it sooner. But that report is lost if the server fails too, or if
/// a last renewal overtakes it. The worker would then get new tasks until its lease ends.
pub fn suspect_overdue<'a>(
    head: &v1::Head,
    workers: impl IntoIterator<Item = &'a v1::Worker>,
    servers: &[Member],
    soon: ClusterTime,
) -> Option<v1::Command> {
    if head.format < format::SUSPICION {
        return None;
    }
    let mut suspicions = Vec::new();
    for worker in workers {
        let is_trusted = !worker.is_suspect && worker.status() != WorkerStatus::Offline;
        // The leader watches a server's worker by its heartbeats.
        let is_server = servers.iter().any(|server| server.id == worker.id);
        if is_trusted && !is_server && service::is_overdue(worker, soon) && !service::is_awaited(head, worker, soon) {
            let peer = Some(Peer::Worker(worker.id));
            suspicions.push(v1::Suspicion { peer, is_suspect: true, renewed_ms: worker.renewed_ms, last_index: 0 });
        }
    }
    suspicions.truncate(SUSPICIONS_MAX);
    (!suspicions.is_empty()).then(|| command::plain(ROOT, Kind::SetSuspicions(v1::SetSuspicions { suspicions })))
}

/// Returns the command that assigns tasks to workers, or `None` if there is nothing to assign. This reads all workers
/// and live tasks; the leader keeps an incremental scheduler instead, which makes the same plan.
///
/// # Errors
/// The database failed.
pub fn assign(head: &v1::Head, rows: &View) -> Result<Option<v1::Command>, Fault> {
    Ok(Scheduler::default().plan(head, rows, true)?.map(|plan| command::plain(ROOT, Kind::AssignTasks(plan))))
}

/// Returns the command that advances workflow runs, or `None` if nothing is due at `soon`, a lower bound on the next
/// entry's timestamp.
///
/// # Errors
/// The database failed.
pub fn turn_runs(head: &v1::Head, rows: &impl Read, soon: ClusterTime) -> Result<Option<v1::Command>, Fault> {
    Ok(workflow::is_due(head, rows, soon)?.then(|| command::plain(ROOT, Kind::TurnRuns(v1::TurnRuns {}))))
}

/// Returns the command that deletes a batch of compacted versions, or `None` if the sweep is complete.
pub fn sweep(head: &v1::Head) -> Option<v1::Command> {
    let bytes_max = if head.format >= format::SWEPT_BY_BYTES { cairn_model::limits::SWEEP_BYTES_MAX } else { 0 };
    let kind = Kind::SweepVersions(v1::SweepVersions { bytes_max });
    kv::is_sweeping(head).then_some(command::plain(ROOT, kind))
}

/// Returns the command that compacts the history before `revision`.
pub fn compact(revision: u64) -> v1::Command {
    let kind = Kind::Compact(CompactionRequest { revision: kv::signed(revision), physical: false });
    command::plain(ROOT, kind)
}

/// Returns the command that raises the NOSPACE alarm for a member whose keys exceed the quota.
pub fn raise_no_space(member: NodeId) -> v1::Command {
    let request =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id: member.0, alarm: AlarmType::Nospace.into() };
    command::plain(ROOT, Kind::Alarm(request))
}

/// Returns the command that raises the format to the newest that all servers support; `of` gives each server's newest.
/// Returns `None` if that format is already active, or if a server's is unknown.
pub fn raise_format(head: &v1::Head, members: &[Member], of: impl Fn(NodeId) -> Option<u32>) -> Option<v1::Command> {
    let members: Vec<u64> = members.iter().filter(|row| member::is_server(row)).map(|row| row.id).collect();
    let formats: Option<Vec<u32>> = members.iter().map(|id| of(NodeId(*id))).collect();
    let to = formats?.into_iter().min()?;
    (to > head.format).then(|| command::plain(ROOT, Kind::RaiseFormat(v1::RaiseFormat { to, members })))
}

/// Returns the command that records a leader change as an event.
pub fn note_leader(v1::LeaderChange { leader, term, reason, .. }: v1::LeaderChange) -> v1::Command {
    command::plain(ROOT, Kind::NoteLeader(v1::NoteLeader { leader, term, reason }))
}

/// How far calendar time may be from the members' clocks.
const CALENDAR_DRIFT: Duration = Duration::from_millis(500);

/// Returns the command that sets calendar time to `wall`, the members' wall-clock time. Returns `None` if the calendar
/// is accurate at `soon`, or is already slewing to the right time. `is_new` says that the clocks have not jumped, so
/// the calendar's lag is time spent without a working leader.
pub fn set_calendar(head: &v1::Head, soon: ClusterTime, wall: WallTime, is_new: bool) -> Option<v1::Command> {
    if head.format < format::CALENDAR {
        return None;
    }
    let is_right = calendar::target_at(head, soon)
        .is_some_and(|target| target.0.abs_diff(wall.0) <= CALENDAR_DRIFT.as_millis() as u64);
    let lacks = calendar::at(head, soon).map_or(0, |shown| wall.0.saturating_sub(shown.0));
    let after_outage = is_new && head.format >= format::SERVICES && u128::from(lacks) >= OUTAGE_MIN.as_millis();
    sometimes!(after_outage, "a leader began after a time without one");
    (!is_right).then(|| {
        command::plain(ROOT, Kind::SetCalendar(v1::SetCalendar { now_ms: wall.0, after_outage, without_jump_ms: 0 }))
    })
}

/// Whether a learner is responsive and its log is close to the leader's.
pub fn has_caught_up(status: &Status, id: NodeId) -> bool {
    let is_heard = status.learners.contains(&id) && status.active.contains(&id);
    let matched = status.matched.get(&id).filter(|_| is_heard);
    matched.is_some_and(|matched| matched.0 > 0 && matched.0 + CAUGHT_UP_WITHIN >= status.last.0)
}

/// Checks that a quorum stays reachable after a member is removed.
///
/// # Errors
/// The member is the only voter, or too few of the others are reachable.
pub fn check_removal(status: &Status, id: NodeId) -> Result<(), String> {
    let rest: Vec<NodeId> = status.voters.iter().copied().filter(|voter| *voter != id).collect();
    let is_silent = |voter: &&NodeId| **voter != status.id && !status.active.contains(voter);
    let silent = Vec::from_iter(rest.iter().filter(is_silent).map(ToString::to_string));
    let reachable = rest.len() - silent.len();
    if rest.is_empty() {
        return Err(format!("member {id} is the only voter; the cluster would end"));
    }
    if status.voters.contains(&id) && reachable <= rest.len() / 2 {
        let all = rest.len();
        return Err(format!(
            "without member {id} only {reachable} of {all} voters could be reached, which is no majority; not answering: {}",
            silent.join(", ")
        ));
    }
    Ok(())
}

/// Returns the membership change that promotes responsive, caught-up learners, except standbys. The resulting number of
/// voters is odd and at most `voters_max`.
pub fn promote(status: &Status, members: &[Member], voters_max: usize) -> Option<v1::MemberChange> {
    if status.role != Role::Leader || status.joint {
        return None;
    }
    let ready = members.iter().filter(|member| {
        let id = NodeId(member.id);
        member.role() == MemberRole::Learner && !member.standby && has_caught_up(status, id)
    });
    let voters = status.voters.len();
    let room = voters_max.saturating_sub(voters);
    let mut chosen: Vec<Member> = ready.take(room).cloned().collect();
    if (voters + chosen.len()).is_multiple_of(2) {
        chosen.pop();
    }
    for member in &mut chosen {
        member.set_role(MemberRole::Voter);
    }
    (!chosen.is_empty()).then_some(v1::MemberChange { members: chosen, author: String::new() })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use cairn_model::ids::{Index, Term};
    use cairn_model::limits::VOTERS_TARGET_MAX;

    use super::*;

    fn status(voters: u64, learners: u64) -> Status {
        let ids = |range: std::ops::RangeInclusive<u64>| range.map(NodeId).collect::<Vec<_>>();
        let all = ids(1..=voters + learners);
        Status {
            id: NodeId(1),
            role: Role::Leader,
            leader: Some(NodeId(1)),
            term: Term(2),
            commit: Index(500),
            applied: Index(500),
            first: Index(1),
            last: Index(500),
            matched: all.iter().skip(1).map(|id| (*id, Index(500))).collect::<BTreeMap<_, _>>(),
            active: all,
            voters: ids(1..=voters),
            learners: ids(voters + 1..=voters + learners),
            joint: false,
        }
    }

    fn promoted(status: &Status) -> Vec<u64> {
        let member = |id: &NodeId| Member { id: id.0, role: MemberRole::Learner.into(), ..Member::default() };
        let members: Vec<Member> = status.learners.iter().map(member).collect();
        promote(status, &members, VOTERS_TARGET_MAX)
            .map_or(Vec::new(), |change| change.members.iter().map(|member| member.id).collect())
    }

    #[test]
    fn a_worker_becomes_a_suspect_if_its_renewal_is_overdue() {
        let head = v1::Head { format: format::NEWEST, ..v1::Head::default() };
        let online =
            |id| v1::Worker { id, status: WorkerStatus::Online.into(), renewed_ms: 1_000, ..Default::default() };
        let workers = [
            online(1),
            online(2),
            v1::Worker { renewed_ms: 1_001, ..online(3) },
            v1::Worker { lease_ms: 300_000, ..online(4) },
            v1::Worker { is_suspect: true, ..online(5) },
            v1::Worker { status: WorkerStatus::Offline.into(), ..online(6) },
        ];
        let servers = [Member { id: 1, ..Member::default() }];
        assert_eq!(suspect_overdue(&head, &workers, &servers, ClusterTime(5_999)), None);

        let suspicion =
            v1::Suspicion { peer: Some(Peer::Worker(2)), is_suspect: true, renewed_ms: 1_000, last_index: 0 };
        let command = suspect_overdue(&head, &workers, &servers, ClusterTime(6_000)).unwrap();
        assert_eq!(command.kind, Some(Kind::SetSuspicions(v1::SetSuspicions { suspicions: vec![suspicion] })));
    }

    #[test]
    fn learners_become_voters_in_odd_steps() {
        assert_eq!(promoted(&status(1, 1)), [] as [u64; 0], "two voters survive no more than one does");
        assert_eq!(promoted(&status(1, 2)), [2, 3]);
        assert_eq!(promoted(&status(1, 3)), [2, 3]);
        assert_eq!(promoted(&status(3, 4)), [4, 5]);
        assert_eq!(promoted(&status(5, 2)), [] as [u64; 0]);
        assert_eq!(promoted(&status(2, 1)), [3]);
    }

    #[test]
    fn only_who_has_caught_up_and_answers_is_promoted() {
        let mut behind = status(1, 2);
        behind.matched.insert(NodeId(3), Index(399));
        assert_eq!(promoted(&behind), [] as [u64; 0]);
        let mut empty = status(1, 2);
        (empty.last, empty.commit) = (Index(7), Index(7));
        empty.matched.insert(NodeId(3), Index(0));
        assert_eq!(promoted(&empty), [] as [u64; 0], "a short log is not a log that was received");
        let mut silent = status(1, 2);
        silent.active.retain(|id| *id != NodeId(3));
        assert_eq!(promoted(&silent), [] as [u64; 0]);
        let mut joint = status(1, 2);
        joint.joint = true;
        assert_eq!(promoted(&joint), [] as [u64; 0]);
    }
}
