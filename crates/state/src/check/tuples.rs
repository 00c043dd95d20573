//! Checks the indexes and counters of tuple spaces.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{TupleCounters, TupleSpaceRow};
use cairn_model::rules::format::TUPLE_QUEUES;
use cairn_model::rules::tuple::pattern;
use cairn_model::table::Table;

use super::Check;
use crate::rows::tuple::index::{counters, deadline_key, find, match_keys, space};
use crate::schema::{
    SPACE_REMOVALS, SpaceKey, TUPLE_DEADLINES, TUPLE_MATCHES, TUPLE_REMOVALS, TUPLE_SPACES, TUPLES, TupleName,
};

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
