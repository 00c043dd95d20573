//! Applies the records that workflow hosts report for their runs.

use std::collections::BTreeSet;

use bytes::Bytes;
use cairn_model::error::Fault;
use cairn_model::limits::{RUN_CHILDREN_MAX, RUN_RECORDS_MAX, RUN_TIMERS_MAX, TURN_RUNS_MAX};
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{
    self, PendingCall, RecordRuns, RecordRunsReply, Run, RunEnd, RunEntry, RunHost, RunRecord, RunState,
};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::rules::workflow::{Bounds, child_call_name, is_ended, signals};

use super::dispatch;
use super::effect::{self, Outcome};
use super::end::end;
use super::run::{
    self, append, clear, clear_timers, count_pending, has_large_runs, is_durable, put, set_pending, set_timer, short,
    take,
};
use super::{host, object, overflow, quarantine, signal, space};
use crate::apply::{Apply, older};
use crate::error::{ApplyError, not_found};
use crate::rows::workflow::{self, tail};
use crate::rows::{self, calendar, damage};
use crate::schema::{EntryKey, RUN_ENTRIES, RUN_TIMERS, RUNS, RunKey, TimerKey};
use crate::wording::frozen;

pub(crate) fn record(apply: &mut Apply<'_>, request: &RecordRuns, user: &str) -> Result<RecordRunsReply, ApplyError> {
    let Some(host) =
        rows::workflow::host::find(&apply.rows, request.host)?.filter(|host| !host.gone && host.user == user)
    else {
        return not_found(frozen::noun::host(request.host));
    };
    let mut names = request.records.iter().filter_map(|record| record.run.as_ref());
    if is_durable(apply)
        && let Err(reject) = names.try_for_each(|name| host::check_permission(apply, user, &name.workflow))
    {
        host::leave(apply, host, false)?;
        return Err(reject.into());
    }
    let mut reply = RecordRunsReply::default();
    for record in request.records.iter().take(RUN_RECORDS_MAX) {
        let name = record.run.clone().unwrap_or_default();
        let key = RunKey::new(&name.workflow, &name.id);
        let found = RUNS.get(&apply.rows, &key)?;
        let is_current = |run: &Run| run.host == request.host && run.fence == record.fence && !is_ended(run);
        match found.filter(is_current) {
            None => reply.fenced.push(record.fence),
            Some(run) if let Some(reject) = refusal(apply, &run, &host)? => {
                let mut run = take(apply, &key)?.unwrap_or(run);
                be_stuck(&mut run, &frozen::run::then_retry(&reject));
                put(apply, &mut run)?;
                reply.fenced.push(record.fence);
            }
            Some(run) if let Some((bytes, reject)) = space::shortage(apply, &run, record)? => {
                let mut run = take(apply, &key)?.unwrap_or(run);
                space::wait(apply, &mut run, bytes, &reject)?;
                put(apply, &mut run)?;
                reply.fenced.push(record.fence);
            }
            Some(run) if record.number <= run.recorded => {
                sometimes!("a host said again what was recorded");
            }
            Some(run)
                if rows::workflow::object::is_deployed(&run)
                    && !(has_large_runs(apply) && matches!(record.kind, Some(Said::Release(_)))) =>
            {
                if let (Some(Said::Progress(progress)), RunState::Running) = (&record.kind, run.state()) {
                    let is_over =
                        !object::on_progress(apply, &run, record, progress)?.is_some_and(|it| is_current(&it));
                    if is_over {
                        reply.fenced.push(record.fence);
                    }
                }
            }
            Some(run) => {
                // The effect comes before the run is taken: it may modify any run, including this one.
                let outcome = effect::perform(apply, &run, record, &host)?;
                if matches!(outcome, Outcome::EntryFull) {
                    break;
                }
                // The run's own change may have ended it, and then evicted it.
                if let Some(mut run) = take(apply, &key)? {
                    run.recorded = record.number;
                    space::on_record(apply, &mut run, record)?;
                    if !is_ended(&run) {
                        apply_record(apply, &mut run, record, &host, outcome)?;
                    }
                    put(apply, &mut run)?;
                }
            }
        }
        reply.taken += 1;
    }
    if !request.rooms.is_empty() {
        for room in &request.rooms {
            dispatch::set_room(apply, request.host, room)?;
        }
        dispatch::place_waiting(apply, limit!(TURN_RUNS_MAX))?;
    }
    Ok(reply)
}

/// Why a run cannot go on without an operator.
fn refusal(apply: &Apply<'_>, run: &Run, host: &RunHost) -> Result<Option<String>, Fault> {
    if run.has_large_values && !host.has_large_limits {
        return Ok(Some(frozen::run::host_too_old(&host.label)));
    }
    let subject = Subject::from(run);
    Ok(damage::find(&apply.head, &apply.rows, &subject)?.map(|why| damage::reject(&subject, &why).to_string()))
}

/// The entry that answers a record's call.
pub(super) fn entry(record: &RunRecord, kind: Kind, value: &[u8], error: &str) -> RunEntry {
    let call = record.call;
    let name = record.name.clone();
    let value = Bytes::copy_from_slice(value);
    RunEntry { kind: kind.into(), call, name, value, error: short(error), ..RunEntry::default() }
}

/// Applies a record, and the outcome of its effect, to its run.
fn apply_record(
    apply: &mut Apply<'_>,
    run: &mut Run,
    record: &RunRecord,
    host: &RunHost,
    outcome: Outcome,
) -> Result<(), Fault> {
    let is_status = matches!(record.kind, Some(Said::Waits(_) | Said::StepFailed(_) | Said::Release(_)));
    if let Some(said @ (Said::Change(_) | Said::Child(_) | Said::Operation(_))) = &record.kind {
        run.has_large_values |= run.has_large_limits && said.encoded_len() > Bounds::SMALL.value;
    }
    if !matches!(record.kind, Some(Said::Release(_))) {
        run.due_since_ms = 0;
    }
    if !is_status {
        // The handler has moved, and may have taken signals. Its host reports again when it waits.
        (run.waits_for, run.idle, run.unread_signals) = Default::default();
        if let Some(it) = &mut run.invocation {
            it.is_pinned = true;
        }
    }
    // A host of protocol 0 does not report that a suspect's steps have returned, so any progress counts as that.
    let is_cleared = if host.protocol > 0 { record.is_cleared } else { !is_status };
    if is_cleared {
        quarantine::clear(run);
    }
    let unknown = || Fault::new("the log holds a record that this version does not know; upgrade this member");
    match record.kind.as_ref().ok_or_else(unknown)? {
        Said::Step(step) => {
            run.trouble.clear();
            append(
                apply,
                run,
                RunEntry {
                    attempts: step.attempts,
                    took_ms: step.took_ms,
                    ..entry(record, Kind::Step, &step.value, &step.error)
                },
            )?;
        }
        Said::StepFailed(failed) => note_failure(apply, run, record, failed),
        Said::Change(_) | Said::Child(_) | Said::Task(_) | Said::Operation(_) => {
            effect::conclude(apply, run, record, outcome)?
        }
        Said::Progress(_) => be_stuck(run, frozen::run::RECORD_OF_INVOKER),
        // The result is already in the journal; the workflow host had not seen it yet.
        Said::Sleep(_) if effect::is_answered(apply, run, record)? => {}
        Said::Sleep(sleep) if sleep.closes_signals => {
            append(apply, run, entry(record, Kind::Sleep, signals::CLOSED, ""))?;
        }
        Said::Sleep(sleep) => start_timer(apply, run, record.call, sleep.span_ms, host)?,
        Said::Woken(_) => {
            if let Some(at) = run.timers.iter().position(|timer| timer.call == record.call) {
                let timer = run.timers.remove(at);
                RUN_TIMERS.remove(&mut apply.rows, TimerKey::of(run.number, &timer))?;
            }
            run.pending.retain(|pending| pending.call != record.call || pending.kind() != Kind::Step);
            if run.has_large_limits {
                abandon(apply, run, record.call)?;
            }
        }
        Said::SetAside(it) => {
            sometimes!("a signal was set aside");
            run.signals_set_aside += 1;
            append(apply, run, entry(record, Kind::SetAside, it.place.to_string().as_bytes(), &it.why))?;
        }
        Said::End(it) if it.restart => restart(apply, run, it)?,
        Said::End(it) => {
            let state = match (it.cancelled, it.error.is_empty()) {
                (true, _) => RunState::Cancelled,
                (false, true) => RunState::Succeeded,
                (false, false) => RunState::Failed,
            };
            run.host = 0;
            signal::note_unread(apply, run, record)?;
            let code = if run.invocation.is_some() && !it.error.is_empty() { it.code } else { 0 };
            end(apply, run, state, RunEntry { code, ..entry(record, Kind::End, &it.value, &it.error) })?;
        }
        Said::Stuck(why) => be_stuck(run, why),
        Said::Waits(waits) => {
            note_status(apply, run, record, waits, host);
            signal::note_unread(apply, run, record)?;
        }
        Said::Release(it) => dispatch::release(apply, run, it.lacks_room, record.seen)?,
    }
    if run.state() == RunState::Running
        && !rows::workflow::object::is_deployed(run)
        && let Some(why) = fullness(apply, run)
    {
        let why = frozen::run::journal_full(&why);
        if run.has_large_limits && run.invocation.is_some() {
            return object::fail_at_limit(apply, run, &why);
        }
        be_stuck(run, &why);
    }
    Ok(())
}

/// Stops waiting for a child, a call, a promise or a task, so that it counts against no limit and closes no cycle.
fn abandon(apply: &mut Apply<'_>, run: &mut Run, call: u64) -> Result<(), Fault> {
    let is_it = |it: &mut PendingCall| it.call == call && matches!(it.kind(), Kind::Child | Kind::Answer | Kind::Task);
    let Some(pending) = run.pending.extract_if(.., is_it).last() else { return Ok(()) };
    if pending.kind() == Kind::Task {
        return overflow::unlist_task(apply, run, &pending);
    }
    let callee = object::stop_awaiting(apply, run, &pending)?;
    let may_be =
        |it: &&v1::RunName| Some(*it) == callee.as_ref() || child_call_name(&it.workflow, &it.id) == pending.name;
    for name in run.children.iter().filter(may_be).cloned().collect::<Vec<_>>() {
        // The name of a call is cut, so it may be that of several children.
        let parent = workflow::find(&apply.rows, &name.workflow, &name.id)?.and_then(|child| child.parent);
        if parent.map_or(callee.is_some(), |parent| parent.call == call) {
            overflow::unlist_child(apply, run, &name)?;
        }
    }
    if callee.is_some() {
        // After a reset the handler may await it again, which must not make a second call.
        let error = frozen::run::CALL_ABANDONED.into();
        append(apply, run, RunEntry { kind: pending.kind, call, name: pending.name, error, ..RunEntry::default() })?;
    }
    Ok(())
}

/// The size and the bound of a journal that is full. A cancelled run may compensate in further room, which the results
/// of other runs cannot fill.
pub(super) fn fullness(apply: &Apply<'_>, run: &Run) -> Option<String> {
    let most = Bounds::of(run, apply.head.format);
    let (entries, bytes) = if run.cancelled && has_large_runs(apply) {
        (most.entries * 9 / 4, most.ceiling() + most.bytes / 4)
    } else {
        (most.entries, most.bytes)
    };
    (run.entries >= entries || run.bytes >= bytes)
        .then(|| frozen::run::journal_size(run.entries, run.bytes, entries, bytes))
}

pub(super) fn be_stuck(run: &mut Run, why: &str) {
    run.set_state(RunState::Stuck);
    (run.trouble, run.host) = (short(why), 0);
}

/// Stores a step's failed attempt, so that the next host goes on counting.
fn note_failure(apply: &Apply<'_>, run: &mut Run, record: &RunRecord, failed: &v1::StepFailed) {
    run.trouble = short(&failed.error);
    let is_known = run.pending.iter().any(|pending| pending.call == record.call);
    if is_known || count_pending(run, Kind::Step) < RUN_CHILDREN_MAX {
        let call = record.call;
        let kind = Kind::Step.into();
        let name = record.name.clone();
        set_pending(
            run,
            PendingCall {
                call,
                kind,
                name,
                attempts: failed.attempts,
                retry_at_ms: failed.retry_at_ms,
                began_ms: run::began_ms(apply).saturating_sub(failed.took_ms),
                ..PendingCall::default()
            },
        );
    }
}

fn note_status(apply: &Apply<'_>, run: &mut Run, record: &RunRecord, waits: &v1::Waits, host: &RunHost) {
    if run.waits_for != waits.what {
        run.waits_since_ms = calendar::now(&apply.head).unwrap_or_default().0;
    }
    if host.protocol > 0 {
        run.settled = run.settled.max(record.seen);
        if run.losses > 0 && run.idle && !waits.idle {
            (run.marked, run.is_prime_suspect) = (apply.head.run_changes, false);
        }
    }
    // A new host does not know the errors of its predecessor's attempts.
    if !waits.trouble.is_empty() || count_pending(run, Kind::Step) == 0 {
        run.trouble = short(&waits.trouble);
    }
    if !waits.has_requests {
        run.blocked.clear();
    }
    (run.waits_for, run.idle) = (short(&waits.what), waits.idle);
}

/// Starts the call's timer, unless it is already running.
fn start_timer(apply: &mut Apply<'_>, run: &mut Run, call: u64, span_ms: u64, host: &RunHost) -> Result<(), Fault> {
    if run.timers.iter().any(|timer| timer.call == call) {
        return Ok(());
    }
    if run.timers.len() >= RUN_TIMERS_MAX {
        let why = frozen::run::too_many_sleeps(run.timers.len(), RUN_TIMERS_MAX);
        if host.protocol > 0 {
            effect::defer(run, &why)
        } else {
            be_stuck(run, &why)
        }
        return Ok(());
    }
    set_timer(apply, run, call, span_ms)
}

/// Restarts a run with a new journal, which keeps unconsumed signals and a cancellation that the handler has not had.
fn restart(apply: &mut Apply<'_>, run: &mut Run, end: &RunEnd) -> Result<(), Fault> {
    let mut unused = Vec::new();
    if apply.has(format::CONTAINMENT) {
        let mut listed = BTreeSet::new();
        for place in end.unused.iter().filter(|place| **place < end.seen && listed.insert(**place)) {
            unused.extend(RUN_ENTRIES.get(&apply.rows, EntryKey { run: run.number, position: *place })?);
        }
    } else {
        unused = older::workflow::unused_entries(apply, run, end)?;
    }
    unused.extend(tail(&apply.rows, run, end.seen)?);
    unused.retain(|entry| matches!(entry.kind(), Kind::Signal | Kind::Cancel));
    clear(apply, run)?;
    clear_timers(apply, run, 0)?;
    run.generation += 1;
    run.has_large_values = false;
    if is_durable(apply) {
        // A cancellation still reaches the children.
        while has_large_runs(apply)
            && let Some(child) = run.children.last().cloned()
        {
            overflow::unlist_child(apply, run, &child)?;
        }
        run.cancelled = unused.iter().any(|entry| entry.kind() == Kind::Cancel);
        (run.fence, run.protocol, run.settled, run.signals_set_aside, run.pending, run.trouble) = Default::default();
        quarantine::clear(run);
        if end.upgrade {
            let newest = workflow::host::newest(&apply.rows, &run.workflow)?;
            // A version that no live host serves may have been withdrawn.
            run.version =
                newest.live.or(older::workflow::version_without_host(apply, newest.ever)).unwrap_or(run.version);
        }
    } else {
        run.children.clear();
    }
    let kind = Kind::Start.into();
    append(apply, run, RunEntry { kind, value: Bytes::copy_from_slice(&end.value), ..RunEntry::default() })?;
    for entry in unused {
        append(apply, run, entry)?;
    }
    dispatch::place(apply, run)
}
