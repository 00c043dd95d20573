//! The work that becomes due with time. The leader proposes `TurnRuns` while there is some, and apply does a bounded
//! part of it.

use cairn_model::error::Fault;
use cairn_model::limits::{CYCLE_RUNS_MAX, TURN_RUNS_MAX};
use cairn_model::proto::v1::{RunEntry, run_entry};
use cairn_model::rules::format;
use cairn_model::time::ClusterTime;

use super::dispatch;
use super::run::{self, append, is_durable, put, steady, take_listed};
use super::{cancel, host, object, overflow, retention, settings, space};
use crate::apply::Apply;
use crate::rows;
use crate::rows::workflow::turn::{hosts, is_lost, placeable};
use crate::schema::{RUN_TIMERS, TimerKey};

/// The runs that one turn reads in its searches for cycles: as many as if each of its timers began a short one.
const CYCLE_VISITS_MAX: usize = TURN_RUNS_MAX * CYCLE_RUNS_MAX;

/// Reassigns the runs of departed workflow hosts, assigns and admits waiting runs, fires timers, passes cancellations
/// on, and deletes old runs. Returns the number of runs handled.
pub(crate) fn turn(apply: &mut Apply<'_>) -> Result<u64, Fault> {
    let now = ClusterTime(apply.head.cluster_time_ms);
    let mut left = limit!(TURN_RUNS_MAX);
    for host in hosts(&apply.rows)? {
        // The departure of an earlier host of its job may have changed it.
        let current = if host.task > 0 { rows::workflow::host::find(&apply.rows, host.id)? } else { None };
        let host = current.unwrap_or(host);
        if is_lost(&apply.head, &host, now) {
            sometimes!("a host of workflows was lost");
            left = left.saturating_sub(host::leave(apply, host, true)?);
        } else if host.gone {
            // Earlier formats do not store how it went.
            let is_lost = host.is_lost || !is_durable(apply);
            left = left.saturating_sub(host::reassign_runs(apply, &host, is_lost)?);
        }
        if left == 0 {
            return Ok(limit!(TURN_RUNS_MAX) as u64);
        }
    }
    for waiting in placeable(&apply.rows)? {
        for row in waiting.take(&apply.rows, left)? {
            let Some(mut run) = take_listed(apply, &row)? else { continue };
            dispatch::place(apply, &mut run)?;
            put(apply, &mut run)?;
            left -= 1;
        }
    }
    left -= dispatch::place_waiting(apply, left)?;
    left -= cancel::go_on(apply, left)?;
    left -= object::answer_more(apply, left)?;
    left -= object::notify_runs(apply, left)?;
    left -= wake(apply, left)?;
    left -= settings::admit_queued(apply, left)?;
    left -= retention::forget(apply, left)?;
    left -= object::forget_results(apply, left)?;
    Ok((limit!(TURN_RUNS_MAX) - left) as u64)
}

/// Fires up to `most` due timers, and returns their number.
fn wake(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let due = RUN_TIMERS.all().before(TimerKey { due_ms: steady(apply).0 + 1, run: 0, call: 0 });
    let over = due.take(&apply.rows, most)?;
    let mut visits = 0;
    for (fired, row) in over.iter().enumerate() {
        // The other timers stay due, so the leader proposes another turn.
        if visits >= CYCLE_VISITS_MAX && apply.has(format::LONG_CYCLES) {
            return Ok(fired);
        }
        let key @ TimerKey { call, .. } = row.key()?;
        // The end of an earlier run of this round may have removed it.
        if !RUN_TIMERS.contains(&apply.rows, key)? {
            continue;
        }
        let Some(mut run) = take_listed(apply, row)? else { continue };
        row.slot.remove(&mut apply.rows)?;
        let timer = run.timers.extract_if(.., |timer| timer.call == call).last();
        let took_ms = run::since(apply, timer.map_or(0, |timer| timer.began_ms));
        match call {
            rows::workflow::object::OWN_TIMER if run.lacking_bytes > 0 => space::on_timer(apply, &mut run)?,
            rows::workflow::object::OWN_TIMER if run.invocation.is_some() => {
                object::on_timer(apply, &mut run, &mut visits)?
            }
            _ => {
                overflow::refill(apply, &mut run)?;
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
