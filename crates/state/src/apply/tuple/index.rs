//! The rows of tuples, their indexes and their counters, which change together.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::limits::{SPACES_KEPT, TOKENS_BEYOND_A_COPY, TUPLES_BYTES_KEPT, TUPLES_KEPT};
use cairn_model::proto::v1::{Head, Tuple, TupleCounters, TupleSpaceRow};
use cairn_model::rules::format::TUPLE_QUEUES;
use cairn_model::rules::tuple::pattern;
use cairn_model::table::Read;

use crate::apply::{Apply, older};
use crate::rows::tuple::index::{self, deadline_key, each_row, find, match_keys, space, spaces};
use crate::schema::{
    SPACE_REMOVALS, SpaceKey, TUPLE_DEADLINES, TUPLE_MATCHES, TUPLE_REMOVALS, TUPLE_SPACES, TUPLES, TupleName,
};
use crate::storage::Rows;

fn counters_mut<'a>(apply: &'a mut Apply<'_>) -> &'a mut TupleCounters {
    apply.head.tuples.get_or_insert_default()
}

fn change_space(apply: &mut Apply<'_>, name: &str, change: impl FnOnce(&mut TupleSpaceRow)) -> Result<(), Fault> {
    let mut row = space(&apply.head, &apply.rows, name)?;
    let had_tuples = row.count > 0;
    change(&mut row);
    let counters = counters_mut(apply);
    counters.spaces = counters.spaces + u64::from(row.count > 0) - u64::from(had_tuples);
    if row.rows == 0 {
        counters.forgotten = counters.forgotten.max(row.forgotten);
        return TUPLE_SPACES.remove(&mut apply.rows, name).map(drop);
    }
    TUPLE_SPACES.put(&mut apply.rows, name, &row)
}

/// Adds a tuple, and returns its id.
pub(super) fn insert(apply: &mut Apply<'_>, space: &str, mut tuple: Tuple) -> Result<u64, Fault> {
    let bytes = pattern::bytes(&tuple.fields);
    let counters = counters_mut(apply);
    counters.written += 1;
    counters.bytes += bytes;
    tuple.id = counters.written;
    for key in match_keys(space, &tuple) {
        TUPLE_MATCHES.put(&mut apply.rows, key, &())?;
    }
    change_space(apply, space, |row| {
        (row.count, row.bytes, row.rows) = (row.count + 1, row.bytes + bytes, row.rows + 1)
    })?;
    update(apply, space, &Tuple::default(), &tuple).map(|()| tuple.id)
}

/// Stores a tuple whose times have changed.
pub(super) fn update(apply: &mut Apply<'_>, space: &str, before: &Tuple, tuple: &Tuple) -> Result<(), Fault> {
    if let Some(key) = deadline_key(before) {
        TUPLE_DEADLINES.remove(&mut apply.rows, key)?;
        counters_mut(apply).deadlines -= 1;
    }
    if let Some(key) = deadline_key(tuple) {
        TUPLE_DEADLINES.put(&mut apply.rows, key, space)?;
        counters_mut(apply).deadlines += 1;
    }
    counters_mut(apply).arrivals += u64::from(tuple.held_until_ms == 0 && !tuple.is_removed);
    TUPLES.put(&mut apply.rows, SpaceKey { space, number: tuple.id }, tuple)
}

/// Takes a tuple out of its space. Its row stays for subscribers, until newer removals displace it.
pub(super) fn remove(apply: &mut Apply<'_>, space: &str, tuple: &Tuple) -> Result<(), Fault> {
    for key in match_keys(space, tuple) {
        TUPLE_MATCHES.remove(&mut apply.rows, key)?;
    }
    update(apply, space, tuple, &Tuple { is_removed: true, ..tuple.clone() })?;
    let bytes = pattern::bytes(&tuple.fields);
    let counted = counters_mut(apply);
    counted.bytes -= bytes;
    counted.removed += 1;
    counted.removed_bytes += bytes;
    let removal = counted.removed;
    TUPLE_REMOVALS.put(&mut apply.rows, removal, &TupleName { space: space.into(), id: tuple.id })?;
    change_space(apply, space, |row| (row.count, row.bytes) = (row.count - 1, row.bytes - bytes))?;
    let exceeds = |count, bytes, spaces| count > TUPLES_KEPT * spaces || bytes > TUPLES_BYTES_KEPT * spaces;
    let unlisted = || Fault::new("removed tuples are counted, and none is listed");
    let mut spaces_kept = 1;
    if apply.has(TUPLE_QUEUES) {
        spaces_kept = SPACES_KEPT;
        list_removal(apply, space, removal, bytes)?;
        while index::space(&apply.head, &apply.rows, space)
            .map(|it| exceeds(it.rows - it.count, it.removed_bytes, 1))?
        {
            let oldest = SPACE_REMOVALS.under(space).first(&apply.rows)?.ok_or_else(unlisted)?;
            delete_removed(apply, oldest.key()?.number)?;
        }
    }
    while apply.head.tuples.is_some_and(|it| exceeds(it.removed - it.deleted, it.removed_bytes, spaces_kept)) {
        let oldest = TUPLE_REMOVALS.all().first(&apply.rows)?.ok_or_else(unlisted)?;
        delete_removed(apply, oldest.key()?)?;
    }
    Ok(())
}

pub(crate) fn list_removal(apply: &mut Apply<'_>, space: &str, removal: u64, bytes: u64) -> Result<(), Fault> {
    SPACE_REMOVALS.put(&mut apply.rows, SpaceKey { space, number: removal }, &())?;
    change_space(apply, space, |row| row.removed_bytes += bytes)
}

/// The space and the row of a removal.
pub(crate) fn of_removal(rows: &impl Read, removal: u64) -> Result<(String, Tuple), Fault> {
    let missing = || Fault::new(format!("removal {removal} of a tuple has no row"));
    let TupleName { space, id } = TUPLE_REMOVALS.get(rows, removal)?.ok_or_else(missing)?;
    let tuple = find(rows, &space, id)?.ok_or_else(missing)?;
    Ok((space, tuple))
}

/// Deletes the row of a removed tuple, by the number of its removal.
fn delete_removed(apply: &mut Apply<'_>, removal: u64) -> Result<(), Fault> {
    let (space, tuple) = &of_removal(&apply.rows, removal)?;
    TUPLE_REMOVALS.remove(&mut apply.rows, removal)?;
    TUPLES.remove(&mut apply.rows, SpaceKey { space, number: tuple.id })?;
    if apply.has(TUPLE_QUEUES) {
        SPACE_REMOVALS.remove(&mut apply.rows, SpaceKey { space, number: removal })?;
        change_space(apply, space, |row| row.removed_bytes -= pattern::bytes(&tuple.fields))?;
    } else {
        older::store::note_forgotten(apply, tuple.id);
    }
    change_space(apply, space, |row| (row.rows, row.forgotten) = (row.rows - 1, row.forgotten.max(tuple.id)))?;
    let counters = counters_mut(apply);
    counters.deleted += 1;
    counters.removed_bytes -= pattern::bytes(&tuple.fields);

    Ok(())
}

/// Skips the ids that were issued after the backup, and ends all subscriptions. With a `random` number, the restored tuples
/// get new ids, too, because their deliveries since the backup are unknown.
/// The ids differ between two restores of a backup.
pub(crate) fn on_restored(head: &mut Head, rows: &mut Rows<'_>, random: Option<u64>) -> Result<(), Fault> {
    let renumbers = random.is_some();
    let counters = head.tuples.get_or_insert_default();
    let mut lowest = counters.written + 1;
    if renumbers {
        for row in spaces(rows)? {
            // The first live tuple of a space has its lowest id.
            each_row(rows, &row.name, 0, |tuple| {
                if tuple.is_removed {
                    return ControlFlow::Continue(());
                }
                lowest = lowest.min(tuple.id);
                ControlFlow::Break(())
            })?;
        }
    }
    let skipped =
        TOKENS_BEYOND_A_COPY + counters.written + 1 - lowest + random.unwrap_or(0) % (TOKENS_BEYOND_A_COPY * 16);
    counters.written += skipped;
    counters.forgotten = counters.written;
    for row in spaces(rows)? {
        let space = &row.name;
        let mut ids = Vec::new();
        each_row(rows, space, 0, |tuple| {
            if renumbers && !tuple.is_removed {
                ids.push(tuple.id);
            }
            ControlFlow::Continue(())
        })?;
        for id in ids {
            let old = find(rows, space, id)?.expect("it was just read");
            // No receipt could end its hold.
            let held_until_ms = if old.is_delayed { old.held_until_ms } else { old.held_until_ms.min(1) };
            let new = Tuple { id: id + skipped, held_until_ms, ..old.clone() };
            for key in match_keys(space, &old) {
                TUPLE_MATCHES.remove(rows, key)?;
            }
            if let Some(key) = deadline_key(&old) {
                TUPLE_DEADLINES.remove(rows, key)?;
            }
            TUPLES.remove(rows, SpaceKey { space, number: id })?;
            for key in match_keys(space, &new) {
                TUPLE_MATCHES.put(rows, key, &())?;
            }
            if let Some(key) = deadline_key(&new) {
                TUPLE_DEADLINES.put(rows, key, space)?;
            }
            TUPLES.put(rows, SpaceKey { space, number: new.id }, &new)?;
        }
        TUPLE_SPACES.at(space).put(rows, &TupleSpaceRow { forgotten: counters.written, ..row })?;
    }
    Ok(())
}
