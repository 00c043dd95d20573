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

use cairn_model::error::{Fault, KvReject, Reject};
use cairn_model::executor::rows::{Context, Rows};
use cairn_model::executor::{check, refusal};
use cairn_model::limits::{EXECUTOR_BYTES_MAX, EXECUTOR_WORK_BYTES_MAX, EXECUTORS_MAX};
use cairn_model::proto::v1::{EnableExecutor, ExecutorReply, ExecutorRequest, ExecutorRow, Head};
use cairn_model::rules::format;
use cairn_model::rules::kv::NoAnswer;

use crate::apply::Apply;
use crate::rows::executor::{enabled_version, find, path};
use crate::rows::{calendar, member};
use crate::schema::EXECUTOR_ROWS;
use crate::wording::frozen;

pub(crate) fn enable(apply: &mut Apply<'_>, enable: &EnableExecutor) -> Result<Result<ExecutorRow, Reject>, Fault> {
    let EnableExecutor { name, version, members } = enable;
    if !member::are_the_servers(&apply.rows, members)? || enabled_version(&apply.head, name) >= *version {
        return Ok(Err(refusal(name, frozen::store::EXECUTOR_OUTDATED)));
    }
    let row = match find(&apply.head, name) {
        Some(row) => ExecutorRow { version: *version, upgraded_at: apply.head.applied_index + 1, ..row.clone() },
        None => ExecutorRow { name: name.clone(), version: *version, ..ExecutorRow::default() },
    };
    sometimes!(row.upgraded_at > 0, "an executor was upgraded");
    store(&mut apply.head, row.clone());
    apply.executors.check_state(&apply.head)?;
    assert!(apply.head.executors.len() <= EXECUTORS_MAX, "a member registers no more");
    Ok(Ok(row))
}

fn store(head: &mut Head, row: ExecutorRow) {
    match head.executors.iter_mut().find(|known| known.name == row.name) {
        Some(known) => *known = row,
        None => head.executors.push(row),
    }
}

/// Applies a command. Its writes reach the state only if it succeeds.
pub(crate) fn run(apply: &mut Apply<'_>, request: &ExecutorRequest, user: &str) -> Result<ExecutorReply, NoAnswer> {
    check(request)?;
    apply.auth.rights(user)?.write(&path(&request.name), b"")?;
    let (executor, row) = apply.executors.resolve(&apply.head, request)?;
    let bytes_before = row.bytes;
    let work_max = apply.budget.left()?.min(EXECUTOR_WORK_BYTES_MAX);
    let now = calendar::now(&apply.head).unwrap_or_default();
    let mut rows = Rows::new(&apply.rows, row, Context { now, user, work_max });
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
    if request.must_not_grow && apply.has(format::SHRINKING_EXECUTORS) && changes.totals.bytes > bytes_before {
        return Err(KvReject::EntryFull.into());
    }
    for (key, value) in &changes.writes {
        EXECUTOR_ROWS.at(EXECUTOR_ROWS.decode_key(key)?).set(&mut apply.rows, value.as_deref())?;
    }
    store(&mut apply.head, changes.totals);
    Ok(reply)
}
