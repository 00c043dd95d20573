//! The life of a call as a run: its start, its admission, its cancellation and its end.

use bytes::Bytes;
use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{CYCLE_GRACE, IDEMPOTENCY_KEPT};
use cairn_model::proto::v1::durable_service::Kind as ServiceKind;
use cairn_model::proto::v1::invocation::Stage;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{
    DurableHandler, DurableService, HandlerAccess, HandlerName, Invocation, InvocationName, Invoke, InvokeReply, Run,
    RunEntry, RunState,
};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::rules::workflow::object::{ID_BYTES, OWN_TIMER, check_key, failure, id_of, is_deployed};
use cairn_model::rules::workflow::path;
use cairn_model::spans;
use cairn_model::wire::Wire as _;

use super::{attempt, cycle, directory, entry_of, invocation, queue, results, share, store};
use crate::apply::Apply;
use crate::apply::workflow::change::{check_live, create};
use crate::apply::workflow::end::end;
use crate::apply::workflow::run::{append, clear_timers, has_large_runs, put, set_timer, take_listed};
use crate::apply::workflow::{host, quarantine, retention, settings};
use crate::error::{ApplyError, catch, conflict, invalid};
use crate::rows::namespace::account::{self, Growth};
use crate::rows::workflow::find;
use crate::rows::workflow::object::{CANCELLED, is_admitted};
use crate::rows::{self, calendar, damage};
use crate::schema::{OBJECT_QUEUES, Object, Part, RunKey, Topic};
use crate::wording::frozen;

/// The failure code of a call that would wait for itself: Loop Detected.
const CYCLE: u32 = 508;

/// Applies a client's call.
pub(crate) fn invoke_from_outside(apply: &mut Apply<'_>, call: &Invoke, user: &str) -> Result<InvokeReply, ApplyError> {
    let auth = apply.auth.clone();

    let permit = |service: Option<&DurableService>, path: &[u8]| {
        auth.rights(user)?.write(path, b"")?;

        let name = call.target.as_ref().map_or("", |target| &target.handler);
        match service.and_then(|service| rows::workflow::object::directory::handler_of(service, name).ok()) {
            Some(handler) if handler.is_private => invalid("handler", frozen::object::handler_is_private(name)),
            _ => Ok(()),
        }
    };
    let Ok(id) = call.id[..].try_into() else { return invalid("id", frozen::object::id_length(ID_BYTES)) };
    let invoked = invoke(apply, call, Origin { id, is_awaited: false, trace: String::new() }, permit)?;
    Ok(InvokeReply { id: id_of(&invoked.id), is_new: invoked.is_new })
}

/// What a call has from its caller.
pub(crate) struct Origin {
    pub(super) id: Topic,
    /// Another run may wait for it, and so close a cycle.
    pub(super) is_awaited: bool,
    /// The caller's span. A header of the call takes precedence.
    pub(super) trace: String,
}

pub(crate) struct Invoked {
    pub(super) id: Topic,
    pub(super) is_new: bool,
    /// It is of a workflow's main handler.
    pub(super) is_main: bool,
    /// The id of its run.
    pub(super) run: String,
}

/// Starts a call, unless it repeats one. `permit` gets the path of its run. No run may be taken.
pub(super) fn invoke(
    apply: &mut Apply<'_>,
    call: &Invoke,
    Origin { id, is_awaited, trace }: Origin,
    permit: impl FnOnce(Option<&DurableService>, &[u8]) -> Result<(), ApplyError>,
) -> Result<Invoked, ApplyError> {
    let HandlerName { service: name, key, handler } = call.target.clone().unwrap_or_default();
    let service = rows::workflow::object::directory::service(&apply.rows, &name)?;
    let missing = || Reject::NotFound(frozen::noun::service(&name));
    let found = service
        .as_ref()
        .ok_or_else(missing)
        .and_then(|it| Ok((it, rows::workflow::object::directory::handler_of(it, &handler)?)));
    let access = found.as_ref().map_or(HandlerAccess::Shared, |(_, handler)| handler.access());
    let run_id = match access {
        HandlerAccess::Main => key.clone(),
        _ if key.is_empty() => id_of(&id),
        _ => format!("{key}/{}", id_of(&id)),
    };
    permit(service.as_ref(), &path(&name, &run_id))?;
    let (service, found_handler) = found?;
    if access == HandlerAccess::Stateless && !key.is_empty() {
        return invalid("key", frozen::object::service_has_no_keys(&key, &name));
    }
    if access == HandlerAccess::Main && key.is_empty() || access != HandlerAccess::Stateless && call.has_no_key {
        return invalid("key", frozen::object::key_missing(&name, &handler));
    }
    let is_main = access == HandlerAccess::Main;
    // A member repeats a command whose outcome it does not know.
    if rows::workflow::object::results::row(&apply.rows, &id)?.is_some() {
        sometimes!("a call was proposed again");
        return Ok(Invoked { id, is_new: true, is_main, run: run_id });
    }
    // A workflow's key is its idempotency key.
    let once = if is_main { "" } else { &*call.idempotency_key };
    if is_main || !once.is_empty() {
        let asked = InvocationName { id: String::new(), target: call.target.clone(), idempotency_key: once.into() };
        if let Some(id) = rows::workflow::object::results::resolve(&apply.rows, &asked)? {
            sometimes!("a call came again with its idempotency key");
            return Ok(Invoked { id, is_new: false, is_main, run: run_id });
        }
    }
    let object = Subject::Object(name.clone(), key.clone());
    if let Some(why) = damage::find(&apply.head, &apply.rows, &object)? {
        return Err(damage::reject(&object, &why).into());
    }
    if find(&apply.rows, &name, &run_id)?.is_some() {
        return conflict(frozen::object::run_exists(&name, &run_id));
    }
    // The check sees the state before room is made, but a refusal of `make_room` comes first.
    let has_room = catch(check_room(apply, &name, !once.is_empty()))?;
    retention::make_room(apply, &name, Growth::Run(call.encoded_len() as u64))?;
    has_room?;
    check_live(apply)?;
    let invocation = Invocation { idempotency_key: once.into(), ..invocation_of(service, found_handler, &key) };
    let key = Bytes::copy_from_slice(&id);
    let invocation = Some(invocation);
    let given = call.headers.iter().find(|it| it.name == spans::HEADER).and_then(|it| spans::Context::parse(&it.text));
    let trace = if has_large_runs(apply) { given.map_or(trace, |it| it.to_string()) } else { String::new() };
    let new = Run { workflow: name, id: run_id.clone(), key, invocation, trace, ..Run::default() };
    let input = RunEntry { value: call.input.clone(), texts: call.headers.clone(), ..RunEntry::default() };
    let mut run = create(apply, new, input)?;
    started(apply, &mut run, call.delay_ms)?;
    if is_awaited && !is_admitted(&run) {
        set_timer(apply, &mut run, OWN_TIMER, CYCLE_GRACE.as_millis() as u64)?;
    }
    put(apply, &mut run)?;
    Ok(Invoked { id, is_new: true, is_main, run: run_id })
}

fn invocation_of(service: &DurableService, handler: &DurableHandler, key: &str) -> Invocation {
    Invocation {
        handler: handler.name.clone(),
        key: key.into(),
        access: handler.access,
        idempotency_ms: handler.idempotency_ms.unwrap_or(IDEMPOTENCY_KEPT.as_millis() as u64),
        retention_ms: handler.retention_ms,
        is_deployed: service.is_deployed,
        ..Invocation::default()
    }
}

/// What makes a run that is started by its id a call of a deployment's workflow; `None` if the name is no service's.
pub(crate) fn as_main(apply: &Apply<'_>, new: &Run) -> Result<Option<Invocation>, ApplyError> {
    let Some(service) = rows::workflow::object::directory::service(&apply.rows, &new.workflow)? else {
        return Ok(None);
    };
    // Only a host that uses a call's number twice can get here.
    if apply.has(format::CONTAINMENT) && rows::workflow::object::results::row(&apply.rows, &new.key)?.is_some() {
        return conflict(frozen::object::id_taken(id_of(&new.key)));
    }
    let Some(main) = service.handlers.iter().find(|handler| handler.access() == HandlerAccess::Main) else {
        let is_object = service.kind() == ServiceKind::Object;
        let what = if is_object { frozen::noun::A_DURABLE_OBJECT } else { frozen::noun::A_SERVICE };
        return invalid("workflow", frozen::object::not_a_workflow(&service.name, what));
    };
    check_key(&new.id)?;
    Ok(Some(invocation_of(&service, main, &new.id)))
}

/// Checks that a service may have another call, and that call's result a row if it has an idempotency key.
fn check_room(apply: &Apply<'_>, service: &str, has_key: bool) -> Result<(), ApplyError> {
    if has_key {
        results::check_room(apply)?;
        account::check(&apply.rows, service, Growth::State(rows::workflow::object::results::INDEX_BYTES))?;
    }
    share::check(apply, service, true)
}

/// Takes a call that was just created as far as it can go.
pub(crate) fn started(apply: &mut Apply<'_>, run: &mut Run, delay_ms: u64) -> Result<(), Fault> {
    results::register(apply, run)?;
    share::count(apply, run)?;
    if delay_ms == 0 {
        return arrive(apply, run);
    }
    invocation(run).set_stage(Stage::Delayed);
    set_timer(apply, run, OWN_TIMER, delay_ms)
}

/// A call's time has come.
fn arrive(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if invocation(run).access() == HandlerAccess::Exclusive && !queue::enter(apply, run)? {
        sometimes!("a call queued for its object");
        invocation(run).set_stage(Stage::Queued);
        return Ok(());
    }
    admit(apply, run)
}

fn admit(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    clear_timers(apply, run, OWN_TIMER)?;
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    (invocation(run).stage, invocation(run).progress_ms) = (Stage::Admitted.into(), now);
    // The service may have moved between a deployment and Rust hosts while the call waited.
    if let Some(service) = rows::workflow::object::directory::service(&apply.rows, &run.workflow)? {
        invocation(run).is_deployed = service.is_deployed;
    }
    if is_deployed(run) {
        attempt::follow_service(apply, run)?
    } else {
        run.version = host::newest(apply, &run.workflow)?.unwrap_or_default()
    }
    settings::admit(apply, run)
}

/// A run's own timer has fired. `visits` counts the runs that searches for cycles have read.
pub(crate) fn on_timer(apply: &mut Apply<'_>, run: &mut Run, visits: &mut usize) -> Result<(), Fault> {
    match invocation(run).stage() {
        Stage::Delayed => arrive(apply, run),
        Stage::Admitted => attempt::wake(apply, run),
        Stage::Queued => {
            let Some(cycle) = cycle::find(apply, run, visits)? else { return Ok(()) };
            sometimes!("a call cycle was found");
            let why = frozen::object::cycle(&cycle);
            end(apply, run, RunState::Failed, entry_of(apply, Kind::End, 0, &failure(CYCLE, why)))
        }
    }
}

/// Cancels a call that has not ended. False if the rules of other runs apply.
pub(crate) fn cancel(apply: &mut Apply<'_>, run: &mut Run) -> Result<bool, Fault> {
    if !is_admitted(run) {
        run.cancelled = true;
        end(apply, run, RunState::Cancelled, entry_of(apply, Kind::End, 0, &failure(CANCELLED, "canceled")))?;
        return Ok(true);
    }
    if is_deployed(run) {
        // Its SDK expects each cancellation, and cancels its calls itself.
        run.cancelled = true;
        run.is_paused &= run.state() == RunState::Stuck;
        invocation(run).is_wait_cancelled |= !run.blocked.is_empty();
        append(apply, run, RunEntry { kind: Kind::Cancel.into(), ..RunEntry::default() })?;
        if run.state() == RunState::Stuck {
            quarantine::resume(apply, run)?;
        }
    }
    Ok(is_deployed(run))
}

/// Passes the result and the object on. The run is taken, and has ended with this entry.
pub(crate) fn on_ended(apply: &mut Apply<'_>, run: &mut Run, end: &RunEntry) -> Result<(), Fault> {
    for topic in std::mem::take(&mut run.promises) {
        results::stop_waiting(apply, &topic, run)?;
    }
    if run.invocation.is_none() {
        return Ok(());
    }
    if is_deployed(run) {
        directory::pin(apply, run, run.version, 0)?;
    }
    share::count(apply, run)?;
    let outcome = rows::workflow::object::results::ending(run, end);
    results::keep(apply, run, &outcome)?;
    results::answer_waiters(apply, &run.key.clone(), &outcome, Some(run))?;
    if queue::leave(apply, run)? { admit_first(apply, Object::of(run)) } else { Ok(()) }
}

/// Gives an object to the first call of its queue.
pub(crate) fn admit_first(apply: &mut Apply<'_>, object: Object<'_>) -> Result<(), Fault> {
    while let Some(row) = OBJECT_QUEUES.under(Part(object)).first(&apply.rows)? {
        if let Some(mut next) = take_listed(apply, &row)? {
            if !is_admitted(&next) || !apply.has(format::CONTAINMENT) {
                admit(apply, &mut next)?;
            }
            return put(apply, &mut next);
        }
    }
    Ok(())
}

/// A run is deleted. A workflow's state and promises go with it.
pub(crate) fn on_removed(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    let Some(invocation) = &run.invocation else { return Ok(()) };
    if invocation.access() == HandlerAccess::Main {
        store::clear(apply, Object::of(run))?;
    }
    results::unregister(apply, run)
}

/// The key of an invocation's run.
pub(super) fn run_key(apply: &Apply<'_>, id: &[u8]) -> Result<Option<RunKey>, Fault> {
    Ok(rows::workflow::object::results::row(&apply.rows, id)?.map(|row| RunKey::new(&row.workflow, &row.id)))
}
