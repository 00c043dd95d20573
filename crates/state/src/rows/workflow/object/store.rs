//! Reads an object's state, promises and queue.

use std::ops::ControlFlow;

use bytes::Bytes;
use cairn_model::error::Fault;
use cairn_model::limits::{COUNTED_MAX, RUN_PAGE_BYTES, RUNS_PAGE_MAX};
use cairn_model::proto::v1::operation::State;
use cairn_model::proto::v1::{CallOutcome, GetObject, GetObjectReply, ObjectSize};
use cairn_model::table::Read;

use crate::schema::{
    OBJECT_PROMISES, OBJECT_QUEUES, OBJECT_ROWS, OBJECT_SIZES, OBJECT_STATES, Object, ObjectRowKey, Part, PromiseKey,
    SizeKey, StateKey,
};

/// One value of an object's state.
pub(crate) fn state(rows: &impl Read, object: Object<'_>, name: &str) -> Result<Option<Bytes>, Fault> {
    Ok(OBJECT_STATES.get(rows, StateKey { object: Part(object), name })?.map(Bytes::from))
}

/// The outcome of a promise, if it is completed.
pub(crate) fn promise(rows: &impl Read, object: Object<'_>, name: &str) -> Result<Option<CallOutcome>, Fault> {
    OBJECT_PROMISES.get(rows, PromiseKey { object: Part(object), name })
}

pub(crate) fn size(rows: &impl Read, object: Object<'_>) -> Result<ObjectSize, Fault> {
    Ok(OBJECT_SIZES.get(rows, SizeKey { object: Part(object) })?.unwrap_or_default())
}

pub(crate) fn state_names(rows: &impl Read, object: Object<'_>) -> Result<Vec<String>, Fault> {
    OBJECT_STATES.under(Part(object)).map(rows, |row| Ok(row.key()?.name.into()))
}

pub(crate) fn promise_names(rows: &impl Read, object: Object<'_>) -> Result<Vec<String>, Fault> {
    OBJECT_PROMISES.under(Part(object)).map(rows, |row| Ok(row.key()?.name.into()))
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
pub(crate) fn each_with_rows(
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
