//! Dispatches user commands on runs, and starts and retries runs.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_model::error::{AuthReject, Fault, Reject};
use cairn_model::executor::rows::Start;
use cairn_model::limits::RUNS_LIVE_MAX;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{
    ChangeRun, ChangeRunReply, Invocation, NamespacePermission, Run, RunEntry, RunJob, RunState, StepWorkflow,
    run_entry,
};
use cairn_model::rules::format;

use super::run::{append, put};
use super::{cancel, host, object, pause, reset, retention, settings, signal};
use crate::apply::namespace::account;
use crate::apply::{Apply, older};
use crate::error::{ApplyError, conflict};
use crate::rows::namespace::account::{Delta, Growth};
use crate::rows::workflow::find;
use crate::rows::{self, calendar};
use crate::schema::{EntryKey, RUN_ENTRIES};
use crate::wording::frozen;

/// The length of a W3C trace context.
const TRACE_BYTES_MAX: usize = 55;

/// Applies a user's command.
pub(crate) fn change(apply: &mut Apply<'_>, change: &ChangeRun, user: &str) -> Result<ChangeRunReply, ApplyError> {
    let workflow = &*change.workflow;
    let id = &*change.id;
    let trace = if change.trace.len() <= TRACE_BYTES_MAX { change.trace.clone() } else { String::new() };
    let new = Run { workflow: workflow.into(), id: id.into(), key: change.key.clone(), trace, ..Run::default() };
    match &change.change {
        Some(Change::Start(it)) => start(apply, new, &it.input),
        Some(Change::Signal(it)) => signal::signal(apply, new, it),
        Some(Change::Cancel(it)) => cancel::cancel(apply, workflow, id, it.force),
        Some(Change::Retry(_)) => pause::change(apply, workflow, id, pause::retry),
        Some(Change::Pause(_)) => pause::change(apply, workflow, id, pause::pause),
        Some(Change::Resume(it)) if it.deployment.is_some() && !may_deploy(apply, user, workflow)? => {
            Err(AuthReject::Denied.into())
        }
        Some(Change::Resume(it)) => {
            pause::change(apply, workflow, id, |apply, run| pause::resume(apply, run, it.deployment))
        }
        Some(Change::Reset(it)) => reset::reset(apply, workflow, id, it),
        Some(Change::Delete(_)) => retention::delete(apply, workflow, id),
        None => {
            Err(Fault::new("the log holds a change of a run that this version does not know; upgrade this member")
                .into())
        }
    }
}

fn may_deploy(apply: &Apply<'_>, user: &str, service: &str) -> Result<bool, Fault> {
    let namespace = rows::namespace::account::namespace_of(&apply.rows, service)?;
    Ok(apply.auth.rights(user).and_then(|it| it.in_namespace(Some(&namespace), NamespacePermission::Deploy)).is_ok())
}

/// Starts a run, or returns the existing one if this is a retry of its start. `new` has what the starter knows: name,
/// key, and who waits for it.
pub(super) fn start(apply: &mut Apply<'_>, new: Run, input: &[u8]) -> Result<ChangeRunReply, ApplyError> {
    if let Some(answer) = answer_if_taken(apply, &new, input)? {
        return Ok(answer);
    }
    if retention::checks_first(apply) {
        check_live(apply)?;
        handler_of(apply, &new)?;
    }
    retention::make_room(apply, &new.workflow, Growth::Run(input.len() as u64))?;
    check_live(apply)?;
    let (version, invocation) = handler_of(apply, &new)?;
    let number = begin(apply, Run { version, invocation, ..new }, input)?;
    Ok(ChangeRunReply { number, started: true, is_repeat: false })
}

/// Starts the runs of an executor's command, or none of them. A run that exists with the same input stays as it is.
pub(crate) fn start_all(apply: &mut Apply<'_>, starts: &[Start]) -> Result<(), ApplyError> {
    let mut accepted = Vec::new();
    for Start { workflow, id, input } in starts {
        // The count tells a run from a deleted one of the same name that this entry has started.
        let key = new_key(apply, workflow, &format!("{id} {}", apply.head.runs_started));
        let new = Run { workflow: workflow.clone(), id: id.clone(), key, ..Run::default() };
        if answer_if_taken(apply, &new, input)?.is_some() {
            continue;
        }
        check_live_with(apply, accepted.len() as u64)?;
        let (version, invocation) = handler_of(apply, &new)?;
        accepted.push((Run { version, invocation, ..new }, input));
    }
    // Each run must fit into its namespace beside the earlier ones, which are not counted there yet.
    let mut earlier = BTreeMap::<String, Delta>::new();
    for (run, input) in &accepted {
        let earlier = earlier.entry(rows::namespace::account::namespace_of(&apply.rows, &run.workflow)?).or_default();
        let bytes = input.len() as u64;
        retention::make_room_beside(apply, &run.workflow, Growth::Run(bytes), *earlier)?;
        earlier.add_run(bytes);
    }
    for (run, input) in accepted {
        begin(apply, run, input)?;
    }
    Ok(())
}

/// The answer to a start, if a run has its name already.
fn answer_if_taken(apply: &Apply<'_>, new: &Run, input: &[u8]) -> Result<Option<ChangeRunReply>, ApplyError> {
    let Some(run) = find(&apply.rows, &new.workflow, &new.id)? else { return Ok(None) };
    let first = RUN_ENTRIES.get(&apply.rows, EntryKey { run: run.number, position: 0 })?;
    let is_awaited = new.parent.is_some() || new.job.is_some();
    let is_same = if is_awaited {
        new.parent.is_some() && run.parent == new.parent
    } else {
        run.generation > 0 || first.is_some_and(|first| is_same_input(apply, &first.value, input))
    };
    if is_same {
        return Ok(Some(ChangeRunReply { number: run.number, ..ChangeRunReply::default() }));
    }
    let what = if is_awaited { frozen::run::EXISTS } else { frozen::run::EXISTS_WITH_OTHER_INPUT };
    conflict(frozen::run::conflict(&new.workflow, &new.id, what))
}

/// Executors and typed clients sort the keys of an input, and other starters do not.
fn is_same_input(apply: &Apply<'_>, stored: &[u8], input: &[u8]) -> bool {
    if stored == input {
        return true;
    }
    if !apply.has(format::EXECUTOR_EFFECTS) || stored.len() != input.len() {
        return false;
    }
    let [one, other] = [stored, input].map(serde_json::from_slice::<serde_json::Value>);
    matches!((one, other), (Ok(one), Ok(other)) if one == other)
}

/// Stores and admits a run that has passed all checks. Returns its number.
fn begin(apply: &mut Apply<'_>, new: Run, input: &[u8]) -> Result<u64, Fault> {
    let input = RunEntry { value: Bytes::copy_from_slice(input), ..RunEntry::default() };
    let mut run = create(apply, new, input)?;
    match run.invocation {
        Some(_) => object::started(apply, &mut run, 0)?,
        None => settings::admit(apply, &mut run)?,
    }
    put(apply, &mut run)?;
    Ok(run.number)
}

/// What would handle a new run: a version of a Rust host's workflow, or else the main handler of a deployment.
pub(super) fn handler_of(apply: &Apply<'_>, new: &Run) -> Result<(u32, Option<Invocation>), ApplyError> {
    if let Some(invocation) = object::as_main(apply, new)? {
        return Ok((0, Some(invocation)));
    }
    let version = host::newest(apply, &new.workflow)?.ok_or_else(|| settings::never_served(&new.workflow))?;
    Ok((version, None))
}

/// Numbers a new run, and begins its journal. It is not admitted yet.
pub(super) fn create(apply: &mut Apply<'_>, new: Run, input: RunEntry) -> Result<Run, Fault> {
    apply.head.runs_started += 1;
    apply.head.runs_live += 1;
    let started_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    let mut run = Run { number: apply.head.runs_started, started_at_ms, ..new };
    run.set_state(RunState::Running);
    account::add(apply, &run.workflow, Delta::run(&run))?;
    append(apply, &mut run, RunEntry { kind: run_entry::Kind::Start.into(), ..input })?;
    Ok(run)
}

pub(super) fn check_live(apply: &Apply<'_>) -> Result<(), Reject> {
    check_live_with(apply, 0)
}

/// Checks that one more run may start, after `earlier` ones that are not counted yet.
fn check_live_with(apply: &Apply<'_>, earlier: u64) -> Result<(), Reject> {
    if apply.head.runs_live + earlier >= RUNS_LIVE_MAX {
        return Err(Reject::LimitReached { what: frozen::limit::UNENDED_RUNS.into(), limit: RUNS_LIVE_MAX });
    }
    Ok(())
}

/// Starts the run of a job's step.
pub(crate) fn start_for_job(
    apply: &mut Apply<'_>,
    step: &StepWorkflow,
    id: &str,
    job: RunJob,
) -> Result<(), ApplyError> {
    let key = new_key(apply, &step.name, id);
    let new = Run { workflow: step.name.clone(), id: id.into(), key, job: Some(job), ..Run::default() };
    start(apply, new, step.input.as_bytes()).map(drop)
}

/// The key of a run that apply starts by itself. Apply draws no random numbers, so the time makes the key unique, also
/// after a restore.
fn new_key(apply: &Apply<'_>, workflow: &str, id: &str) -> Bytes {
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    let digest = older::workflow::digest_for_key(apply).unwrap_or(apply.head.rows_digest);
    let seed = format!("{workflow}/{id} {now} {digest}");
    xxhash_rust::xxh3::xxh3_128(seed.as_bytes()).to_be_bytes().to_vec().into()
}
