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

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{CLOCK_DRIFT_PPM_MAX, EXIT_MESSAGE_BYTES_MAX, KEPT_LEASE};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Exit, Head, Task};
use cairn_model::rules::format;

use crate::apply::{Apply, save, task};
use crate::rows::{self, service, worker};
use crate::schema::TASKS;
use crate::storage::Rows;
use crate::wording::frozen;

const _: () = assert!((1_000_000 + CLOCK_DRIFT_PPM_MAX) * 10 <= (1_000_000 - CLOCK_DRIFT_PPM_MAX) * 11);

fn lost_from_ms(head: &Head, span: Duration) -> u64 {
    head.cluster_time_ms + (span.as_millis() as u64 * 11).div_ceil(10)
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
        if let Some(attempt) = task.attempts.last().filter(|it| it.lost_from_ms > apply.head.cluster_time_ms) {
            later.push(attempt.lost_from_ms);
            continue;
        }
        sometimes!("a lost worker had tasks");
        let message = frozen::task::lease_ended(worker);
        let exit = explain(apply, &task, Exit { reason: Reason::Lost.into(), message, ..Exit::default() });
        task::end_attempt(apply, &mut task, exit)?;
    }
    Ok(later.into_iter().min().unwrap_or(0))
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
