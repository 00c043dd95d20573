//! Reads the event log.

use crate::wording::shown_event;
use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::limits::JOBS_PAGE_MAX;
use cairn_model::proto::v1::{self, Event};
use cairn_model::table::Read;

use crate::schema::{EVENTS, JOB_EVENTS, JobKey};
use crate::storage::{Codec, TableOf};

/// The numbers of a job's rows in `table`, ascending.
pub(crate) fn numbers_of_job<V: Codec>(
    rows: &impl Read,
    table: TableOf<JobKey<'static>, V>,
    job: &str,
) -> Result<Vec<u64>, Fault> {
    table.under(job).map(rows, |row| Ok(row.key()?.number))
}

/// Lists the events after `asked.after`, oldest first, optionally of one job. A limit selects the newest of them.
///
/// # Errors
/// The database failed.
pub fn list(rows: &impl Read, asked: &v1::ListEvents) -> Result<v1::ListEventsReply, Fault> {
    if asked.worker > 0 || asked.before > 0 || !asked.kind.is_empty() || asked.since_ms > 0 || asked.until_ms > 0 {
        return list_in(rows, asked, &|_| true);
    }
    let mut events = Vec::new();
    if asked.job.is_empty() {
        let after = match asked.limit {
            0 => asked.after,
            // Event numbers are consecutive, except where a busy job's events were trimmed.
            limit => asked.after.max(newest(rows)?.saturating_sub(limit.into())),
        };
        EVENTS.all().after(after).each(rows, |event| {
            events.push(shown_event(event));
            Ok(if events.len() < JOBS_PAGE_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        return Ok(v1::ListEventsReply { events });
    }
    let mut numbers = numbers_of_job(rows, JOB_EVENTS, &asked.job)?;
    numbers.retain(|number| *number > asked.after);
    let limit = if asked.limit == 0 { JOBS_PAGE_MAX } else { asked.limit as usize };
    for number in &numbers[numbers.len().saturating_sub(limit)..] {
        events.extend(EVENTS.get(rows, *number)?.map(shown_event));
    }
    Ok(v1::ListEventsReply { events })
}

/// The newest page of the visible events that pass all filters; the oldest if no more than a
/// position is given. The table is bounded, so it is read whole.
pub fn list_in(
    rows: &impl Read,
    asked: &v1::ListEvents,
    is_visible: &dyn Fn(&Event) -> bool,
) -> Result<v1::ListEventsReply, Fault> {
    let wants_oldest = *asked == v1::ListEvents { after: asked.after, ..v1::ListEvents::default() };
    let limit = if asked.limit == 0 { JOBS_PAGE_MAX } else { JOBS_PAGE_MAX.min(asked.limit as usize) };
    let mut events = std::collections::VecDeque::new();
    EVENTS.all().after(asked.after).each(rows, |event| {
        if asked.before > 0 && event.number >= asked.before || wants_oldest && events.len() == limit {
            return Ok(ControlFlow::Break(()));
        }
        let is = |asked: &str, found: &str| asked.is_empty() || asked == found;
        let passes =
            is(&asked.job, &event.job) && is(&asked.kind, &event.kind) && [0, event.worker].contains(&asked.worker);
        let is_in_time = event.at_ms >= asked.since_ms && (asked.until_ms == 0 || event.at_ms < asked.until_ms);
        if passes && is_in_time && is_visible(&event) {
            events.push_back(event);
            events.drain(..events.len().saturating_sub(limit));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(v1::ListEventsReply { events: events.into_iter().map(shown_event).collect() })
}

fn newest(rows: &impl Read) -> Result<u64, Fault> {
    // The table is bounded, and its keys are small.
    let mut newest = 0;
    EVENTS.all().for_each(rows, |row| {
        newest = row.key()?;
        Ok(())
    })?;
    Ok(newest)
}
