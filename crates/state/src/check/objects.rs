//! Checks calls, their kept results, the sizes of objects, and deployments.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{ObjectSize, Run};
use cairn_model::rules::workflow::is_ended;
use cairn_model::rules::workflow::object::id_of;
use cairn_model::table::Read;
use cairn_model::wire::Wire as _;

use super::Check;
use crate::rows::workflow::find;
use crate::rows::workflow::object::results::{self, INDEX_BYTES};
use crate::rows::workflow::object::{counters, directory, store};
use crate::schema::{
    DEPLOYMENTS, DURABLE_SERVICES, IDEMPOTENCY_KEYS, INVOCATIONS, KEPT_RESULTS, OBJECT_PROMISES, OBJECT_QUEUES,
    OBJECT_SIZES, OBJECT_STATES, PINNED_RUNS, Part, SizeKey, Topic,
};
use crate::storage::{Codec, Key, Range};
use crate::wording::frozen;

/// Checks that a call is found by its id and its idempotency key.
pub(crate) fn call(check: &mut Check<'_>, run: &Run) -> Result<(), Fault> {
    if run.invocation.is_none() {
        return Ok(());
    }
    let (own, once) = results::row_of(run);
    match results::row(&check.rows, &run.key)? {
        None => check.expect(&INVOCATIONS.at(&run.key), &own)?,
        Some(row) if (&row.workflow, &row.id) == (&run.workflow, &run.id) => {}
        Some(row) => check.damaged(run, frozen::damage::id_shared(id_of(&run.key), &row.workflow, &row.id)),
    }
    // The key of an ended call is checked with its kept result.
    if is_ended(run) {
        return Ok(());
    }
    let Some(once) = once else { return Ok(()) };
    let once = IDEMPOTENCY_KEYS.at(once);
    if check.is_owned(&once) {
        check.damaged(run, frozen::damage::IDEMPOTENCY_KEY_SHARED.into());
        return Ok(());
    }
    check.expect(&once, &run.key)
}

/// Checks the rows that do not follow from one run. All runs were checked before.
pub(crate) fn check(check: &mut Check<'_>) -> Result<(), Fault> {
    kept_results(check)?;
    objects(check)?;
    check.no_others(PINNED_RUNS.all())?;
    let count = check.each(DEPLOYMENTS, |check, _, row| {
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
    check.each(DURABLE_SERVICES, |check, stored, row| {
        if row.is_deployed && directory::deployment(&check.rows, row.version)?.is_none() {
            check.orphan(&stored.slot());
        }
        Ok(())
    })?;
    Ok(())
}

fn kept_results(check: &mut Check<'_>) -> Result<(), Fault> {
    let mut kept = BTreeSet::new();
    let mut bytes = 0;
    check.retain(KEPT_RESULTS.all(), |check, listing| {
        let id = listing.value()?;
        let once = IDEMPOTENCY_KEYS.at(listing.key()?.once);
        let Some(row) = results::row(&check.rows, &id)? else { return Ok(false) };
        // A key that a live call has, and a second listing of one result, keep nothing.
        if row.outcome.is_none() || check.is_owned(&once) || !kept.insert(Topic::try_from(&*id).ok()) {
            return Ok(false);
        }
        bytes += row.encoded_len() as u64 + INDEX_BYTES;
        check.expect(&once, &id)?;
        Ok(true)
    })?;
    check.counter("results_bytes", |head| &mut head.objects.get_or_insert_default().results_bytes, bytes);

    check.retain(INVOCATIONS.all(), |check, stored| {
        let id = stored.key()?;
        let row = stored.value()?;
        Ok(match row.outcome {
            Some(_) => kept.contains(&id.try_into().ok()),
            None => find(&check.rows, &row.workflow, &row.id)?.is_some_and(|run| run.key == id),
        })
    })?;
    check.no_others(IDEMPOTENCY_KEYS.all())
}

fn objects(check: &mut Check<'_>) -> Result<(), Fault> {
    let rows = check.rows;
    let mut total = 0;
    store::each_with_rows(&rows, "", |object| {
        let mut size = ObjectSize::default();
        measure(&rows, OBJECT_PROMISES.under(Part(object)), &mut size)?;
        measure(&rows, OBJECT_STATES.under(Part(object)), &mut size)?;
        total += size.bytes;
        // A corrected size would hide the loss.
        match store::size(&rows, object)?.entries {
            had if had > size.entries => check.damaged(object, frozen::damage::values_lost(size.entries, had)),
            _ if size.entries == 0 => check.no_others(OBJECT_SIZES.under(Part(object)))?,
            _ => check.expect(&OBJECT_SIZES.at(SizeKey { object: Part(object) }), &size)?,
        }
        check.no_others(OBJECT_QUEUES.under(Part(object)))
    })?;
    check.counter("state_bytes", |head| &mut head.objects.get_or_insert_default().state_bytes, total);
    Ok(())
}

/// Adds the rows of a range to an object's size.
fn measure<K: Key, V: Codec>(rows: &impl Read, range: Range<K, V>, size: &mut ObjectSize) -> Result<(), Fault> {
    range.for_each(rows, |row| {
        size.entries += 1;
        size.bytes += (row.key_bytes().len() + row.value_bytes().len()) as u64;
        Ok(())
    })
}
