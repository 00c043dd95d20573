//! Records the starts and ends of problems. The same numbered changes are a job's history and the webhook's queue.
//!
//! A second start of a problem and a second end have no effect, so a new leader repeats nothing.

use cairn_model::error::Fault;
use cairn_model::limits::{PROBLEM_CHANGES_KEPT, PROBLEMS_MAX};
use cairn_model::proto::v1::problem_change::Event;
use cairn_model::proto::v1::{NoteDelivery, NoteProblems, Problem, ProblemChange, ProblemLog, SetWebhook};
use cairn_model::rules::webhook;

use crate::apply::Apply;
use crate::rows::{calendar, problem};
use crate::schema::{OPEN_PROBLEMS, PROBLEM_CHANGES, PROBLEM_LOG};

pub(crate) fn note(apply: &mut Apply<'_>, request: &NoteProblems) -> Result<ProblemLog, Fault> {
    let mut log = problem::log(&apply.rows)?;
    for id in &request.ended {
        if let Some(problem) = OPEN_PROBLEMS.get(&apply.rows, id)? {
            OPEN_PROBLEMS.remove(&mut apply.rows, id)?;
            append(apply, &mut log, Some(problem), Event::End)?;
        }
    }
    let mut count = OPEN_PROBLEMS.all().count(&apply.rows, PROBLEMS_MAX)?;
    for problem in &request.begun {
        let event = match OPEN_PROBLEMS.get(&apply.rows, &problem.id)? {
            None if count < PROBLEMS_MAX => Event::Start,
            Some(open) if open.impact != problem.impact => Event::Worse,
            None | Some(_) => continue,
        };
        count += usize::from(event == Event::Start);
        OPEN_PROBLEMS.put(&mut apply.rows, &problem.id, problem)?;
        append(apply, &mut log, Some(problem.clone()), event)?;
    }
    save(apply, log)
}

/// Only the call for the next change counts. Another is that of an earlier leader.
pub(crate) fn note_delivery(apply: &mut Apply<'_>, request: &NoteDelivery) -> Result<ProblemLog, Fault> {
    let mut log = problem::log(&apply.rows)?;
    if request.number == log.delivered + 1 && request.number <= log.last_number {
        log.failure.clone_from(&request.failure);
        if !request.is_retried {
            log.delivered = request.number;
        }
    }
    save(apply, log)
}

/// A corrected URL gets the messages that wait. A first one gets the starts of the open problems, so that no end comes
/// without its start. Either gets a message that shows whether it works.
pub(crate) fn set_webhook(apply: &mut Apply<'_>, request: &SetWebhook) -> Result<ProblemLog, Fault> {
    let before = problem::log(&apply.rows)?;
    let is_first = before.url.is_empty();
    let delivered = if is_first { before.last_number } else { before.delivered };
    let mut log = ProblemLog { url: request.url.clone(), delivered, failure: String::new(), ..before };
    if log.url.is_empty() {
        return save(apply, log);
    }
    append(apply, &mut log, None, Event::Start)?;
    if is_first {
        for problem in problem::open(&apply.rows)?.into_iter().take(PROBLEM_CHANGES_KEPT as usize - 1) {
            append(apply, &mut log, Some(problem), Event::Start)?;
        }
    }
    save(apply, log)
}

fn append(apply: &mut Apply<'_>, log: &mut ProblemLog, problem: Option<Problem>, event: Event) -> Result<(), Fault> {
    log.last_number += 1;
    let at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    let change = ProblemChange { number: log.last_number, problem, event: event.into(), at_ms };
    PROBLEM_CHANGES.put(&mut apply.rows, change.number, &change)?;
    if let Some(oldest) = change.number.checked_sub(PROBLEM_CHANGES_KEPT) {
        PROBLEM_CHANGES.remove(&mut apply.rows, oldest)?;
        log.delivered = log.delivered.max(oldest);
    }
    Ok(())
}

/// Returns the row as a reply may show it.
fn save(apply: &mut Apply<'_>, log: ProblemLog) -> Result<ProblemLog, Fault> {
    PROBLEM_LOG.put(&mut apply.rows, 0, &log)?;
    Ok(ProblemLog { url: webhook::origin(&log.url), ..log })
}
