//! The event log: the cluster's decisions, with their subjects and reasons. The entry that makes a decision also writes
//! its event.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{EVENTS_KEPT, JOB_EVENTS_KEPT, JOBS_PAGE_MAX};
use cairn_model::proto::v1::{self, Event};
use cairn_model::table::Read;

use crate::machine::Apply;
use crate::schema::{EVENTS, JOB_EVENTS, JobKey};
use crate::table::{Codec, TableOf};
use crate::{calendar, format, worker};

/// The numbers of a job's rows in `table`, ascending.
pub(crate) fn numbers_of_job<V: Codec>(
    rows: &impl Read,
    table: TableOf<JobKey<'static>, V>,
    job: &str,
) -> Result<Vec<u64>, Fault> {
    table.under(job).map(rows, |row| Ok(row.key()?.number))
}

/// Records an event, filling in its number and time. Deletes the oldest beyond the limit.
pub(crate) fn note(apply: &mut Apply<'_>, event: Event) -> Result<(), Fault> {
    apply.head.events += 1;
    let number = apply.head.events;
    let at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    if apply.new_events.len() as u64 == EVENTS_KEPT {
        apply.new_events.pop_front();
    }
    apply.new_events.push_back(Event { number, at_ms, ..event });
    if number > EVENTS_KEPT { forget(apply, number - EVENTS_KEPT) } else { Ok(()) }
}

/// Records a term's leader, once. A proposal that was delayed into a later term has no effect.
pub(crate) fn note_leader(apply: &mut Apply<'_>, noted: &v1::NoteLeader) -> Result<v1::NoteLeaderReply, Fault> {
    let v1::NoteLeader { leader, term, reason } = noted;
    if *term == apply.head.applied_term && *term != apply.head.noted_term {
        apply.head.noted_term = *term;
        note_node(apply, *leader, "leader", format!("member {leader} leads in term {term} ({reason})"))?;
    }
    Ok(v1::NoteLeaderReply {})
}

/// Records an event about a member or a worker, if the format supports that.
pub(crate) fn note_node(apply: &mut Apply<'_>, worker: u64, kind: &str, text: String) -> Result<(), Fault> {
    let event = Event { kind: kind.into(), worker, text, ..Event::default() };
    if apply.has(format::CLUSTER_EVENTS) { note(apply, event) } else { Ok(()) }
}

/// Names a worker in an event's text.
pub(crate) fn worker_title(apply: &Apply<'_>, id: NodeId) -> Result<String, Fault> {
    if apply.has(format::WORDING) { worker::title_of(&apply.rows, id) } else { Ok(id.to_string()) }
}

/// Writes the events of an entry at its end, and keeps only the newest of each job. No command reads events.
///
/// The rows are then the same as if this were done after each event, as members of earlier versions do.
pub(crate) fn write_new(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let events = std::mem::take(&mut apply.new_events);
    let mut unwritten = BTreeMap::<&str, usize>::new();
    for event in events.iter().filter(|event| !event.job.is_empty()) {
        *unwritten.entry(&event.job).or_default() += 1;
    }
    for event in &events {
        if let Some(later) = unwritten.get_mut(&*event.job) {
            *later -= 1;
            if *later >= JOB_EVENTS_KEPT {
                continue;
            }
            JOB_EVENTS.put(&mut apply.rows, JobKey { job: &event.job, number: event.number }, &())?;
        }
        EVENTS.put(&mut apply.rows, event.number, event)?;
    }
    for job in unwritten.into_keys() {
        let numbers = numbers_of_job(&apply.rows, JOB_EVENTS, job)?;
        for old in &numbers[..numbers.len().saturating_sub(JOB_EVENTS_KEPT)] {
            forget(apply, *old)?;
        }
    }
    Ok(())
}

/// Deletes an event, if it exists.
fn forget(apply: &mut Apply<'_>, number: u64) -> Result<(), Fault> {
    let Some(event) = EVENTS.get(&apply.rows, number)? else { return Ok(()) };
    EVENTS.remove(&mut apply.rows, number)?;
    if !event.job.is_empty() {
        JOB_EVENTS.remove(&mut apply.rows, JobKey { job: &event.job, number })?;
    }
    Ok(())
}

/// Lists the events after `asked.after`, oldest first, optionally of one job. A limit selects the newest of them.
///
/// # Errors
/// The database failed.
pub fn list(rows: &impl Read, asked: &v1::ListEvents) -> Result<v1::ListEventsReply, Fault> {
    if asked.worker > 0 || asked.before > 0 || !asked.kind.is_empty() {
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
            events.push(event);
            Ok(if events.len() < JOBS_PAGE_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        return Ok(v1::ListEventsReply { events });
    }
    let mut numbers = numbers_of_job(rows, JOB_EVENTS, &asked.job)?;
    numbers.retain(|number| *number > asked.after);
    let limit = if asked.limit == 0 { JOBS_PAGE_MAX } else { asked.limit as usize };
    for number in &numbers[numbers.len().saturating_sub(limit)..] {
        events.extend(EVENTS.get(rows, *number)?);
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
        if passes && is_visible(&event) {
            events.push_back(event);
            events.drain(..events.len().saturating_sub(limit));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(v1::ListEventsReply { events: events.into() })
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
