//! The work that becomes due with time. The leader proposes `TurnRuns` while there is some, and apply does a bounded
//! part of it.

use std::ops::{Bound, ControlFlow};

use cairn_model::error::Fault;
use cairn_model::limits::{HOST_LEASE, TURN_RUNS_MAX};
use cairn_model::proto::v1::{Head, RunEntry, RunHost, run_entry};
use cairn_model::table::{Read, Table, prefix_range};
use cairn_model::time::{ClusterTime, WallTime};

use super::index::Tag;
use super::{
    append, cancel, first_key, first_rows, host, is_durable, object, put, retention, settings, steady, take_listed,
};
use crate::machine::Apply;
use crate::table::{ALL, key_number, number_key};
use crate::{calendar, table};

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
        || object::has_untold(rows)?
        || object::unanswered(rows)?.is_some()
        || hosts(rows)?.iter().any(|host| host.gone || is_lost(head, host, now))
        || !placeable(rows)?.is_empty()
        || !settings::admissible(rows)?.is_empty()
        || first_key(rows, Table::RunIndexes, Tag::Cancelling.range(&[]))?.is_some())
}

/// When the first timer fires, in steady calendar time.
///
/// # Errors
/// The database failed.
pub fn next_due(rows: &impl Read) -> Result<Option<WallTime>, Fault> {
    first_key(rows, Table::RunTimers, ALL)?.map(|key| Ok(WallTime(key_number(&key[..8])?))).transpose()
}

/// Reassigns the runs of departed workflow hosts, assigns and admits waiting runs, fires timers, passes cancellations
/// on, and deletes old runs. Returns the number of runs handled.
pub(crate) fn turn(apply: &mut Apply<'_>) -> Result<u64, Fault> {
    let (now, mut left) = (ClusterTime(apply.head.cluster_time_ms), TURN_RUNS_MAX);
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
    for prefix in placeable(&apply.rows)? {
        for row in first_rows(&apply.rows, Table::RunsWaiting, prefix_range(&prefix), left)? {
            let Some(mut run) = take_listed(apply, Table::RunsWaiting, &row)? else { continue };
            host::place(apply, &mut run)?;
            put(apply, &mut run)?;
            left -= 1;
        }
    }
    left -= cancel::go_on(apply, left)?;
    left -= object::answer_more(apply, left)?;
    left -= object::tell_runs(apply, left)?;
    left -= wake(apply, left)?;
    left -= settings::admit_queued(apply, left)?;
    left -= retention::forget(apply, left)?;
    left -= object::forget_results(apply, left)?;
    Ok((TURN_RUNS_MAX - left) as u64)
}

fn hosts(rows: &impl Read) -> Result<Vec<RunHost>, Fault> {
    let mut hosts = Vec::new();
    table::each(rows, Table::RunHosts, ALL, |host| {
        hosts.push(host);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(hosts)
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
        if host::served_row(rows, prefix)?.is_some_and(|row| row.hosts > 0) {
            found.push(prefix.to_vec());
        }
        start = Bound::Excluded([prefix, &number_key(u64::MAX)].concat());
    }
    Ok(found)
}

/// Fires up to `most` due timers, and returns their number.
fn wake(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let due = (Bound::Unbounded, Bound::Excluded(number_key(steady(apply).0 + 1).to_vec()));
    let over = first_rows(&apply.rows, Table::RunTimers, due, most)?;
    for row @ (place, _) in &over {
        let call = key_number(&place[16..])?;
        // The end of an earlier run of this round may have removed it.
        if apply.rows.get(Table::RunTimers, place)?.is_none() {
            continue;
        }
        let Some(mut run) = take_listed(apply, Table::RunTimers, row)? else { continue };
        apply.rows.remove(Table::RunTimers, place)?;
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
