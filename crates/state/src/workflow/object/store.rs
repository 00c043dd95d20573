//! An object's state and its promises. An object without either has no row.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{
    COUNTED_MAX, OBJECT_BYTES_MAX, OBJECT_ENTRIES_MAX, OBJECTS_BYTES_MAX, RUN_PAGE_BYTES, RUNS_PAGE_MAX,
};
use cairn_model::proto::v1::operation::State;
use cairn_model::proto::v1::{CallOutcome, GetObject, GetObjectReply, ObjectSize, Run};
use cairn_model::table::{KeyRange, Read, Table, prefix_range};
use prost::Message as _;

use super::{Refusable, counters, counters_mut};
use crate::damage::Subject;
use crate::machine::Apply;
use crate::namespace::account::{self, Delta, Growth};
use crate::table;
use crate::workflow::first_rows;

/// The tags of an object's rows. They are a stored format.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum Part {
    Size = b'c',
    Promise = b'p',
    Queue = b'q',
    State = b's',
}

/// The prefix of an object's rows. Neither a service's name nor a key has a zero byte.
#[derive(PartialEq)]
pub(super) struct Object(Vec<u8>);

impl From<&Object> for Subject {
    fn from(object: &Object) -> Self {
        let mut names = object.0.split(|byte| *byte == 0).map(|name| String::from_utf8_lossy(name).into_owned());
        Self::Object(names.next().unwrap_or_default(), names.next().unwrap_or_default())
    }
}

impl Object {
    pub(super) fn named(service: &str, key: &str) -> Self {
        Self([service.as_bytes(), &[0], key.as_bytes(), &[0]].concat())
    }

    pub(super) fn of(run: &Run) -> Self {
        Self::named(&run.workflow, run.invocation.as_ref().map_or("", |it| &it.key))
    }

    /// The object that a row belongs to.
    pub(super) fn of_row(key: &[u8]) -> Option<Self> {
        let rest = key.splitn(3, |byte| *byte == 0).nth(2)?;
        Some(Self(key[..key.len() - rest.len()].into()))
    }

    pub(super) fn key(&self, part: Part, rest: &[u8]) -> Vec<u8> {
        [&self.0[..], &[part as u8], rest].concat()
    }

    pub(super) fn range(&self, part: Part) -> KeyRange {
        prefix_range(&self.key(part, &[]))
    }

    fn name_in(&self, key: &[u8]) -> String {
        String::from_utf8_lossy(&key[self.0.len() + 1..]).into_owned()
    }

    pub(super) fn read(&self, rows: &impl Read, name: &str) -> Result<Option<Bytes>, Fault> {
        Ok(rows.get(Table::Objects, &self.key(Part::State, name.as_bytes()))?.map(Bytes::from))
    }

    pub(super) fn promise(&self, rows: &impl Read, name: &str) -> Result<Option<CallOutcome>, Fault> {
        table::find(rows, Table::Objects, &self.key(Part::Promise, name.as_bytes()))
    }

    pub(super) fn size(&self, rows: &impl Read) -> Result<ObjectSize, Fault> {
        Ok(table::find(rows, Table::Objects, &self.key(Part::Size, &[]))?.unwrap_or_default())
    }

    pub(super) fn names(&self, rows: &impl Read, part: Part) -> Result<Vec<String>, Fault> {
        let mut names = Vec::new();
        rows.scan(Table::Objects, self.range(part), &mut |key, _| {
            names.push(self.name_in(key));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(names)
    }

    /// Sets or removes a value of the state, or a promise. Only growth is refused.
    pub(super) fn write(&self, apply: &mut Apply<'_>, part: Part, name: &str, value: Option<&[u8]>) -> Refusable<()> {
        let (key, size_key) = (self.key(part, name.as_bytes()), self.key(Part::Size, &[]));
        let weigh = |value: Option<&[u8]>| value.map_or((0, 0), |value| (1, (key.len() + value.len()) as u64));
        let (old, new) = (weigh(apply.rows.get(Table::Objects, &key)?.as_deref()), weigh(value));
        if old != new {
            let ObjectSize { entries, bytes } = self.size(&apply.rows)?;
            let mut size = ObjectSize { entries: entries + new.0, bytes: bytes + new.1 };
            let mut total = counters(&apply.head).state_bytes + new.1;
            apply.found.subtract(&mut size.entries, old.0, self);
            apply.found.subtract(&mut size.bytes, old.1, self);
            apply.found.subtract(&mut total, old.1, self);
            let bounds = [
                ("the values and promises of one object", size.entries, OBJECT_ENTRIES_MAX),
                ("the bytes of one object", size.bytes, OBJECT_BYTES_MAX),
                ("the bytes of all objects", total, OBJECTS_BYTES_MAX),
            ];
            if let Some((what, wanted, limit)) =
                bounds.into_iter().find(|(_, wanted, limit)| wanted > limit && new > old)
            {
                // A call that waited would hold its object, and so keep out the calls that make room.
                if crate::workflow::has_large_runs(apply) {
                    return Ok(Err(Reject::Invalid { field: what.into(), why: format!("{wanted}; at most {limit}") }));
                }
                return Ok(Err(Reject::LimitReached { what: what.into(), limit }));
            }
            let service = crate::check::name_in(&self.0);
            let delta = Delta::bytes(new.1.abs_diff(old.1));
            if new.1 > old.1
                && let Err(reject) = account::check(&apply.rows, &service, Growth::State(new.1 - old.1))?
            {
                return Ok(Err(reject));
            }
            account::add(apply, &service, if new.1 > old.1 { delta } else { -delta })?;
            counters_mut(apply).state_bytes = total;
            set(apply, &size_key, (size.entries > 0).then(|| size.encode_to_vec()).as_deref())?;
        }
        set(apply, &key, value).map(Ok)
    }

    pub(super) fn clear(&self, apply: &mut Apply<'_>, part: Part) -> Result<(), Fault> {
        self.names(&apply.rows, part)?.iter().try_for_each(|name| self.write(apply, part, name, None).map(drop))
    }
}

fn set(apply: &mut Apply<'_>, key: &[u8], value: Option<&[u8]>) -> Result<(), Fault> {
    match value {
        Some(value) => apply.rows.put(Table::Objects, key, value),
        None => apply.rows.remove(Table::Objects, key).map(drop),
    }
}

/// An object's state from a name on: `most` bytes of it or one value, and the name with which the rest begins.
pub fn state_page(
    rows: &impl Read,
    (service, key): (&str, &str),
    from: &str,
    most: usize,
) -> Result<(Vec<State>, Option<String>), Fault> {
    let (object, mut page, mut bytes, mut next) = (Object::named(service, key), Vec::new(), 0, None);
    let range = (Bound::Included(object.key(Part::State, from.as_bytes())), object.range(Part::State).1);
    rows.scan(Table::Objects, range, &mut |key, value| {
        bytes += key.len() + value.len();
        if bytes > most && !page.is_empty() {
            next = Some(object.name_in(key));
            return Ok(ControlFlow::Break(()));
        }
        page.push(State { name: object.name_in(key), value: Some(Bytes::copy_from_slice(value)), is_repeat: false });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((page, next))
}

/// Reads a page of an object's state, and up to `RUNS_PAGE_MAX` each of its queued runs and promises.
pub fn get_object(rows: &impl Read, GetObject { service, key, from }: &GetObject) -> Result<GetObjectReply, Fault> {
    let (object, (state, next)) =
        (Object::named(service, key), state_page(rows, (service, key), from, RUN_PAGE_BYTES)?);
    let queued = first_rows(rows, Table::Objects, object.range(Part::Queue), COUNTED_MAX)?;
    let id = |(_, run): &(_, Vec<u8>)| String::from_utf8_lossy(&run[service.len() + 1..]).into_owned();
    let mut promises = object.names(rows, Part::Promise)?;
    promises.truncate(RUNS_PAGE_MAX);
    let queue = queued.iter().take(RUNS_PAGE_MAX).map(id).collect();
    Ok(GetObjectReply { state, next, queue, queued: queued.len() as u64, promises })
}

/// Visits service, key and size of each object with state, promises or a queue; of all services if `service` is empty.
pub fn each_object(
    rows: &impl Read,
    service: &str,
    mut visit: impl FnMut(&str, &str, ObjectSize),
) -> Result<(), Fault> {
    let range = if service.is_empty() { table::ALL } else { prefix_range(&[service.as_bytes(), &[0]].concat()) };
    let mut last = Vec::new();
    rows.scan(Table::Objects, range, &mut |key, value| {
        if let [service, key, part] = key.splitn(3, |byte| *byte == 0).collect::<Vec<_>>()[..]
            && last != [service, key].join(&0)
        {
            last = [service, key].join(&0);
            // An object's size is its first row, if it has one.
            let value = if part == [Part::Size as u8] { value } else { &[] };
            let size = ObjectSize::decode(value).map_err(|error| Fault::because("decode an object's size", error))?;
            visit(&String::from_utf8_lossy(service), &String::from_utf8_lossy(key), size);
        }
        Ok(ControlFlow::Continue(()))
    })
}
