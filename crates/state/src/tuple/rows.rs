//! The rows of tuples, their indexes and their counters, which change together.
//!
//! | key in `TupleIndexes` | value | for |
//! |---|---|---|
//! | `i`, space, 0, arity, depth, hash of the first `depth` fields, id | | matching, oldest first |
//! | `d`, cluster time, id | space | the next deadline of a tuple: the end of its hold, or else its expiry |
//! | `r`, number of the removal | key in `Tuples` | removed rows, in the order in which they are deleted |
//! | `q`, space, 0, number of the removal | | the same for each space, from format 8 on |
//! | `s`, space | [`TupleSpaceRow`] | bounds |

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use cairn_model::error::Fault;
use cairn_model::limits::{SPACES_KEPT, TOKENS_BEYOND_A_COPY, TUPLES_BYTES_KEPT, TUPLES_KEPT};
use cairn_model::proto::v1::{Head, PatternField, Tuple, TupleCounters, TupleField, TupleSpaceRow};
use cairn_model::rules::tuple::pattern;
use cairn_model::table::{KeyRange, Read, Table, prefix_range};
use prost::Message as _;
use xxhash_rust::xxh3::Xxh3;

use crate::check::{Check, name_in};
use crate::format::TUPLE_QUEUES;
use crate::machine::Apply;
use crate::table::{self, Rows, key_number, number_key};

/// The leading fields that are indexed.
const DEPTH_MAX: usize = 3;

/// The counters that all tuple spaces share; zero if none are stored yet.
pub fn counters(head: &Head) -> TupleCounters {
    head.tuples.unwrap_or_default()
}

fn counters_mut<'a>(apply: &'a mut Apply<'_>) -> &'a mut TupleCounters {
    apply.head.tuples.get_or_insert_default()
}

fn row_prefix(space: &str) -> Vec<u8> {
    [space.as_bytes(), &[0]].concat()
}

fn with_id(prefix: &[u8], id: u64) -> Vec<u8> {
    [prefix, &number_key(id)].concat()
}

/// The keys with a prefix, from an id on.
fn from_id(prefix: &[u8], id: u64) -> KeyRange {
    (Bound::Included(with_id(prefix, id)), prefix_range(prefix).1)
}

fn id_of(key: &[u8]) -> Result<u64, Fault> {
    key_number(&key[key.len().saturating_sub(8)..])
}

fn index_prefix<'a>(space: &str, arity: usize, leading: impl Iterator<Item = &'a TupleField>) -> Vec<u8> {
    let (mut hash, mut depth) = (Xxh3::new(), 0);
    for field in leading.take(DEPTH_MAX) {
        hash.update(&field.encode_length_delimited_to_vec());
        depth += 1;
    }
    [b"i", space.as_bytes(), &[0, arity as u8, depth], &number_key(hash.digest())].concat()
}

fn index_keys(space: &str, tuple: &Tuple) -> Vec<Vec<u8>> {
    let arity = tuple.fields.len();
    let key = |depth| with_id(&index_prefix(space, arity, tuple.fields[..depth].iter()), tuple.id);
    (0..=arity.min(DEPTH_MAX)).map(key).collect()
}

fn deadline_key(tuple: &Tuple) -> Option<Vec<u8>> {
    let at = [tuple.held_until_ms, tuple.expires_ms].into_iter().find(|at| *at > 0 && !tuple.is_removed)?;
    Some(with_id(&with_id(b"d", at), tuple.id))
}

fn removals_prefix(space: &str) -> Vec<u8> {
    [b"q", space.as_bytes(), &[0]].concat()
}

fn space_key(space: &str) -> Vec<u8> {
    [b"s", space.as_bytes()].concat()
}

pub(super) fn find(rows: &impl Read, space: &str, id: u64) -> Result<Option<Tuple>, Fault> {
    table::find(rows, Table::Tuples, &with_id(&row_prefix(space), id))
}

/// A space's row; for one without tuples, the row that it would begin with.
pub(super) fn space(head: &Head, rows: &impl Read, name: &str) -> Result<TupleSpaceRow, Fault> {
    let empty = || TupleSpaceRow { name: name.into(), forgotten: counters(head).forgotten, ..Default::default() };
    Ok(table::find(rows, Table::TupleIndexes, &space_key(name))?.unwrap_or_else(empty))
}

pub(super) fn spaces(rows: &impl Read) -> Result<Vec<TupleSpaceRow>, Fault> {
    table::collect(rows, Table::TupleIndexes, prefix_range(b"s"))
}

/// Visits the matches from an id on, oldest first. They may be held or expired.
pub(super) fn each_match(
    rows: &impl Read,
    (space, wanted): (&str, &[PatternField]),
    from: u64,
    mut each: impl FnMut(Tuple) -> ControlFlow<()>,
) -> Result<(), Fault> {
    let prefix = index_prefix(space, wanted.len(), wanted.iter().map_while(pattern::value));
    rows.scan(Table::TupleIndexes, from_id(&prefix, from), &mut |key, _| {
        let tuple = find(rows, space, id_of(key)?)?.ok_or_else(|| Fault::new("an indexed tuple has no row"))?;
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
    table::each(rows, Table::Tuples, from_id(&row_prefix(space), from), |tuple| Ok(each(tuple)))
}

/// The spaces and ids of up to `most` tuples whose deadline is at or before `now`.
pub(super) fn due(rows: &impl Read, now: u64, most: usize) -> Result<Vec<(String, u64)>, Fault> {
    let range = (Bound::Included(b"d".to_vec()), Bound::Included(with_id(&with_id(b"d", now), u64::MAX)));
    let mut due = Vec::new();
    rows.scan(Table::TupleIndexes, range, &mut |key, space| {
        due.push((String::from_utf8_lossy(space).into_owned(), id_of(key)?));
        Ok(if due.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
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
    }
    match row.rows {
        0 => apply.rows.remove(Table::TupleIndexes, &space_key(name)).map(drop),
        _ => apply.rows.put(Table::TupleIndexes, &space_key(name), &row.encode_to_vec()),
    }
}

/// Adds a tuple, and returns its id.
pub(super) fn insert(apply: &mut Apply<'_>, space: &str, mut tuple: Tuple) -> Result<u64, Fault> {
    let (bytes, counters) = (pattern::bytes(&tuple.fields), counters_mut(apply));
    counters.written += 1;
    counters.bytes += bytes;
    tuple.id = counters.written;
    index_keys(space, &tuple).iter().try_for_each(|key| apply.rows.put(Table::TupleIndexes, key, &[]))?;
    change_space(apply, space, |row| {
        (row.count, row.bytes, row.rows) = (row.count + 1, row.bytes + bytes, row.rows + 1)
    })?;
    update(apply, space, &Tuple::default(), &tuple).map(|()| tuple.id)
}

/// Stores a tuple whose times have changed.
pub(super) fn update(apply: &mut Apply<'_>, space: &str, before: &Tuple, tuple: &Tuple) -> Result<(), Fault> {
    if let Some(key) = deadline_key(before) {
        apply.rows.remove(Table::TupleIndexes, &key)?;
        counters_mut(apply).deadlines -= 1;
    }
    if let Some(key) = deadline_key(tuple) {
        apply.rows.put(Table::TupleIndexes, &key, space.as_bytes())?;
        counters_mut(apply).deadlines += 1;
    }
    counters_mut(apply).arrivals += u64::from(tuple.held_until_ms == 0 && !tuple.is_removed);
    apply.rows.put(Table::Tuples, &with_id(&row_prefix(space), tuple.id), &tuple.encode_to_vec())
}

/// Takes a tuple out of its space. Its row stays for subscribers, until newer removals displace it.
pub(super) fn remove(apply: &mut Apply<'_>, space: &str, tuple: &Tuple) -> Result<(), Fault> {
    index_keys(space, tuple).iter().try_for_each(|key| apply.rows.remove(Table::TupleIndexes, key).map(drop))?;
    update(apply, space, tuple, &Tuple { is_removed: true, ..tuple.clone() })?;
    let (bytes, counted) = (pattern::bytes(&tuple.fields), counters_mut(apply));
    counted.bytes -= bytes;
    counted.removed += 1;
    counted.removed_bytes += bytes;
    let removal = counted.removed;
    let key = with_id(b"r", removal);
    apply.rows.put(Table::TupleIndexes, &key, &with_id(&row_prefix(space), tuple.id))?;
    change_space(apply, space, |row| (row.count, row.bytes) = (row.count - 1, row.bytes - bytes))?;
    let exceeds = |count, bytes, spaces| count > TUPLES_KEPT * spaces || bytes > TUPLES_BYTES_KEPT * spaces;
    let mut spaces_kept = 1;
    if apply.has(TUPLE_QUEUES) {
        spaces_kept = SPACES_KEPT;
        list_removal(apply, space, removal, bytes)?;
        while self::space(&apply.head, &apply.rows, space).map(|it| exceeds(it.rows - it.count, it.removed_bytes, 1))? {
            delete_oldest(apply, &removals_prefix(space))?;
        }
    }
    while apply.head.tuples.is_some_and(|it| exceeds(it.removed - it.deleted, it.removed_bytes, spaces_kept)) {
        delete_oldest(apply, b"r")?;
    }
    Ok(())
}

fn list_removal(apply: &mut Apply<'_>, space: &str, removal: u64, bytes: u64) -> Result<(), Fault> {
    apply.rows.put(Table::TupleIndexes, &with_id(&removals_prefix(space), removal), &[])?;
    change_space(apply, space, |row| row.removed_bytes += bytes)
}

/// The space and the row of a removal.
fn of_removal(rows: &impl Read, removal: u64) -> Result<(String, Tuple), Fault> {
    let missing = || Fault::new(format!("removal {removal} of a tuple has no row"));
    let key = rows.get(Table::TupleIndexes, &with_id(b"r", removal))?.ok_or_else(missing)?;
    Ok((name_in(&key), table::find(rows, Table::Tuples, &key)?.ok_or_else(missing)?))
}

/// Deletes the row of the first removal that an index lists.
fn delete_oldest(apply: &mut Apply<'_>, index: &[u8]) -> Result<(), Fault> {
    let mut removal = 0;
    apply.rows.scan(Table::TupleIndexes, prefix_range(index), &mut |key, _| {
        removal = id_of(key)?;
        Ok(ControlFlow::Break(()))
    })?;
    let (space, tuple) = &of_removal(&apply.rows, removal)?;
    apply.rows.remove(Table::TupleIndexes, &with_id(b"r", removal))?;
    apply.rows.remove(Table::Tuples, &with_id(&row_prefix(space), tuple.id))?;
    if apply.has(TUPLE_QUEUES) {
        apply.rows.remove(Table::TupleIndexes, &with_id(&removals_prefix(space), removal))?;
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
    for row in spaces(rows)?.iter().filter(|_| renumbers) {
        each_row(rows, &row.name, 0, |tuple| {
            lowest = if tuple.is_removed { lowest } else { lowest.min(tuple.id) };
            if tuple.is_removed { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    let skipped =
        TOKENS_BEYOND_A_COPY + counters.written + 1 - lowest + random.unwrap_or(0) % (TOKENS_BEYOND_A_COPY * 16);
    counters.written += skipped;
    counters.forgotten = counters.written;
    for row in spaces(rows)? {
        let space = &row.name;
        let mut ids = Vec::new();
        each_row(rows, space, 0, |tuple| {
            ids.extend((renumbers && !tuple.is_removed).then_some(tuple.id));
            ControlFlow::Continue(())
        })?;
        for id in ids {
            let old = find(rows, space, id)?.expect("it was just read");
            // No receipt could end its hold.
            let held_until_ms = if old.is_delayed { old.held_until_ms } else { old.held_until_ms.min(1) };
            let new = Tuple { id: id + skipped, held_until_ms, ..old.clone() };
            for key in index_keys(space, &old).into_iter().chain(deadline_key(&old)) {
                rows.remove(Table::TupleIndexes, &key)?;
            }
            rows.remove(Table::Tuples, &with_id(&row_prefix(space), id))?;
            index_keys(space, &new).iter().try_for_each(|key| rows.put(Table::TupleIndexes, key, &[]))?;
            deadline_key(&new).iter().try_for_each(|key| rows.put(Table::TupleIndexes, key, space.as_bytes()))?;
            rows.put(Table::Tuples, &with_id(&row_prefix(space), new.id), &new.encode_to_vec())?;
        }
        rows.put(
            Table::TupleIndexes,
            &space_key(space),
            &TupleSpaceRow { forgotten: counters.written, ..row }.encode_to_vec(),
        )?;
    }
    Ok(())
}

/// Checks the indexes and the counters against the tuples.
pub(crate) fn check(check: &mut Check<'_>) -> Result<(), Fault> {
    let found = counters(&check.head);
    let has_queues = check.head.format >= TUPLE_QUEUES;
    let mut right = TupleCounters::default();
    let mut spaces = BTreeMap::<String, TupleSpaceRow>::new();
    let rows = check.each(Table::Tuples, |check, key, tuple: Tuple| {
        let name = name_in(key);
        let bytes = pattern::bytes(&tuple.fields);
        let space = spaces.entry(name.clone()).or_default();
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
            check.expect(Table::TupleIndexes, &key, name.as_bytes())?;
        }
        index_keys(&name, &tuple).iter().try_for_each(|key| check.expect(Table::TupleIndexes, key, &[]))
    })?;
    for (name, row) in spaces {
        right.spaces += u64::from(row.count > 0);
        let forgotten = space(&check.head, &check.rows, &name)?.forgotten;
        check.expect(
            Table::TupleIndexes,
            &space_key(&name),
            &TupleSpaceRow { name, forgotten, ..row }.encode_to_vec(),
        )?;
    }
    let removals = check.scan(Table::TupleIndexes, prefix_range(b"r"), |check, key, row| {
        if table::find::<Tuple>(&check.rows, Table::Tuples, row)?.is_some_and(|tuple| tuple.is_removed) {
            check.allow(Table::TupleIndexes, key);
            if has_queues {
                check.expect(Table::TupleIndexes, &with_id(&removals_prefix(&name_in(row)), id_of(key)?), &[])?;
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
    check.no_others(Table::TupleIndexes, table::ALL)
}
