//! User commands on runs: start, signal, cancel and retry.

use bytes::Bytes;

use super::{append, check_name, check_value, end, find, host, invalid, is_ended, key, put, take};
use crate::error::{Fault, Reject};
use crate::limits::{
    CANCEL_RUNS_MAX, RUN_BYTES_MAX, RUN_ENTRIES_MAX, RUNS_BYTES_MAX, RUNS_LIVE_MAX, WORKFLOW_NAME_BYTES_MAX,
};
use crate::proto::v1::{
    CancelRun, ChangeRun, ChangeRunReply, Run, RunEntry, RunParent, RunState, SignalRun, change_run::Change, run_entry,
};
use crate::state::calendar;
use crate::state::machine::Apply;
use crate::state::table::{self, Table};

type Answer = Result<Result<ChangeRunReply, Reject>, Fault>;

/// Validates a change without reading the state.
///
/// # Errors
/// Names the field that is missing or out of bounds.
pub fn check_change(change: &ChangeRun) -> Result<(), Reject> {
    check_name(&change.workflow, &change.id)?;
    match &change.change {
        None => invalid("change", "missing, or from a newer version than this member's".into()),
        Some(Change::Start(start)) => check_value("input", &start.input),
        Some(Change::Signal(signal)) => {
            let name = &signal.name;
            if !(1..=WORKFLOW_NAME_BYTES_MAX).contains(&name.len()) || name.chars().any(char::is_control) {
                let rule = format!("1 to {WORKFLOW_NAME_BYTES_MAX} bytes, and no control characters");
                return invalid("signal", format!("{name:?}; its name has {rule}"));
            }
            check_value("value", &signal.value)?;
            signal.start.as_ref().map_or(Ok(()), |input| check_value("input", input))
        }
        Some(Change::Cancel(_) | Change::Retry(_)) => Ok(()),
    }
}

/// Applies a user's command; `drawn` is the random key for a run that it starts.
pub(in crate::state) fn change(apply: &mut Apply<'_>, change: &ChangeRun, drawn: &Bytes) -> Answer {
    let (workflow, id) = (&*change.workflow, &*change.id);
    match &change.change {
        Some(Change::Start(it)) => start(apply, (workflow, id), &it.input, drawn, None),
        Some(Change::Signal(it)) => signal(apply, (workflow, id), it, drawn),
        Some(Change::Cancel(it)) => cancel(apply, (workflow, id), it),
        Some(Change::Retry(_)) => retry(apply, (workflow, id)),
        None => Err(Fault::new("the log holds a change of a run that this version does not know; upgrade this member")),
    }
}

fn missing(workflow: &str, id: &str) -> Reject {
    Reject::NotFound(format!("run {workflow}/{id}"))
}

/// Refuses new runs and signals once all journals together have reached `RUNS_BYTES_MAX`.
fn check_room(apply: &Apply<'_>) -> Result<(), Reject> {
    if apply.head.runs_bytes >= RUNS_BYTES_MAX {
        return Err(Reject::LimitReached { what: "the journals of all runs, in bytes,".into(), limit: RUNS_BYTES_MAX });
    }
    Ok(())
}

/// Starts a run, or returns the existing one if this is a retry of its start.
pub(super) fn start(
    apply: &mut Apply<'_>,
    (workflow, id): (&str, &str),
    input: &Bytes,
    drawn: &Bytes,
    parent: Option<RunParent>,
) -> Answer {
    if let Some(run) = find(&apply.rows, workflow, id)? {
        let first: Option<RunEntry> = table::find(&apply.rows, Table::RunEntries, &super::entry_key(run.number, 0))?;
        let is_same = match &parent {
            Some(_) => run.parent == parent,
            None => run.generation > 0 || first.is_some_and(|first| first.value == *input),
        };
        if is_same {
            return Ok(Ok(ChangeRunReply { number: run.number, started: false }));
        }
        let what = if parent.is_some() { "exists already" } else { "exists already, with another input" };
        return Ok(Err(Reject::Conflict(format!("run {workflow}/{id} {what}"))));
    }
    if let Err(reject) = check_room(apply) {
        return Ok(Err(reject));
    }
    if apply.head.runs_live >= RUNS_LIVE_MAX {
        return Ok(Err(Reject::LimitReached { what: "runs that have not ended".into(), limit: RUNS_LIVE_MAX }));
    }
    let Some(version) = host::newest(apply, workflow)? else {
        let what = format!("workflow {workflow} (no host has ever served it)");
        return Ok(Err(Reject::NotFound(what)));
    };
    apply.head.runs_started += 1;
    apply.head.runs_live += 1;
    let mut run = Run {
        number: apply.head.runs_started,
        workflow: workflow.into(),
        id: id.into(),
        version,
        key: drawn.clone(),
        parent,
        started_at_ms: calendar::now(&apply.head).unwrap_or_default().0,
        ..Run::default()
    };
    run.set_state(RunState::Running);
    let kind = run_entry::Kind::Start.into();
    append(apply, &mut run, RunEntry { kind, value: Bytes::copy_from_slice(input), ..RunEntry::default() })?;
    host::place(apply, &mut run)?;
    put(apply, &mut run)?;
    Ok(Ok(ChangeRunReply { number: run.number, started: true }))
}

fn signal(apply: &mut Apply<'_>, (workflow, id): (&str, &str), signal: &SignalRun, drawn: &Bytes) -> Answer {
    if let Err(reject) = check_room(apply) {
        return Ok(Err(reject));
    }
    let mut started = false;
    if let Some(input) = &signal.start
        && find(&apply.rows, workflow, id)?.is_none()
    {
        match start(apply, (workflow, id), input, drawn, None)? {
            Ok(_) => started = true,
            Err(reject) => return Ok(Err(reject)),
        }
    }
    let Some(run) = find(&apply.rows, workflow, id)? else { return Ok(Err(missing(workflow, id))) };
    if is_ended(&run) {
        return Ok(Err(Reject::Conflict(format!("run {workflow}/{id} has ended"))));
    }
    // The last tenth of the journal is reserved for the run's own records.
    if run.entries >= RUN_ENTRIES_MAX / 10 * 9 || run.bytes + signal.value.len() as u64 > RUN_BYTES_MAX / 10 * 9 {
        let what = format!("the journal of {workflow}/{id} is nearly full: {} entries", run.entries);
        return Ok(Err(Reject::Conflict(format!("{what}, {} bytes; it takes no more signals", run.bytes))));
    }
    let Some(mut run) = take(apply, &key(workflow, id))? else { return Ok(Err(missing(workflow, id))) };
    let (kind, name) = (run_entry::Kind::Signal.into(), signal.name.clone());
    let value = Bytes::copy_from_slice(&signal.value);
    append(apply, &mut run, RunEntry { kind, name, value, ..RunEntry::default() })?;
    put(apply, &mut run)?;
    Ok(Ok(ChangeRunReply { number: run.number, started }))
}

/// Appends a cancellation to the journals of a run and its descendants; with `force`, ends them at once.
fn cancel(apply: &mut Apply<'_>, (workflow, id): (&str, &str), cancel: &CancelRun) -> Answer {
    let mut number = None;
    let mut names = vec![(workflow.to_owned(), id.to_owned())];
    for _ in 0..CANCEL_RUNS_MAX {
        let Some((workflow, id)) = names.pop() else { break };
        let Some(mut run) = take(apply, &key(&workflow, &id))? else { continue };
        number = number.or(Some(run.number));
        names.extend(run.children.iter().map(|child| (child.workflow.clone(), child.id.clone())));
        match (is_ended(&run), cancel.force) {
            (true, _) => {}
            (false, true) => {
                run.cancelled = true;
                let entry = RunEntry { error: "cancelled by force".into(), ..RunEntry::default() };
                end(apply, &mut run, RunState::Cancelled, entry)?;
            }
            (false, false) if run.cancelled => {}
            (false, false) => {
                run.cancelled = true;
                append(apply, &mut run, RunEntry { kind: run_entry::Kind::Cancel.into(), ..RunEntry::default() })?;
            }
        }
        put(apply, &mut run)?;
    }
    Ok(number.map(|number| ChangeRunReply { number, started: false }).ok_or_else(|| missing(workflow, id)))
}

/// Resumes a stuck run from its journal.
fn retry(apply: &mut Apply<'_>, (workflow, id): (&str, &str)) -> Answer {
    let Some(mut run) = take(apply, &key(workflow, id))? else { return Ok(Err(missing(workflow, id))) };
    let is_stuck = run.state() == RunState::Stuck;
    if is_stuck {
        run.set_state(RunState::Running);
        (run.trouble, run.losses) = Default::default();
        host::place(apply, &mut run)?;
    }
    put(apply, &mut run)?;
    let answer = ChangeRunReply { number: run.number, started: false };
    Ok(if is_stuck { Ok(answer) } else { Err(Reject::Conflict(format!("run {workflow}/{id} is not stuck"))) })
}
