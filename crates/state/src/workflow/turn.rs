//! The work that becomes due with time. The leader proposes `TurnRuns` while there is some, and apply does a bounded
//! part of it.

use cairn_model::error::Fault;
use cairn_model::limits::{HOST_LEASE, TURN_RUNS_MAX};
use cairn_model::proto::v1::{Head, RunEntry, RunHost, run_entry};
use cairn_model::table::Read;
use cairn_model::time::{ClusterTime, WallTime};

use super::{append, cancel, host, is_durable, object, put, retention, settings, steady, take_listed};
use crate::calendar;
use crate::machine::Apply;
use crate::schema::{CANCELLING_RUNS, RUN_HOSTS, RUN_TIMERS, RUNS_WAITING, RunKey, TimerKey, UNANSWERED, WaitingKey};
use crate::table::Range;

/// Whether the command `TurnRuns` has work at `now`, which must not be before the time of the last entry.
///
/// # Errors
/// The database failed.
pub fn is_due(head: &Head, rows: &impl Read, now: ClusterTime) -> Result<bool, Fault> {
    if head.workflows == 0 && head.objects.is_none() {
        return Ok(false);
    }
    let sleepers = calendar::steady_at(head, now).unwrap_or_default();
    Ok(next_due(rows)?.is_some_and(|due| due <= sleepers)
        || retention::is_due(head, rows, calendar::at(head, now).unwrap_or_default())?
        || object::has_old_results(rows, calendar::at(head, now).unwrap_or_default())?
        || object::has_pending_notices(rows)?
        || UNANSWERED.all().has_rows(rows)?
        || hosts(rows)?.iter().any(|host| host.gone || is_lost(head, host, now))
        || !placeable(rows)?.is_empty()
        || !settings::admissible(rows)?.is_empty()
        || CANCELLING_RUNS.all().has_rows(rows)?)
}

/// When the first timer fires, in steady calendar time.
///
/// # Errors
/// The database failed.
pub fn next_due(rows: &impl Read) -> Result<Option<WallTime>, Fault> {
    let Some(first) = RUN_TIMERS.all().first(rows)? else { return Ok(None) };
    Ok(Some(WallTime(first.key()?.due_ms)))
}

/// Reassigns the runs of departed workflow hosts, assigns and admits waiting runs, fires timers, passes cancellations
/// on, and deletes old runs. Returns the number of runs handled.
pub(crate) fn turn(apply: &mut Apply<'_>) -> Result<u64, Fault> {
    let now = ClusterTime(apply.head.cluster_time_ms);
    let mut left = TURN_RUNS_MAX;
    for host in hosts(&apply.rows)? {
        if is_lost(&apply.head, &host, now) {
            sometimes!("a host of workflows was lost");
            left = left.saturating_sub(host::leave(apply, host, true)?);
        } else if host.gone {
            // Earlier formats do not store how it went.
            let is_lost = host.is_lost || !is_durable(apply);
            left = left.saturating_sub(host::reassign_runs(apply, &host, is_lost)?);
        }
        if left == 0 {
            return Ok(TURN_RUNS_MAX as u64);
        }
    }
    for waiting in placeable(&apply.rows)? {
        for row in waiting.take(&apply.rows, left)? {
            let Some(mut run) = take_listed(apply, &row)? else { continue };
            host::place(apply, &mut run)?;
            put(apply, &mut run)?;
            left -= 1;
        }
    }
    left -= cancel::go_on(apply, left)?;
    left -= object::answer_more(apply, left)?;
    left -= object::notify_runs(apply, left)?;
    left -= wake(apply, left)?;
    left -= settings::admit_queued(apply, left)?;
    left -= retention::forget(apply, left)?;
    left -= object::forget_results(apply, left)?;
    Ok((TURN_RUNS_MAX - left) as u64)
}

fn hosts(rows: &impl Read) -> Result<Vec<RunHost>, Fault> {
    RUN_HOSTS.all().values(rows)
}

/// Whether a workflow host's lease has expired. A new term restarts the lease: the host must find the new leader first.
fn is_lost(head: &Head, host: &RunHost, now: ClusterTime) -> bool {
    !host.gone && now.since(ClusterTime(host.renewed_ms.max(head.term_began_ms))) >= HOST_LEASE
}

/// The waiting runs of each version that has a live workflow host.
fn placeable(rows: &impl Read) -> Result<Vec<Range<WaitingKey<'static>, RunKey>>, Fault> {
    let mut found = Vec::new();
    let mut rest = RUNS_WAITING.all();
    while let Some(waiting) = rest.first(rows)? {
        let version = waiting.key()?.version;
        if host::served_row(rows, version)?.is_some_and(|row| row.hosts > 0) {
            found.push(RUNS_WAITING.under(version));
        }
        rest = RUNS_WAITING.all().after(WaitingKey { version, run: u64::MAX });
    }
    Ok(found)
}

/// Fires up to `most` due timers, and returns their number.
fn wake(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let due = RUN_TIMERS.all().before(TimerKey { due_ms: steady(apply).0 + 1, run: 0, call: 0 });
    let over = due.take(&apply.rows, most)?;
    for row in &over {
        let key @ TimerKey { call, .. } = row.key()?;
        // The end of an earlier run of this round may have removed it.
        if !RUN_TIMERS.contains(&apply.rows, key)? {
            continue;
        }
        let Some(mut run) = take_listed(apply, row)? else { continue };
        row.slot.remove(&mut apply.rows)?;
        let timer = run.timers.extract_if(.., |timer| timer.call == call).last();
        let took_ms = super::since(apply, timer.map_or(0, |timer| timer.began_ms));
        match call {
            object::OWN_TIMER if run.lacking_bytes > 0 => super::space::on_timer(apply, &mut run)?,
            object::OWN_TIMER if run.invocation.is_some() => object::on_timer(apply, &mut run)?,
            _ => {
                super::overflow::refill(apply, &mut run)?;
                append(
                    apply,
                    &mut run,
                    RunEntry { kind: run_entry::Kind::Sleep.into(), call, took_ms, ..RunEntry::default() },
                )?;
            }
        }
        put(apply, &mut run)?;
    }
    Ok(over.len())
}
