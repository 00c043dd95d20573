//! An operator sets a value of an object, or deletes the state and the promises of objects.

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{OBJECT_BYTES_MAX, TURN_ENTRIES_MAX, TURN_RUNS_MAX};
use cairn_model::proto::v1::{ChangeDeploymentReply, DeleteObjects, SetObjectState, durable_service};
use cairn_model::rules::workflow::is_ended;
use cairn_model::table::{Read, Table, prefix_range};

use super::store::{Object, Part};
use super::{Refusable, counters, names};
use crate::damage;
use crate::machine::Apply;
use crate::workflow::{find, first_key, settings};

pub(super) fn set(apply: &mut Apply<'_>, asked: &SetObjectState) -> Refusable<ChangeDeploymentReply> {
    let SetObjectState { service, key, name, value } = asked;
    if super::service(&apply.rows, service)?.is_none_or(|it| it.kind() != durable_service::Kind::Object) {
        return Ok(Err(Reject::NotFound(format!("the object {service:?}"))));
    }
    let (object, one) =
        (Object::named(service, key), DeleteObjects { service: service.clone(), key: Some(key.clone()) });
    if let Some(why) = damage::find(&apply.head, &apply.rows, &(&object).into())? {
        return Ok(Err(damage::reject(&(&object).into(), &why)));
    }
    if has_calls(&apply.rows, &one)? {
        return Ok(Err(busy(&one)));
    }
    Ok(object.write(apply, Part::State, name, value.as_deref())?.map(|()| ChangeDeploymentReply::default()))
}

/// Deletes whole objects, as many as one entry may. A call under way has read the state, so it prevents that.
pub(super) fn delete(apply: &mut Apply<'_>, asked: &DeleteObjects) -> Refusable<ChangeDeploymentReply> {
    let service = &asked.service;
    if has_calls(&apply.rows, asked)? {
        return Ok(Err(busy(asked)));
    }
    let mut reply = ChangeDeploymentReply::default();
    let bytes_before = counters(&apply.head).state_bytes;
    let mut entries = 0;
    while let Some(object) = first(&apply.rows, asked)? {
        reply.has_more = reply.deleted >= TURN_RUNS_MAX as u64
            || entries >= TURN_ENTRIES_MAX
            || bytes_before - counters(&apply.head).state_bytes >= OBJECT_BYTES_MAX;
        if reply.has_more {
            break;
        }
        entries += object.size(&apply.rows)?.entries;
        object.clear(apply, Part::State)?;
        object.clear(apply, Part::Promise)?;
        reply.deleted += 1;
    }
    names::release(apply, service).map(|()| Ok(reply))
}

fn busy(DeleteObjects { service, key }: &DeleteObjects) -> Reject {
    let name = key.as_ref().map_or(service.clone(), |key| format!("{service}/{key}"));
    Reject::Conflict(format!("{name} has calls that have not ended; see: cairn workflow list {service}"))
}

fn has_calls(rows: &impl Read, DeleteObjects { service, key }: &DeleteObjects) -> Result<bool, Fault> {
    let Some(key) = key else {
        // The first call in each object's queue is one of these.
        return settings::find(rows, service).map(|row| row.admitted + row.queued > 0);
    };
    let is_held = first_key(rows, Table::Objects, Object::named(service, key).range(Part::Queue))?.is_some();
    Ok(is_held || find(rows, service, key)?.is_some_and(|workflow| !is_ended(&workflow)))
}

fn first(rows: &impl Read, DeleteObjects { service, key }: &DeleteObjects) -> Result<Option<Object>, Fault> {
    let prefix = key.as_ref().map_or(format!("{service}\0"), |key| format!("{service}\0{key}\0"));
    let Some(row) = first_key(rows, Table::Objects, prefix_range(prefix.as_bytes()))? else { return Ok(None) };
    let key = row.split(|byte| *byte == 0).nth(1).unwrap_or_default();
    Ok(Some(Object::named(service, &String::from_utf8_lossy(key))))
}
