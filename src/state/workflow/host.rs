//! Workflow hosts, which serve workflows under a lease, and the assignment of runs to them. When a lease expires, the
//! runs are reassigned without waiting for the host to exit: its later records carry a stale fencing token.

use std::ops::{Bound, ControlFlow};

use prost::Message;

use super::{check_workflow, clear, clear_timers, end_key, invalid, key_of, put, steady, take, timer_key, version_key};
use crate::error::{Fault, Reject};
use crate::limits::{
    HOST_LEASE, HOST_SERVES_MAX, RUN_HOSTS_MAX, RUN_KEPT, RUN_LOSSES_MAX, RUNS_ENDED_KEPT, TURN_ENTRIES_MAX,
    TURN_RUNS_MAX, WORKFLOWS_MAX,
};
use crate::proto::v1::{Head, KeepHost, KeepHostReply, Run, RunEntry, RunHost, RunState, Served, ServedRow, run_entry};
use crate::state::calendar;
use crate::state::machine::Apply;
use crate::state::table::{self, ALL, KeyRange, Read, Table, key_number, number_key, prefix_range};
use crate::time::{ClusterTime, WallTime};

/// Validates a workflow host's request without reading the state.
///
/// # Errors
/// Names the field that is out of bounds.
pub fn check_host(keep: &KeepHost) -> Result<(), Reject> {
    if keep.id == 0 {
        return invalid("id", "0; a host draws a number".into());
    }
    if keep.serves.len() > HOST_SERVES_MAX {
        return invalid("serves", format!("{} versions of workflows; at most {HOST_SERVES_MAX}", keep.serves.len()));
    }
    if keep.label.len() > 255 {
        return invalid("label", format!("{} bytes; at most 255", keep.label.len()));
    }
    keep.serves.iter().try_for_each(|served| check_workflow(&served.workflow))
}

fn served_key(workflow: &str, version: u32, host: u64) -> Vec<u8> {
    [version_key(workflow, version), number_key(host).to_vec()].concat()
}

fn served_row(rows: &impl Read, workflow: &str, version: u32) -> Result<Option<ServedRow>, Fault> {
    table::find(rows, Table::Served, &served_key(workflow, version, 0))
}

/// The first key of a range.
fn first_key(rows: &impl Read, table: Table, range: KeyRange) -> Result<Option<Vec<u8>>, Fault> {
    let mut first = None;
    rows.scan(table, range, &mut |key, _| {
        first = Some(key.to_vec());
        Ok(ControlFlow::Break(()))
    })?;
    Ok(first)
}

/// The version that a new run gets: the newest that a live host serves, or else the newest that any ever served.
pub(super) fn newest(apply: &Apply<'_>, workflow: &str) -> Result<Option<u32>, Fault> {
    let prefix = [workflow.as_bytes(), &[0]].concat();
    let (mut start, end) = prefix_range(&prefix);
    let (mut live, mut ever) = (None, None);
    while let Some(key) = first_key(&apply.rows, Table::Served, (start, end.clone()))? {
        let version = u32::from_be_bytes(key[prefix.len()..][..4].try_into().expect("four bytes"));
        ever = Some(version);
        if served_row(&apply.rows, workflow, version)?.is_some_and(|row| row.hosts > 0) {
            live = Some(version);
        }
        start = Bound::Excluded(served_key(workflow, version, u64::MAX));
    }
    Ok(live.or(ever))
}

/// Assigns a run, round-robin, to a workflow host that serves its version, if there is one.
pub(super) fn place(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    run.host = 0;
    let (workflow, version) = (&*run.workflow, run.version);
    let Some(mut served) = served_row(&apply.rows, workflow, version)?.filter(|row| row.hosts > 0) else {
        return Ok(());
    };
    let after = |host: u64| {
        let last = Bound::Included(served_key(workflow, version, u64::MAX));
        first_key(&apply.rows, Table::Served, (Bound::Excluded(served_key(workflow, version, host)), last))
    };
    let next = match after(served.last)? {
        Some(next) => Some(next),
        None => after(0)?,
    };
    let Some(next) = next else { return Ok(()) };
    run.host = key_number(&next[next.len() - 8..])?;
    apply.head.run_fences += 1;
    (run.fence, run.recorded) = (apply.head.run_fences, 0);
    served.last = run.host;
    apply.rows.put(Table::Served, &served_key(workflow, version, 0), &served.encode_to_vec())
}

fn write(apply: &mut Apply<'_>, host: &RunHost) -> Result<(), Fault> {
    apply.rows.put(Table::RunHosts, &number_key(host.id), &host.encode_to_vec())
}

pub(in crate::state) fn keep_host(
    apply: &mut Apply<'_>,
    keep: &KeepHost,
    user: &str,
) -> Result<Result<KeepHostReply, Reject>, Fault> {
    let found: Option<RunHost> = table::find(&apply.rows, Table::RunHosts, &number_key(keep.id))?;
    let reply = KeepHostReply { lease_ms: HOST_LEASE.as_millis() as u64 };
    let name = format!("host {:016x}", keep.id);
    match found {
        Some(host) if host.user != user || host.gone => {
            return Ok(Err(Reject::Conflict(format!("{name} has lost its lease; draw another number"))));
        }
        Some(host) if keep.leaves => {
            leave(apply, host, false)?;
            return Ok(Ok(reply));
        }
        Some(host) => {
            write(apply, &RunHost { renewed_ms: apply.head.cluster_time_ms, ..host })?;
            return Ok(Ok(reply));
        }
        // Runs need calendar time, which a new cluster does not have at once.
        None if keep.serves.is_empty() || keep.leaves || calendar::now(&apply.head).is_none() => {
            return Ok(Err(Reject::NotFound(name)));
        }
        None => {}
    }
    register(apply, keep, user).map(|done| done.map(|()| reply))
}

fn register(apply: &mut Apply<'_>, keep: &KeepHost, user: &str) -> Result<Result<(), Reject>, Fault> {
    let mut serves = keep.serves.clone();
    serves.sort_by(|one, other| (&one.workflow, one.version).cmp(&(&other.workflow, other.version)));
    serves.dedup();
    let auth = apply.auth.clone();
    for served in &serves {
        let (key, end) = super::paths(&served.workflow);
        if let Err(reject) = auth.rights(user).and_then(|rights| rights.write(&key, &end)) {
            return Ok(Err(reject.into()));
        }
    }
    let mut hosts = 0;
    apply.rows.scan(Table::RunHosts, ALL, &mut |_, _| {
        hosts += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    if hosts >= RUN_HOSTS_MAX {
        return Ok(Err(Reject::LimitReached { what: "hosts of workflows".into(), limit: RUN_HOSTS_MAX as u64 }));
    }
    let mut new = 0;
    for Served { workflow, version } in &serves {
        new += u64::from(served_row(&apply.rows, workflow, *version)?.is_none());
    }
    if apply.head.workflows + new > WORKFLOWS_MAX {
        return Ok(Err(Reject::LimitReached { what: "versions of workflows".into(), limit: WORKFLOWS_MAX }));
    }
    apply.head.workflows += new;
    for Served { workflow, version } in &serves {
        let mut row = served_row(&apply.rows, workflow, *version)?.unwrap_or_default();
        row.hosts += 1;
        apply.rows.put(Table::Served, &served_key(workflow, *version, 0), &row.encode_to_vec())?;
        apply.rows.put(Table::Served, &served_key(workflow, *version, keep.id), &[])?;
    }
    let (id, label, renewed_ms) = (keep.id, keep.label.clone(), apply.head.cluster_time_ms);
    write(apply, &RunHost { id, label, user: user.into(), serves, renewed_ms, gone: false })?;
    Ok(Ok(()))
}

/// Deregisters a workflow host and starts to reassign its runs. Returns the number of runs handled.
fn leave(apply: &mut Apply<'_>, mut host: RunHost, lost: bool) -> Result<usize, Fault> {
    for Served { workflow, version } in std::mem::take(&mut host.serves) {
        apply.rows.remove(Table::Served, &served_key(&workflow, version, host.id))?;
        let mut row = served_row(&apply.rows, &workflow, version)?.unwrap_or_default();
        row.hosts = row.hosts.saturating_sub(1);
        apply.rows.put(Table::Served, &served_key(&workflow, version, 0), &row.encode_to_vec())?;
    }
    host.gone = true;
    write(apply, &host)?;
    reassign_runs(apply, &host, lost)
}

/// Reassigns up to `TURN_RUNS_MAX` runs of a departed workflow host, and returns their number. If the host was `lost`,
/// each run that it was executing counts a loss.
fn reassign_runs(apply: &mut Apply<'_>, host: &RunHost, lost: bool) -> Result<usize, Fault> {
    let keys = first_rows(&apply.rows, Table::RunsHosted, prefix_range(&number_key(host.id)), TURN_RUNS_MAX)?;
    let moved = keys.len();
    for (_, key) in keys {
        let Some(mut run) = take(apply, &key)? else { continue };
        run.host = 0;
        if run.state() == RunState::Running {
            let is_suspect = lost && !run.idle;
            run.losses = if is_suspect { run.losses + 1 } else { 0 };
            match run.losses < RUN_LOSSES_MAX {
                true => place(apply, &mut run)?,
                false => {
                    run.set_state(RunState::Stuck);
                    run.trouble =
                        format!("{RUN_LOSSES_MAX} hosts were lost while they ran it, the last {}", host.label);
                }
            }
        }
        put(apply, &mut run)?;
    }
    if moved < TURN_RUNS_MAX {
        apply.rows.remove(Table::RunHosts, &number_key(host.id))?;
    }
    Ok(moved)
}

/// A key and its value.
type KeyedRow = (Vec<u8>, Vec<u8>);

/// The first rows of a range.
fn first_rows(rows: &impl Read, table: Table, range: KeyRange, most: usize) -> Result<Vec<KeyedRow>, Fault> {
    let mut found = Vec::new();
    if most == 0 {
        return Ok(found);
    }
    rows.scan(table, range, &mut |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        Ok(if found.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// Whether a workflow host's lease has expired. A new term restarts the lease: the host must find the new leader first.
fn is_lost(head: &Head, host: &RunHost, now: ClusterTime) -> bool {
    !host.gone && now.since(ClusterTime(host.renewed_ms.max(head.term_began_ms))) >= HOST_LEASE
}

/// The key prefixes in `RunsWaiting` of the versions that have both waiting runs and a live workflow host.
fn placeable(rows: &impl Read) -> Result<Vec<Vec<u8>>, Fault> {
    let (mut found, mut start) = (Vec::new(), Bound::Unbounded);
    while let Some(key) = first_key(rows, Table::RunsWaiting, (start, Bound::Unbounded))? {
        let prefix = &key[..key.len() - 8];
        let served = [prefix, &number_key(0)].concat();
        if table::find::<ServedRow>(rows, Table::Served, &served)?.is_some_and(|row| row.hosts > 0) {
            found.push(prefix.to_vec());
        }
        start = Bound::Excluded([prefix, &number_key(u64::MAX)].concat());
    }
    Ok(found)
}

fn hosts(rows: &impl Read) -> Result<Vec<RunHost>, Fault> {
    let mut hosts = Vec::new();
    table::each(rows, Table::RunHosts, ALL, |host| {
        hosts.push(host);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(hosts)
}

/// The time of the first row in a table that is ordered by calendar time.
fn first_due(rows: &impl Read, table: Table) -> Result<Option<WallTime>, Fault> {
    first_key(rows, table, ALL)?.map(|key| Ok(WallTime(key_number(&key[..8])?))).transpose()
}

/// Whether the retention period of an ended run is over.
fn is_old(ended: WallTime, now: WallTime) -> bool {
    u128::from(now.0.saturating_sub(ended.0)) >= RUN_KEPT.as_millis()
}

/// When the first timer fires, in steady calendar time.
///
/// # Errors
/// The database failed.
pub fn next_due(rows: &impl Read) -> Result<Option<WallTime>, Fault> {
    first_due(rows, Table::RunTimers)
}

/// Whether the command `TurnRuns` has work at `now`, which must not be before the time of the last entry.
///
/// # Errors
/// The database failed.
pub fn is_due(head: &Head, rows: &impl Read, now: ClusterTime) -> Result<bool, Fault> {
    if head.workflows == 0 {
        return Ok(false);
    }
    let wall = calendar::at(head, now).unwrap_or_default();
    let sleepers = calendar::steady_at(head, now).unwrap_or_default();
    let is_over = next_due(rows)?.is_some_and(|due| due <= sleepers);
    let is_old_one = first_due(rows, Table::RunEnds)?.is_some_and(|ended| is_old(ended, wall));
    Ok(is_over
        || is_old_one
        || head.runs_ended > RUNS_ENDED_KEPT
        || hosts(rows)?.iter().any(|host| host.gone || is_lost(head, host, now))
        || !placeable(rows)?.is_empty())
}

/// Does a bounded batch of due work: reassigns the runs of departed workflow hosts, assigns waiting runs, fires timers,
/// and deletes old runs.
pub(in crate::state) fn turn(apply: &mut Apply<'_>) -> Result<u64, Fault> {
    let (now, mut left) = (ClusterTime(apply.head.cluster_time_ms), TURN_RUNS_MAX);
    for host in hosts(&apply.rows)? {
        if is_lost(&apply.head, &host, now) {
            sometimes!("a host of workflows was lost");
            left = left.saturating_sub(leave(apply, host, true)?);
        } else if host.gone {
            left = left.saturating_sub(reassign_runs(apply, &host, true)?);
        }
        if left == 0 {
            return Ok(TURN_RUNS_MAX as u64);
        }
    }
    for prefix in placeable(&apply.rows)? {
        for (_, key) in first_rows(&apply.rows, Table::RunsWaiting, prefix_range(&prefix), left)? {
            let Some(mut run) = take(apply, &key)? else { continue };
            place(apply, &mut run)?;
            put(apply, &mut run)?;
            left -= 1;
        }
    }
    left -= wake(apply, left)?;
    left -= forget(apply, left)?;
    Ok((TURN_RUNS_MAX - left) as u64)
}

/// Fires up to `most` due timers, and returns their number.
fn wake(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let now = steady(apply);
    let due = (Bound::Unbounded, Bound::Excluded(number_key(now.0 + 1).to_vec()));
    let over = first_rows(&apply.rows, Table::RunTimers, due, most)?;
    for (place, key) in &over {
        let (due_ms, call) = (key_number(&place[..8])?, key_number(&place[16..])?);
        let Some(mut run) = take(apply, key)? else { continue };
        apply.rows.remove(Table::RunTimers, &timer_key(due_ms, run.number, call))?;
        run.timers.retain(|timer| timer.call != call);
        let kind = run_entry::Kind::Sleep.into();
        super::append(apply, &mut run, RunEntry { kind, call, ..RunEntry::default() })?;
        put(apply, &mut run)?;
    }
    Ok(over.len())
}

/// Deletes ended runs that are past their retention period, or in excess of `RUNS_ENDED_KEPT`.
fn forget(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let now = calendar::now(&apply.head).unwrap_or_default();
    let (mut forgotten, mut entries) = (0, 0);
    for (place, key) in first_rows(&apply.rows, Table::RunEnds, ALL, most)? {
        let is_old = is_old(WallTime(key_number(&place[..8])?), now);
        if !is_old && apply.head.runs_ended <= RUNS_ENDED_KEPT || entries >= TURN_ENTRIES_MAX {
            break;
        }
        let run = take(apply, &key)?;
        let mut run = run.ok_or_else(|| Fault::new("a run that has ended is listed, and is not there"))?;
        entries += run.entries;
        clear(apply, &mut run)?;
        clear_timers(apply, &mut run)?;
        apply.rows.remove(Table::RunEnds, &end_key(&run))?;
        apply.rows.remove(Table::Runs, &key_of(&run))?;
        apply.head.runs_ended -= 1;
        forgotten += 1;
    }
    Ok(forgotten)
}
