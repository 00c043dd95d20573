//! The records of attempts at deployments.
//!
//! An SDK replays its commands as well as their results, so the journal has both. Each attempt has its own fencing
//! token: its last record takes a new one, and whatever it sends later changes nothing.
//!
//! ```text
//!   due ──► attempt ──(result, or a limit)──► ended
//!    ▲         ├──(suspended)──► idle ──(any new entry)──► due
//!    │         ├──(failed, or an operation must wait)──► idle ──(its timer, a cancellation, an operator)──► due
//!    └─(retry)─┴──(out of attempts, or paused)──► stuck
//! ```

use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::error::{Fault, KvReject, Reject};
use cairn_model::limits::{RUN_CHILDREN_MAX, STACK_TRACE_BYTES_MAX};
use cairn_model::proto::v1::attempt_progress::{Crash, End};
use cairn_model::proto::v1::operation::Kind;
use cairn_model::proto::v1::{AttemptProgress, Operation, Run, RunEntry, RunRecord, RunState, run_entry};
use cairn_model::rules::auth::Principal;
use cairn_model::rules::workflow::object::{
    BUILT_IN, OWN_TIMER, check_operation, check_outcome, failure, id_of, is_deployed,
};
use cairn_model::rules::workflow::{self, is_ended};
use cairn_model::wire::Wire as _;

use super::operate::{self, Actor, Done};
use super::{directory, entry_of, invocation, share, value};
use crate::apply::workflow::dispatch::{self, Preference};
use crate::apply::workflow::end::end;
use crate::apply::workflow::record::{be_stuck, fullness};
use crate::apply::workflow::run::{self, append, derived_key, has_large_runs, put, set_timer, short, take, value_max};
use crate::apply::workflow::{effect, host, overflow, pause, quarantine, space};
use crate::apply::{Apply, older};
use crate::error::{ApplyError, catch, conflict};
use crate::rows::workflow::has_entry;
use crate::rows::workflow::object::{CANCELLED, OVER_LIMIT, permission_to_call};
use crate::rows::{self, calendar, task};
use crate::schema::RunKey;
use crate::wording::frozen;

/// The pauses before an operation that had to wait is tried again.
const BLOCKED: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// Applies a record. The run is current, and is not taken. Returns it as it is afterwards, unless its own
/// operations have ended and evicted it.
pub(crate) fn on_progress(
    apply: &mut Apply<'_>,
    run: &Run,
    record: &RunRecord,
    progress: &AttemptProgress,
) -> Result<Option<Run>, Fault> {
    let key = RunKey::of(run);
    let Some(mut run) = take(apply, &key)? else { return Ok(None) };
    run.recorded = record.number;
    run.due_since_ms = 0;
    space::on_record(apply, &mut run, record)?;
    let deployment = rows::workflow::object::directory::deployment(&apply.rows, run.version)?.unwrap_or_default();
    let principal = Principal::Deployment { id: deployment.id.into(), role: &deployment.role };
    let user = if deployment.role.is_empty() { None } else { Some(principal.name()) };
    let actor = Actor { user, namespace: Some(deployment.namespace.clone()) };
    let mut refused = None;
    for operation in &progress.operations {
        let checked = check(apply, &run, record, operation).and(catch(share::check(apply, &run.workflow, false))?);
        let reaches_runs = checked.is_ok() && operate::reaches_runs(operation);
        if reaches_runs {
            put(apply, &mut run)?;
        }
        let done = match checked {
            Ok(()) => catch(operate::perform(apply, &run, operation, (&actor, run.entries)))?
                .or_else(|reject| cancelled_call(&run, operation).ok_or(reject)),
            Err(reject) => Err(reject),
        };
        if reaches_runs {
            let Some(taken) = take(apply, &key)? else { return Ok(None) };
            run = taken;
        }
        match done {
            _ if is_ended(&run) => return put(apply, &mut run).map(|()| Some(run)),
            Ok(done) => note(apply, &mut run, operation, done)?,
            Err(reject) => refused = Some((operation, reject)),
        }
        if refused.is_some() {
            break;
        }
    }
    match (refused, &progress.end) {
        (Some((operation, reject)), _) => refuse(apply, &mut run, operation, &reject)?,
        (None, Some(ended)) => {
            let it = invocation(&mut run);
            it.needed = progress.needed.clone().filter(|needed| needed.calls.len() <= RUN_CHILDREN_MAX);
            it.stack_trace = task::cut(&progress.stack_trace, STACK_TRACE_BYTES_MAX).into();
            finish(apply, &mut run, record, ended)?;
        }
        (None, None) => {}
    }
    if run.is_paused && run.state() == RunState::Running && run.fence != record.fence {
        pause::take_effect(apply, &mut run);
    }
    share::count(apply, &mut run)?;
    put(apply, &mut run).map(|()| Some(run))
}

fn check(apply: &Apply<'_>, run: &Run, record: &RunRecord, operation: &Operation) -> Result<(), Reject> {
    let invalid = |field: &str, why| Err(Reject::Invalid { field: field.into(), why });
    match &operation.kind {
        _ if let Some(why) = fullness(apply, run) => invalid("journal", why),
        Some(Kind::Sleep(_)) if let Some(reject) = older::workflow::refusal_of_sleep(apply, run) => Err(reject),
        // A call that is under way may go on, and so may free space.
        Some(Kind::Call(_)) if !record.deferred.is_empty() => Err(KvReject::NoSpace.into()),
        _ => check_operation(operation, value_max(apply)),
    }
}

/// The answer to a call that was cancelled while it could not start. An SDK would wait for its id, to cancel it.
fn cancelled_call(run: &Run, operation: &Operation) -> Option<Done> {
    let is_awaited = matches!(&operation.kind, Some(Kind::Call(call)) if !call.is_send);
    (is_awaited && run.invocation.as_ref()?.is_wait_cancelled).then(|| Done {
        id: Some(id_of(&derived_key(run, run.entries))),
        answer: Some(failure(CANCELLED, "canceled")),
        awaits: None,
    })
}

/// Adds an operation and its answers to the journal.
fn note(apply: &mut Apply<'_>, run: &mut Run, operation: &Operation, done: Done) -> Result<(), Fault> {
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    let it = invocation(run);
    let attempts = if matches!(operation.kind, Some(Kind::StepResult(_))) { it.failures + 1 } else { 0 };
    (it.is_pinned, it.failures, it.progress_ms) = (true, 0, now);
    (it.is_wait_cancelled, it.stack_trace, it.needed) = Default::default();
    (run.trouble, run.blocked, run.deferrals) = Default::default();
    if attempts > 0 {
        clear_crashes(run);
    }
    let mut stored = operation.clone();
    let mut id_answer = 0;
    let mut answer = done.answer;
    match &mut stored.kind {
        Some(Kind::Call(call)) => {
            (call.command, call.refused, id_answer) = (Default::default(), String::new(), call.id_answer);
            if call.is_send {
                answer = None;
            }
        }
        Some(Kind::Sleep(sleep)) => set_timer(apply, run, operation.answer, sleep.span_ms)?,
        _ => {}
    }
    if !matches!(stored.kind, Some(Kind::StepResult(_))) {
        let kind = run_entry::Kind::Command.into();
        let value = stored.encode_to_vec().into();
        append(apply, run, RunEntry { kind, value, ..RunEntry::default() })?;
    }
    let answers = [done.id.map(|id| (id_answer, value(id))), answer.map(|answer| (operation.answer, answer))];
    for (call, outcome) in answers.into_iter().flatten() {
        append(apply, run, RunEntry { attempts, ..entry_of(apply, run_entry::Kind::Answer, call, &outcome) })?;
    }
    if let Some(awaited) = done.awaits {
        operate::note_awaited(apply, run, operation.answer, awaited)?;
    }
    overflow::trim(apply, run)
}

/// Ends an attempt whose operation was refused. The journal does not have that operation, so the next attempt repeats it.
fn refuse(apply: &mut Apply<'_>, run: &mut Run, operation: &Operation, reject: &Reject) -> Result<(), Fault> {
    let mut why = format!("{}: {reject}", workflow::operation_text(operation));
    if let (Reject::Auth(_), Some(deployment)) =
        (reject, rows::workflow::object::directory::deployment(&apply.rows, run.version)?)
    {
        why += &match &*deployment.role {
            "" => frozen::object::DEPLOYMENT_HAS_NO_ROLE.into(),
            role => frozen::object::role_needs(role, permission_for(apply, operation, &deployment.namespace)?),
        };
    }
    // An operator can give the built-in service the role that it lacks.
    if has_large_runs(apply) && matches!(reject, Reject::Invalid { field, .. } if field != "call") {
        return fail_at_limit(apply, run, &why);
    }
    // A service may be deployed after its caller.
    if !effect::is_temporary(apply, reject) && !matches!(reject, Reject::NotFound(_) | Reject::Kv(KvReject::EntryFull))
    {
        be_stuck(run, &why);
        return Ok(());
    }
    let pause_ms = BLOCKED.nth(run.deferrals.try_into().unwrap_or(u32::MAX)).as_millis() as u64;
    effect::defer(run, &why);
    rest(apply, run, Some(pause_ms))
}

/// Ends a call that no retry could take further. Its callers get the reason, and its object is free.
pub(crate) fn fail_at_limit(apply: &mut Apply<'_>, run: &mut Run, why: &str) -> Result<(), Fault> {
    end(apply, run, RunState::Failed, entry_of(apply, run_entry::Kind::End, 0, &failure(OVER_LIMIT, why)))
}

/// The permission that an operation needs, in words.
pub(crate) fn permission_for(apply: &Apply<'_>, operation: &Operation, namespace: &str) -> Result<String, Fault> {
    let call = if let Some(Kind::Call(call)) = &operation.kind { call.invoke.as_ref() } else { None };
    Ok(match call.and_then(|it| it.target.as_ref()) {
        Some(it) if it.service != BUILT_IN => {
            permission_to_call(it, rows::workflow::object::directory::service(&apply.rows, &it.service)?.as_ref())
        }
        Some(it) if ["task", "submit"].contains(&&*it.handler) => frozen::object::deploy_permission(namespace),
        Some(_) => frozen::object::KEY_PERMISSION.into(),
        None => frozen::object::RUN_PERMISSION.into(),
    })
}

fn finish(apply: &mut Apply<'_>, run: &mut Run, record: &RunRecord, ended: &End) -> Result<(), Fault> {
    match ended {
        End::Result(outcome) if let Err(reject) = check_outcome(frozen::noun::RESULT, outcome, value_max(apply)) => {
            if has_large_runs(apply) {
                fail_at_limit(apply, run, &reject.to_string())?
            } else {
                be_stuck(run, &reject.to_string())
            }
        }
        End::Result(outcome) => {
            let state = match outcome.code {
                0 => RunState::Succeeded,
                CANCELLED if run.cancelled => RunState::Cancelled,
                _ => RunState::Failed,
            };
            run.host = 0;
            end(apply, run, state, entry_of(apply, run_entry::Kind::End, 0, outcome))?;
        }
        End::Stuck(why) => be_stuck(run, why),
        End::Failed(failure) => {
            invocation(run).failures += u32::from(!failure.is_unsent);
            run.trouble = short(&failure.why);
            if failure.is_undelivered && apply.has(cairn_model::rules::format::SUSPICION) {
                sometimes!("a call left a member that could not deliver it");
                dispatch::place_with(apply, run, Preference::Avoiding(run.host))?;
            }
            if failure.crash() != Crash::None {
                quarantine::count_crash(run, failure.crash());
                if workflow::is_on_trial(run) {
                    dispatch::place(apply, run)?;
                }
            }
            rest(apply, run, Some(failure.pause_ms))?;
            note_wait(apply, run, frozen::noun::NEXT_ATTEMPT);
            // The handler may have failed before it heard of a cancellation, which must not wait out the pause.
            let is_cancel = |entry: &RunEntry| entry.kind() == run_entry::Kind::Cancel;
            if run.cancelled && has_large_runs(apply) && has_entry(&apply.rows, run, record.seen, is_cancel)? {
                wake(apply, run)?;
            }
        }
        End::Suspended(what) => {
            rest(apply, run, None)?;
            clear_crashes(run);
            run.trouble.clear();
            let is_news = |entry: &RunEntry| entry.kind() != run_entry::Kind::Command;
            run.idle = record.seen >= run.entries || !has_entry(&apply.rows, run, record.seen, is_news)?;
            sometimes!(!run.idle, "an answer came while its run was suspending");
            note_wait(apply, run, if run.idle { what } else { "" });
        }
    }
    Ok(())
}

/// The process has survived a step of the call, or the whole attempt.
fn clear_crashes(run: &mut Run) {
    if invocation(run).crashes > 0 {
        quarantine::clear(run);
    }
}

fn note_wait(apply: &Apply<'_>, run: &mut Run, what: &str) {
    (run.waits_for, run.waits_since_ms) = (short(what), calendar::now(&apply.head).unwrap_or_default().0);
}

/// Ends the attempt. The next is due after a pause, or else when the journal gains an entry.
fn rest(apply: &mut Apply<'_>, run: &mut Run, pause_ms: Option<u64>) -> Result<(), Fault> {
    host::fence(apply, run);
    (run.idle, invocation(run).wants_suspension) = (true, false);
    run::clear_timers(apply, run, OWN_TIMER)?;
    if let Some(pause_ms) = pause_ms {
        set_timer(apply, run, OWN_TIMER, pause_ms)?;
    }
    Ok(())
}

/// A stuck run goes on. Unless it was only paused, it has all its attempts again.
pub(crate) fn on_resumed(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if !is_deployed(run) {
        return Ok(());
    }
    run.idle = false;
    if !run.is_paused {
        invocation(run).failures = 0;
    }
    // Only an operator has a journal replayed on other code.
    invocation(run).is_pinned &=
        rows::workflow::object::directory::service_at(&apply.rows, &run.workflow, run.version)?.is_some();
    follow_service(apply, run)
}

/// Moves a call to a deployment, or with 0 to the one that gets new calls. Returns false if it is there already.
pub(crate) fn move_to(apply: &mut Apply<'_>, run: &mut Run, to: u32) -> Result<bool, ApplyError> {
    if !is_deployed(run) {
        return conflict(frozen::object::HAS_NO_DEPLOYMENT);
    }
    let service = rows::workflow::object::directory::service_at(&apply.rows, &run.workflow, to)?
        .filter(|it| it.is_deployed)
        .unwrap_or_default();
    let is_executing = run.host > 0 && !run.idle && !run.is_paused && run.trouble.is_empty();
    let it = invocation(run);
    let has_handler = rows::workflow::object::directory::handler_of(&service, &it.handler)
        .is_ok_and(|found| found.access == it.access);
    let name = if to == 0 { frozen::noun::LATEST_DEPLOYMENT.into() } else { frozen::noun::deployment(to) };
    let target =
        if has_handler { rows::workflow::object::directory::deployment(&apply.rows, service.version)? } else { None };
    match target {
        None => {
            return conflict(frozen::object::move_lacks_handler(&name, &it.handler));
        }
        Some(found) if found.is_standby => {
            return conflict(frozen::object::move_to_standby(&name));
        }
        Some(found) if found.id == run.version => return Ok(false),
        Some(_) if is_executing => return conflict(frozen::object::MOVE_IN_STEP),
        Some(_) => {}
    }
    (invocation(run).is_pinned, invocation(run).failures) = (true, 0);
    directory::pin(apply, run, run.version, service.version)?;
    run.version = service.version;
    if run.host > 0 {
        host::fence(apply, run);
    }
    // A journal that does not suit the code shows at once, while the old deployment is still there.
    wake(apply, run)?;
    Ok(true)
}

/// A run's deployment is removed. Unless the run is pinned, the one that gets new calls takes it.
pub(super) fn on_orphaned(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if run.host > 0 {
        host::fence(apply, run);
    }
    if invocation(run).is_pinned || run.state() == RunState::Stuck {
        space::stop_waiting(apply, run)?;
        let why = frozen::object::deployment_removed(run.version);
        be_stuck(run, &why);
        return Ok(());
    }
    (run.idle, run.waits_for) = Default::default();
    follow_service(apply, run)
}

/// Makes a run's next attempt due.
pub(crate) fn wake(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if is_deployed(run) && run.idle {
        (run.idle, run.waits_for) = Default::default();
        follow_service(apply, run)?;
    }
    Ok(())
}

/// Moves a run to the deployment that gets its service's new calls, unless it is pinned.
pub(super) fn follow_service(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if invocation(run).is_pinned {
        return Ok(());
    }
    if let Some(current) =
        rows::workflow::object::directory::service(&apply.rows, &run.workflow)?.filter(|it| it.is_deployed)
    {
        directory::pin(apply, run, run.version, current.version)?;
        run.version = current.version;
    }
    Ok(())
}
