//! The attempts of a worker whose lease has expired.
//!
//! ```text
//!   running ──(the lease expires)──► lost
//!    ▲  └──(the same, with `disconnect`)──► disconnected ──(that has passed, and a tenth more)──► lost
//!    └───────────(the worker registers)─────────┘
//! ```
//!
//! The worker ends an attempt at the end of its lease plus `disconnect`. The cluster counts from the expiry, which is
//! later, and the tenth covers clock drift. Until then the attempt stays assigned, so it keeps its name and its room.
//!
//! The hold ends sooner if the attempt's timeout has certainly ended it, or if its worker is declared dead.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{CLOCK_DRIFT_PPM_MAX, EXIT_MESSAGE_BYTES_MAX, KEPT_LEASE, KILL_GRACE};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{DeclareDead, DeclareDeadReply, Exit, Head, MemberRole, Task, WorkerStatus};
use cairn_model::rules::format;

use crate::apply::{Apply, event, save, task};
use crate::error::ApplyError;
use crate::rows::{self, member, service, worker};
use crate::schema::TASKS;
use crate::storage::Rows;
use crate::wording::{EventDetail, RefusalDetail, frozen};

const _: () = assert!((1_000_000 + CLOCK_DRIFT_PPM_MAX) * 10 <= (1_000_000 - CLOCK_DRIFT_PPM_MAX) * 11);

fn lost_from_ms(head: &Head, span: Duration) -> u64 {
    head.cluster_time_ms + with_drift(span.as_millis() as u64)
}

fn with_drift(span_ms: u64) -> u64 {
    (span_ms * 11).div_ceil(10)
}

/// When its timeout has certainly ended a task's attempt. `None` if it has no timeout, or its start was not reported.
fn timed_out_ms(task: &Task) -> Option<u64> {
    let spec = task.spec.as_ref().filter(|spec| spec.timeout_ms > 0)?;
    let attempt = task.attempts.last().filter(|attempt| attempt.started_ms > 0)?;
    let grace_ms = if spec.kill_grace_ms == 0 { KILL_GRACE.as_millis() as u64 } else { spec.kill_grace_ms };
    Some(attempt.started_ms + with_drift(spec.timeout_ms + grace_ms))
}

/// Ends the attempts that have certainly stopped. Returns when the next one will have, or 0.
pub(crate) fn lose_due(apply: &mut Apply<'_>, worker: NodeId) -> Result<u64, Fault> {
    let mut later = Vec::new();
    for id in rows::task::ids_of_worker(&apply.rows, worker)? {
        let Some(mut task) = rows::task::find(&apply.rows, id)?.filter(|task| !service::lasts(task)) else { continue };
        let span = rows::task::disconnect(&task);
        if let Some(attempt) = task.attempts.last_mut().filter(|it| !span.is_zero() && it.lost_from_ms == 0) {
            sometimes!("an attempt outlived its worker's lease");
            attempt.lost_from_ms = lost_from_ms(&apply.head, span);
            save::task(apply, &task)?;
        }
        let timed_out_ms = timed_out_ms(&task).filter(|_| apply.has(format::ENDING_HOLDS)).unwrap_or(u64::MAX);
        if let Some(attempt) = task.attempts.last_mut().filter(|it| timed_out_ms < it.lost_from_ms) {
            attempt.lost_from_ms = timed_out_ms;
            save::task(apply, &task)?;
        }
        if let Some(attempt) = task.attempts.last().filter(|it| it.lost_from_ms > apply.head.cluster_time_ms) {
            later.push(attempt.lost_from_ms);
            continue;
        }
        sometimes!("a lost worker had tasks");
        let has_timed_out = task.attempts.last().is_some_and(|it| it.lost_from_ms == timed_out_ms);
        let exit = if has_timed_out { lost(worker) } else { explain(apply, &task, lost(worker)) };
        task::end_attempt(apply, &mut task, exit)?;
    }
    Ok(later.into_iter().min().unwrap_or(0))
}

fn lost(worker: NodeId) -> Exit {
    Exit { reason: Reason::Lost.into(), message: frozen::task::lease_ended(worker), ..Exit::default() }
}

/// Ends the attempts that are held on a worker. If it returns all the same, it finds them unassigned, and stops them.
pub(crate) fn declare_dead(apply: &mut Apply<'_>, request: &DeclareDead) -> Result<DeclareDeadReply, ApplyError> {
    let id = NodeId(request.worker);
    let Some(row) = worker::find(&apply.rows, id)? else {
        return Err(RefusalDetail::WorkerNotFound { worker: id.0 }.into());
    };
    if !request.uuid.is_empty() {
        // A copy of a data directory has the uuid too, so the worker must also have been removed.
        let former = member::find(&apply.rows, id)?;
        if !former.is_some_and(|it| it.uuid == request.uuid && it.role() == MemberRole::Removed) {
            return Err(RefusalDetail::WorkerNotFound { worker: id.0 }.into());
        }
    } else if row.status() != WorkerStatus::Offline {
        return Err(RefusalDetail::WorkerHasLease { worker: id.0 }.into());
    }
    let mut ended = 0;
    for task in rows::task::ids_of_worker(&apply.rows, id)? {
        let Some(mut task) = rows::task::find(&apply.rows, task)? else { continue };
        if !rows::task::disconnect(&task).is_zero() {
            task::end_attempt(apply, &mut task, lost(id))?;
            ended += 1;
        }
    }
    if ended > 0 {
        let worker = event::worker_title(apply, id)?;
        event::note_node(apply, id.0, EventDetail::WorkerDeclaredDead { worker, attempts: ended })?;
    }
    Ok(DeclareDeadReply { ended })
}

/// The worker has a lease again.
pub(crate) fn on_registered(apply: &mut Apply<'_>, worker: NodeId) -> Result<(), Fault> {
    for id in rows::task::ids_of_worker(&apply.rows, worker)? {
        if let Some(mut task) = rows::task::find(&apply.rows, id)?.filter(rows::task::is_disconnected) {
            if let Some(attempt) = task.attempts.last_mut() {
                attempt.lost_from_ms = 0;
            }
            save::task(apply, &task)?;
        }
    }
    Ok(())
}

/// Starts each wait again, with the longest lease before it: a worker may have renewed its lease after the backup.
pub(crate) fn on_restored(head: &Head, rows: &mut Rows<'_>) -> Result<(), Fault> {
    for worker in worker::all(rows)? {
        for id in rows::task::ids_of_worker(rows, NodeId(worker.id))? {
            let Some(mut task) = rows::task::find(rows, id)?.filter(|task| !rows::task::disconnect(task).is_zero())
            else {
                continue;
            };
            let from_ms = lost_from_ms(head, KEPT_LEASE + rows::task::disconnect(&task));
            if let Some(attempt) = task.attempts.last_mut() {
                attempt.lost_from_ms = from_ms;
            }
            TASKS.put(rows, id, &task)?;
        }
    }
    Ok(())
}

/// Names the setting in the exit of an attempt that ended with its worker's lease.
pub(crate) fn explain(apply: &Apply<'_>, task: &Task, exit: Exit) -> Exit {
    let why = match rows::task::disconnect(task) {
        _ if !apply.has(format::DISCONNECT) || service::lasts(task) || service::has_volume(task) => return exit,
        Duration::ZERO => frozen::task::SET_DISCONNECT.into(),
        span => frozen::task::disconnect_passed(span),
    };
    let message = if exit.message.is_empty() { why } else { format!("{}; {why}", exit.message) };
    Exit { message: rows::task::cut(&message, EXIT_MESSAGE_BYTES_MAX).into(), ..exit }
}
