//! The rows of tuples, their indexes and their counters, which change together.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::limits::{SPACES_KEPT, TOKENS_BEYOND_A_COPY, TUPLES_BYTES_KEPT, TUPLES_KEPT};
use cairn_model::proto::v1::{Head, PatternField, Tuple, TupleCounters, TupleField, TupleSpaceRow};
use cairn_model::rules::tuple::pattern;
use cairn_model::table::{Read, Table};
use prost::Message as _;
use xxhash_rust::xxh3::Xxh3;

use crate::check::Check;
use crate::format::TUPLE_QUEUES;
use crate::machine::Apply;
use crate::schema::{
    Bucket, DeadlineKey, MatchKey, SPACE_REMOVALS, SpaceKey, TUPLE_DEADLINES, TUPLE_MATCHES, TUPLE_REMOVALS,
    TUPLE_SPACES, TUPLES, TupleName,
};
use crate::table::Rows;

/// The leading fields that are indexed.
const DEPTH_MAX: usize = 3;

/// The counters that all tuple spaces share; zero if none are stored yet.
pub fn counters(head: &Head) -> TupleCounters {
    head.tuples.unwrap_or_default()
}

fn counters_mut<'a>(apply: &'a mut Apply<'_>) -> &'a mut TupleCounters {
    apply.head.tuples.get_or_insert_default()
}

/// The bucket of the tuples that have `arity` fields, and begin with these.
fn bucket<'a, 'f>(space: &'a str, arity: usize, leading: impl Iterator<Item = &'f TupleField>) -> Bucket<'a> {
    let mut hash = Xxh3::new();
    let mut depth = 0;
    for field in leading.take(DEPTH_MAX) {
        hash.update(&field.encode_length_delimited_to_vec());
        depth += 1;
    }
    Bucket { space, arity: arity as u8, depth, hash: hash.digest() }
}

/// A tuple is listed in one bucket for each number of leading fields that a pattern may give.
fn match_keys<'a>(space: &'a str, tuple: &Tuple) -> impl Iterator<Item = MatchKey<'a>> {
    let arity = tuple.fields.len();
    let key = move |depth| MatchKey { bucket: bucket(space, arity, tuple.fields[..depth].iter()), tuple: tuple.id };
    (0..=arity.min(DEPTH_MAX)).map(key)
}

fn deadline_key(tuple: &Tuple) -> Option<DeadlineKey> {
    let at_ms = if tuple.held_until_ms > 0 { tuple.held_until_ms } else { tuple.expires_ms };
    if at_ms == 0 || tuple.is_removed { None } else { Some(DeadlineKey { at_ms, tuple: tuple.id }) }
}

pub(super) fn find(rows: &impl Read, space: &str, id: u64) -> Result<Option<Tuple>, Fault> {
    TUPLES.get(rows, SpaceKey { space, number: id })
}

/// A space's row; for one without tuples, the row that it would begin with.
pub(super) fn space(head: &Head, rows: &impl Read, name: &str) -> Result<TupleSpaceRow, Fault> {
    let empty = || TupleSpaceRow { name: name.into(), forgotten: counters(head).forgotten, ..Default::default() };
    Ok(TUPLE_SPACES.get(rows, name)?.unwrap_or_else(empty))
}

pub(super) fn spaces(rows: &impl Read) -> Result<Vec<TupleSpaceRow>, Fault> {
    TUPLE_SPACES.all().values(rows)
}

/// Visits the matches from an id on, oldest first. They may be held or expired.
pub(super) fn each_match(
    rows: &impl Read,
    (space, wanted): (&str, &[PatternField]),
    from: u64,
    mut each: impl FnMut(Tuple) -> ControlFlow<()>,
) -> Result<(), Fault> {
    let bucket = bucket(space, wanted.len(), wanted.iter().map_while(pattern::value));
    TUPLE_MATCHES.under(bucket).from(MatchKey { bucket, tuple: from }).scan(rows, |row| {
        let tuple = find(rows, space, row.key()?.tuple)?.ok_or_else(|| Fault::new("an indexed tuple has no row"))?;
        Ok(if pattern::matches(wanted, &tuple.fields) { each(tuple) } else { ControlFlow::Continue(()) })
    })
}

/// Visits all rows of a space from an id on, removed ones included.
pub(super) fn each_row(
    rows: &impl Read,
    space: &str,
    from: u64,
    mut each: impl FnMut(Tuple) -> ControlFlow<()>,
) -> Result<(), Fault> {
    TUPLES.under(space).from(SpaceKey { space, number: from }).each(rows, |tuple| Ok(each(tuple)))
}

/// The spaces and ids of up to `most` tuples whose deadline is at or before `now`.
pub(super) fn due(rows: &impl Read, now: u64, most: usize) -> Result<Vec<(String, u64)>, Fault> {
    let range =
        TUPLE_DEADLINES.between(DeadlineKey { at_ms: 0, tuple: 0 }, DeadlineKey { at_ms: now, tuple: u64::MAX });
    let mut due = Vec::new();
    for row in range.take(rows, most)? {
        let id = row.key()?.tuple;
        due.push((row.value, id));
    }
    Ok(due)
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
        while self::space(&apply.head, &apply.rows, space).map(|it| exceeds(it.rows - it.count, it.removed_bytes, 1))? {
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

fn list_removal(apply: &mut Apply<'_>, space: &str, removal: u64, bytes: u64) -> Result<(), Fault> {
    SPACE_REMOVALS.put(&mut apply.rows, SpaceKey { space, number: removal }, &())?;
    change_space(apply, space, |row| row.removed_bytes += bytes)
}

/// The space and the row of a removal.
fn of_removal(rows: &impl Read, removal: u64) -> Result<(String, Tuple), Fault> {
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
        counters_mut(apply).forgotten = counters(&apply.head).forgotten.max(tuple.id);
    }
    change_space(apply, space, |row| (row.rows, row.forgotten) = (row.rows - 1, row.forgotten.max(tuple.id)))?;
    let counters = counters_mut(apply);
    counters.deleted += 1;
    counters.removed_bytes -= pattern::bytes(&tuple.fields);

    Ok(())
}

/// Lists the removals of earlier formats under their spaces.
pub(crate) fn migrate(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let TupleCounters { removed, deleted, .. } = counters(&apply.head);
    for removal in deleted + 1..=removed {
        let (space, tuple) = of_removal(&apply.rows, removal)?;
        list_removal(apply, &space, removal, pattern::bytes(&tuple.fields))?;
    }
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

/// Checks the indexes and the counters against the tuples.
pub(crate) fn check(check: &mut Check<'_>) -> Result<(), Fault> {
    let found = counters(&check.head);
    let has_queues = check.head.format >= TUPLE_QUEUES;
    let mut right = TupleCounters::default();
    let mut spaces = BTreeMap::<String, TupleSpaceRow>::new();
    let rows = check.each(TUPLES, |check, stored, tuple| {
        let name = stored.key()?.space;
        let bytes = pattern::bytes(&tuple.fields);
        let space = spaces.entry(name.into()).or_default();
        space.rows += 1;
        if tuple.is_removed {
            space.removed_bytes += if has_queues { bytes } else { 0 };
            right.removed += 1;
            right.removed_bytes += bytes;
            return Ok(());
        }
        space.count += 1;
        space.bytes += bytes;
        right.bytes += bytes;
        if let Some(key) = deadline_key(&tuple) {
            right.deadlines += 1;
            check.expect(&TUPLE_DEADLINES.at(key), name)?;
        }
        match_keys(name, &tuple).try_for_each(|key| check.expect(&TUPLE_MATCHES.at(key), &()))
    })?;
    for (name, row) in spaces {
        right.spaces += u64::from(row.count > 0);
        let forgotten = space(&check.head, &check.rows, &name)?.forgotten;
        check.expect(&TUPLE_SPACES.at(&name), &TupleSpaceRow { name, forgotten, ..row })?;
    }
    let removals = check.scan(TUPLE_REMOVALS.all(), |check, row| {
        let TupleName { space, id } = row.value()?;
        if find(&check.rows, &space, id)?.is_some_and(|tuple| tuple.is_removed) {
            check.allow(&row.slot());
            if has_queues {
                check.expect(&SPACE_REMOVALS.at(SpaceKey { space: &space, number: row.key()? }), &())?;
            }
        }
        Ok(())
    })?;
    // A restore skips ids.
    check.equal("tuples.written", found.written, found.written.max(found.deleted + rows));
    check.equal("tuples.removed", found.removed, found.deleted + right.removed);
    check.equal("tuples.removed", found.removed, found.deleted + removals);
    check.equal("tuples.removed_bytes", found.removed_bytes, right.removed_bytes);
    check.equal("tuples.bytes", found.bytes, right.bytes);
    check.equal("tuples.spaces", found.spaces, right.spaces);
    check.equal("tuples.deadlines", found.deadlines, right.deadlines);
    check.no_others_in(Table::TupleIndexes)
}
