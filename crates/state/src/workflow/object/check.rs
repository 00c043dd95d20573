//! The invariants of calls, objects and deployments, and the deletion of an object that breaks them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Deployment, DurableService, ObjectSize, Run};
use prost::Message as _;

use super::results::{self, INDEX_BYTES, tagged};
use super::store::{Object, Part};
use super::{counters, directory, id_of, invoke, is_deployed, names, queue};
use crate::check::Check;
use crate::machine::Apply;
use crate::table::{self, ALL, Table, number_key, prefix_range};
use crate::workflow::{cancel, find, first_rows, is_ended, key_of};

/// The keys of a call in its object's queue and under its deployment.
pub(in crate::workflow) fn index_keys(run: &Run) -> impl Iterator<Item = (Table, Vec<u8>)> {
    let ticket = run.invocation.as_ref().map_or(0, |it| it.ticket);
    let queued = (ticket > 0).then(|| (Table::Objects, Object::of(run).key(Part::Queue, &number_key(ticket))));
    let pin = || (Table::Invocations, [&directory::pin_prefix(run.version)[..], &number_key(run.number)].concat());
    queued.into_iter().chain((is_deployed(run) && !is_ended(run) && run.version > 0).then(pin))
}

/// Checks that a call is found by its id and its idempotency key.
pub(in crate::workflow) fn call(check: &mut Check<'_>, run: &Run) -> Result<(), Fault> {
    if run.invocation.is_none() {
        return Ok(());
    }
    let (own, once) = results::row_of(run);
    match results::row(&check.rows, &run.key)? {
        None => check.expect(Table::Invocations, &tagged(b'i', &[&run.key]), &own.encode_to_vec())?,
        Some(row) if (&row.workflow, &row.id) == (&run.workflow, &run.id) => {}
        Some(row) => {
            check.damaged(run, format!("its id {} is also that of {}/{}", id_of(&run.key), row.workflow, row.id))
        }
    }
    let Some(once) = once.filter(|_| !is_ended(run)).map(|once| tagged(b'k', &[&once])) else { return Ok(()) };
    if check.is_owned(Table::Invocations, &once) {
        check.damaged(run, "another call has its idempotency key".into());
        return Ok(());
    }
    check.expect(Table::Invocations, &once, &run.key)
}

/// Checks the rows that do not follow from one run. All runs were checked before.
pub(in crate::workflow) fn check(check: &mut Check<'_>) -> Result<(), Fault> {
    kept_results(check)?;
    objects(check)?;
    check.no_others(Table::Invocations, prefix_range(b"d"))?;
    let count = check.each(Table::Deployments, |check, _, row: Deployment| {
        let added = counters(&check.head).deployments_added;
        check.equal("deployments_added", added.into(), added.max(row.id).into());
        for name in &row.services {
            if directory::service_at(&check.rows, name, row.id)?.is_none() {
                check.fail(format!("deployment {} has lost its service {name}", row.id));
            }
        }
        Ok(())
    })?;
    check.equal("deployments", counters(&check.head).deployments.into(), count);
    check.each(Table::DurableServices, |check, key, row: DurableService| {
        if row.is_deployed && directory::deployment(&check.rows, row.version)?.is_none() {
            check.orphan(Table::DurableServices, key);
        }
        Ok(())
    })?;
    Ok(())
}

fn kept_results(check: &mut Check<'_>) -> Result<(), Fault> {
    let mut kept = BTreeSet::new();
    let mut bytes = 0;
    check.retain(Table::Invocations, prefix_range(b"e"), |check, place, id| {
        let once = tagged(b'k', &[place.get(9..).unwrap_or_default()]);
        let row = results::row(&check.rows, id)?
            .filter(|row| row.outcome.is_some() && !check.is_owned(Table::Invocations, &once));
        let Some(row) = row.filter(|_| kept.insert(results::Topic::try_from(id).ok())) else { return Ok(false) };
        bytes += row.encoded_len() as u64 + INDEX_BYTES;
        check.expect(Table::Invocations, &once, id).map(|()| true)
    })?;
    check.counter("results_bytes", |head| &mut head.objects.get_or_insert_default().results_bytes, bytes);
    check.retain(Table::Invocations, prefix_range(b"i"), |check, key, _| {
        let id = &key[1..];
        let row = results::row(&check.rows, id)?.unwrap_or_default();
        Ok(match row.outcome {
            Some(_) => kept.contains(&id.try_into().ok()),
            None => find(&check.rows, &row.workflow, &row.id)?.is_some_and(|run| run.key == id),
        })
    })?;
    check.no_others(Table::Invocations, prefix_range(b"k"))
}

fn objects(check: &mut Check<'_>) -> Result<(), Fault> {
    let mut last = None;
    let mut total = 0;
    check.scan(Table::Objects, ALL, |check, key, _| {
        let Some(object) = Object::of_row(key).filter(|object| last.as_ref() != Some(object)) else { return Ok(()) };
        let mut size = ObjectSize::default();
        for part in [Part::Promise, Part::State] {
            size.entries += check.scan(Table::Objects, object.range(part), |_, key, value| {
                size.bytes += (key.len() + value.len()) as u64;
                Ok(())
            })?;
        }
        total += size.bytes;
        // A corrected size would hide the loss.
        match object.size(&check.rows)?.entries {
            had if had > size.entries => check.damaged(&object, format!("it has {} of {had} values", size.entries)),
            _ if size.entries == 0 => check.no_others(Table::Objects, object.range(Part::Size))?,
            _ => check.expect(Table::Objects, &object.key(Part::Size, &[]), &size.encode_to_vec())?,
        }
        check.no_others(Table::Objects, last.insert(object).range(Part::Queue))
    })?;
    check.counter("state_bytes", |head| &mut head.objects.get_or_insert_default().state_bytes, total);
    Ok(())
}

/// Admits the calls that have become the first of their queues, because a repair has dropped the rows before them.
pub(crate) fn admit_stranded(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let mut stranded = Vec::new();
    table::each(&apply.rows, Table::Runs, ALL, |run: Run| {
        if !super::is_admitted(&run)
            && queue::first(&apply.rows, &Object::of(&run))?.is_some_and(|it| it.1 == key_of(&run))
        {
            stranded.push(Object::of(&run));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    stranded.iter().try_for_each(|object| invoke::admit_first(apply, object))
}

/// Deletes an object's state and promises. Its queued calls are cancelled by force, the last first.
pub(crate) fn delete(apply: &mut Apply<'_>, service: &str, key: &str) -> Result<(), Fault> {
    let object = Object::named(service, key);
    for (_, run) in first_rows(&apply.rows, Table::Objects, object.range(Part::Queue), usize::MAX)?.iter().rev() {
        let _ = cancel::cancel(apply, service, &String::from_utf8_lossy(&run[service.len() + 1..]), true)?;
    }
    object.clear(apply, Part::State)?;
    object.clear(apply, Part::Promise)?;
    apply.rows.remove(Table::Objects, &object.key(Part::Size, &[]))?;
    names::release(apply, service)
}
