//! The event log: the cluster's decisions, with their subjects and reasons. The entry that makes a decision also writes
//! its event.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{EVENTS_KEPT, JOB_EVENTS_KEPT};
use cairn_model::proto::v1::{self, Event, Task};
use cairn_model::rules::format;
use cairn_model::rules::scheduling::label;

use crate::apply::Apply;
use crate::rows::event::numbers_of_job;
use crate::rows::{calendar, worker};
use crate::schema::{EVENTS, JOB_EVENTS, JobKey};
use crate::wording::{EventDetail, WorkerTitle};

/// Records an event, filling in its number and time. Deletes the oldest beyond the limit.
pub(crate) fn note(apply: &mut Apply<'_>, subjects: Event, detail: EventDetail<'_>) -> Result<(), Fault> {
    let Some(event) = detail.stored(apply.head.format, subjects) else { return Ok(()) };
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
        note_node(apply, *leader, EventDetail::LeaderElected { leader: *leader, term: *term, reason })?;
    }
    Ok(v1::NoteLeaderReply {})
}

/// Records an event about a member or a worker, if the format supports that.
pub(crate) fn note_node(apply: &mut Apply<'_>, worker: u64, detail: EventDetail<'_>) -> Result<(), Fault> {
    if apply.has(format::CLUSTER_EVENTS) {
        note(apply, Event { worker, ..Event::default() }, detail)?;
    }
    Ok(())
}

/// A worker as the field of an event.
pub(crate) fn worker_title(apply: &Apply<'_>, id: NodeId) -> Result<WorkerTitle, Fault> {
    // Earlier formats store no name, so they need not read the row.
    let row = if apply.has(format::WORDING) { worker::find(&apply.rows, id)? } else { None };
    let name = row.as_ref().and_then(|row| label(row, "name"));
    Ok(WorkerTitle { id: id.0, name: name.map(String::from) })
}

/// Writes the events of an entry at its end, and keeps only the newest of each job. No command reads events.
///
/// Version 0.3 writes each event at once. That gives the same rows, but another digest in the middle of the entry, from
/// which formats 7 and 8 derive the key of a job's run (`docs/internals/released-logs.md`).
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

/// Records an event about a job.
pub(crate) fn note_job(apply: &mut Apply<'_>, job: &str, detail: EventDetail<'_>) -> Result<(), Fault> {
    note(apply, Event { job: job.into(), ..Event::default() }, detail)
}

/// Records an event about an instance, its job, and the worker of its last attempt.
pub(crate) fn note_instance(apply: &mut Apply<'_>, task: &Task, detail: EventDetail<'_>) -> Result<(), Fault> {
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    note(apply, Event { job: task.job.clone(), task: task.id, worker, ..Event::default() }, detail)
}
