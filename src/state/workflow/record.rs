//! Applies the records that workflow hosts report for their runs.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use prost::Message;

use super::change::start;
use super::{
    append, check_name, check_value, clear, clear_timers, derived_key, end, entry_key, invalid, is_ended, key, put,
    take, timer_key,
};
use crate::error::{Context, Fault, Reject};
use crate::limits::{
    RUN_BYTES_MAX, RUN_CHILDREN_MAX, RUN_ENTRIES_MAX, RUN_ERROR_BYTES_MAX, RUN_RECORDS_MAX, RUN_TIMERS_MAX,
    WORKFLOW_NAME_BYTES_MAX,
};
use crate::proto::v1::command::Kind;
use crate::proto::v1::run_record::Kind as Said;
use crate::proto::v1::{
    self, RecordRuns, RecordRunsReply, Run, RunEnd, RunEntry, RunHost, RunParent, RunRecord, RunState, RunTimer,
    StepDone, run_entry,
};
use crate::state::command::{check_kind, is_put_off, refusal, run_one};
use crate::state::kind::traits;
use crate::state::machine::Apply;
use crate::state::table::{self, Table, number_key};
use crate::state::{calendar, task};

/// Validates records without reading the state: every member must be able to apply what enters the log.
///
/// # Errors
/// Names the field that is missing or out of bounds.
pub fn check_records(request: &RecordRuns) -> Result<(), Reject> {
    if request.records.len() > RUN_RECORDS_MAX {
        return invalid("records", format!("{}; at most {RUN_RECORDS_MAX}", request.records.len()));
    }
    request.records.iter().try_for_each(|record| {
        if record.name.len() > WORKFLOW_NAME_BYTES_MAX {
            return invalid("name", format!("{} bytes; at most {WORKFLOW_NAME_BYTES_MAX}", record.name.len()));
        }
        match &record.kind {
            None => invalid("record", "of no kind, or from a newer version than this member's".into()),
            Some(Said::Step(StepDone { value, error, .. }) | Said::End(RunEnd { value, error, .. })) => {
                if error.is_empty() { check_value("value", value) } else { Ok(()) }
            }
            Some(Said::Change(command)) => match v1::Command::decode(command.clone()) {
                Ok(command) if command.kind.is_some() => Ok(()),
                _ => invalid("change", "no command, or from a newer version than this member's".into()),
            },
            Some(Said::Sleep(_) | Said::Child(_) | Said::Stuck(_) | Said::Waits(_) | Said::Woken(_)) => Ok(()),
        }
    })
}

pub(in crate::state) fn record(
    apply: &mut Apply<'_>,
    request: &RecordRuns,
    user: &str,
) -> Result<Result<RecordRunsReply, Reject>, Fault> {
    let host: Option<RunHost> = table::find(&apply.rows, Table::RunHosts, &number_key(request.host))?;
    if host.is_none_or(|host| host.gone || host.user != user) {
        return Ok(Err(Reject::NotFound(format!("host {:016x}", request.host))));
    }
    let mut reply = RecordRunsReply::default();
    for record in request.records.iter().take(RUN_RECORDS_MAX) {
        let name = record.run.clone().unwrap_or_default();
        let key = key(&name.workflow, &name.id);
        let found: Option<Run> = table::find(&apply.rows, Table::Runs, &key)?;
        let is_current = |run: &Run| run.host == request.host && run.fence == record.fence && !is_ended(run);
        match found.filter(is_current) {
            None => reply.fenced.push(record.fence),
            Some(run) if record.number <= run.recorded => {
                sometimes!("a host said again what was recorded");
            }
            Some(run) => {
                if !apply_record(apply, &key, run, record, user)? {
                    break;
                }
            }
        }
        reply.taken += 1;
    }
    Ok(Ok(reply))
}

/// Applies a record and its effects to a run. Returns false if the workflow host must send it again.
fn apply_record(apply: &mut Apply<'_>, key: &[u8], run: Run, record: &RunRecord, user: &str) -> Result<bool, Fault> {
    // Apply the change before loading the run: it may modify any run, including this one.
    let changed = match &record.kind {
        Some(Said::Change(command)) => match change(apply, &run, record.call, command, user)? {
            Some(reply) => Some(reply),
            None => return Ok(false),
        },
        _ => None,
    };
    let gone = || Fault::new("a run is gone that was just there");
    let mut run = take(apply, key)?.ok_or_else(gone)?;
    run.recorded = record.number;
    if is_ended(&run) {
        // The run's own change has ended it.
        put(apply, &mut run)?;
        return Ok(true);
    }
    if !matches!(record.kind, Some(Said::Waits(_))) {
        (run.waits_for, run.losses, run.idle) = Default::default();
    }
    let entry = |kind: run_entry::Kind, value: &Bytes, error: &str| RunEntry {
        kind: kind.into(),
        call: record.call,
        name: record.name.clone(),
        value: Bytes::copy_from_slice(value),
        error: short(error),
        ..RunEntry::default()
    };
    match &record.kind {
        Some(Said::Step(step)) => {
            let entry = RunEntry { attempts: step.attempts, ..entry(run_entry::Kind::Step, &step.value, &step.error) };
            run.trouble.clear();
            append(apply, &mut run, entry)?;
        }
        Some(Said::Change(_)) => {
            let reply = changed.unwrap_or_default().encode_to_vec().into();
            append(apply, &mut run, entry(run_entry::Kind::Change, &reply, ""))?;
        }
        // The result is already in the journal; the workflow host had not seen it yet.
        Some(Said::Sleep(_) | Said::Child(_)) if is_answered(apply, &run, record)? => {}
        Some(Said::Sleep(sleep)) => start_timer(apply, &mut run, record.call, sleep.span_ms)?,
        Some(Said::Woken(_)) => {
            if let Some(at) = run.timers.iter().position(|timer| timer.call == record.call) {
                let timer = run.timers.remove(at);
                apply.rows.remove(Table::RunTimers, &timer_key(timer.due_ms, run.number, timer.call))?;
            }
        }
        Some(Said::Child(child)) => {
            let name = child.run.clone().unwrap_or_default();
            let parent = RunParent {
                name: record.run.clone(),
                number: run.number,
                generation: run.generation,
                call: record.call,
            };
            let started = match check_child(&run, &name, &child.input) {
                Ok(()) => {
                    let drawn = derived_key(&run, record.call);
                    start(apply, (&name.workflow, &name.id), &child.input, &drawn, Some(parent))?
                }
                Err(reject) => Err(reject),
            };
            match started {
                Ok(reply) if reply.started => run.children.push(name),
                // An earlier workflow host started this child.
                Ok(_) => {}
                Err(reject) => {
                    let entry = entry(run_entry::Kind::Child, &Bytes::new(), &reject.to_string());
                    append(apply, &mut run, entry)?;
                }
            }
        }
        Some(Said::End(it)) if it.restart => restart(apply, &mut run, it)?,
        Some(Said::End(it)) => {
            let state = match (it.cancelled, it.error.is_empty()) {
                (true, _) => RunState::Cancelled,
                (false, true) => RunState::Succeeded,
                (false, false) => RunState::Failed,
            };
            run.host = 0;
            end(apply, &mut run, state, entry(run_entry::Kind::End, &it.value, &it.error))?;
        }
        Some(Said::Stuck(why)) => be_stuck(&mut run, why),
        Some(Said::Waits(waits)) => {
            if run.waits_for != waits.what {
                run.waits_since_ms = calendar::now(&apply.head).unwrap_or_default().0;
            }
            (run.waits_for, run.trouble, run.idle) = (short(&waits.what), short(&waits.trouble), waits.idle);
        }
        None => return Err(Fault::new("the log holds a record that this version does not know; upgrade this member")),
    }
    let is_full = run.entries >= RUN_ENTRIES_MAX || run.bytes >= RUN_BYTES_MAX;
    if is_full && run.state() == RunState::Running {
        let (entries, bytes) = (run.entries, run.bytes);
        let most = format!("at most {RUN_ENTRIES_MAX} and {RUN_BYTES_MAX}");
        be_stuck(
            &mut run,
            &format!(
                "its journal has {entries} entries and {bytes} bytes, {most}: have its code use run.restart(input)"
            ),
        );
    }
    put(apply, &mut run)?;
    Ok(true)
}

fn be_stuck(run: &mut Run, why: &str) {
    run.set_state(RunState::Stuck);
    (run.trouble, run.host) = (short(why), 0);
}

/// Truncates a text to `RUN_ERROR_BYTES_MAX`.
fn short(text: &str) -> String {
    task::cut(text, RUN_ERROR_BYTES_MAX).into()
}

fn check_child(run: &Run, name: &v1::RunName, input: &Bytes) -> Result<(), Reject> {
    check_name(&name.workflow, &name.id)?;
    check_value("input", input)?;
    if run.children.len() >= RUN_CHILDREN_MAX {
        return Err(Reject::LimitReached { what: "runs that a run waits for".into(), limit: RUN_CHILDREN_MAX as u64 });
    }
    Ok(())
}

/// Whether the result of a call is in the part of the journal that the workflow host had not seen.
fn is_answered(apply: &Apply<'_>, run: &Run, record: &RunRecord) -> Result<bool, Fault> {
    let unseen =
        (Bound::Included(entry_key(run.number, record.seen)), Bound::Included(entry_key(run.number, u64::MAX)));
    let mut is_answered = false;
    table::each(&apply.rows, Table::RunEntries, unseen, |entry: RunEntry| {
        is_answered |= entry.call == record.call;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(is_answered)
}

/// Applies a run's write in the same log entry as its record. Returns `None` if the entry's budget is used up.
fn change(
    apply: &mut Apply<'_>,
    run: &Run,
    call: u64,
    command: &Bytes,
    user: &str,
) -> Result<Option<v1::Reply>, Fault> {
    let command = v1::Command::decode(command.clone()).context(|| "decode a change that a run makes".into())?;
    let may = |kind: &Kind| {
        let is_change = matches!(
            kind,
            Kind::Put(_)
                | Kind::DeleteRange(_)
                | Kind::Txn(_)
                | Kind::SubmitTask(_)
                | Kind::SubmitWith(_)
                | Kind::ChangeRun(_)
        );
        is_change && traits(kind).has_short_reply
    };
    let reply = match command.kind {
        Some(Kind::ChangeRun(mut change)) => {
            change.key = derived_key(run, call);
            let kind = Kind::ChangeRun(change);
            match check_kind(&kind) {
                Ok(()) => run_one(apply, user, &kind)?,
                Err(reject) => refusal(&reject),
            }
        }
        Some(kind) if may(&kind) => match check_kind(&kind) {
            Ok(()) => run_one(apply, user, &kind)?,
            Err(reject) => refusal(&reject),
        },
        _ => refusal(&Reject::Invalid {
            field: "change".into(),
            why: "a run changes keys, without asking for values, and starts tasks and runs".into(),
        }),
    };
    Ok((!is_put_off(&reply)).then_some(reply))
}

/// Starts the call's timer, unless it is already running.
fn start_timer(apply: &mut Apply<'_>, run: &mut Run, call: u64, span_ms: u64) -> Result<(), Fault> {
    if run.timers.iter().any(|timer| timer.call == call) {
        return Ok(());
    }
    if run.timers.len() >= RUN_TIMERS_MAX {
        be_stuck(run, &format!("it has {} sleeps that are not over; at most {RUN_TIMERS_MAX}", run.timers.len()));
        return Ok(());
    }
    let due_ms = super::steady(apply).0.saturating_add(span_ms);
    run.timers.push(RunTimer { call, due_ms });
    let key = super::key_of(run);
    apply.rows.put(Table::RunTimers, &timer_key(due_ms, run.number, call), &key)
}

/// Restarts a run with a new journal, which keeps unconsumed signals and an unseen cancellation.
fn restart(apply: &mut Apply<'_>, run: &mut Run, end: &v1::RunEnd) -> Result<(), Fault> {
    let mut unused = Vec::new();
    for place in &end.unused {
        let entry: Option<RunEntry> = table::find(&apply.rows, Table::RunEntries, &entry_key(run.number, *place))?;
        unused.extend(entry.filter(|entry| entry.kind() == run_entry::Kind::Signal));
    }
    let range = (Bound::Included(entry_key(run.number, end.seen)), Bound::Included(entry_key(run.number, u64::MAX)));
    table::each(&apply.rows, Table::RunEntries, range, |entry: RunEntry| {
        unused.extend(matches!(entry.kind(), run_entry::Kind::Signal | run_entry::Kind::Cancel).then_some(entry));
        Ok(ControlFlow::Continue(()))
    })?;
    clear(apply, run)?;
    clear_timers(apply, run)?;
    run.children.clear();
    run.generation += 1;
    let kind = run_entry::Kind::Start.into();
    append(apply, run, RunEntry { kind, value: Bytes::copy_from_slice(&end.value), ..RunEntry::default() })?;
    for entry in unused {
        append(apply, run, entry)?;
    }
    super::host::place(apply, run)
}
