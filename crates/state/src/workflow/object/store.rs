//! An object's state and its promises. An object without either has no row.

use std::ops::ControlFlow;

use bytes::Bytes;
use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{
    COUNTED_MAX, OBJECT_BYTES_MAX, OBJECT_ENTRIES_MAX, OBJECTS_BYTES_MAX, RUN_PAGE_BYTES, RUNS_PAGE_MAX,
};
use cairn_model::proto::v1::operation::State;
use cairn_model::proto::v1::{CallOutcome, GetObject, GetObjectReply, ObjectSize};
use cairn_model::table::Read;

use super::{Refusable, counters, counters_mut};
use crate::machine::Apply;
use crate::namespace::account::{self, Delta, Growth};
use crate::schema::{
    OBJECT_PROMISES, OBJECT_QUEUES, OBJECT_ROWS, OBJECT_SIZES, OBJECT_STATES, Object, ObjectRowKey, Part, PromiseKey,
    SizeKey, StateKey,
};
use crate::table::{Codec, Encoded, Slot};

/// One value of an object's state.
pub(super) fn state(rows: &impl Read, object: Object<'_>, name: &str) -> Result<Option<Bytes>, Fault> {
    Ok(OBJECT_STATES.get(rows, StateKey { object: Part(object), name })?.map(Bytes::from))
}

/// The outcome of a promise, if it is completed.
pub(super) fn promise(rows: &impl Read, object: Object<'_>, name: &str) -> Result<Option<CallOutcome>, Fault> {
    OBJECT_PROMISES.get(rows, PromiseKey { object: Part(object), name })
}

pub(super) fn size(rows: &impl Read, object: Object<'_>) -> Result<ObjectSize, Fault> {
    Ok(OBJECT_SIZES.get(rows, SizeKey { object: Part(object) })?.unwrap_or_default())
}

pub(super) fn state_names(rows: &impl Read, object: Object<'_>) -> Result<Vec<String>, Fault> {
    OBJECT_STATES.under(Part(object)).map(rows, |row| Ok(row.key()?.name.into()))
}

fn promise_names(rows: &impl Read, object: Object<'_>) -> Result<Vec<String>, Fault> {
    OBJECT_PROMISES.under(Part(object)).map(rows, |row| Ok(row.key()?.name.into()))
}

/// Sets or removes a value of an object's state. Only growth is refused.
pub(super) fn set_state(apply: &mut Apply<'_>, object: Object<'_>, name: &str, value: Option<&[u8]>) -> Refusable<()> {
    set(apply, object, &OBJECT_STATES.at(StateKey { object: Part(object), name }), value)
}

/// Completes or removes a promise. Only growth is refused.
pub(super) fn set_promise(
    apply: &mut Apply<'_>,
    object: Object<'_>,
    name: &str,
    outcome: Option<&CallOutcome>,
) -> Refusable<()> {
    set(apply, object, &OBJECT_PROMISES.at(PromiseKey { object: Part(object), name }), outcome)
}

/// Removes an object's state and its promises.
pub(super) fn clear(apply: &mut Apply<'_>, object: Object<'_>) -> Result<(), Fault> {
    clear_state(apply, object)?;
    clear_promises(apply, object)
}

pub(super) fn clear_state(apply: &mut Apply<'_>, object: Object<'_>) -> Result<(), Fault> {
    for name in state_names(&apply.rows, object)? {
        let _ = set_state(apply, object, &name, None)?;
    }
    Ok(())
}

pub(super) fn clear_promises(apply: &mut Apply<'_>, object: Object<'_>) -> Result<(), Fault> {
    for name in promise_names(&apply.rows, object)? {
        let _ = set_promise(apply, object, &name, None)?;
    }
    Ok(())
}

fn set<V: Codec>(
    apply: &mut Apply<'_>,
    object: Object<'_>,
    slot: &Slot<V>,
    value: Option<&V::Borrowed>,
) -> Refusable<()> {
    let value = value.map(Encoded::new);
    let weigh = |value_len: Option<usize>| match value_len {
        Some(len) => ObjectSize { entries: 1, bytes: (slot.key_bytes().len() + len) as u64 },
        None => ObjectSize::default(),
    };
    let old = weigh(slot.value_len(&apply.rows)?);
    let new = weigh(value.as_ref().map(Encoded::len));
    if old != new
        && let Err(reject) = resize(apply, object, old, new)?
    {
        return Ok(Err(reject));
    }
    match value {
        Some(value) => slot.put_encoded(&mut apply.rows, &value)?,
        None => drop(slot.remove(&mut apply.rows)?),
    }
    Ok(Ok(()))
}

/// Counts the change of one row from the size `old` to `new`, unless that grows beyond a bound.
fn resize(apply: &mut Apply<'_>, object: Object<'_>, old: ObjectSize, new: ObjectSize) -> Refusable<()> {
    let before = size(&apply.rows, object)?;
    let mut after = ObjectSize { entries: before.entries + new.entries, bytes: before.bytes + new.bytes };
    let mut total = counters(&apply.head).state_bytes + new.bytes;
    apply.found.subtract(&mut after.entries, old.entries, object);
    apply.found.subtract(&mut after.bytes, old.bytes, object);
    apply.found.subtract(&mut total, old.bytes, object);

    let grows = new.bytes > old.bytes;
    let bounds = [
        ("the values and promises of one object", after.entries, OBJECT_ENTRIES_MAX),
        ("the bytes of one object", after.bytes, OBJECT_BYTES_MAX),
        ("the bytes of all objects", total, OBJECTS_BYTES_MAX),
    ];
    if grows && let Some((what, wanted, limit)) = bounds.into_iter().find(|(_, wanted, limit)| wanted > limit) {
        // A call that waited would hold its object, and so keep out the calls that make room.
        if crate::workflow::has_large_runs(apply) {
            return Ok(Err(Reject::Invalid { field: what.into(), why: format!("{wanted}; at most {limit}") }));
        }
        return Ok(Err(Reject::LimitReached { what: what.into(), limit }));
    }
    let bytes = new.bytes.abs_diff(old.bytes);
    if grows && let Err(reject) = account::check(&apply.rows, object.service, Growth::State(bytes))? {
        return Ok(Err(reject));
    }

    account::add(apply, object.service, if grows { Delta::bytes(bytes) } else { -Delta::bytes(bytes) })?;
    counters_mut(apply).state_bytes = total;
    let row = if after.entries > 0 { Some(&after) } else { None };
    OBJECT_SIZES.at(SizeKey { object: Part(object) }).set(&mut apply.rows, row).map(Ok)
}

/// An object's state from a name on: `most` bytes of it or one value, and the name with which the rest begins.
pub fn state_page(
    rows: &impl Read,
    (service, key): (&str, &str),
    from: &str,
    most: usize,
) -> Result<(Vec<State>, Option<String>), Fault> {
    let object = Part(Object { service, key });
    let mut page = Vec::new();
    let mut bytes = 0;
    let mut next = None;
    OBJECT_STATES.under(object).from(StateKey { object, name: from }).scan(rows, |row| {
        let name = row.key()?.name.into();
        bytes += row.key_bytes().len() + row.value_bytes().len();
        if bytes > most && !page.is_empty() {
            next = Some(name);
            return Ok(ControlFlow::Break(()));
        }
        page.push(State { name, value: Some(row.value()?.into()), is_repeat: false });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((page, next))
}

/// Reads a page of an object's state, and up to `RUNS_PAGE_MAX` each of its queued runs and promises.
pub fn get_object(rows: &impl Read, GetObject { service, key, from }: &GetObject) -> Result<GetObjectReply, Fault> {
    let object = Object { service, key };
    let (state, next) = state_page(rows, (service, key), from, RUN_PAGE_BYTES)?;
    let queued = OBJECT_QUEUES.under(Part(object)).take(rows, COUNTED_MAX)?;
    let queue = queued.iter().take(RUNS_PAGE_MAX).map(|row| row.value.id().into()).collect();
    let mut promises = promise_names(rows, object)?;
    promises.truncate(RUNS_PAGE_MAX);
    Ok(GetObjectReply { state, next, queue, queued: queued.len() as u64, promises })
}

/// Visits service, key and size of each object with state, promises or a queue; of all services if `service` is empty.
pub fn each_object(
    rows: &impl Read,
    service: &str,
    mut visit: impl FnMut(&str, &str, ObjectSize),
) -> Result<(), Fault> {
    each_with_rows(rows, service, |object| {
        visit(object.service, object.key, size(rows, object)?);
        Ok(())
    })
}

/// Visits each object that has a row of any kind; of all services if `service` is empty.
pub(super) fn each_with_rows(
    rows: &impl Read,
    service: &str,
    mut visit: impl FnMut(Object<'_>) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let range = if service.is_empty() { OBJECT_ROWS.all() } else { OBJECT_ROWS.under(service) };
    // No service has an empty name, so the first row differs from these.
    let mut last_service = String::new();
    let mut last_key = String::new();
    range.for_each(rows, |row| {
        let ObjectRowKey { service, key, .. } = row.key()?;
        if service == last_service && key == last_key {
            return Ok(());
        }
        service.clone_into(&mut last_service);
        key.clone_into(&mut last_key);
        visit(Object { service, key })
    })
}
