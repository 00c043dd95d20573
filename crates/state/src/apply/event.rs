//! The event log: the cluster's decisions, with their subjects and reasons. The entry that makes a decision also writes
//! its event.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{EVENTS_KEPT, JOB_EVENTS_KEPT};
use cairn_model::proto::v1::{self, Event, Task};
use cairn_model::rules::format;

use crate::apply::Apply;
use crate::rows::event::numbers_of_job;
use crate::rows::{calendar, worker};
use crate::schema::{EVENTS, JOB_EVENTS, JobKey};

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

pub(crate) fn note_job(apply: &mut Apply<'_>, job: &str, kind: &str, text: String) -> Result<(), Fault> {
    note(apply, Event { kind: kind.into(), job: job.into(), text, ..Event::default() })
}

pub(crate) fn note_instance(apply: &mut Apply<'_>, task: &Task, kind: &str, text: String) -> Result<(), Fault> {
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let event = Event { kind: kind.into(), job: task.job.clone(), task: task.id, worker, text, ..Event::default() };
    note(apply, event)
}
