//! What a handler asks of the cluster: its state and promises, calls, signals, and the built-in service.
//!
//! An operation may change any run, its own included, so none is taken meanwhile. It changes nothing if it is refused.

use bytes::Bytes;
use cairn_model::error::{AuthReject, Fault, KvReject, Reject};
use cairn_model::error_text::Cause;
use cairn_model::ids::TaskId;
use cairn_model::limits::RUN_CHILDREN_MAX;
use cairn_model::proto::v1::operation::{Attach, Call, Kind};
use cairn_model::proto::v1::{
    CallOutcome, ChangeRunReply, DurableService, HandlerAccess, Operation, Run, RunEntry, RunName, RunRecord,
    SignalInvocation, run_entry,
};
use cairn_model::rules::workflow::object::{
    BUILT_IN, CANCEL_SIGNAL, check_bytes, check_invoke_within, check_signal, failure, id_of, is_deployed,
};
use cairn_model::rules::workflow::{is_ended, path};
use cairn_model::wire::Wire as _;

use super::invoke::{Origin, invoke, run_key};
use super::{entry_of, results, store, value};
use crate::apply::Apply;
use crate::apply::workflow::effect::{self, Outcome};
use crate::apply::workflow::run::{append, derived_key, has_large_runs, put, take, value_max};
use crate::apply::workflow::{cancel, retention, signal};
use crate::command::is_put_off;
use crate::error::{ApplyError, catch, invalid, limit_reached};
use crate::rows::auth::Auth;
use crate::rows::namespace::account::Growth;
use crate::rows::workflow::object::{self, ALREADY_INVOKED, code_of};
use crate::rows::{self, namespace};
use crate::schema::{Object, RUNS, Topic};
use crate::wording::frozen;

/// Whose permissions a handler has.
pub(crate) struct Actor {
    /// The user of its host, or the role of its deployment, as commands name a caller. `None`: it has no role.
    pub(super) user: Option<String>,
    /// A deployment's. Its handlers may call each other without a permission.
    pub(super) namespace: Option<String>,
}

impl Actor {
    fn permit(&self, apply: &Apply<'_>, workflow: &str, id: &str) -> Result<(), ApplyError> {
        let service = object::service(&apply.rows, workflow)?;
        Ok(self.permits(&apply.auth, service.as_ref(), &path(workflow, id))?)
    }

    fn permits(&self, auth: &Auth, service: Option<&DurableService>, path: &[u8]) -> Result<(), Reject> {
        // That a service does not exist is no secret.
        if self.namespace.as_ref().is_some_and(|own| service.is_none_or(|it| it.is_deployed && it.namespace == *own)) {
            return Ok(());
        }
        // A host may be of any team, so its objects count as the default namespace's only where all may do everything.
        if !auth.is_enabled()
            && self.namespace.as_deref() == Some(namespace::DEFAULT)
            && service.is_some_and(|it| !it.is_deployed)
        {
            return Ok(());
        }
        let user = self.user.as_deref().ok_or(AuthReject::Denied)?;
        Ok(auth.rights(user)?.write(path, b"")?)
    }
}

/// What an operation has come to.
#[derive(Default)]
pub(crate) struct Done {
    /// The id of the invocation that it has started, or found.
    pub(super) id: Option<String>,
    /// Without one, the answer comes later, or there is none.
    pub(super) answer: Option<CallOutcome>,
    pub(super) awaits: Option<Awaited>,
}

pub(crate) enum Awaited {
    /// With its run, if this call has started it.
    Result(Topic, Option<RunName>),
    Promise(Topic),
    Task(TaskId),
}

impl Done {
    fn answer(answer: CallOutcome) -> Self {
        Self { answer: Some(answer), ..Self::default() }
    }

    fn awaiting(awaited: Awaited) -> Self {
        Self { awaits: Some(awaited), ..Self::default() }
    }
}

/// Whether an operation may load a run.
pub(super) fn reaches_runs(operation: &Operation) -> bool {
    matches!(
        operation.kind,
        Some(Kind::Call(_) | Kind::Signal(_) | Kind::Attach(_) | Kind::CompletePromise(_) | Kind::AwaitPromise(_))
    )
}

/// Carries an operation out. `serial` is a number that no other operation of the run has; `run` is not changed, and is
/// not taken if the operation [reaches runs](reaches_runs).
pub(super) fn perform(
    apply: &mut Apply<'_>,
    run: &Run,
    operation: &Operation,
    (actor, serial): (&Actor, u64),
) -> Result<Done, ApplyError> {
    let object = Object::of(run);
    let access = run.invocation.as_ref().map(|it| it.access()).unwrap_or_default();
    let promise = |name: &str| {
        rows::workflow::object::results::hash(&[&run.workflow, &run.invocation.clone().unwrap_or_default().key, name])
    };
    let kind = operation.kind.as_ref().ok_or_else(|| Fault::new("the log holds an operation of a newer version"))?;
    match kind {
        Kind::Call(it) => call(apply, run, (it, operation.answer), (actor, serial)),
        Kind::Signal(it) => send_signal(apply, it, actor).map(|_| Done::default()),
        Kind::Attach(it) => attach(apply, run, (it, operation.answer), actor),
        Kind::StepResult(outcome) => Ok(Done::answer(outcome.clone())),
        Kind::Sleep(_) | Kind::Step(_) | Kind::Custom(_) | Kind::SawState(_) | Kind::SawNames(_) => Ok(Done::default()),
        _ if access == HandlerAccess::Stateless => invalid("handler", frozen::object::IS_STATELESS.into()),
        Kind::WriteState(_) | Kind::ClearState(_) if access == HandlerAccess::Shared => {
            invalid("handler", frozen::object::IS_SHARED.into())
        }
        Kind::ReadState(name) => Ok(Done::answer(CallOutcome {
            value: rows::workflow::object::store::state(&apply.rows, object, name)?,
            ..CallOutcome::default()
        })),
        Kind::ListState(_) => {
            let names = serde_json::to_vec(&rows::workflow::object::store::state_names(&apply.rows, object)?)
                .expect("strings become JSON");
            check_bytes(frozen::noun::STATE_NAMES, names.len(), value_max(apply))?;
            Ok(Done::answer(value(names)))
        }
        Kind::WriteState(it) => {
            store::set_state(apply, object, &it.name, it.value.as_deref()).map(|()| Done::default())
        }
        Kind::ClearState(_) => {
            store::clear_state(apply, object)?;
            // A workflow's promises stay for its life. An object has no other end.
            if access == HandlerAccess::Exclusive {
                store::clear_promises(apply, object)?;
            }
            Ok(Done::default())
        }
        Kind::PeekPromise(name) => {
            Ok(Done::answer(rows::workflow::object::store::promise(&apply.rows, object, name)?.unwrap_or_default()))
        }
        Kind::AwaitPromise(name) => match rows::workflow::object::store::promise(&apply.rows, object, name)? {
            Some(outcome) => Ok(Done::answer(outcome)),
            None if run.promises.len() >= RUN_CHILDREN_MAX && !is_unlimited(apply, run) => {
                invalid("promise", frozen::object::too_many_promises(name, RUN_CHILDREN_MAX))
            }
            None => results::wait(apply, &promise(name), run, operation.answer)
                .map(|()| Done::awaiting(Awaited::Promise(promise(name)))),
        },
        Kind::CompletePromise(it)
            if rows::workflow::object::store::promise(&apply.rows, object, &it.name)?.is_some() =>
        {
            Ok(Done::answer(failure(409, frozen::object::PROMISE_COMPLETED)))
        }
        Kind::CompletePromise(it) => {
            let outcome = object::outcome_of(&entry_of(
                apply,
                run_entry::Kind::Answer,
                0,
                &it.outcome.clone().unwrap_or_default(),
            ));
            store::set_promise(apply, object, &it.name, Some(&outcome))?;
            results::answer_waiters(apply, &promise(&it.name), &outcome, None)?;
            Ok(Done::answer(CallOutcome::default()))
        }
    }
}

/// Whether only its journal bounds what a run waits for. An SDK does not say which waits it has abandoned.
fn is_unlimited(apply: &Apply<'_>, run: &Run) -> bool {
    is_deployed(run) && has_large_runs(apply)
}

fn call(
    apply: &mut Apply<'_>,
    run: &Run,
    (call, answer): (&Call, u64),
    (actor, serial): (&Actor, u64),
) -> Result<Done, ApplyError> {
    let asked = call.invoke.clone().unwrap_or_default();
    let id = derived_key(run, serial);
    let service = asked.target.as_ref().map(|target| target.service.clone()).unwrap_or_default();
    let waits_for_quota = has_large_runs(apply);
    let refuse = |reject: Reject| -> Result<Done, ApplyError> {
        match reject {
            _ if waits_for_quota && Cause::of_reject(&reject) == Some(Cause::QuotaFull) => Err(reject.into()),

            // Only a call that is awaited can be told.
            Reject::Invalid { .. } | Reject::Conflict(_) if !call.is_send => {
                Ok(Done { id: Some(id_of(&id)), ..Done::answer(failure(code_of(&reject), &reject)) })
            }
            reject => Err(reject.into()),
        }
    };
    if !call.refused.is_empty() {
        return refuse(Reject::Invalid { field: "call".into(), why: call.refused.clone() });
    }
    if service == BUILT_IN && is_deployed(run) {
        return match catch(built_in(apply, run, call, (actor, serial)))? {
            Ok(done) => Ok(Done { id: Some(id_of(&id)), ..done }),
            Err(reject) => refuse(reject),
        };
    }
    if !call.is_send && run.children.len() >= RUN_CHILDREN_MAX && !is_unlimited(apply, run) {
        return limit_reached(frozen::limit::AWAITED_RUNS, RUN_CHILDREN_MAX as u64);
    }
    if let Err(reject) = check_invoke_within(&asked, value_max(apply)) {
        return refuse(reject);
    }
    let auth = apply.auth.clone();
    let topic = id[..].try_into().expect("a derived key has 16 bytes");
    let origin = Origin { id: topic, is_awaited: !call.is_send, trace: effect::trace_of(apply, run) };
    let invoked = match catch(invoke(apply, &asked, origin, |it, path| Ok(actor.permits(&auth, it, path)?)))? {
        Ok(invoked) => invoked,
        Err(reject) => return refuse(reject),
    };
    let id = Some(id_of(&invoked.id));
    if invoked.is_main && !invoked.is_new && !call.is_send {
        return Ok(Done { id, ..Done::answer(failure(409, ALREADY_INVOKED)) });
    }
    if call.is_send {
        return Ok(Done { id, ..Done::default() });
    }
    let child = invoked.is_new.then_some(RunName { workflow: service, id: invoked.run });
    Ok(Done { id, ..await_result(apply, run, answer, (invoked.id, child))? })
}

fn await_result(
    apply: &mut Apply<'_>,
    run: &Run,
    answer: u64,
    (id, child): (Topic, Option<RunName>),
) -> Result<Done, ApplyError> {
    match rows::workflow::object::results::outcome(&apply.rows, &id)?.and_then(|row| row.outcome) {
        Some(outcome) => Ok(Done::answer(outcome)),
        None => results::wait(apply, &id, run, answer).map(|()| Done::awaiting(Awaited::Result(id, child))),
    }
}

/// Applies the command of a call to the built-in service. The answer is the encoded reply, or a task's result.
fn built_in(apply: &mut Apply<'_>, run: &Run, call: &Call, (actor, serial): (&Actor, u64)) -> Result<Done, ApplyError> {
    let Some(user) = &actor.user else {
        return invalid("call", frozen::object::built_in_needs_role(BUILT_IN));
    };
    let handler = call.invoke.as_ref().and_then(|it| it.target.as_ref()).map_or("", |target| &target.handler);
    if handler == "task" && !call.is_send {
        let record = RunRecord { call: serial, ..RunRecord::default() };
        return Ok(match effect::start_task(apply, run, &record, &call.command, user)? {
            Outcome::Task(id) => Done::awaiting(Awaited::Task(id)),
            Outcome::Answer(entry) => Done::answer(value(entry.value)),
            _ => Done::default(),
        });
    }
    let reply = effect::change(apply, run, serial, &call.command, user)?;
    match effect::rejection(&reply) {
        _ if is_put_off(&reply) => Err(KvReject::EntryFull.into()),
        Some(reject) if effect::is_temporary(apply, &reject) => Err(reject.into()),
        Some(reject) => invalid("call", reject.to_string()),
        None => Ok(Done::answer(value(reply.encode_to_vec()))),
    }
}

fn attach(
    apply: &mut Apply<'_>,
    run: &Run,
    (attach, answer): (&Attach, u64),
    actor: &Actor,
) -> Result<Done, ApplyError> {
    let id = rows::workflow::object::results::resolve(&apply.rows, &attach.name.clone().unwrap_or_default())?;
    let Some((id, row)) =
        id.zip(id.map(|id| rows::workflow::object::results::outcome(&apply.rows, &id)).transpose()?.flatten())
    else {
        return Ok(Done::answer(failure(404, frozen::object::INVOCATION_NOT_FOUND)));
    };
    actor.permit(apply, &row.workflow, &row.id)?;
    if attach.is_peek {
        Ok(Done::answer(row.outcome.unwrap_or_default()))
    } else {
        await_result(apply, run, answer, (id, None))
    }
}

/// Applies a client's signal. One to an invocation that has ended, or that does not exist, is a repeat.
pub(crate) fn signal_from_outside(
    apply: &mut Apply<'_>,
    signal: &SignalInvocation,
    user: &str,
) -> Result<ChangeRunReply, ApplyError> {
    let is_delivered = send_signal(apply, signal, &Actor { user: Some(user.into()), namespace: None })?;
    Ok(ChangeRunReply { is_repeat: !is_delivered, ..ChangeRunReply::default() })
}

/// False if no run is there to get it.
fn send_signal(apply: &mut Apply<'_>, signal: &SignalInvocation, actor: &Actor) -> Result<bool, ApplyError> {
    check_signal(signal, value_max(apply))?;
    let Some(key) = run_key(apply, &rows::workflow::object::results::parse_id(&signal.id).unwrap_or_default())? else {
        return Ok(false);
    };
    let Some(run) = RUNS.get(&apply.rows, &key)? else { return Ok(false) };
    actor.permit(apply, &run.workflow, &run.id)?;
    if is_ended(&run) {
        return Ok(false);
    }
    if signal.number == CANCEL_SIGNAL {
        cancel::cancel(apply, &run.workflow, &run.id, false)?;
        return Ok(true);
    }
    let entry = entry_of(apply, run_entry::Kind::Signal, 0, &signal.outcome.clone().unwrap_or_default());
    let bytes = entry.value.len() + if has_large_runs(apply) { entry.error.len() } else { 0 };
    if retention::checks_first(apply) {
        signal::check_room(apply, &run, bytes)?;
    }
    retention::make_room(apply, &run.workflow, Growth::Signal(bytes as u64))?;
    signal::check_room(apply, &run, bytes)?;
    let Some(mut run) = take(apply, &key)? else { return Ok(false) };
    append(apply, &mut run, RunEntry { name: signal.name.clone(), signal: signal.number, ..entry })?;
    put(apply, &mut run)?;
    Ok(true)
}

/// Notes in a run, which is taken, what its call waits for. Returns the topic.
pub(crate) fn note_awaited(apply: &mut Apply<'_>, run: &mut Run, call: u64, awaited: Awaited) -> Result<Bytes, Fault> {
    let topic = match awaited {
        Awaited::Result(topic, child) => {
            run.children.extend(child);
            topic
        }
        Awaited::Promise(topic) => {
            if !run.promises.iter().any(|other| *other == topic[..]) {
                run.promises.push(Bytes::copy_from_slice(&topic));
            }
            topic
        }
        Awaited::Task(id) => return effect::await_task(apply, run, (call, ""), id).map(|()| Bytes::new()),
    };
    Ok(Bytes::copy_from_slice(&topic))
}

/// Carries out the operation of a Rust host's record. Each gets one answer, and a send's is the invocation id as JSON.
pub(crate) fn operate_for_host(
    apply: &mut Apply<'_>,
    run: &Run,
    (record, operation): (&RunRecord, &Operation),
    user: &str,
) -> Result<Outcome, ApplyError> {
    let actor = Actor { user: Some(user.into()), namespace: None };
    let call = record.call;
    let operation = Operation { answer: call, ..operation.clone() };
    // A reset repeats calls under their numbers.
    let Done { id, answer, awaits } = perform(apply, run, &operation, (&actor, u64::from(run.resets) << 32 | call))?;
    if let Some(awaited) = awaits {
        return Ok(Outcome::Awaiting(awaited));
    }
    let answer = answer.or_else(|| id.map(|id| value(format!("{id:?}")))).unwrap_or_default();
    Ok(Outcome::Answer(RunEntry {
        name: record.name.clone(),
        ..entry_of(apply, run_entry::Kind::Answer, call, &answer)
    }))
}
