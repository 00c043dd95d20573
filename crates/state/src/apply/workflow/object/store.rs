//! An object's state and its promises. An object without either has no row.

use cairn_model::error::Fault;
use cairn_model::limits::{OBJECT_BYTES_MAX, OBJECT_ENTRIES_MAX, OBJECTS_BYTES_MAX};
use cairn_model::proto::v1::{CallOutcome, ObjectSize};

use super::counters_mut;
use crate::apply::Apply;
use crate::apply::namespace::account;
use crate::apply::workflow::run;
use crate::error::{ApplyError, ignore_refusal, invalid, limit_reached};
use crate::rows;
use crate::rows::namespace::account::{Delta, Growth};
use crate::rows::workflow::object::counters;
use crate::rows::workflow::object::store::{promise_names, size, state_names};
use crate::schema::{OBJECT_PROMISES, OBJECT_SIZES, OBJECT_STATES, Object, Part, PromiseKey, SizeKey, StateKey};
use crate::storage::{Codec, Encoded, Slot};
use crate::wording::frozen;

/// Sets or removes a value of an object's state. Only growth is refused.
pub(super) fn set_state(
    apply: &mut Apply<'_>,
    object: Object<'_>,
    name: &str,
    value: Option<&[u8]>,
) -> Result<(), ApplyError> {
    set(apply, object, &OBJECT_STATES.at(StateKey { object: Part(object), name }), value)
}

/// Completes or removes a promise. Only growth is refused.
pub(super) fn set_promise(
    apply: &mut Apply<'_>,
    object: Object<'_>,
    name: &str,
    outcome: Option<&CallOutcome>,
) -> Result<(), ApplyError> {
    set(apply, object, &OBJECT_PROMISES.at(PromiseKey { object: Part(object), name }), outcome)
}

/// Removes an object's state and its promises.
pub(crate) fn clear(apply: &mut Apply<'_>, object: Object<'_>) -> Result<(), Fault> {
    clear_state(apply, object)?;
    clear_promises(apply, object)
}

pub(super) fn clear_state(apply: &mut Apply<'_>, object: Object<'_>) -> Result<(), Fault> {
    for name in state_names(&apply.rows, object)? {
        ignore_refusal(set_state(apply, object, &name, None))?;
    }
    Ok(())
}

pub(super) fn clear_promises(apply: &mut Apply<'_>, object: Object<'_>) -> Result<(), Fault> {
    for name in promise_names(&apply.rows, object)? {
        ignore_refusal(set_promise(apply, object, &name, None))?;
    }
    Ok(())
}

fn set<V: Codec>(
    apply: &mut Apply<'_>,
    object: Object<'_>,
    slot: &Slot<V>,
    value: Option<&V::Borrowed>,
) -> Result<(), ApplyError> {
    let value = value.map(Encoded::new);
    let weigh = |value_len: Option<usize>| match value_len {
        Some(len) => ObjectSize { entries: 1, bytes: (slot.key_bytes().len() + len) as u64 },
        None => ObjectSize::default(),
    };
    let old = weigh(slot.value_len(&apply.rows)?);
    let new = weigh(value.as_ref().map(Encoded::len));
    if old != new {
        resize(apply, object, old, new)?;
    }
    match value {
        Some(value) => slot.put_encoded(&mut apply.rows, &value)?,
        None => drop(slot.remove(&mut apply.rows)?),
    }
    Ok(())
}

/// Counts the change of one row from the size `old` to `new`, unless that grows beyond a bound.
fn resize(apply: &mut Apply<'_>, object: Object<'_>, old: ObjectSize, new: ObjectSize) -> Result<(), ApplyError> {
    let before = size(&apply.rows, object)?;
    let mut after = ObjectSize { entries: before.entries + new.entries, bytes: before.bytes + new.bytes };
    let mut total = counters(&apply.head).state_bytes + new.bytes;
    apply.found.subtract(&mut after.entries, old.entries, object);
    apply.found.subtract(&mut after.bytes, old.bytes, object);
    apply.found.subtract(&mut total, old.bytes, object);

    let grows = new.bytes > old.bytes;
    let bounds = [
        (frozen::limit::ENTRIES_OF_OBJECT, after.entries, OBJECT_ENTRIES_MAX),
        (frozen::limit::BYTES_OF_OBJECT, after.bytes, OBJECT_BYTES_MAX),
        (frozen::limit::BYTES_OF_ALL_OBJECTS, total, OBJECTS_BYTES_MAX),
    ];
    if grows && let Some((what, wanted, limit)) = bounds.into_iter().find(|(_, wanted, limit)| wanted > limit) {
        // A call that waited would hold its object, and so keep out the calls that make room.
        if run::has_large_runs(apply) {
            return invalid(what, frozen::limit::at_most(wanted, limit));
        }
        return limit_reached(what, limit);
    }
    let bytes = new.bytes.abs_diff(old.bytes);
    if grows {
        rows::namespace::account::check(&apply.rows, object.service, Growth::State(bytes))?;
    }

    account::add(apply, object.service, if grows { Delta::bytes(bytes) } else { -Delta::bytes(bytes) })?;
    counters_mut(apply).state_bytes = total;
    let row = if after.entries > 0 { Some(&after) } else { None };
    Ok(OBJECT_SIZES.at(SizeKey { object: Part(object) }).set(&mut apply.rows, row)?)
}
