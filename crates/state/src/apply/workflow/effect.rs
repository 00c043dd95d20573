//! The records that change more than their run: keys, tasks, executors' rows and other runs. Each effect passes the checks of a client's,
//! and is applied in the same log entry as its record.
//!
//! An effect that is refused for a reason that can pass, such as a quota, a limit or a permission, gets no entry. The
//! run shows why it is blocked, and its host asks again. A host of protocol 0 would not, so its handler gets the error.

use bytes::Bytes;
use cairn_model::error::{AuthReject, Fault, KvReject, Reject};
use cairn_model::error_text::Cause;
use cairn_model::executor::{calls_executor, proposal_denied};
use cairn_model::ids::TaskId;
use cairn_model::limits::RUN_CHILDREN_MAX;
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::{RequestOp, TxnRequest};
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{
    self, PendingCall, Run, RunEntry, RunHost, RunName, RunParent, RunRecord, RunStarter, RunState, Task, TaskPhase,
    reply,
};
use cairn_model::rules::command::check_kind;
use cairn_model::rules::format;
use cairn_model::rules::kind::traits;
use cairn_model::rules::namespace;
use cairn_model::rules::workflow::{check_change_within, check_name, check_value, is_ended, path};
use cairn_model::spans;
use cairn_model::wire::Wire as _;

use super::change::start;
use super::object::{self, Awaited};
use super::record::entry;
use super::reset::reset;
use super::run::{
    self, append, count_pending, derived_key, has_large_runs, is_durable, key_with, put, set_pending, short, take,
    value_max,
};
use super::{kept, overflow};
use crate::apply::{Apply, older};
use crate::command::{self, is_put_off, refusal};
use crate::error::{ApplyError, catch, limit_reached, not_found};
use crate::rows::workflow::{find, has_entry, tail};
use crate::rows::{self, task};
use crate::schema::{RunKey, TASK_WAITERS, TaskWaiterKey};
use crate::wording::frozen;

/// What came of a record's effect.
#[allow(clippy::large_enum_variant)] // there is one at a time, and most are answers
pub(crate) enum Outcome {
    /// It has none, or has had it before.
    Nothing,
    /// This answers the call.
    Answer(RunEntry),
    /// A child runs, whose end answers the call.
    Child(RunName),
    /// A task is there, whose end answers the call.
    Task(TaskId),
    /// An invocation or a promise answers the call.
    Awaiting(Awaited),
    /// Why it has to wait.
    Deferred(String),
    /// The log entry's budget is used up: the host sends the record again.
    EntryFull,
}

/// Carries out a record's effect. `run` is not taken.
pub(super) fn perform(apply: &mut Apply<'_>, run: &Run, record: &RunRecord, host: &RunHost) -> Result<Outcome, Fault> {
    let kind = match &record.kind {
        Some(Said::Change(_)) => Kind::Change,
        Some(Said::Child(_)) => Kind::Child,
        Some(Said::Task(_)) => Kind::Task,
        Some(Said::Operation(_)) => Kind::Answer,
        _ => return Ok(Outcome::Nothing),
    };
    let is_new = host.protocol > 0;
    let is_pending = run.pending.iter().any(|pending| pending.call == record.call && pending.kind() == kind);
    // The answer to a first change cannot have come by itself.
    let may_be_answered = kind != Kind::Change || is_new && record.is_repeat;
    if is_pending || may_be_answered && is_answered(apply, run, record)? {
        return Ok(Outcome::Nothing);
    }
    if is_new && record.yields_to_cancel && run.cancelled {
        sometimes!("an effect gave way to a cancellation");
        return Ok(Outcome::Answer(RunEntry { is_cancelled: true, ..entry(record, kind, &[], "cancelled") }));
    }
    let done = match &record.kind {
        _ if is_new && !record.deferred.is_empty() => return Ok(Outcome::Deferred(record.deferred.clone())),
        _ if !record.deferred.is_empty() => Err(KvReject::NoSpace.into()),
        _ if !record.refused.is_empty() => Err(Reject::Invalid { field: "change".into(), why: short(&record.refused) }),
        Some(Said::Child(child)) => catch(start_child(apply, run, record, child, &host.user))?,
        Some(Said::Task(command)) => catch(start_task(apply, run, record, command, &host.user))?,
        Some(Said::Operation(operation)) => {
            catch(object::operate_for_host(apply, run, (record, operation), &host.user))?
        }
        Some(Said::Change(command)) => {
            let reply = change(apply, run, record.call, command, &host.user)?;
            match rejection(&reply) {
                _ if is_put_off(&reply) => Ok(Outcome::EntryFull),
                Some(reject) if is_new && is_temporary(apply, &reject) => Err(reject),
                // An executor's own error is a reply. All else is repaired by an operator or a deploy, so it ends no run.
                Some(reject) if is_new && is_proposal(apply, command) => Ok(Outcome::Deferred(reject.to_string())),
                _ => Ok(Outcome::Answer(entry(record, kind, &reply.encode_to_vec(), ""))),
            }
        }
        _ => Ok(Outcome::Nothing),
    };
    if let Err(reject @ Reject::Auth(AuthReject::Denied)) = &done
        && is_new
        && apply.has(format::NAMED_PERMISSIONS)
    {
        let roles = apply.auth.rights(&host.user).map(|rights| rights.roles()).unwrap_or_default();
        let needs = frozen::object::role_needs(roles.join(" or "), permission_for(apply, record)?);
        return Ok(Outcome::Deferred(format!("{reject}{needs}")));
    }
    Ok(done.unwrap_or_else(|reject| match kind {
        _ if is_new && is_temporary(apply, &reject) => Outcome::Deferred(reject.to_string()),
        // A service may be deployed after its caller.
        Kind::Answer if matches!(reject, Reject::NotFound(_)) => Outcome::Deferred(reject.to_string()),
        Kind::Change => Outcome::Answer(entry(record, kind, &refusal(&reject).encode_to_vec(), "")),
        Kind::Answer => Outcome::Answer(RunEntry {
            code: rows::workflow::object::code_of(&reject),
            ..entry(record, kind, &[], &reject.to_string())
        }),
        _ => Outcome::Answer(entry(record, kind, &[], &reject.to_string())),
    }))
}

fn is_proposal(apply: &Apply<'_>, command: &Bytes) -> bool {
    apply.has(format::EXECUTOR_EFFECTS) && calls_executor(command)
}

/// The permission that a record's effect needs, in words.
fn permission_for(apply: &Apply<'_>, record: &RunRecord) -> Result<String, Fault> {
    let command = match &record.kind {
        Some(Said::Operation(operation)) => return object::permission_for(apply, operation, namespace::DEFAULT),
        Some(Said::Task(command) | Said::Change(command)) => {
            v1::Command::decode(command.clone()).unwrap_or_default().kind
        }
        _ => None,
    };
    Ok(match command {
        Some(Command::SubmitTask(v1::SubmitTask { spec, .. }) | Command::SubmitWith(v1::SubmitWith { spec, .. })) => {
            frozen::object::deploy_permission(namespace::of(&spec.unwrap_or_default().name))
        }
        Some(Command::RunExecutor(request)) => proposal_denied(&request.name),
        Some(Command::ChangeRun(_)) | None => frozen::object::RUN_PERMISSION.into(),
        Some(_) => frozen::object::KEY_PERMISSION.into(),
    })
}

/// Notes the outcome of an effect in its run, which is taken.
pub(super) fn conclude(
    apply: &mut Apply<'_>,
    run: &mut Run,
    record: &RunRecord,
    outcome: Outcome,
) -> Result<(), Fault> {
    let began_ms = run::began_ms(apply);
    let pending = |kind: Kind| PendingCall {
        began_ms,
        call: record.call,
        kind: kind.into(),
        name: record.name.clone(),
        ..PendingCall::default()
    };
    // A further reset may revoke the cancellation, and the handler then needs the child's kept result.
    let has_yielded = matches!(&outcome, Outcome::Answer(entry) if entry.is_cancelled);
    match outcome {
        Outcome::Nothing | Outcome::EntryFull => return Ok(()),
        Outcome::Deferred(why) => {
            defer(run, &if record.name.is_empty() { why } else { format!("{:?}: {why}", record.name) });
            return Ok(());
        }
        Outcome::Answer(entry) => append(apply, run, entry)?,
        Outcome::Child(name) => {
            if !run.children.contains(&name) {
                run.children.push(name);
            }
            if is_durable(apply) {
                set_pending(run, pending(Kind::Child));
            }
        }
        Outcome::Task(id) => await_task(apply, run, (record.call, &record.name), id)?,
        Outcome::Awaiting(awaited) => {
            let topic = object::note_awaited(apply, run, record.call, awaited)?;
            set_pending(run, PendingCall { topic, ..pending(Kind::Answer) });
        }
    }
    if let Some(Said::Child(v1::StartChild { run: Some(child), .. })) = &record.kind
        && !has_yielded
    {
        kept::remove(apply, run, child)?;
    }
    if record.is_repeat {
        run.blocked.clear();
    }
    Ok(())
}

/// Has a task's end answer a call.
pub(super) fn await_task(
    apply: &mut Apply<'_>,
    run: &mut Run,
    (call, name): (u64, &str),
    id: TaskId,
) -> Result<(), Fault> {
    let waiter = TaskWaiterKey { task: id, run: run.number, call };
    set_pending(
        run,
        PendingCall {
            call,
            kind: Kind::Task.into(),
            name: name.into(),
            task: id.0,
            began_ms: run::began_ms(apply),
            ..PendingCall::default()
        },
    );
    TASK_WAITERS.put(&mut apply.rows, waiter, &RunKey::of(run))
}

/// Tells a run's host to ask again later.
pub(super) fn defer(run: &mut Run, why: &str) {
    sometimes!("an effect of a run had to wait");
    run.blocked = short(why);
    run.deferrals += 1;
}

pub(super) fn rejection(reply: &v1::Reply) -> Option<Reject> {
    match &reply.kind {
        Some(reply::Kind::Rejection(rejection)) => command::reject(rejection),
        _ => None,
    }
}

/// Whether time or an operator can lift a refusal.
pub(super) fn is_temporary(apply: &Apply<'_>, reject: &Reject) -> bool {
    match reject {
        Reject::LimitReached { .. } | Reject::Kv(KvReject::NoSpace | KvReject::Corrupt) => true,
        Reject::Auth(AuthReject::Denied) => true,
        _ if Cause::of_reject(reject) == Some(Cause::QuotaFull) => has_large_runs(apply),
        _ => Cause::of_reject(reject) == Some(Cause::JournalFull),
    }
}

/// Whether the result of a call is in the part of the journal that the workflow host had not seen.
pub(super) fn is_answered(apply: &Apply<'_>, run: &Run, record: &RunRecord) -> Result<bool, Fault> {
    Ok(record.seen < run.entries && has_entry(&apply.rows, run, record.seen, |entry| entry.call == record.call)?)
}

/// The key of the run that a call starts. A reset repeats calls under their numbers, so the key must differ after one.
fn key_of_started(apply: &Apply<'_>, run: &Run, call: u64) -> Bytes {
    let resets = if apply.has(format::CONTAINMENT) { u64::from(run.resets) } else { 0 };
    derived_key(run, resets << 32 | call)
}

/// A child that is started again after a reset gets the key that it had, so its steps keep theirs. Its name tells it from
/// whatever else had the call's number.
fn key_of_child(apply: &Apply<'_>, run: &Run, call: u64, child: &RunName) -> Bytes {
    if !apply.has(format::CHILD_RESULTS) {
        return key_of_started(apply, run, call);
    }
    key_with(run, call, format!("the child {}/{}", child.workflow, child.id).as_bytes())
}

/// The context of a run's span, for the runs that it starts.
pub(super) fn trace_of(apply: &Apply<'_>, run: &Run) -> String {
    if is_durable(apply) && !run.trace.is_empty() { spans::Context::of_run(run).to_string() } else { String::new() }
}

/// Applies a command of a run as its host's user.
pub(super) fn change(
    apply: &mut Apply<'_>,
    run: &Run,
    call: u64,
    command: &Bytes,
    user: &str,
) -> Result<v1::Reply, Fault> {
    let mut command = v1::Command::decode(command.clone()).unwrap_or_default();
    older::fields::drop_newer_fields(apply, &mut command);
    let kind = match command.kind {
        Some(Command::ChangeRun(change)) if !matches!(change.change, Some(Change::Reset(_) | Change::Delete(_))) => {
            Command::ChangeRun(v1::ChangeRun {
                key: key_of_started(apply, run, call),
                trace: trace_of(apply, run),
                ..change
            })
        }
        Some(
            kind @ (Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::SubmitTask(_)
            | Command::SubmitWith(_)),
        ) if traits(&kind).has_short_reply => kind,
        Some(kind @ Command::RunExecutor(_)) if apply.has(format::EXECUTOR_EFFECTS) => kind,
        // A deployment has no client of its own to read a key with.
        Some(Command::Txn(txn)) if rows::workflow::object::is_deployed(run) && reads_one_key(&txn) => Command::Txn(txn),
        _ => {
            let why = frozen::run::CHANGE_UNSUPPORTED.into();
            return Ok(refusal(&Reject::Invalid { field: "change".into(), why }));
        }
    };
    let checked = match &kind {
        Command::ChangeRun(change) => check_change_within(change, value_max(apply)),
        kind => check_kind(kind),
    };
    match checked {
        Ok(()) => (apply.dispatch)(apply, user, &kind),
        Err(reject) => Ok(refusal(&reject)),
    }
}

fn reads_one_key(txn: &TxnRequest) -> bool {
    let is_one =
        |it: &RequestOp| matches!(&it.request, Some(Request::RequestRange(range)) if range.range_end.is_empty());
    txn.compare.is_empty() && txn.failure.is_empty() && matches!(&txn.success[..], [only] if is_one(only))
}

fn start_child(
    apply: &mut Apply<'_>,
    run: &Run,
    record: &RunRecord,
    child: &v1::StartChild,
    user: &str,
) -> Result<Outcome, ApplyError> {
    let name = child.run.clone().unwrap_or_default();
    check_name(&name.workflow, &name.id).and_then(|()| check_value("input", &child.input, value_max(apply)))?;
    let parent =
        RunParent { name: record.run.clone(), number: run.number, generation: run.generation, call: record.call };
    let starter = RunStarter { number: run.number, generation: run.generation, resets: run.resets };
    if is_durable(apply) {
        match find(&apply.rows, &name.workflow, &name.id)? {
            // An earlier host has started it. It must not count against the limit again.
            Some(found) if found.parent.as_ref() == Some(&parent) => return Ok(Outcome::Child(name)),
            Some(found) if is_from_before_reset(&found, &starter) => {
                return adopt(apply, record, name, parent, starter);
            }
            _ => {}
        }
        if let Some(result) = kept::find(apply, run, &name)? {
            return Ok(Outcome::Answer(entry(record, Kind::Child, &result.value, "")));
        }
        let permitted = apply.auth.rights(user).and_then(|rights| rights.write(&path(&name.workflow, &name.id), b""));
        permitted?;
    }
    if run.children.len() >= RUN_CHILDREN_MAX {
        return limit_reached(frozen::limit::AWAITED_RUNS, RUN_CHILDREN_MAX as u64);
    }
    let may_repeat = apply.has(format::CHILD_RESULTS) && (run.resets > 0 || run.salt > 0);
    let new = Run {
        salt: if may_repeat { apply.head.runs_started + 1 } else { 0 },
        workflow: name.workflow.clone(),
        id: name.id.clone(),
        key: key_of_child(apply, run, record.call, &name),
        parent: Some(parent),
        starter: is_durable(apply).then_some(starter),
        trace: trace_of(apply, run),
        ..Run::default()
    };
    Ok(if start(apply, new, &child.input)?.started { Outcome::Child(name) } else { Outcome::Nothing })
}

fn is_from_before_reset(child: &Run, now: &RunStarter) -> bool {
    let is_earlier =
        |it: &RunStarter| (it.number, it.generation) == (now.number, now.generation) && it.resets < now.resets;
    child.starter.as_ref().is_some_and(is_earlier) && child.parent.as_ref().is_none_or(|parent| parent.call == 0)
}

/// Lets a call wait for the child that it had before its run was reset. A child that has failed or was cancelled starts
/// over.
fn adopt(
    apply: &mut Apply<'_>,
    record: &RunRecord,
    name: RunName,
    parent: RunParent,
    starter: RunStarter,
) -> Result<Outcome, ApplyError> {
    let found = find(&apply.rows, &name.workflow, &name.id)?;
    if found.is_some_and(|child| matches!(child.state(), RunState::Failed | RunState::Cancelled)) {
        reset(apply, &name.workflow, &name.id, &v1::ResetRun { name: String::new(), call: 1 })?;
    }
    let Some(mut child) = take(apply, &RunKey::new(&name.workflow, &name.id))? else { return Ok(Outcome::Nothing) };
    child.starter = Some(starter);
    let outcome = if is_ended(&child) {
        let end = tail(&apply.rows, &child, child.entries - 1)?.pop().unwrap_or_default();
        Outcome::Answer(entry(record, Kind::Child, &end.value, &end.error))
    } else {
        child.parent = Some(parent);
        Outcome::Child(name)
    };
    put(apply, &mut child)?;
    Ok(outcome)
}

pub(super) fn start_task(
    apply: &mut Apply<'_>,
    run: &Run,
    record: &RunRecord,
    command: &Bytes,
    user: &str,
) -> Result<Outcome, ApplyError> {
    if count_pending(run, Kind::Task) >= RUN_CHILDREN_MAX {
        return limit_reached(frozen::limit::AWAITED_TASKS, RUN_CHILDREN_MAX as u64);
    }
    let no_task = || Reject::Invalid { field: "task".into(), why: frozen::run::SUBMITS_NO_TASK.into() };
    if !v1::Command::decode(command.clone()).is_ok_and(|it| matches!(it.kind, Some(Command::SubmitWith(_)))) {
        return Err(no_task().into());
    }
    let reply = change(apply, run, record.call, command, user)?;
    let Some(reply::Kind::SubmitTask(submitted)) = &reply.kind else {
        return Err(rejection(&reply).unwrap_or_else(no_task).into());
    };
    // With `once`, it may be an earlier task.
    match task::find(&apply.rows, TaskId(submitted.id))? {
        None => not_found(frozen::noun::task(submitted.id)),
        Some(task) if task::is_ended(&task) => Ok(Outcome::Answer(entry(record, Kind::Task, &result_of(&task), ""))),
        Some(task) => Ok(Outcome::Task(TaskId(task.id))),
    }
}

/// The JSON of `workflow::TaskResult`.
fn result_of(task: &Task) -> Vec<u8> {
    #[derive(serde::Serialize)]
    struct Ended {
        id: u64,
        succeeded: bool,
        exit_code: Option<i32>,
        message: String,
    }
    let exit = task.attempts.last().and_then(|attempt| attempt.exit.clone()).unwrap_or_default();
    let message = if task.phase() == TaskPhase::Stopped { "stopped".into() } else { exit.message };
    let ended = Ended { id: task.id, succeeded: task.phase() == TaskPhase::Succeeded, exit_code: exit.code, message };
    serde_json::to_vec(&ended).expect("plain fields become JSON")
}

/// Answers the calls that wait for a task.
pub(crate) fn on_task_ended(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    if apply.head.workflows == 0 || !is_durable(apply) {
        return Ok(());
    }
    for waiter in TASK_WAITERS.under(TaskId(task.id)).take(&apply.rows, usize::MAX)? {
        waiter.slot.remove(&mut apply.rows)?;
        let call = waiter.key()?.call;
        let Some(mut run) = take(apply, &waiter.value)? else { continue };
        if !is_ended(&run) {
            overflow::relist_task(apply, &mut run, call, task.id)?;
        }
        // The run may have ended, restarted or been reset since.
        if !is_ended(&run) && run.pending.iter().any(|pending| (pending.call, pending.task) == (call, task.id)) {
            sometimes!("a run got the result of a task");
            answer_task(apply, &mut run, call, task)?;
        }
        put(apply, &mut run)?;
    }
    Ok(())
}

/// Answers the calls whose tasks have ended while the run had.
pub(super) fn catch_up_on_tasks(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    for PendingCall { call, task: id, .. } in run.pending.clone() {
        match task::find(&apply.rows, TaskId(id))? {
            Some(task) if task::is_ended(&task) => answer_task(apply, run, call, &task)?,
            Some(_) => {}
            None => {
                let error = Reject::NotFound(frozen::noun::task(id)).to_string();
                append(apply, run, RunEntry { kind: Kind::Task.into(), call, error, ..RunEntry::default() })?;
            }
        }
    }
    Ok(())
}

fn answer_task(apply: &mut Apply<'_>, run: &mut Run, call: u64, task: &Task) -> Result<(), Fault> {
    let is_cancelled = run.protocol > 0 && run.cancelled && task.phase() == TaskPhase::Stopped;
    let kind = Kind::Task.into();
    let value = result_of(task).into();
    append(apply, run, RunEntry { kind, call, value, is_cancelled, ..RunEntry::default() })
}
