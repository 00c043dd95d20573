//! Executors: state machines of the program that embeds the node.
//!
//! ```text
//!   registered ──(all members have it: the leader proposes)──► enabled ──(all have a higher version)──► upgraded
//! ```
//!
//! The head names the one version of each executor that applies commands, so all members run the same code for an entry.
//! A member that lacks it stops with a fault.
//!
//! Sessions cache replies, which thereby become rows. A reject of a command therefore contains no text from a library or
//! a panic, which may differ between builds. That text goes to the member's log.

use cairn_model::error::{AuthReject, Fault, KvReject, Reject};
use cairn_model::executor::rows::{Changes, Context, Rows, Start};
use cairn_model::executor::{Causes, check, refusal, start_denied};
use cairn_model::limits::{EXECUTOR_BYTES_MAX, EXECUTOR_EVENTS_BYTES_MAX, EXECUTOR_WORK_BYTES_MAX, EXECUTORS_MAX};
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeRun, EnableExecutor, ExecutorReply, ExecutorRequest, ExecutorRow, Head, StartRun};
use cairn_model::rules::kv::NoAnswer;

use crate::apply::{Apply, access, damage, workflow};
use crate::error::ApplyError;
use crate::rows::executor::{enabled_version, event_bytes, find, path};
use crate::rows::{calendar, member};
use crate::schema::{EXECUTOR_EVENTS, EXECUTOR_ROWS, ExecutorEventKey};
use crate::wording::frozen;

pub(crate) fn enable(apply: &mut Apply<'_>, enable: &EnableExecutor) -> Result<ExecutorRow, ApplyError> {
    let EnableExecutor { name, version, members } = enable;
    if !member::are_the_servers(&apply.rows, members)? || enabled_version(&apply.head, name) >= *version {
        return Err(refusal(name, frozen::store::EXECUTOR_OUTDATED).into());
    }
    let row = match find(&apply.head, name) {
        Some(row) => ExecutorRow { version: *version, upgraded_at: apply.head.applied_index + 1, ..row.clone() },
        None => ExecutorRow { name: name.clone(), version: *version, ..ExecutorRow::default() },
    };
    sometimes!(row.upgraded_at > 0, "an executor was upgraded");
    store(&mut apply.head, row.clone());
    apply.executors.check_state(&apply.head)?;
    assert!(apply.head.executors.len() <= EXECUTORS_MAX, "a member registers no more");
    Ok(row)
}

fn store(head: &mut Head, row: ExecutorRow) {
    match head.executors.iter_mut().find(|known| known.name == row.name) {
        Some(known) => *known = row,
        None => head.executors.push(row),
    }
}

/// Applies a command. Its writes, events and runs reach the state together, and only if it succeeds.
pub(crate) fn run(apply: &mut Apply<'_>, request: &ExecutorRequest, user: &str) -> Result<ExecutorReply, ApplyError> {
    check(request)?;
    apply.auth.rights(user)?.write(&path(&request.name), b"")?;
    let (executor, row) = apply.executors.resolve(&apply.head, request)?;
    let bytes_before = row.bytes;
    let work_max = apply.budget.left()?.min(EXECUTOR_WORK_BYTES_MAX);
    let now = calendar::now(&apply.head).unwrap_or_default();
    let entry = apply.head.applied_index + 1;
    let context = Context { now, user, work_max, entry, format: apply.head.format, causes: Causes::Logged };
    let mut rows = Rows::new(&apply.rows, row, context);
    let reply = executor.apply(&mut rows, &request.body);
    let work = rows.work();
    // A fault comes first: the work of a member whose disk has failed differs from that of the others.
    let changes = NoAnswer::in_apply(rows.finish())?;
    apply.budget.spend(work.min(work_max))?;
    let changes = changes?;
    let reply = reply?;
    if reply.is_error {
        return Ok(reply);
    }
    if changes.totals.bytes > EXECUTOR_BYTES_MAX {
        let why = frozen::store::executor_too_large(changes.totals.bytes, EXECUTOR_BYTES_MAX);
        return Err(refusal(&request.name, why).into());
    }
    // No session caches this reply, so the caller's retry succeeds once there is space.
    if request.must_not_grow && adds_bytes(&changes, bytes_before) {
        return Err(KvReject::EntryFull.into());
    }
    // The runs come first, because nothing after them can be refused.
    start_runs(apply, &request.name, &changes.starts, user)?;
    let Changes { writes, events, mut totals, .. } = changes;
    for (key, value) in &writes {
        EXECUTOR_ROWS.at(EXECUTOR_ROWS.decode_key(key)?).set(&mut apply.rows, value.as_deref())?;
    }
    append_events(apply, &mut totals, &events)?;
    store(&mut apply.head, totals);
    Ok(reply)
}

fn adds_bytes(changes: &Changes, rows_before: u64) -> bool {
    let events: u64 = changes.events.iter().map(|event| event.len() as u64).sum();
    !changes.starts.is_empty() || changes.totals.bytes + events > rows_before
}

/// Starts all runs of a command, or none. Each passes the checks of a start by the command's caller.
fn start_runs(apply: &mut Apply<'_>, executor: &str, starts: &[Start], user: &str) -> Result<(), ApplyError> {
    for Start { workflow, id, .. } in starts {
        let change = Some(Change::Start(StartRun::default()));
        let start = ChangeRun { workflow: workflow.clone(), id: id.clone(), change, ..ChangeRun::default() };
        let start = Kind::ChangeRun(start);
        match access::admit(apply, user, &start) {
            Err(ApplyError::Refused(Reject::Auth(AuthReject::Denied))) => {
                return Err(start_denied(executor, workflow, id).into());
            }
            admitted => admitted?,
        }
        damage::admit(apply, &start)?;
    }
    workflow::start_all(apply, starts)
}

/// Stores a command's events, and drops the oldest events beyond the bound. `totals` has their number already.
fn append_events(apply: &mut Apply<'_>, totals: &mut ExecutorRow, events: &[Vec<u8>]) -> Result<(), Fault> {
    let slot = |number| EXECUTOR_EVENTS.at(ExecutorEventKey { executor: &totals.name, number });
    let first = totals.events + 1 - events.len() as u64;
    for (number, event) in (first..).zip(events) {
        slot(number).put(&mut apply.rows, event)?;
        totals.events_bytes += event_bytes(event.len());
    }
    while totals.events_bytes > limit!(EXECUTOR_EVENTS_BYTES_MAX) && totals.events_dropped < totals.events {
        totals.events_dropped += 1;
        let dropped = slot(totals.events_dropped).take(&mut apply.rows)?;
        totals.events_bytes = totals.events_bytes.saturating_sub(dropped.map_or(0, event_bytes));
    }
    Ok(())
}
