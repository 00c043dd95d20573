//! An operator sets a value of an object, or deletes the state and the promises of objects.

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{OBJECT_BYTES_MAX, TURN_ENTRIES_MAX, TURN_RUNS_MAX};
use cairn_model::proto::v1::{ChangeDeploymentReply, DeleteObjects, SetObjectState, durable_service};
use cairn_model::rules::workflow::is_ended;
use cairn_model::table::Read;

use super::{names, store};
use crate::apply::Apply;
use crate::error::{ApplyError, not_found};
use crate::rows::workflow::object::{self, counters};
use crate::rows::workflow::{find, settings};
use crate::rows::{self, damage};
use crate::schema::{OBJECT_QUEUES, OBJECT_ROWS, Object, ObjectRowKey, Part};
use crate::wording::frozen;

pub(super) fn set(apply: &mut Apply<'_>, asked: &SetObjectState) -> Result<ChangeDeploymentReply, ApplyError> {
    let SetObjectState { service, key, name, value } = asked;
    if object::service(&apply.rows, service)?.is_none_or(|it| it.kind() != durable_service::Kind::Object) {
        return not_found(frozen::noun::object(service));
    }
    let object = Object { service, key };
    let one = DeleteObjects { service: service.clone(), key: Some(key.clone()) };
    if let Some(why) = damage::find(&apply.head, &apply.rows, &object.into())? {
        return Err(damage::reject(&object.into(), &why).into());
    }
    if has_calls(&apply.rows, &one)? {
        return Err(busy(&one).into());
    }
    store::set_state(apply, object, name, value.as_deref())?;
    Ok(ChangeDeploymentReply::default())
}

/// Deletes whole objects, as many as one entry may. A call under way has read the state, so it prevents that.
pub(super) fn delete(apply: &mut Apply<'_>, asked: &DeleteObjects) -> Result<ChangeDeploymentReply, ApplyError> {
    let service = &asked.service;
    if has_calls(&apply.rows, asked)? {
        return Err(busy(asked).into());
    }
    let mut reply = ChangeDeploymentReply::default();
    let bytes_before = counters(&apply.head).state_bytes;
    let mut entries = 0;
    while let Some(key) = first_key(&apply.rows, asked)? {
        let object = Object { service, key: &key };
        reply.has_more = reply.deleted >= TURN_RUNS_MAX as u64
            || entries >= TURN_ENTRIES_MAX
            || bytes_before - counters(&apply.head).state_bytes >= OBJECT_BYTES_MAX;
        if reply.has_more {
            break;
        }
        entries += rows::workflow::object::store::size(&apply.rows, object)?.entries;
        store::clear(apply, object)?;
        reply.deleted += 1;
    }
    names::release(apply, service)?;
    Ok(reply)
}

fn busy(DeleteObjects { service, key }: &DeleteObjects) -> Reject {
    let name = key.as_ref().map_or(service.clone(), |key| format!("{service}/{key}"));
    Reject::Conflict(frozen::object::has_calls(&name, service))
}

fn has_calls(rows: &impl Read, DeleteObjects { service, key }: &DeleteObjects) -> Result<bool, Fault> {
    let Some(key) = key else {
        // The first call in each object's queue is one of these.
        return settings::find(rows, service).map(|row| row.admitted + row.queued > 0);
    };
    let is_held = OBJECT_QUEUES.under(Part(Object { service, key })).has_rows(rows)?;
    Ok(is_held || find(rows, service, key)?.is_some_and(|workflow| !is_ended(&workflow)))
}

/// The key of the first object that a deletion covers.
fn first_key(rows: &impl Read, DeleteObjects { service, key }: &DeleteObjects) -> Result<Option<String>, Fault> {
    let range = match key {
        Some(key) => OBJECT_ROWS.starting_with(ObjectRowKey { service, key, rest: &[] }),
        None => OBJECT_ROWS.under(service),
    };
    let Some(row) = range.first(rows)? else { return Ok(None) };
    Ok(Some(row.key()?.key.into()))
}
